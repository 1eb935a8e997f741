package mq9

// A sleep of a task: its row fixes the end, so each run waits for the same time.

import (
	"context"
	"time"
)

const (
	sleepMax     = 365 * 24 * time.Hour // the limit of the broker
	clockErrorMs = 2000                 // between two workers
)

// Sleep waits for up to a year. The task needs no worker meanwhile: the error is ErrSuspended, and in the next run this call
// succeeds.
func (t *RunningTask) Sleep(ctx context.Context, name string, duration time.Duration) error {
	duration = max(0, duration)
	return t.sleep(ctx, name, time.Now().Add(duration), rowExtras{DelayMs: Ptr(wholeMs(duration).Milliseconds())})
}

// SleepUntil is like Sleep, with a point in time.
func (t *RunningTask) SleepUntil(ctx context.Context, name string, end time.Time) error {
	return t.sleep(ctx, name, end, rowExtras{AtMs: max(1, end.UnixMilli())})
}

func (t *RunningTask) sleep(ctx context.Context, name string, end time.Time, due rowExtras) error {
	if time.Until(end) > sleepMax {
		return t.noted(invalidRequest("a sleep can last 365 days; sleep several times for more"))
	}
	run, err := t.beginNamedWait(ctx, "Sleep", name)
	if err != nil {
		return err
	}
	call := run.history.call(kindSleep, name, nil)
	stored, err := run.find(ctx, kindSleep, call)
	if stored == nil && err == nil {
		if stored = call.newRow(kindSleep, rowValue{}); t.seal != nil {
			stored.own.EndMs = max(1, end.UnixMilli())
		}
		err = run.recordNew(ctx, stored, due)
	}
	if err != nil {
		return err
	}
	dueMs := stored.DueMs
	if t.seal != nil { // the broker must not be able to shorten the sleep
		value, err := run.value(ctx, stored)
		if err != nil {
			return err
		}
		remainingMs := value.EndMs - time.Now().UnixMilli()
		dueMs = max(dueMs, run.store.nowMs()+remainingMs-clockErrorMs)
	}
	return run.sleepUntil(ctx, call.Name, dueMs)
}
