package mq9

import (
	"context"
	"time"
)

// MailboxSettings are the options of a mailbox that MailboxUpdate can change; MailboxOptions explains them.
//
// A field that is nil stays unchanged. A pointer to a zero value, or an empty RetryDelay that is not nil, removes the setting.
type MailboxSettings struct {
	MaxDeliver     *int
	DeadLetter     *string
	AckWait        *time.Duration
	RetryDelay     []time.Duration
	AttemptTimeout *time.Duration
	KeyLimit       *int
	RateLimit      *float64
	OvertakeLimit  *int
	TaskKeep       *time.Duration
	Retention      *string
	HoldKey        *bool
}

// Ptr returns a pointer to a value: mq9.MailboxSettings{KeyLimit: mq9.Ptr(1), RateLimit: mq9.Ptr(5.0)}
func Ptr[T any](value T) *T { return &value }

// MailboxUpdate changes settings of a mailbox, and returns what MailboxInfo returns.
func (c *commands) MailboxUpdate(
	ctx context.Context,
	mailAddress string,
	settings MailboxSettings,
) (*MailboxInfo, error) {
	body := fields{
		"max_deliver": setting(settings.MaxDeliver),
		"dead_letter": setting(settings.DeadLetter),
		"ack_wait": durationSetting(
			settings.AckWait,
		),
		"attempt_timeout": durationSetting(settings.AttemptTimeout),
		"key_limit": setting(
			settings.KeyLimit,
		),
		"hold_key":       setting(settings.HoldKey),
		"rate_limit":     setting(settings.RateLimit),
		"overtake_limit": setting(settings.OvertakeLimit),
		"retention":      setting(settings.Retention),
	}
	if settings.TaskKeep != nil { // in an UPDATE, 0 changes nothing, and -1 restores the default
		body["task_keep"] = orDefault(wholeSeconds(*settings.TaskKeep), -1)
	}
	if settings.RetryDelay != nil {
		body["retry_delay"] = secondsList(settings.RetryDelay)
	}
	var reply wireMailbox
	if err := c.call(ctx, 0, "", body, &reply, "MAILBOX.UPDATE", mailAddress); err != nil {
		return nil, err
	}
	return Ptr(reply.info()), nil
}

// setting returns nil if the setting is absent.
func setting[T any](value *T) any {
	if value == nil {
		return nil
	}
	return *value
}

func durationSetting(duration *time.Duration) any {
	if duration == nil {
		return nil
	}
	return inSeconds(orDefault(*duration, Now))
}
