package mq9

// The name of an agent instead of an address. The broker decides what a text means, and the client remembers its reply.

import (
	"context"
	"errors"
	"strings"
	"sync"
)

const namesMax = 1024

// names contains the addresses of the names that one client has used.
type names struct {
	mu        sync.Mutex
	addresses map[string]string
}

func (n *names) get(text string) string {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.addresses[text]
}

// set with an empty address forgets the name.
func (n *names) set(text, address string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if delete(n.addresses, text); address == "" {
		return
	}
	if n.addresses == nil || len(n.addresses) >= namesMax {
		n.addresses = map[string]string{}
	}
	n.addresses[text] = address
}

// known returns the address, as far as the client knows it.
func (n *names) known(text string) string { return orDefault(n.get(text), text) }

func canBeName(text string) bool {
	return text != "" && text[0] != '$' && !strings.Contains(text, "~") && !isCapability(text)
}

// isUsualAddress: such a text costs no request, unless the broker rejects it.
func isUsualAddress(text string) bool {
	return strings.TrimLeft(text, "abcdefghijklmnopqrstuvwxyz0123456789.@") == ""
}

// isUnknown reports whether the text can be a name, and the broker has not said what it means.
func (n *names) isUnknown(text string) bool { return canBeName(text) && n.get(text) == "" }

// atAddress makes a request with the address. If it finds no mailbox and the text leads to another one, it is repeated once.
func (c *commands) atAddress(
	ctx context.Context,
	text string,
	request func(address string) error,
) (err error) {
	isNew := !isUsualAddress(text) && c.names.isUnknown(text)
	address := c.names.known(text)
	if isNew {
		if address, err = c.lookUp(ctx, text); err != nil {
			return err
		}
	}
	err = request(address)
	if err == nil || !canBeName(text) ||
		withCode(err, "MAILBOX_NOT_FOUND") == nil && withCode(err, "FORBIDDEN") == nil {
		return err
	}
	if c.names.set(text, ""); isNew {
		return err
	}
	if other, failure := c.lookUp(ctx, text); failure == nil && other != address {
		return request(other)
	}
	return err
}

// atAddresses does the same for a mailbox and a session, which can be empty.
func (c *commands) atAddresses(
	ctx context.Context,
	text, session string,
	request func(address, session string) error,
) error {
	return c.atAddress(ctx, text, func(address string) error {
		return c.atAddress(
			ctx,
			session,
			func(session string) error { return request(address, session) },
		)
	})
}

// atMailbox does the same for a request of the owner, which may need the agent key.
func (c *commands) atMailbox(
	ctx context.Context,
	text string,
	request func(address string) error,
) error {
	return c.atAddress(ctx, text, func(address string) error {
		used := c.own.complete(address)
		err := request(address)
		if err == nil || withCode(err, "MAILBOX_NOT_FOUND") == nil {
			return err
		}
		// A concurrent call may have found the token.
		if c.openWithKey(ctx, address) || c.own.complete(address) != used {
			return request(address)
		}
		return err
	})
}

// lookUp asks the broker. A text that is no name stays as it is: the request that uses it has the better error.
func (c *commands) lookUp(ctx context.Context, text string) (string, error) {
	reply := wireMailbox{MailAddress: text}
	err := c.callOnce(ctx, 0, nil, fields{"name": text}, &reply, "AGENT.RESOLVE")
	if err == nil {
		c.names.set(text, reply.MailAddress)
	} else if !errors.Is(err, ErrRequest) {
		return "", err
	}
	return reply.MailAddress, nil
}
