package mq9

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"time"
)

// Webhook is a URL that the broker calls when a mailbox has work. docs/reference/scheduling.md has the rules.
type Webhook struct {
	URL string
	// Secret is the key with which the broker signs its calls.
	Secret   string
	Calls    int64
	Failures int64
	// Last is the time of the last call, or zero. Problem says why this call has failed.
	Last    time.Time
	Problem string
	// ConsoleURL is the start of the links to questions, or "".
	ConsoleURL string `json:"console_url"`

	events string // Separated by spaces, so that the struct is comparable.
}

// Events returns what the broker announces, or nil if it announces only waiting work.
func (w Webhook) Events() []string {
	if w.events == "" {
		return nil
	}
	return strings.Fields(w.events)
}

// WebhookOptions are the options of WebhookSetWith.
type WebhookOptions struct {
	// Secret has the same meaning as in WebhookSet.
	Secret string
	// Events can have "mailbox.work_waiting", which is the default, and "task.question_asked".
	Events []string
	// ConsoleURL is the address of the console, which the link to a question needs.
	ConsoleURL string
}

// String omits the secret, because programs write records to their logs.
func (w Webhook) String() string {
	return fmt.Sprintf(
		"{URL:%s Calls:%d Failures:%d Last:%v Problem:%s}",
		w.URL,
		w.Calls,
		w.Failures,
		w.Last,
		w.Problem,
	)
}

// LogValue omits the secret too.
func (w Webhook) LogValue() slog.Value { return slog.StringValue(w.String()) }

// WebhookSet sets or replaces the webhook of a mailbox. With an empty secret, the mailbox keeps its secret, or gets a new one.
func (c *commands) WebhookSet(
	ctx context.Context,
	mailAddress, url, secret string,
) (*Webhook, error) {
	return c.WebhookSetWith(ctx, mailAddress, url, WebhookOptions{Secret: secret})
}

// WebhookSetWith is like WebhookSet, and can also announce questions.
func (c *commands) WebhookSetWith(
	ctx context.Context,
	mailAddress, url string,
	options WebhookOptions,
) (*Webhook, error) {
	body := fields{
		"url":         url,
		"secret":      optional(options.Secret),
		"console_url": optional(options.ConsoleURL),
	}
	if options.Events != nil {
		body["events"] = options.Events
	}
	return c.webhook(ctx, body, "WEBHOOK.SET", mailAddress)
}

// WebhookGet returns the webhook of a mailbox. The error is ErrNotFound if it has none.
func (c *commands) WebhookGet(ctx context.Context, mailAddress string) (*Webhook, error) {
	return c.webhook(ctx, nil, "WEBHOOK.GET", mailAddress)
}

// WebhookRemove removes the webhook of a mailbox. The error is ErrNotFound if it has none.
func (c *commands) WebhookRemove(ctx context.Context, mailAddress string) error {
	return c.call(ctx, 0, "", nil, &struct{}{}, "WEBHOOK.REMOVE", mailAddress)
}

func (c *commands) webhook(
	ctx context.Context,
	body fields,
	command, mailAddress string,
) (*Webhook, error) {
	var reply struct {
		Webhook struct {
			Webhook
			LastMs int64    `json:"last_ms"`
			Events []string `json:"events"`
		} `json:"webhook"`
	}
	if err := c.call(ctx, 0, "", body, &reply, command, mailAddress); err != nil {
		return nil, err
	}
	webhook := reply.Webhook.Webhook
	webhook.Last = momentMs(reply.Webhook.LastMs)
	webhook.events = strings.Join(reply.Webhook.Events, " ")
	return &webhook, nil
}
