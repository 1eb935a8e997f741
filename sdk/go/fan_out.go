package mq9

// Runs a function for each item, up to a limit at a time, and records the order of completion.
//
// The row NAME:start fixes the limit and the order in which the items start. The position of an
// item is its place in this order. A coordinator then makes one call NAME:done after another. The
// outcome of each is the positions that have completed since the previous one, or the decision to
// stop.
//
// Items start, results are handed out, and items are canceled only in reaction to such an outcome.
// So a replay does the same at the same point of the journal, however its goroutines are scheduled.
// The coordinator makes each call as soon as the previous one has ended, and not when an item ends.
// Otherwise the call would count as a reaction to the error of an item, and make this error final.

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"sync"
)

// noItem is the position in a stop that the consumer has caused.
const noItem = -1

// doneSuffix ends the name of the rows that record which items have completed.
const doneSuffix = ":done"

// fanOutStart is the result of the first row of a fan-out.
type fanOutStart struct {
	ID    string   `json:"id"`
	Limit int      `json:"limit"`
	Keys  []string `json:"keys"`
}

// itemState is what a fan-out knows of one item.
type itemState struct {
	gate        *gate // nil until it starts
	isOpen      bool  // it has started, and no outcome has named it yet
	hasReturned bool
	err         error
	panic       any
}

// fanOut is one fan-out in one run. Its consumer is the goroutine that calls next.
type fanOut struct {
	*form
	fanOutStart
	runItem func(ctx context.Context, position int) error

	mu           sync.Mutex
	changed      *event
	items        []itemState // by position
	startedCount int
	openCount    int
	runningCount int
	ended        []int // the open items that have returned, in this order
	completed    []int // named by an outcome, and not consumed yet
	isWaiting    bool  // the consumer needs a result
	hasLeft      bool  // the consumer needs no more
	isOver       bool  // the coordinator has ended
	failure      error // with which it has ended
}

// fanOutStop is the recorded decision to cancel the remaining items.
type fanOutStop struct {
	position int // of the item that has failed, or noItem
	call     *durableCall
}

func (s *fanOutStop) Error() string { return fmt.Sprintf("item %d has failed", s.position) }

// change calls a function with the lock, and wakes those who wait.
func (f *fanOut) change(function func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	function()
	f.changed.set()
	f.changed.clear()
}

// until returns when a condition is true, which it calls with the lock.
func (f *fanOut) until(ctx context.Context, condition func() bool) error {
	for {
		f.mu.Lock()
		isTrue, changed := condition(), f.changed.done()
		f.mu.Unlock()
		if isTrue {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// --- For the consumer ----------------------------------------------------------------------------

// start begins the items. leave must follow.
func (f *fanOut) start(ctx context.Context) {
	f.changed, f.items = newEvent(), make([]itemState, len(f.Keys))
	itemContext, cancelItems := context.WithCancelCause(ctx)
	f.run.locked(func() { f.run.branches.fanOutCount++ })

	// A cancellation reaches the coordinator as the error of an item, at a recorded point.
	ownContext := f.run.formBranch(context.WithoutCancel(ctx), f.ID)
	go func() {
		leaveForm := f.run.enterForm(ownContext, roleHelper)
		err := f.coordinate(ownContext, itemContext)
		if errors.Is(err, ErrSuspended) {
			closeGates(f.gatesOfOpenItems()) // no stop has given the running steps their time
		}
		for _, each := range f.gatesOfOpenItems() {
			each.remove(causeOfEnd(err))
		}
		// In a replay, items that are recorded as completed can still be on their way.
		f.join(func() bool { return f.runningCount == f.openCount-len(f.ended) })
		cancelItems(causeOfEnd(err))
		leaveForm()
		f.change(func() { f.isOver, f.failure = true, err })
	}()
}

// causeOfEnd returns the cause with which a fan-out cancels its items. After ErrSuspended, their
// calls record no cancellation.
func causeOfEnd(err error) error {
	if errors.Is(err, ErrSuspended) {
		return ErrSuspended
	}
	return nil
}

// join waits for the goroutines of the fan-out. The consumer does not count as cut off meanwhile.
func (f *fanOut) join(condition func() bool) {
	defer f.run.waitInForm()()
	_ = f.until(context.Background(), condition) // this context never ends
}

// next returns the position of the next completed item, or noItem after the last one. Results that
// are recorded as completed come before an error.
func (f *fanOut) next() (position int, err error) {
	f.change(func() { f.isWaiting = true })
	f.join(func() bool {
		if len(f.completed) == 0 {
			return f.isOver
		}
		return f.items[f.completed[0]].hasReturned // in a replay, the outcome can arrive first
	})
	f.change(func() {
		if f.isWaiting, position, err = false, noItem, f.failure; len(f.completed) > 0 {
			position, f.completed = f.completed[0], f.completed[1:]
			err = f.items[position].err // only if its code has changed since it completed
		}
	})
	return position, err
}

// leave stops the remaining items at a recorded point, and waits until they have returned.
func (f *fanOut) leave() {
	f.change(func() { f.hasLeft = true })
	f.join(func() bool { return f.isOver && f.runningCount == 0 })
	f.run.locked(func() { f.run.branches.fanOutCount-- })
	for _, item := range f.items {
		if item.panic != nil {
			panic(item.panic) // only the goroutine of the function can fail its attempt
		}
	}
}

// --- The coordinator -----------------------------------------------------------------------------

// coordinate runs the items until all have completed, or the fan-out stops.
func (f *fanOut) coordinate(ctx, itemContext context.Context) error {
	for number := 1; f.startItems(itemContext); number++ {
		positions, err := f.decideNext(ctx, number)
		if err == nil && len(positions) > 0 {
			f.change(func() { f.onCompleted(positions) })
			continue
		}
		stop := &fanOutStop{position: noItem}
		if err != nil && !errors.As(err, &stop) {
			return err
		}
		if isConfirmed, err := f.confirm(stop); isConfirmed || err != nil {
			return err
		}
	}
	return nil
}

// startItems starts as many as the limit permits, and reports whether any is open.
func (f *fanOut) startItems(ctx context.Context) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	for f.startedCount < len(f.items) && f.openCount < f.Limit {
		position := f.startedCount
		itemContext, gate := withGate(ctx, 0)
		f.items[position] = itemState{gate: gate, isOpen: true}
		f.startedCount, f.openCount, f.runningCount = position+1, f.openCount+1, f.runningCount+1
		go f.perform(f.run.formBranch(itemContext, fmt.Sprintf("%s.%d", f.ID, position)), position)
	}
	return f.openCount > 0
}

// decideNext returns the positions that have completed, or none if the consumer has left. If an
// item has failed, the error is a *fanOutStop.
func (f *fanOut) decideNext(ctx context.Context, number int) (positions []int, err error) {
	if !f.isRecorded {
		return f.choose(f.run.task.ctx)
	}
	call := f.newDecision(ctx, f.name+doneSuffix, []byte(strconv.Itoa(number)))
	call.Keyed = true
	call.prepare = func(value rowValue) error {
		if !call.record.hasError() {
			return nil
		}
		stop := &fanOutStop{noItem, call}
		return orDefault[error](json.Unmarshal(orNull(value.Item), &stop.position), stop)
	}
	value, err := call.perform(func() error { return f.record(call) })
	if err != nil {
		return nil, err
	}
	isUnknown := func(position int) bool { return position < 0 || position >= len(f.items) }
	if value.decode(&positions) != nil || slices.ContainsFunc(positions, isUnknown) {
		return nil, call.doesNotFit(errors.New("the fan-out has no item at a recorded position"))
	}
	return positions, nil
}

// record waits for the next decision, and stores it. The task can be suspended meanwhile.
func (f *fanOut) record(call *durableCall) error {
	var positions []int
	choose := func(ctx context.Context) (err error) {
		positions, err = f.choose(ctx)
		return err
	}
	wait := &branchWait{isForBranches: true, hasOutcome: func() bool {
		f.mu.Lock()
		defer f.mu.Unlock()
		return f.canChoose()
	}}
	err := f.run.waits.wait(call.ctx, wait, choose)
	if stop := (*fanOutStop)(nil); errors.As(err, &stop) {
		added := call.newRow(kindFailure, rowValue{Item: []byte(strconv.Itoa(stop.position))})
		added.Error, call.err, stop.call = stop.Error(), stop, call
		return call.end(added, rowExtras{})
	}
	if err != nil {
		return err
	}
	return call.endDecision(positions)
}

// canChoose needs the lock.
func (f *fanOut) canChoose() bool { return len(f.ended) > 0 || f.hasLeft }

func (f *fanOut) choose(ctx context.Context) (positions []int, err error) {
	failed, failure, hasLeft := noItem, error(nil), false
	err = f.until(ctx, func() bool {
		positions, hasLeft = slices.Clone(f.ended), f.hasLeft
		if index := slices.IndexFunc(positions, f.hasFailed); index >= 0 {
			failed, failure = positions[index], f.items[positions[index]].err
		}
		return f.canChoose()
	})
	if err = orDefault(err, causeOfEnd(failure)); err != nil || failed == noItem && !hasLeft {
		return positions, err
	}
	// The results of running steps must precede the stop, or they would be lost.
	closeGates(f.gatesOfOpenItems())
	if hasLeft {
		return []int{}, nil
	}
	return nil, &fanOutStop{position: failed}
}

// confirm waits for the recorded cause of a stop, and returns the error of its item.
//
// In a replay, a goroutine can lag behind the journal. The cause can also stay away, because it was
// a passing error outside steps. That shows when the item succeeds, or when the consumer needs a
// further result. The fan-out then continues.
func (f *fanOut) confirm(stop *fanOutStop) (isConfirmed bool, failure error) {
	err := f.until(f.run.task.ctx, func() bool {
		if isConfirmed = f.hasLeft; stop.position == noItem {
			return isConfirmed || f.isWaiting && len(f.completed) == 0
		}
		failure = f.items[stop.position].err
		return isConfirmed || f.items[stop.position].hasReturned
	})
	if err != nil || !isConfirmed && failure == nil {
		return false, err
	}
	if stop.call != nil && failure != nil {
		// If this error ends the attempt, the stop becomes void with it, and the items continue.
		f.run.locked(func() { stop.call.causedBy = failure })
	}
	closeGates(f.gatesOfOpenItems())
	return true, failure
}

// gatesOfOpenItems returns the gates that a stop closes and removes. It spares a completed item,
// because the consumer needs its result. In a replay, such an item can still make calls, for
// example a step that a release has added.
func (f *fanOut) gatesOfOpenItems() (gates []*gate) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, item := range f.items {
		if item.isOpen {
			gates = append(gates, item.gate)
		}
	}
	return gates
}

// hasFailed needs the lock, as onCompleted does.
func (f *fanOut) hasFailed(position int) bool { return f.items[position].err != nil }

func (f *fanOut) onCompleted(positions []int) {
	for _, position := range positions {
		f.items[position].isOpen, f.ended = false, without(f.ended, position)
	}
	f.openCount -= len(positions)
	f.completed = append(f.completed, positions...)
}

// --- The items -----------------------------------------------------------------------------------

func (f *fanOut) perform(ctx context.Context, position int) {
	err, leaveForm := errGoexit, f.run.enterForm(ctx, roleItem)
	defer func() {
		reason := recover()
		if leaveForm(); reason != nil {
			err = errPanic
		}
		f.change(func() {
			item := &f.items[position]
			if item.hasReturned, item.err, item.panic = true, err, reason; item.isOpen {
				f.ended = append(f.ended, position)
			}
			f.runningCount--
		})
	}()
	err = f.runItem(ctx, position)
}
