package mq9

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"slices"
	"time"
)

// Watch returns all messages of a mailbox in the order of their ids, and then new ones as they arrive.
//
// This belongs to no group: it acknowledges nothing, and each reader gets all messages. The loop ends after an error.
func (c *Client) Watch(
	ctx context.Context,
	mailAddress string,
	start StartOptions,
) iter.Seq2[*Message, error] {
	return func(yield func(*Message, error) bool) {
		tail := &tail{client: &c.commands, mailAddress: mailAddress}
		tail.startAt(start)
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
// The tail waits with FETCH. Its reply has the most urgent messages first and can be cut, so it can
// lack messages with smaller ids. The position moves behind it only if its ids follow the position
// without a gap, or the broker confirms that none is missing. Otherwise the tail reads
// with QUERY until it has caught up.
type tail struct {
	client      *commands
	mailAddress string
	start       StartOptions
	pages       *queryPages
	isBehind    bool // The last page has ended before the end of the mailbox.
}

// read returns the next messages in order of their ids, and waits some time for the first one.
func (t *tail) read(ctx context.Context) ([]*Message, error) {
	if t.start.Deliver == "latest" {
		// An id, so that the tail misses no message between the first two reads.
		info, err := t.client.MailboxInfo(ctx, t.mailAddress)
		if err != nil {
			return nil, err
		}
		t.moveTo(info.LastMsgID + 1)
	}
	if t.isBehind {
		return t.readPage(ctx, nil)
	}
	options := FetchOptions{StartOptions: t.start, NumMsgs: fetchMessagesMax, MaxWait: defaultWait}
	result, err := t.client.fetchLeased(ctx, t.mailAddress, options)
	if err != nil || len(result.messages) == 0 {
		return nil, err
	}
	messages := uniqueByID(result.messages)
	firstID, lastID := messages[0].MsgID, messages[len(messages)-1].MsgID
	if firstID < t.pages.FromID {
		// A FETCH from beyond the end gets the next new message, as in a recreated mailbox.
		t.moveTo(firstID)
	}
	hasGaps := lastID-t.pages.FromID+1 != int64(len(messages))
	if hasGaps && !result.isComplete {
		return t.readPage(ctx, messages)
	}
	t.moveTo(lastID + 1)
	return messages, nil
}

// readPage returns the next page, with the fetched messages that have left it meanwhile.
func (t *tail) readPage(ctx context.Context, fetched []*Message) ([]*Message, error) {
	pages := t.pages
	page, err := pages.read(ctx)
	if err != nil {
		return nil, err
	}
	messages := page.messages
	for _, message := range messages {
		if message.Task != "" {
			message.Task = message.MailAddress + "/" + message.Task
		}
	}
	t.isBehind = page.Next != 0
	for _, message := range fetched {
		if message.MsgID < pages.FromID {
			messages = append(messages, message)
		}
	}
	t.moveTo(pages.FromID)
	return uniqueByID(messages), nil
}

func (t *tail) moveTo(fromID int64) {
	t.startAt(StartOptions{Deliver: "from_id", FromID: fromID, Tags: t.start.Tags})
}

func (t *tail) startAt(start StartOptions) {
	query := QueryOptions{Tags: start.Tags}
	switch start.Deliver {
	case "from_id":
		query.FromID = start.FromID
	case "from_time":
		query.Since = start.FromTime
	}
	t.start, t.pages = start, newQueryPages(t.client, t.mailAddress, query)
}

// uniqueByID sorts the messages by id, and keeps one for each id.
func uniqueByID(messages []*Message) []*Message {
	byID := func(one, other *Message) int { return cmp.Compare(one.MsgID, other.MsgID) }
	slices.SortFunc(messages, byID)
	return slices.CompactFunc(messages, func(one, other *Message) bool {
		return one.MsgID == other.MsgID
	})
}
