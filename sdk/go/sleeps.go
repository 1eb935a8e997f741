package mq9

// A sleep of a task: its row fixes the end, so each run waits for the same time.

import (
	"context"
	"fmt"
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
	return t.sleep(
		ctx,
		name,
		time.Now().Add(duration),
		rowExtras{DelayMs: Ptr(wholeMs(duration).Milliseconds())},
	)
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
	return run.newSleep(ctx, name, due).sleep(end, due)
}

func (r *taskRun) newSleep(ctx context.Context, name string, due rowExtras) *durableCall {
	call := r.newCall(ctx, kindSleep, name, nil)
	call.Captured = hashOf(r.secret, fmt.Append(nil, setting(due.DelayMs), due.AtMs))[:8]
	call.Args = &arguments{storedName(r.secret, "delay_ms"): call.Captured}
	return call
}

func (c *durableCall) sleep(end time.Time, due rowExtras) error {
	_, err := c.perform(func() error {
		dueMs, err := c.beginSleep(end, due)
		if err == nil {
			err = c.yieldToDeliveryPause(dueMs)
		}
		if err == nil {
			err = c.sleepUntil(dueMs)
		}
		if err == nil {
			err = c.inTurn(dueMs)
		}
		if err != nil {
			return err
		}
		return c.end(callsRow(), rowExtras{})
	})
	return err
}

// beginSleep returns its end by the clock of the broker.
func (c *durableCall) beginSleep(end time.Time, due rowExtras) (dueMs int64, err error) {
	run, stored := c.run, c.rowOf(kindSleep)
	if stored == nil {
		if stored = c.newRow(kindSleep, rowValue{}); run.task.seal != nil {
			stored.own.EndMs = max(1, end.UnixMilli())
		}
		if err = c.beginNewWork(); err == nil {
			err = c.write(stored, due)
		}
	}
	if err != nil || run.task.seal == nil {
		return stored.DueMs, err
	}
	value, err := run.store.value(c.ctx, stored) // the broker must not be able to shorten the sleep
	remainingMs := value.EndMs - time.Now().UnixMilli()
	return max(stored.DueMs, run.store.nowMs()+remainingMs-clockErrorMs), err
}

// yieldToDeliveryPause prolongs a wait until the run suspends, so that the paused mailbox holds the
// task back. Beside other calls or a deadline, the wait could lose a race that it has won.
func (c *durableCall) yieldToDeliveryPause(dueMs int64) error {
	r, isAlone := c.run, false
	if !r.task.isDeliveryPaused.Load() || c.isTimer || r.isDry {
		return nil
	}
	r.locked(func() { isAlone = len(r.machine.open) == 1 })
	if _, hasDeadline := c.ctx.Deadline(); hasDeadline || !isAlone {
		return nil
	}
	c.stopLooking()
	pause := func(ctx context.Context) error { return pauseFor(ctx, r.task.linger+suspendTime) }
	return r.waits.wait(c.ctx, &branchWait{untilMs: dueMs, name: c.Name}, pause)
}

// sleepUntil returns when the clock of the broker has reached this time.
func (c *durableCall) sleepUntil(dueMs int64) error {
	remaining := time.Duration(dueMs-c.run.store.nowMs()) * time.Millisecond
	if remaining <= 0 {
		return nil
	}
	if err := c.beginNewWork(); err != nil {
		return err
	}
	c.stopLooking()
	sleep := func(ctx context.Context) error { return pauseFor(ctx, remaining) }
	if remaining > c.run.task.linger || c.isTimer {
		return c.run.waits.wait(
			c.ctx,
			&branchWait{untilMs: dueMs, name: c.Name, isTimer: c.isTimer},
			sleep,
		)
	}
	return sleep(c.ctx)
}
