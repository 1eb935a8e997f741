package mq9

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"
)

const matchRetry = time.Second

// pattern keeps one consumer, a member, for each mailbox that matches the address of its parent.
type pattern struct {
	parent    *Consumer
	newMember func(address string) *Consumer
	members   map[string]*Consumer
	mu        sync.Mutex  // protects turns
	turns     []*Consumer // in a loop: the members that may have a message, the next one first
}

func isPattern(text string) bool {
	return slices.ContainsFunc(
		strings.Split(text, "."),
		func(token string) bool { return token == "*" || token == ">" },
	)
}

func (p *pattern) run() {
	c := p.parent
	go func() { <-c.isStopping.done(); c.stopFetch() }()
	if err := p.follow(); err != nil {
		c.onFailure(err)
	}
	c.stopFetching()
	members := slices.Collect(maps.Values(p.members))
	go func() { each(members, (*Consumer).Drain); c.isCancelled.set() }()
	<-c.isCancelled.done()
	each(members, (*Consumer).Stop)
	c.ended.set()
	c.fetched.set()
}

// follow starts and stops members until the parent stops. With UntilEmpty, only the first list counts.
func (p *pattern) follow() error {
	c := p.parent
	pause, err := p.match()
	if err != nil {
		return err
	}
	if len(p.members) == 0 {
		c.client.logger.Warn(
			"mq9: no mailbox that the client may list matches yet",
			"pattern",
			c.mailAddress,
		)
	}
	for !c.options.UntilEmpty || len(p.members) > 0 {
		c.isStopping.waitFor(pause)
		if err := p.removeEnded(); err != nil || c.isStopping.happened() {
			return err
		}
		if c.options.UntilEmpty {
			continue
		}
		if pause, err = p.match(); err != nil {
			if c.isStopping.happened() || c.client.connection.ended.happened() {
				return err
			}
			c.client.logger.Warn(
				"mq9: cannot list the mailboxes; retrying",
				"pattern",
				c.mailAddress,
				"error",
				err,
			)
		}
	}
	return nil
}

// match makes the members agree with the list of the broker, and returns the pause until the next list.
func (p *pattern) match() (time.Duration, error) {
	c := p.parent
	var reply struct {
		Addresses []string `json:"addresses"`
		AgainMs   int64    `json:"again_ms"`
	}
	if err := c.client.call(
		c.fetching,
		0,
		"",
		fields{"pattern": c.mailAddress},
		&reply,
		"MAILBOX.MATCH",
	); err != nil {
		return matchRetry, err
	}
	for address, member := range p.members {
		if !slices.Contains(reply.Addresses, address) {
			go member.Stop()
		}
	}
	for _, address := range reply.Addresses {
		if p.members[address] == nil {
			p.startMember(address)
		}
	}
	return time.Duration(reply.AgainMs) * time.Millisecond, nil
}

func (p *pattern) startMember(address string) {
	member := p.newMember(address)
	if member.workers == nil {
		member.loop = p
	}
	p.members[address] = member
	member.start()
}

// removeEnded returns the error of a member, unless it concerns only the mailbox of this member.
func (p *pattern) removeEnded() error {
	for address, member := range p.members {
		if !member.ended.happened() {
			continue
		}
		delete(p.members, address)
		if err := member.Wait(); err != nil && !errors.Is(err, ErrNotFound) &&
			!errors.Is(err, ErrForbidden) {
			return err
		}
	}
	return nil
}

// next returns the next message of a loop with its member, or nil at the end. The mailboxes take turns.
func (p *pattern) next(ctx context.Context) (*Consumer, *Message, error) {
	for !p.parent.isStopping.happened() {
		member := p.takeTurn()
		if member == nil {
			if err := p.parent.waitForMessages(ctx); err != nil {
				return nil, nil, err
			}
		} else if message := member.nextBuffered(ctx); message != nil {
			p.requestTurn(member)
			return member, message, nil
		} else if member.isStopping.happened() {
			member.isCancelled.set()
		}
	}
	return nil, nil, p.parent.err()
}

// requestTurn: a member has messages, or is stopping. Outside a loop over a pattern, p is nil.
func (p *pattern) requestTurn(member *Consumer) {
	if p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if !slices.Contains(p.turns, member) {
		p.turns = append(p.turns, member)
	}
	p.parent.hasMessages.set()
}

// takeTurn returns nil if no member has requested one.
func (p *pattern) takeTurn() *Consumer {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.turns) == 0 {
		p.parent.hasMessages.clear()
		return nil
	}
	member := p.turns[0]
	p.turns = slices.Delete(p.turns, 0, 1)
	return member
}
