package mq9

// Reaches a task by the MsgID of its caller. docs/design/tasks.md#search has the protocol.

import (
	"context"
	"fmt"
	"strings"
	"unicode"
	"unicode/utf16"
)

// FindOptions are the options of FindTask.
type FindOptions struct {
	// SealFor is the agent of a sealed task, as in Submit.
	SealFor string
}

// FindTask returns the task that was submitted with this MsgID. The error is ErrNotFound unless this user has submitted it, or may
// read the mailbox.
func (c *Client) FindTask(
	ctx context.Context,
	mailAddress, msgID string,
	options FindOptions,
) (*Task, error) {
	if msgID == "" {
		return nil, invalidRequest("FindTask needs the MsgID of the task")
	}
	if options.SealFor != "" {
		if _, err := c.keys.recipient(options.SealFor); err != nil {
			return nil, err
		}
	}
	var reply struct{ Task string }
	get := func() error {
		return c.call(
			ctx,
			0,
			"",
			fields{"limit": 0},
			&reply,
			"TASK.GET",
			mailAddress,
			subjectToken(msgID),
		)
	}
	err := get()
	if withCode(err, "TASK_NOT_FOUND") != nil &&
		c.openWithKey(ctx, c.names.known(mailAddress)) { // the owner finds all tasks
		err = get()
	}
	if err != nil {
		return nil, err
	}
	return c.submitted(
		&sentReply{
			Task:     reply.Task,
			sentTo:   c.names.known(mailAddress),
			sealedID: envelopeID(msgID),
		},
		options.SealFor,
	)
}

// SignalOrSubmitOptions are the options of SignalOrSubmit. MsgID and Signal are required.
type SignalOrSubmitOptions struct {
	SendOptions
	// Signal and Value are the name and the value for WaitFor.
	Signal string
	Value  any
	// SignalID: signals with the same id count once.
	SignalID string
}

// SignalOrSubmit signals the open task with this MsgID. If there is none, the same commit submits it with this payload. The error
// is ErrTaskEnded if the task has ended within the deduplication window.
func (c *Client) SignalOrSubmit(
	ctx context.Context,
	mailAddress string,
	payload any,
	options SignalOrSubmitOptions,
) (*Task, error) {
	if options.MsgID == "" {
		return nil, invalidRequest("SignalOrSubmit needs a MsgID, which identifies the task")
	}
	var seal *taskSeal
	if options.SealFor != "" {
		if c.names.isUnknown(mailAddress) {
			if _, err := c.lookUp(ctx, mailAddress); err != nil {
				return nil, err
			}
		}
		seal = &taskSeal{
			publicAddress(c.names.known(mailAddress)),
			envelopeID(options.MsgID),
			options.SealFor,
		}
	}
	signal, err := c.signalFields(seal, options.Signal, options.Value)
	if err != nil {
		return nil, err
	}
	signal["id"] = orDefault(options.SignalID, c.ids.next())
	text, err := signal.body()
	if err != nil {
		return nil, err
	}
	extra := postOptions{
		headers: map[string]string{"mq9-task": "new", "mq9-signal": asciiJSON(text)},
	}
	reply, err := c.postAny(ctx, mailAddress, payload, options.SendOptions, extra)
	if err != nil {
		return nil, err
	}
	return c.submitted(reply, options.SealFor)
}

const taskIDBytes = 26

// subjectToken percent-encodes a MsgID. It can equal the ID of another task, which the broker prefers unless a byte is escaped.
func subjectToken(msgID string) string {
	var token strings.Builder
	for index, char := range []byte(msgID) {
		isAlphanumeric := char < unicode.MaxASCII &&
			unicode.In(rune(char), unicode.Letter, unicode.Digit)
		beginsTaskID := index == 0 && len(msgID) == taskIDBytes
		if (isAlphanumeric || char == '_' || char == '-') && !beginsTaskID {
			token.WriteByte(char)
		} else {
			fmt.Fprintf(&token, "%%%02X", char)
		}
	}
	return token.String()
}

// asciiJSON escapes what a header cannot contain.
func asciiJSON(data []byte) string {
	var text strings.Builder
	for _, unit := range utf16.Encode([]rune(strings.TrimSpace(string(data)))) {
		if unit < unicode.MaxASCII {
			text.WriteByte(byte(unit))
		} else {
			fmt.Fprintf(&text, `\u%04x`, unit)
		}
	}
	return text.String()
}
