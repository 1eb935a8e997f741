package mq9

// Ends a run when only waits remain, so that the task continues in the broker and needs no worker.
//
// A function can have branches that run at the same time. Each one either works, for example in a step, or waits. The run ends
// after a pause in which no work or wait has begun or ended, unless a branch is busy between its calls.

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	settleTime = 20 * time.Millisecond // enough for a branch to get from one step to the next
	lingerTime = time.Second           // a worker waits so long for a task, because that is cheaper than a new run

	questionTimeMax = 10 * time.Second // then the steps beside a question let the run end
	suspendTime     = 10 * time.Second // after lingering, a run that only waits suspends within it
)

// ErrSuspended is the error of a call that ends the run: the task waits in the broker, and the function must return. Its result
// does not count.
var ErrSuspended = errors.New(
	"mq9: the run has ended; the function runs again when its task continues",
)

// branchWait is what one branch waits for.
type branchWait struct {
	untilMs       int64
	name          string // of the sleep
	child         string // its node
	signal        string
	signalsAfter  atomic.Int64 // no signal up to this number is the right one
	question      *askedQuestion
	isForBranches bool // the broker cannot end it
	isTimer       bool // of a timeout: it ends no run, because the code beside it may still work
	isHalt        bool // the run pauses, is released or is dry, so the broker gets no waits
	hasDeadline   bool // its context has one, which cannot fire in a suspended task

	// hasOutcome reports whether a wait for branches can decide. The lock of the waits is held.
	hasOutcome func() bool

	order int
	start time.Time
	ctx   context.Context // of the branch
	end   context.CancelCauseFunc
}

// runWaits knows whether the branches of a run work or wait.
type runWaits struct {
	ctx         context.Context // ends when the program must stop its work
	patience    func(hasQuestion bool, silence time.Duration) (rest time.Duration, isBusy bool)
	handOver    func(waits []*branchWait, isDurable bool) error
	onSuspended func() // a durable run has ended

	isDurable   atomic.Bool // only such a run ends when only waits remain
	isSuspended atomic.Bool
	isClosed    atomic.Bool // the function has ended
	hasAsked    atomic.Bool

	mu        sync.Mutex
	workCount int
	hasNoWork chan struct{} // during waitForWork
	waits     map[*branchWait]struct{}
	newsCount int
	timer     *time.Timer   // measures the pause
	ending    chan struct{} // while the broker is getting the waits
}

// canEnd reports whether the run ends unless something happens soon.
func (w *runWaits) canEnd() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.onlyWaits()
}

// maySuspendFor reports whether the run can end while it waits for this subtask, or has just ended.
func (w *runWaits) maySuspendFor(child string) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	for wait := range w.waits {
		if wait.child == child {
			return w.isDurable.Load()
		}
	}
	return w.isSuspended.Load() // The end of a run removes its waits before their branches notice it.
}

// questionAge returns for how long the work of other branches has kept a question in this run.
func (w *runWaits) questionAge() (age time.Duration) {
	if !w.hasAsked.Load() {
		return 0
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	for wait := range w.waits {
		if wait.question != nil {
			age = max(age, time.Since(wait.start))
		}
	}
	return age
}

func (w *runWaits) onlyWaits() bool {
	for wait := range w.waits {
		if !wait.isForBranches && !wait.isTimer {
			return w.isDurable.Load() && w.workCount == 0
		}
	}
	return false
}

// hasLeavingBranch reports whether a branch is about to leave its wait. The caller holds the lock.
func (w *runWaits) hasLeavingBranch() bool {
	for wait := range w.waits {
		isCanceled := wait.ctx.Err() != nil
		isDecided := wait.hasOutcome != nil && wait.hasOutcome()
		if isCanceled || isDecided {
			return true
		}
	}
	return false
}

// hasHaltedBranch reports whether a branch may do nothing more. The caller holds the lock.
func (w *runWaits) hasHaltedBranch() bool {
	for wait := range w.waits {
		if wait.isHalt {
			return true
		}
	}
	return false
}

// --- For the branches -----------------------------------------------------------------------------------------------

func (w *runWaits) becomeDurable() {
	if w.isDurable.Load() {
		return
	}
	w.lockAfterEnding()
	defer w.mu.Unlock()
	w.isDurable.Store(true)
	w.onNews()
}

func (w *runWaits) lockAfterEnding() {
	for w.mu.Lock(); w.ending != nil; w.mu.Lock() {
		ending := w.ending
		w.mu.Unlock()
		<-ending
	}
}

// endReason returns nil if a branch may continue.
func (w *runWaits) endReason() error {
	if w.isSuspended.Load() {
		return ErrSuspended
	}
	return context.Cause(w.ctx)
}

// enter returns what ends a branch, or nil if it may continue.
func (w *runWaits) enter() error {
	w.lockAfterEnding()
	defer w.mu.Unlock()
	return w.endReason()
}

// work calls a function during which the run does not end.
func (w *runWaits) work(function func() error) error {
	w.lockAfterEnding()
	err := w.endReason()
	w.workCount++
	w.onNews()
	w.mu.Unlock()
	defer w.endWork()
	if err != nil {
		return err
	}
	return function()
}

func (w *runWaits) endWork() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.workCount--; w.workCount == 0 && w.hasNoWork != nil {
		close(w.hasNoWork)
		w.hasNoWork = nil
	}
	w.onNews()
}

// wait returns the error of outcome if it returns while the run lasts. The caller is inside work, which pauses meanwhile.
func (w *runWaits) wait(
	ctx context.Context,
	wait *branchWait,
	outcome func(context.Context) error,
) error {
	waiting, end := context.WithCancelCause(ctx)
	defer end(nil)
	defer context.AfterFunc(w.ctx, func() { end(context.Cause(w.ctx)) })()
	wait.ctx, wait.end = ctx, end
	_, wait.hasDeadline = ctx.Deadline()
	if err := w.add(wait); err != nil {
		return err
	}
	w.endWork()
	err := outcome(waiting)
	if err != nil && waiting.Err() != nil && ctx.Err() == nil {
		err = context.Cause(waiting)
	}
	w.lockAfterEnding()
	defer w.mu.Unlock()
	delete(w.waits, wait)
	w.workCount++
	w.onNews()
	return orDefault(w.endReason(), err)
}

func (w *runWaits) add(wait *branchWait) error {
	w.lockAfterEnding()
	defer w.mu.Unlock()
	if err := w.endReason(); err != nil {
		return err
	}
	if w.isClosed.Load() {
		return ErrSuspended
	}
	w.waits[wait], wait.order, wait.start = struct{}{}, w.newsCount, time.Now()
	if wait.question != nil {
		w.hasAsked.Store(true)
	}
	if wait.question != nil && !w.isDurable.Load() {
		w.beginEnd()
	}
	w.onNews()
	return nil
}

// untilEnd is the outcome of a wait that only the end of the run can end.
func untilEnd(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

// pauseFor returns after this time, or with the error of the context.
func pauseFor(ctx context.Context, duration time.Duration) error {
	select {
	case <-time.After(duration):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// --- The pause ------------------------------------------------------------------------------------------------------

// onNews: the caller holds the lock, as for beginEnd.
func (w *runWaits) onNews() {
	w.newsCount++
	if w.timer != nil {
		w.timer.Stop()
	}
	isOver := w.ending != nil || w.isSuspended.Load() || w.isClosed.Load()
	if newsCount, now := w.newsCount, time.Now(); w.onlyWaits() && !isOver {
		w.timer = time.AfterFunc(settleTime, func() { w.onSettled(newsCount, now) })
	}
}

func (w *runWaits) onSettled(newsCount int, since time.Time) {
	hasQuestion := false
	if w.ctx.Err() != nil ||
		!w.unlessNews(newsCount, func() { hasQuestion = firstAsking(w.inOrder()) != nil }) {
		return
	}
	rest, isBusy := w.patience(hasQuestion, time.Since(since))
	then := func() { w.unlessNews(newsCount, w.endUnlessLeaving) }
	if isBusy {
		then = func() { w.onSettled(newsCount, since) }
	}
	w.unlessNews(newsCount, func() { w.timer = time.AfterFunc(rest, then) })
}

// unlessNews calls a function with the lock if the pause still lasts.
func (w *runWaits) unlessNews(newsCount int, function func()) (isCalled bool) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if isCalled = w.newsCount == newsCount; isCalled {
		function()
	}
	return isCalled
}

func (w *runWaits) inOrder() []*branchWait {
	return slices.SortedFunc(
		maps.Keys(w.waits),
		func(one, other *branchWait) int { return one.order - other.order },
	)
}

// endUnlessLeaving keeps the run for a branch that has not noticed the end of its wait yet. The
// broker would get the waits of the losers, but not that of the timer or branch that has won, so
// the task would continue too late. Leaving the wait starts a new pause.
func (w *runWaits) endUnlessLeaving() {
	// A step can halt behind its gate, and then keeps a stopping fan-out from leaving its wait.
	if w.hasHaltedBranch() || !w.hasLeavingBranch() {
		w.beginEnd()
	}
}

func (w *runWaits) beginEnd() {
	w.ending = make(chan struct{})
	go w.end(w.inOrder(), w.isDurable.Load())
}

func (w *runWaits) end(waits []*branchWait, isDurable bool) {
	err := w.handOver(waits, isDurable)
	w.mu.Lock()
	defer w.mu.Unlock()
	if err == nil {
		w.isSuspended.Store(true)
		if err = ErrSuspended; isDurable {
			w.onSuspended()
		}
	} else if asking := firstAsking(waits); asking != nil {
		waits = []*branchWait{asking}
	}
	for _, wait := range waits {
		wait.end(err)
		delete(w.waits, wait)
	}
	close(w.ending)
	w.ending = nil
	w.onNews()
}

// close: the function has ended, and nothing new begins.
func (w *runWaits) close() {
	w.lockAfterEnding()
	defer w.mu.Unlock()
	w.isClosed.Store(true)
	w.onNews()
	for wait := range w.waits {
		wait.end(ErrSuspended)
	}
}

// waitForWork gives the steps that still run this time to end.
func (w *runWaits) waitForWork(timeout time.Duration) {
	w.mu.Lock()
	hasNoWork := make(chan struct{})
	if w.hasNoWork = hasNoWork; w.workCount == 0 {
		timeout = 0
	}
	w.mu.Unlock()
	if timeout > 0 {
		select {
		case <-hasNoWork:
		case <-time.After(timeout):
		case <-w.ctx.Done():
		}
	}
}

// firstAsking prefers the question that is open already.
func firstAsking(waits []*branchWait) *branchWait {
	asking := filter(waits, func(wait *branchWait) bool { return wait.question != nil })
	return orDefault(
		firstOf(filter(asking, func(wait *branchWait) bool { return wait.question.isOpen })),
		firstOf(asking),
	)
}

// wireWait is the field `wait` of a TASK.UPDATE.
type wireWait struct {
	UntilMs      int64    `json:"until_ms,omitempty"`
	Name         string   `json:"name,omitempty"`
	Children     []string `json:"children,omitempty"`
	Signals      []string `json:"signals,omitempty"`
	SignalsAfter int64    `json:"signals_after,omitempty"`
}

// waitField returns a wireWait, or nil. Each wait can win against a question.
func waitField(waits []*branchWait) any {
	var field wireWait
	for _, wait := range waits {
		if wait.untilMs != 0 && (field.UntilMs == 0 || wait.untilMs < field.UntilMs) {
			field.UntilMs, field.Name = wait.untilMs, wait.name
		}
		if wait.child != "" {
			field.Children = append(field.Children, wait.child)
		}
		if wait.signal == "" {
			continue
		}
		if after := wait.signalsAfter.Load(); field.Signals == nil || after < field.SignalsAfter {
			field.SignalsAfter = after
		}
		field.Signals = append(field.Signals, wait.signal)
	}
	if field.UntilMs == 0 && field.Children == nil && field.Signals == nil {
		return nil
	}
	slices.Sort(field.Children)
	slices.Sort(field.Signals)
	field.Children, field.Signals = slices.Compact(field.Children), slices.Compact(field.Signals)
	return field
}
