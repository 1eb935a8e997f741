package mq9

import (
	"context"
	"errors"
	"iter"
	"slices"
	"time"
)

const completeBelow = 2 << 20 // bytes; the size limit did not cut a reply that is smaller than this

// Watch returns all messages of a mailbox in the order of their ids, and then new ones as they arrive.
//
// This belongs to no group: it acknowledges nothing, and each reader gets all messages. The loop ends after an error.
func (c *Client) Watch(
	ctx context.Context,
	mailAddress string,
	start StartOptions,
) iter.Seq2[*Message, error] {
	return func(yield func(*Message, error) bool) {
		tail := &tail{client: &c.commands, mailAddress: mailAddress, start: start}
		for pauses := newBackoff(); ; {
			messages, err := tail.read(ctx)
			if errors.Is(err, ErrUnavailable) && !errors.Is(err, errClosed) && ctx.Err() == nil {
				c.logger.Warn(
					"mq9: cannot read; retrying",
					"mailbox",
					publicAddress(mailAddress),
					"error",
					err,
				)
				time.Sleep(pauses.next())
				continue
			}
			if err != nil {
				yield(nil, err)
				return
			}
			pauses = newBackoff()
			for _, message := range messages {
				if !yield(message, nil) {
					return
				}
			}
		}
	}
}

// tail is a position in a mailbox.
//
// A FETCH without a group returns the messages from a position on, the most urgent first, limited in number and size. A
// reply clearly below the limits contains all messages. A reply near the limits may lack less urgent messages with
// smaller ids. Then the tail reads with QUERY, which returns messages in order of their ids.
type tail struct {
	client      *commands
	mailAddress string
	start       StartOptions
	since       time.Time
}

// read returns the messages since the last call, and waits for the first one.
func (t *tail) read(ctx context.Context) ([]*Message, error) {
	if t.start.Deliver == "latest" {
		// An id, so that the tail misses no message between the first two reads.
		info, err := t.client.MailboxInfo(ctx, t.mailAddress)
		if err != nil {
			return nil, err
		}
		t.start.Deliver, t.start.FromID = "from_id", info.LastMsgID+1
	}
	options := FetchOptions{StartOptions: t.start, NumMsgs: fetchMessagesMax, MaxWait: defaultWait}
	result, err := t.client.fetchLeased(ctx, t.mailAddress, options)
	messages := result.messages
	if err != nil || len(messages) == 0 {
		return nil, err
	}
	if len(messages) >= fetchMessagesMax || result.size >= completeBelow {
		since := t.since
		if since.IsZero() {
			since = t.start.FromTime
		}
		page, err := t.client.Query(
			ctx,
			t.mailAddress,
			QueryOptions{Since: since, Tags: t.start.Tags, Limit: fetchMessagesMax},
		)
		if err != nil {
			return nil, err
		}
		page = slices.DeleteFunc(
			page,
			func(message *Message) bool { return message.MsgID < t.start.FromID },
		)
		if len(page) > 0 {
			messages = page
		}
	}
	slices.SortFunc(messages, func(one, other *Message) int { return int(one.MsgID - other.MsgID) })
	last := messages[len(messages)-1]
	t.start, t.since = StartOptions{
		Deliver: "from_id",
		FromID:  last.MsgID + 1,
		Tags:    t.start.Tags,
	}, last.CreateTime
	return messages, nil
}
