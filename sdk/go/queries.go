package mq9

// Reads stored messages with QUERY, page after page.

import (
	"cmp"
	"context"
	"encoding/json"
	"iter"
	"time"
)

const defaultQueryMessages = 100

// QueryOptions are the filters of a QUERY. A message must match all of them.
type QueryOptions struct {
	Key   string
	Limit int
	Since time.Time
	Tags  []string
	// FromID is the smallest id of a message.
	FromID int64
}

// Query returns the first Limit stored messages that match the options, in order of their ids: 100
// by default. A shorter result is complete. It leases nothing and changes no group.
func (c *commands) Query(
	ctx context.Context,
	mailAddress string,
	options QueryOptions,
) ([]*Message, error) {
	limit := orDefault(options.Limit, defaultQueryMessages)
	messages := []*Message{}
	for {
		page, err := c.queryPage(ctx, mailAddress, options, false, 0)
		if err != nil {
			return nil, err
		}
		messages = append(messages, page.messages...)
		if page.Next == 0 || len(messages) >= limit {
			return messages, nil
		}
		options.FromID, options.Limit = page.Next, limit-len(messages)
	}
}

// QueryAll is a loop over the messages of Query, without a limit by default. It holds one page in
// memory, and ends with the message that was the newest at its start, or after an error.
func (c *commands) QueryAll(
	ctx context.Context,
	mailAddress string,
	options QueryOptions,
) iter.Seq2[*Message, error] {
	return func(yield func(*Message, error) bool) {
		count := 0
		err := newQueryPages(c, mailAddress, options).readAll(ctx, func(message *Message) bool {
			count++
			return yield(message, nil) && count != options.Limit
		})
		if err != nil {
			yield(nil, err)
		}
	}
}

// messagePage is the reply to a QUERY.
type messagePage struct {
	messages []*Message
	// Next is the first id of the next page, or 0 at the end of the mailbox.
	Next int64 `json:"next"`
	// LastMsgID is the newest id of the mailbox; only for a `paged` request.
	LastMsgID int64 `json:"last_msg_id"`
	// EndID is the end_id of the request, or a later id if a key would be missing.
	EndID int64 `json:"end_id"`
}

func (c *commands) queryPage(
	ctx context.Context,
	mailAddress string,
	options QueryOptions,
	isPaged bool,
	endID int64,
) (page messagePage, err error) {
	body := fields{
		"key":      optional(options.Key),
		"limit":    optional(options.Limit),
		"since":    unixMs(options.Since),
		"tags":     optionalList(options.Tags),
		"from_id":  optional(options.FromID),
		"paged":    optional(isPaged),
		"end_id":   optional(endID),
		"encoding": "base64",
	}
	var reply json.RawMessage
	if err = c.call(ctx, 0, "", body, &reply, "MSG.QUERY", mailAddress); err != nil {
		return page, err
	}
	if err = json.Unmarshal(reply, &page); err != nil {
		return page, invalidRequest("the reply has a cursor of an unknown form: %v", err)
	}
	page.messages, err = jsonMessages(reply)
	for _, message := range page.messages {
		message.client, message.MailAddress = c, publicAddress(c.names.known(mailAddress))
		c.keys.openMessage(message, c.names.known(mailAddress), false)
	}
	return page, err
}

// queryPages are the pages of a query. All matching messages before FromID have been read.
type queryPages struct {
	QueryOptions
	client      *commands
	mailAddress string
	// endID is where a loop ends, or 0. The broker keeps the replaced messages up to it.
	endID int64
}

func newQueryPages(client *commands, mailAddress string, options QueryOptions) *queryPages {
	options.Limit = orDefault(options.Limit, fetchMessagesMax)
	options.FromID = orDefault(options.FromID, 1)
	return &queryPages{QueryOptions: options, client: client, mailAddress: mailAddress}
}

// read returns the next page, which can be empty, and moves behind it.
func (p *queryPages) read(ctx context.Context) (messagePage, error) {
	page, err := p.client.queryPage(ctx, p.mailAddress, p.QueryOptions, true, p.endID)
	if err != nil {
		return page, err
	}
	p.FromID = orDefault(page.Next, max(p.FromID, page.LastMsgID+1))
	return page, nil
}

// readAll yields the messages up to the one that is the newest at the first request.
func (p *queryPages) readAll(ctx context.Context, yield func(*Message) bool) error {
	for {
		page, err := p.read(ctx)
		if err != nil {
			return err
		}
		p.endID = cmp.Or(page.EndID, p.endID, page.LastMsgID)
		for _, message := range page.messages {
			if message.MsgID > p.endID || !yield(message) {
				return nil
			}
		}
		if page.Next == 0 || page.Next > p.endID {
			return nil
		}
	}
}
