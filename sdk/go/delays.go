package mq9

import (
	"context"
	"time"
)

// DueOptions say when a delayed message or task becomes due. Set exactly one of the fields.
type DueOptions struct {
	// Delay counts from now. Now means at once.
	Delay time.Duration
	At    time.Time
}

// DelayedCancel deletes a delayed message. delayID is that of its Receipt. The error is ErrNotFound if the message is unknown, or
// due already.
func (c *commands) DelayedCancel(ctx context.Context, mailAddress, delayID string) error {
	if err := checkDelayed(mailAddress, delayID, "DelayedCancel"); err != nil {
		return err
	}
	// Not as other removals: the broker remembers a cancellation, so "not found" for a repeated request means that it was too late.
	return c.call(ctx, 0, "", nil, &struct{}{}, "MSG.CANCEL", mailAddress, delayID)
}

// DelayedMove changes when a delayed message becomes due, and returns the new time. The error is ErrNotFound if the message is
// unknown, or due already.
func (c *commands) DelayedMove(
	ctx context.Context,
	mailAddress, delayID string,
	due DueOptions,
) (time.Time, error) {
	if err := checkDelayed(mailAddress, delayID, "DelayedMove"); err != nil {
		return time.Time{}, err
	}
	return c.move(ctx, due, "MSG.MOVE", mailAddress, delayID)
}

// Move changes when a delayed task becomes due, and returns the new time. The error is ErrTaskChanged if the task is not delayed
// any more, or ErrTaskEnded.
func (t *Task) Move(ctx context.Context, due DueOptions) (time.Time, error) {
	return t.client.move(ctx, due, "TASK.MOVE", t.address, t.task)
}

func (c *commands) move(
	ctx context.Context,
	due DueOptions,
	command, mailAddress, id string,
) (time.Time, error) {
	if (due.Delay == 0) == due.At.IsZero() {
		return time.Time{}, invalidRequest(
			"set exactly one of Delay and At; the Delay mq9.Now means at once",
		)
	}
	var reply struct {
		DueMs int64 `json:"due_ms"`
	}
	err := c.call(
		ctx,
		0,
		"",
		fields{"delay": inSeconds(due.Delay), "at": unixSeconds(due.At)},
		&reply,
		command,
		mailAddress,
		id,
	)
	return momentMs(reply.DueMs), err
}

func checkDelayed(mailAddress, delayID, call string) error {
	if delayID == "" {
		return invalidRequest("the delayID is empty: only the Receipt of a Send with Delay has one")
	}
	return checkMailbox(mailAddress, call)
}
