package mq9

// A durable timeout: a sleep that runs beside a function, and cancels its context when it ends.
//
// The end of the sleep is an outcome, and so is the cancellation that each call receives. So a
// replay expires at the same point of the journal.

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

// ErrExpired says that the deadline of Timeout has passed. It also is a context.DeadlineExceeded.
// If the function of a worker returns it, the task fails at once: each attempt would replay it.
var ErrExpired error = expired{}

type expired struct{}

func (expired) Error() string        { return "the timeout has expired" }
func (expired) Is(target error) bool { return target == context.DeadlineExceeded }

// Timeout calls a function, and cancels its context after this time, also if the task was suspended
// meanwhile. The duration can be up to a year.
//
// The error is ErrExpired if the cancellation has interrupted a step or a wait, or if the function
// returns the error of its context. A *RetryLater or *RetryAt defers the task until the deadline
// at most, and is ErrExpired after it. Otherwise the function has finished in time.
func Timeout[T any](
	ctx context.Context,
	name string,
	duration time.Duration,
	function func(context.Context) (T, error),
) (T, error) {
	deadline := func(nowMs int64) int64 { return nowMs + wholeMs(max(0, duration)).Milliseconds() }
	return withTimeout(ctx, name, deadline, function)
}

// TimeoutAt is like Timeout, with a point in time.
func TimeoutAt[T any](
	ctx context.Context,
	name string,
	deadline time.Time,
	function func(context.Context) (T, error),
) (T, error) {
	return withTimeout(
		ctx,
		name,
		func(int64) int64 { return max(1, deadline.UnixMilli()) },
		function,
	)
}

// verdictName names the decision whether a timer that has fired has interrupted its block.
const verdictName = "mq9:expired"

// timeoutStart is the result of the first row of a timeout.
type timeoutStart struct {
	ID         string `json:"id"`
	DeadlineMs int64  `json:"deadline_ms"`
}

// timeout is one timeout in one run.
type timeout struct {
	*form
	timeoutStart
	gate  *gate
	timer *durableCall // nil if the timeout is not recorded
}

func withTimeout[T any](
	ctx context.Context,
	name string,
	deadlineFor func(nowMs int64) int64,
	function func(context.Context) (T, error),
) (T, error) {
	var result, nothing T
	f, err := CurrentTask(ctx).newForm(ctx, "Timeout", name)
	if err != nil {
		return nothing, err
	}
	t := &timeout{form: f}
	t.timeoutStart, err = decide(ctx, f, name+startSuffix, func(id string) (timeoutStart, error) {
		nowMs, err := f.run.synchronizedClockMs()
		if err == nil && deadlineFor(nowMs)-nowMs > sleepMax.Milliseconds() {
			err = f.run.task.noted(invalidRequest("a timeout can last up to 365 days"))
		}
		return timeoutStart{id, deadlineFor(nowMs)}, err
	})
	if err != nil {
		return nothing, err
	}
	var failure error
	hasFired, err := t.around(ctx, func(ctx context.Context) {
		result, failure = function(ctx)
		t.limitDeferral(failure)
	})
	if err == nil && hasFired {
		err = t.expiry(ctx, failure)
	}
	if err != nil {
		return nothing, err
	}
	return result, failure
}

// around calls a block beside the timer, and reports whether that has fired.
func (t *timeout) around(
	ctx context.Context,
	block func(context.Context),
) (hasFired bool, err error) {
	inner := ctx
	if t.isRecorded {
		inner = Branch(ctx, t.ID)
		t.run.ownScope(inner)
	}
	inner, t.gate = withGate(inner, t.DeadlineMs)
	defer t.gate.remove(nil)

	timerContext, stopTimer := context.WithCancel(context.WithoutCancel(ctx))
	ended := t.startTimer(timerContext)
	defer func() {
		stopTimer()
		if err = <-ended; err == nil {
			hasFired = true
		} else if errors.Is(err, context.Canceled) {
			err = nil
		}
	}()
	block(inner)
	return false, nil
}

// startTimer returns when the sleep has made its call, so that it precedes those of the block.
func (t *timeout) startTimer(ctx context.Context) <-chan error {
	ended, hasBegun := make(chan error, 1), newEvent()
	if !t.isRecorded {
		go func() {
			err := pauseFor(ctx, time.Duration(t.DeadlineMs-t.run.clockMs())*time.Millisecond)
			t.gate.remove(orDefault(err, ErrExpired))
			ended <- err
		}()
		return ended
	}
	ctx = t.run.formBranch(ctx, t.ID+".timer")
	go func() {
		defer t.run.enterForm(ctx, roleHelper)()
		defer hasBegun.set()
		due := rowExtras{AtMs: t.DeadlineMs}
		call := t.run.newSleep(ctx, t.name, due)
		t.timer = call
		call.isTimer, call.onEntered = true, hasBegun.set
		call.prepare = func(rowValue) error { // so the cancellation precedes each later outcome
			t.gate.remove(ErrExpired)
			return nil
		}
		err := call.sleep(time.UnixMilli(t.DeadlineMs), due)
		if errors.Is(err, context.Canceled) { // in a replay, the block can still be on its way
			t.gate.isRemoved.set()
		} else { // the block must not continue without a timer
			t.gate.remove(err)
		}
		ended <- err
	}()
	<-hasBegun.done()
	return ended
}

// deferralLimit is a *RetryLater or *RetryAt that has left a timeout with this deadline.
type deferralLimit struct {
	deferral   error
	deadlineMs int64
}

// limitDeferral keeps a *RetryLater or *RetryAt that leaves the block from postponing the timeout.
//
// Before the deadline, the worker shortens its delay. After it, this waits for the timer, because
// code that returns at once would outrun the timer in every run.
func (t *timeout) limitDeferral(failure error) {
	deferral := deferralIn(failure)
	if deferral == nil || !t.isRecorded || t.wasLeftInTime() {
		return
	}
	if t.run.clockMs() >= t.DeadlineMs {
		<-t.gate.isRemoved.done()
		return
	}
	task := t.run.task
	task.mu.Lock()
	defer task.mu.Unlock()
	task.deferralLimits = append(task.deferralLimits, deferralLimit{deferral, t.DeadlineMs})
}

// wasLeftInTime reports whether an earlier run has continued after the block.
func (t *timeout) wasLeftInTime() (wasLeft bool) {
	t.run.locked(func() {
		record := t.timer.record
		wasLeft = t.run.machine.isBehind() || record != nil && record.dropped != nil
	})
	return wasLeft
}

// withinTimeouts shortens a release to the deadline of each timeout that its error has left.
func (t *RunningTask) withinTimeouts(release AckOptions, err error) AckOptions {
	t.mu.Lock()
	limits := slices.Clone(t.deferralLimits)
	t.mu.Unlock()
	for _, limit := range limits {
		nowMs := t.openRun().clockMs()
		dueMs := max(release.At.UnixMilli(), nowMs+release.Delay.Milliseconds())
		if errors.Is(err, limit.deferral) && dueMs > limit.deadlineMs {
			remaining := time.Duration(max(1, limit.deadlineMs-nowMs)) * time.Millisecond
			release.At, release.Delay = time.Time{}, remaining
		}
	}
	return release
}

// expiry returns the error for a block whose timer has fired, or nil if its own outcome counts.
func (t *timeout) expiry(ctx context.Context, failure error) (err error) {
	isCancellation := hasOwn(failure, context.Canceled) || hasOwn(failure, ErrExpired)
	isUnfinished := isCancellation || isRetryLater(failure)
	isExpired := isUnfinished || failure == nil && t.gate.isInterrupted.Load()
	ctx = Branch(context.WithoutCancel(ctx), t.ID+".end")
	verdict := func(string) (bool, error) { return isExpired, nil }
	isInterrupted := t.gate.isInterrupted.Load()
	if isInterrupted && t.hasVerdict(ctx) {
		// A retry has taken back a cancellation from outside, and has kept the verdict after it.
		_, err = decide(ctx, t.form, verdictName, verdict)
	} else if !isInterrupted && (isUnfinished || t.needsVerdict(ctx, failure)) {
		// No call has recorded whether the block has seen the cancellation, and a replay can be
		// faster or slower outside its steps.
		isExpired, err = decide(ctx, t.form, verdictName, verdict)
	}
	if err != nil || !isExpired {
		return err
	}
	err = fmt.Errorf("%s: %w", t.name, ErrExpired)
	if t.isRecorded {
		t.run.task.makeFinal(err)
	}
	return err
}

// needsVerdict is false if the block has ended with the error of a call, unless the journal has a
// verdict already. That error replays anyway, and a decision after it would make it final.
func (t *timeout) needsVerdict(ctx context.Context, failure error) (isNeeded bool) {
	if failure == nil || !t.isRecorded {
		return true
	}
	t.run.locked(func() { isNeeded = len(causesOf(failure, t.run.failed)) == 0 })
	return isNeeded || t.hasVerdict(ctx)
}

// hasVerdict reports whether the journal has a verdict of this timeout.
func (t *timeout) hasVerdict(ctx context.Context) (isFound bool) {
	if !t.isRecorded {
		return false
	}
	verdict := t.newDecision(ctx, verdictName, nil)
	isVerdict := func(record *callRecord) bool {
		return record.began.Name == verdict.Name && record.began.Scope == verdict.Scope
	}
	t.run.locked(func() { isFound = slices.ContainsFunc(t.run.machine.journal.records, isVerdict) })
	return isFound
}
