package mq9

import (
	"context"
	"time"
)

// PauseOptions are the options of MailboxPause. Without an end, the pause lasts until MailboxResume.
type PauseOptions struct {
	// Reason appears in the status of each task.
	Reason string
	// Duration or Until sets the end of the pause.
	Duration time.Duration
	Until    time.Time
}

// DeliveryPause is a time in which a mailbox delivers nothing.
type DeliveryPause struct {
	Since time.Time
	// Until is zero if the pause has no end.
	Until  time.Time
	Reason string
}

type wireDeliveryPause struct {
	SinceMs int64  `json:"since_ms"`
	UntilMs int64  `json:"until_ms"`
	Reason  string `json:"reason"`
}

func (w *wireDeliveryPause) pause() *DeliveryPause {
	if w == nil {
		return nil
	}
	return &DeliveryPause{momentMs(w.SinceMs), momentMs(w.UntilMs), w.Reason}
}

// MailboxPause stops all deliveries of a mailbox or an agent. It still accepts work, and running
// attempts finish.
func (c *commands) MailboxPause(
	ctx context.Context,
	mailAddress string,
	options PauseOptions,
) error {
	body := fields{
		"reason":   optional(options.Reason),
		"duration": optional(options.Duration.Seconds()),
		"until":    unixSeconds(options.Until),
	}
	return c.call(ctx, 0, "", body, &struct{}{}, "MAILBOX.PAUSE", mailAddress)
}

// MailboxResume ends the pause of a mailbox, if it has one.
func (c *commands) MailboxResume(ctx context.Context, mailAddress string) error {
	return c.call(ctx, 0, "", nil, &struct{}{}, "MAILBOX.RESUME", mailAddress)
}
