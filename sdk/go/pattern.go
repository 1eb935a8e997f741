package mq9

import (
	"errors"
	"maps"
	"slices"
	"strings"
	"time"
)

const matchRetry = time.Second

// pattern keeps one worker, a member, for each mailbox that matches the address of its parent.
type pattern struct {
	parent      *Consumer
	startMember func(address string) *Consumer
	members     map[string]*Consumer
}

func isPattern(text string) bool {
	return slices.ContainsFunc(strings.Split(text, "."), func(token string) bool { return token == "*" || token == ">" })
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
		c.client.logger.Warn("mq9: no mailbox that the client may list matches yet", "pattern", c.mailAddress)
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
			c.client.logger.Warn("mq9: cannot list the mailboxes; retrying", "pattern", c.mailAddress, "error", err)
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
	if err := c.client.call(c.fetching, 0, "", fields{"pattern": c.mailAddress}, &reply, "MAILBOX.MATCH"); err != nil {
		return matchRetry, err
	}
	for address, member := range p.members {
		if !slices.Contains(reply.Addresses, address) {
			go member.Stop()
		}
	}
	for _, address := range reply.Addresses {
		if p.members[address] == nil {
			p.members[address] = p.startMember(address)
		}
	}
	return time.Duration(reply.AgainMs) * time.Millisecond, nil
}

// removeEnded returns the error of a member, unless it concerns only the mailbox of this member.
func (p *pattern) removeEnded() error {
	for address, member := range p.members {
		if !member.ended.happened() {
			continue
		}
		delete(p.members, address)
		if err := member.Wait(); err != nil && !errors.Is(err, ErrNotFound) && !errors.Is(err, ErrForbidden) {
			return err
		}
	}
	return nil
}
