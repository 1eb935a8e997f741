package mq9

// Passes each call of a function through the state machine. The goroutine of the call does its work, and receives its outcome.
//
// A canceled context does not withdraw a call. Its error is an outcome like any other, so a replay gets it at the same point,
// and without waiting for the deadline.

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"
)

const (
	reactionTime = time.Millisecond // for a goroutine to pass an outcome on, before another goroutine gets the next one
	// The reaction time in a timeout, whose deadline must not pass a wait that has ended before it.
	reactionTimeInTimeout = 200 * time.Millisecond
	busyTimeMax           = time.Minute // a goroutine that is busy for longer may have nothing to do with the task
)

// instruction is what the goroutine of a call does next.
type instruction int

const (
	doWork instruction = iota
	takeTurn
	receive
	halt
)

// durableCall is one call of a step, a sleep, a signal, a question, a subtask or a clean-up.
type durableCall struct {
	runCall
	run     *taskRun
	ctx     context.Context
	scope   branchScope
	prepare func(rowValue) error // gets what a result needs beside its row, before later outcomes can pass it

	isBlind     bool // nothing but its name describes it
	hasOwnScope bool // it is a subtask with a MsgID
	isTimer     bool // it is the sleep of a timeout
	onEntered   func()
	givenName   string // by the program, if it has given one

	branch       *branch
	instructions chan instruction // has capacity for all that a call can get
	isExecuted   bool             // by this run
	isRepeated   bool             // an earlier run without a journal has had its outcome
	endedMs      int64            // of a wait, by the clock of the broker
	err          error            // its outcome
	causedBy     error            // the error of the item for which it has stopped a fan-out
}

// dispatcher is the part of a run that decides which goroutine continues. The lock of the run protects it.
type dispatcher struct {
	calls     map[*runCall]*durableCall // the open ones
	failed    []*durableCall            // the function has their errors
	receiver  *durableCall              // it is getting its outcome
	reacting  *durableCall              // it has got the latest one, less than reactionTime ago
	looking   []*durableCall            // waits that do not know yet whether they have ended
	ended     []*durableCall            // waits without a position, by endedMs
	turn      *durableCall              // the wait that gets the next position
	isSaving  bool
	newsCount int
	timer     *time.Timer // until the stall
}

func (r *taskRun) newCall(ctx context.Context, kind, name string, input []byte) *durableCall {
	c := &durableCall{
		run:          r,
		ctx:          ctx,
		givenName:    name,
		scope:        scopeOf(ctx),
		instructions: make(chan instruction, 4),
	}
	c.Kind, c.Name, c.isBlind = kind, storedName(r.secret, name), input == nil
	c.Input = hashOf(r.secret+c.scope.path, input)[:16]
	if c.scope.path != "" {
		c.Plain, c.Scope = hashOf(r.secret, input)[:16], r.scopeNumber(c.scope.path)
	}
	for _, path := range c.scope.outer {
		c.OuterScopes = append(c.OuterScopes, r.scopeNumber(path))
	}
	return c
}

// perform returns the outcome of a call: the recorded one, or else that of work, which calls end or returns an error.
func (c *durableCall) perform(work func() error) (value rowValue, err error) {
	err = c.run.waits.work(func() error {
		entered := time.Now()
		c.enter()
		defer c.leave()
		next, err := c.next()
		if err == nil && next == doWork {
			if err = c.execute(work); err == nil {
				_, err = c.next()
			}
		}
		if err == nil {
			value, err = c.outcome()
		}
		if c.run.task.client.tracer != nil {
			c.traceWait(entered, orDefault(c.err, err))
		}
		return err
	})
	return value, err
}

func (c *durableCall) enter() {
	r, goroutine := c.run, currentGoroutine()
	r.change(func() {
		if isDistinct := r.branches.describe(c, goroutine); !isDistinct {
			c.mayBeLateTwin = true
			r.machine.warn(mismatch{code: mismatchAmbiguous, actual: &c.runCall})
		}
		if c.Kind == kindSleep && c.inSequence() && !r.isOfOldRelease {
			c.Args, c.Captured = nil, "" // its order identifies it
		}
		if !c.Main && c.branch.role != roleHelper {
			r.machine.onTiming()
		}
		unclaimedCount := r.machine.matcher.index.unclaimedCount
		if unclaimedCount > 0 {
			c.Raced = c.mayFollowRace()
			c.describeItem()
		}
		r.calls[&c.runCall] = c
		r.machine.call(&c.runCall)
		if r.machine.matcher.index.unclaimedCount < unclaimedCount {
			r.branches.onRecordedCall(c)
		}
		if c.record == nil && len(r.machine.journal.records) > 0 && r.secret == "" {
			c.site = callSite()
		}
		if r.reacting != nil && r.reacting.branch == c.branch {
			r.reacting = nil
		}
	})
	if !c.Main {
		r.task.adoptGoroutine(c.ctx)
	}
	if c.onEntered != nil {
		c.onEntered()
	}
}

// next waits for an instruction. It returns an error if the run ends.
func (c *durableCall) next() (instruction, error) {
	select {
	case next := <-c.instructions:
		if next == halt {
			return halt, c.run.halt()
		}
		return next, nil
	case <-c.run.task.ctx.Done():
		return halt, context.Cause(c.run.task.ctx)
	}
}

// execute returns nil if the call has an outcome.
func (c *durableCall) execute(work func() error) error {
	c.isExecuted = true
	err := c.ctx.Err()
	if err == nil || c.Kind == kindResult && isPastDeadline(c.ctx) { // The child may have ended in time.
		err = work()
	}
	if err == nil {
		return nil
	}
	if c.Kind != kindStep {
		err = c.run.task.stopIfCutOff(err)
	}
	if errors.Is(context.Cause(c.ctx), ErrSuspended) {
		err = ErrSuspended
	}
	if c.record.ended != nil || errors.Is(err, ErrSuspended) || c.run.waits.endReason() != nil {
		return orDefault(c.run.waits.endReason(), err)
	}
	return c.endWithError(err, callsRow(), rowExtras{})
}

func (c *durableCall) outcome() (value rowValue, err error) {
	r := c.run
	if c.err != nil {
		return value, c.err
	}
	if last := c.record.lastRow(); last != nil {
		if value, err = r.store.value(r.task.ctx, last); err != nil {
			return value, r.abort(err)
		}
	}
	if !c.record.hasError() {
		if c.prepare != nil {
			err = r.task.stopIfCutOff(c.prepare(value))
		}
		return value, err
	}
	// The broker has redacted the reason of a child. Only `exception` has the origin of another one.
	if c.err = value.failure(c.Kind != kindResult); value.Exception != nil {
		c.err = r.task.noted(value.Exception.restore(c.pauseForType))
	} else if c.err == nil && c.prepare != nil { // only a sealed child has its reason
		c.err = c.prepare(value)
	}
	if refusal := withCode(c.err, noAgent); refusal != nil && c.record.ended.Final {
		r.task.makeFinal(refusal)
	}
	return value, c.err
}

func (c *durableCall) leave() {
	r := c.run
	r.change(func() {
		delete(r.calls, &c.runCall)
		c.stopWaiting()
		if c.branch.isInCall = false; r.receiver != c {
			return
		}
		r.branches.onReceived(c)
		if !c.isExecuted && r.machine.matcher.index.unclaimedCount > 0 {
			r.branches.onRecordedCall(c) // it may have got its record only at a stall
		}
		if r.receiver, c.prepare = nil, nil; c.err != nil {
			c.onFailed()
		}
		if len(r.calls) > 0 || !c.Main {
			r.reacting = c
			time.AfterFunc(c.reactionTime(), c.onReacted)
		}
	})
}

// onFailed notes that the function has the error of the call. The caller holds the lock.
func (c *durableCall) onFailed() {
	c.run.failed = append(c.run.failed, c)
	c.isCanceled = c.record.hasError() && c.record.lastRow().Kind == kindCalls &&
		errors.Is(c.err, context.Canceled)
	for _, each := range c.scope.gates {
		if c.isCanceled && each.isRemoved.happened() {
			each.isInterrupted.Store(true)
			c.isExpired = c.isExpired || each.deadlineMs != 0
		}
	}
}

// reactionTime needs the lock.
func (c *durableCall) reactionTime() time.Duration {
	isTimer := func(each *durableCall) bool { return each.isTimer }
	if c.scope.isInTimeout() && slices.ContainsFunc(c.run.ended, isTimer) {
		return reactionTimeInTimeout
	}
	return reactionTime
}

func (c *durableCall) onReacted() {
	c.run.change(func() {
		if c.run.reacting == c {
			c.run.reacting = nil
		}
	})
}

// doesNotFit is for a value that the program cannot decode. A recorded one pauses the task.
func (c *durableCall) doesNotFit(err error) error {
	if c == nil || c.isExecuted {
		return raisedFailure("%v", err)
	}
	return c.haltForType(err)
}

func (c *durableCall) haltForType(err error) error {
	c.pauseForType(publicText(c.run.task, err))
	return c.run.waits.work(c.run.halt)
}

func (c *durableCall) pauseForType(detail string) {
	c.run.change(func() {
		c.run.machine.pause(
			mismatch{code: mismatchType, expected: c.record, actual: &c.runCall, detail: detail},
		)
	})
}

// --- The order of waits ---------------------------------------------------------------------------------------------

func (c *durableCall) isWait() bool {
	return c.Kind == kindSleep || c.Kind == kindSignal || c.Kind == kindAnswer ||
		c.Kind == kindResult
}

// stopLooking: the wait has not ended yet, so it holds up no other one.
func (c *durableCall) stopLooking() { c.run.change(c.stopWaiting) }

// stopWaiting: the caller holds the lock.
func (c *durableCall) stopWaiting() {
	r := c.run
	if r.looking, r.ended = without(r.looking, c), without(r.ended, c); r.turn == c {
		r.turn = nil
	}
}

// inTurn returns when all waits that have ended before this one have their outcomes. These may have canceled it.
func (c *durableCall) inTurn(endedMs int64) error {
	r := c.run
	r.change(func() {
		c.stopWaiting()
		c.endedMs, r.ended = endedMs, append(r.ended, c)
		slices.SortStableFunc(
			r.ended,
			func(one, other *durableCall) int { return cmp.Compare(one.endedMs, other.endedMs) },
		)
	})
	_, err := c.next()
	if c.Kind == kindResult && isPastDeadline(c.ctx) { // The broker has said that the child has ended.
		return err
	}
	return orDefault(err, c.ctx.Err())
}

// --- Decisions ------------------------------------------------------------------------------------------------------

// change calls a function with the lock, and then lets the goroutines continue that can.
func (r *taskRun) change(function func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	function()
	if r.newsCount++; r.timer != nil {
		r.timer.Stop()
	}
	for r.dispatch() {
		if newsCount := r.newsCount; r.machine.awaitsTwins() {
			r.timer = time.AfterFunc(settleTime, func() { r.onSettled(newsCount) })
			break
		}
		if missing := r.machine.missing(); !r.branches.isSequential() ||
			missing != nil && !missing.began.Main {
			newsCount := r.newsCount
			r.timer = time.AfterFunc(
				time.Duration(r.machine.patienceMs())*time.Millisecond,
				func() { r.onSilence(newsCount) },
			)
			break
		}
		r.machine.stall(false)
	}
	r.keepWarnings()
	if r.isHalted() {
		for key, call := range r.calls {
			delete(r.calls, key)
			call.instructions <- halt
		}
	}
}

func (r *taskRun) dispatch() (isStuck bool) {
	if r.isHalted() || r.isSaving || r.receiver != nil {
		return false
	}
	r.machine.takePositions()
	for _, next := range r.machine.toExecute() {
		if call := r.instruct(next, doWork); call != nil && call.isWait() {
			r.looking = append(r.looking, call)
		}
	}
	if r.reacting != nil {
		return false
	}
	if r.receiver = r.instruct(r.machine.toDeliver(), receive); r.receiver != nil {
		return false
	}
	if r.turn == nil && len(r.looking) == 0 && len(r.ended) > 0 {
		r.turn, r.ended = r.instruct(&r.ended[0].runCall, takeTurn), r.ended[1:]
	}
	return !r.isHalted() && r.machine.patienceMs() > 0
}

// instruct returns nil if no goroutine waits in this call.
func (r *taskRun) instruct(call *runCall, next instruction) *durableCall {
	waiting := r.calls[call]
	if waiting != nil {
		waiting.instructions <- next
	}
	return waiting
}

// onSettled ends the wait for twins when no goroutine is about to make a call.
func (r *taskRun) onSettled(newsCount int) {
	if r.task.isStopped() {
		return
	}
	outside := r.lookOutside()
	r.change(func() {
		patience := time.Duration(r.machine.patienceMs()) * time.Millisecond
		isOverdue := time.Since(r.branches.lastReceived) > patience
		if r.newsCount == newsCount && (outside.most() != busy || isOverdue) {
			r.machine.onSettled(outside.isQueued, outside.isLocked)
		}
	})
}

// onSilence gives up the expected call, unless a goroutine may still make it.
func (r *taskRun) onSilence(newsCount int) {
	if r.task.isStopped() {
		return
	}
	outside := r.lookOutside()
	r.change(func() {
		isBusy := outside.most() == busy || r.runningTries.Load() > 0
		if r.newsCount == newsCount &&
			(!isBusy || time.Since(r.branches.lastReceived) > busyTimeMax) {
			r.machine.stall(outside.isQueued)
		}
	})
}
