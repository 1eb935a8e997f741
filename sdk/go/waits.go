package mq9

// Ends a run when only waits remain, so that the task continues in the broker and needs no worker.
//
// A function can have branches that run at the same time. Each one either works, for example in a step, or waits. What a branch
// does between these calls is invisible. So the run ends only after a pause in which no work or wait has begun or ended.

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
	pausesMax  = 3000                  // a minute for other branches. Their steps could wait for the branch that lets them pass
	lingerTime = time.Second           // a worker waits so long for a task, because that is cheaper than a new run
)

// ErrSuspended is the error of a call that ends the run: the task waits in the broker, and the function must return. Its result
// does not count.
var ErrSuspended = errors.New("mq9: the run has ended; the function runs again when its task continues")

// branchWait is what one branch waits for.
type branchWait struct {
	untilMs      int64
	name         string // of the sleep
	child        string // its node
	signal       string
	signalsAfter atomic.Int64 // no signal up to this number is the right one
	question     *askedQuestion

	order int
	end   context.CancelCauseFunc
}

// runWaits knows whether the branches of a run work or wait.
type runWaits struct {
	ctx         context.Context // ends when the program must stop its work
	linger      time.Duration
	isInAHurry  func() bool // whether the run cannot linger
	handOver    func(waits []*branchWait, isDurable bool) error
	onSuspended func() // a durable run has ended

	isDurable   atomic.Bool // only such a run ends when only waits remain
	isSuspended atomic.Bool
	isClosed    atomic.Bool // the function has ended

	mu           sync.Mutex
	workCount    int
	patientCount int           // the part of this work that is in letOthersPass
	quietCount   int           // how often only such work was left
	hasNoWork    chan struct{} // while finish waits
	waits        map[*branchWait]struct{}
	newsCount    int
	timer        *time.Timer   // measures the pause
	ending       chan struct{} // while the broker is getting the waits
}

// canEnd reports whether the run ends unless something happens soon.
func (w *runWaits) canEnd() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.onlyWaits()
}

func (w *runWaits) onlyWaits() bool {
	return w.isDurable.Load() && len(w.waits) > 0 && w.workCount == 0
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

// letOthersPass waits until the other branches have had no work for a pause. All branches that do this continue together.
// The caller is inside work.
func (w *runWaits) letOthersPass(ctx context.Context, isNeeded func() bool) error {
	w.mu.Lock()
	quietCount, wasQuiet := w.quietCount, false
	w.patientCount++
	w.mu.Unlock()
	defer func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		w.patientCount--
	}()
	mayContinue := func() bool {
		w.mu.Lock()
		defer w.mu.Unlock()
		isQuiet := w.workCount == w.patientCount
		if isQuiet && wasQuiet && quietCount == w.quietCount {
			w.quietCount++
		}
		wasQuiet = isQuiet
		return quietCount != w.quietCount
	}
	for pauses := 0; pauses < pausesMax && isNeeded() && !mayContinue(); pauses++ {
		if err := pauseFor(ctx, settleTime); err != nil {
			return err
		}
	}
	return nil
}

// wait returns the error of outcome if it returns while the run lasts.
func (w *runWaits) wait(ctx context.Context, wait *branchWait, outcome func(context.Context) error) error {
	waiting, end := context.WithCancelCause(ctx)
	defer end(nil)
	defer context.AfterFunc(w.ctx, func() { end(context.Cause(w.ctx)) })()
	wait.end = end
	if err := w.add(wait); err != nil {
		return err
	}
	err := outcome(waiting)
	if err != nil && waiting.Err() != nil && ctx.Err() == nil {
		err = context.Cause(waiting)
	}
	w.lockAfterEnding()
	defer w.mu.Unlock()
	delete(w.waits, wait)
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
	w.waits[wait], wait.order = struct{}{}, w.newsCount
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
	if newsCount := w.newsCount; w.onlyWaits() && !isOver {
		w.timer = time.AfterFunc(settleTime, func() { w.onSettled(newsCount) })
	}
}

func (w *runWaits) onSettled(newsCount int) {
	hasQuestion := false
	if !w.unlessNews(newsCount, func() { hasQuestion = firstAsking(w.inOrder()) != nil }) {
		return
	}
	rest := time.Duration(0)
	if !hasQuestion && !w.isInAHurry() {
		rest = w.linger - settleTime
	}
	w.unlessNews(newsCount, func() {
		w.timer = time.AfterFunc(rest, func() { w.unlessNews(newsCount, w.beginEnd) })
	})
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
	return slices.SortedFunc(maps.Keys(w.waits), func(one, other *branchWait) int { return one.order - other.order })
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

// finish: the function has ended. Nothing new begins, and the steps that still run have this time to end.
func (w *runWaits) finish(timeout time.Duration) {
	w.lockAfterEnding()
	w.isClosed.Store(true)
	w.onNews()
	for wait := range w.waits {
		wait.end(ErrSuspended)
	}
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

func firstAsking(waits []*branchWait) *branchWait {
	if position := slices.IndexFunc(waits, func(wait *branchWait) bool { return wait.question != nil }); position >= 0 {
		return waits[position]
	}
	return nil
}

// wireWait is the field `wait` of a TASK.UPDATE.
type wireWait struct {
	UntilMs      int64    `json:"until_ms,omitempty"`
	Name         string   `json:"name,omitempty"`
	Children     []string `json:"children,omitempty"`
	Signals      []string `json:"signals,omitempty"`
	SignalsAfter int64    `json:"signals_after,omitempty"`
}

// waitField returns a wireWait, or nil. The results of children can wait for an answer, but a time and a signal cannot.
func waitField(waits []*branchWait) any {
	var field wireWait
	isAsking := firstAsking(waits) != nil
	for _, wait := range waits {
		if wait.untilMs != 0 && (field.UntilMs == 0 || wait.untilMs < field.UntilMs) {
			field.UntilMs, field.Name = wait.untilMs, wait.name
		}
		if wait.child != "" && !isAsking {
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
