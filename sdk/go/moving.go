package mq9

// A broker of a cluster can suggest another one, which has the mailboxes of this connection. If a login there succeeds, new
// requests wait, the broker closes the connection after its last reply, and the client continues at the suggested one.

import (
	"context"
	"time"
)

const (
	suggestion   = "move"    // the token of the subject that gets the address of a better broker
	inboxEnd     = "-p-move" // asks for suggestions, and says that the client stays on its path
	leaveSubject = prefix + "CONNECTION.MOVE"
	movePause    = time.Minute     // between two suggestions that the client follows
	leaveTimeout = 2 * time.Second // a broker closes the connection one second after leaveSubject at the latest
)

// followSuggestions returns when the current link is lost. After a move, it returns the next one.
func (c *connection) followSuggestions(current *link) *link {
	for {
		select {
		case <-current.lost.done():
			return nil
		case address := <-c.suggestions:
			if next := c.dialSuggested(current, address); next != nil {
				c.leave(current)
				return next
			}
		}
	}
}

func (c *connection) dialSuggested(current *link, address string) *link {
	c.learnAddresses(current)
	target, isAnnounced := c.dialer.paths.find(
		address,
	) // other clients can publish to the inbox too
	if !isAnnounced || time.Now().Before(c.nextMove) {
		return nil
	}
	c.nextMove = time.Now().Add(movePause)
	ctx, cancel := context.WithCancel(c.lifetime)
	defer cancel()
	go func() {
		select {
		case <-current.lost.done(): // the reconnect must not wait
			cancel()
		case <-ctx.Done():
		}
	}()
	next, err := c.dialer.connect(ctx, target)
	if err != nil {
		c.logger.Debug("mq9: cannot move to the suggested broker", "address", address, "error", err)
	}
	return next
}

func (c *connection) leave(current *link) {
	defer time.AfterFunc(leaveTimeout, current.socket.abort).Stop()
	c.connected.clear()
	_ = current.Publish(leaveSubject, nil) // it fails if the connection has ended already
	<-current.lost.done()
}
