package mq9

// Stores the rows of a run in their order. One request is in flight, with all rows that have collected.

import (
	"errors"
	"slices"
	"time"
)

const (
	rowEventsMax    = 100
	runningNamesMax = 16
	runningAfter    = time.Second // a shorter step is not worth a request
)

// queuedRow waits for its request.
type queuedRow struct {
	*row
	extras rowExtras
	ends   *durableCall // if it has an outcome
}

// rowWriter is a part of a run, whose lock protects it.
type rowWriter struct {
	queue   []*queuedRow
	running []string // the names of the steps
}

func callsRow() *row { return callID{Name: kindCalls}.newRow(kindCalls, rowValue{}) }

// newRow has the key of the record, which a changed input does not change.
func (c *durableCall) newRow(kind string, value rowValue) *row {
	return c.record.began.newRow(kind, value)
}

// rowOf returns the first row of this kind that the call has, or nil.
func (c *durableCall) rowOf(kind string) *row {
	return firstOf(filter(c.record.rows, func(each *row) bool { return each.Kind == kind }))
}

// write stores a row of a call that is not its outcome.
func (c *durableCall) write(added *row, extras rowExtras) error {
	r := c.run
	r.locked(func() {
		r.machine.wrote(&c.runCall, added)
		r.enqueue(&queuedRow{row: added, extras: extras})
	})
	return r.flush()
}

// end stores the outcome of a call. Without a row, it travels with the next one.
func (c *durableCall) end(added *row, extras rowExtras) error {
	r := c.run
	// A task can wait for days with RetryLater. Its rows are needed only if the function continues.
	isDeferred := added == nil || isRetryLater(c.err)
	isFinal := added != nil && added.own.State != ""
	r.change(func() {
		if r.looking = without(r.looking, c); added != nil {
			r.machine.wrote(&c.runCall, added)
		}
		if r.machine.end(&c.runCall, c.err != nil, isFinal); added != nil {
			r.enqueue(&queuedRow{added, extras, c})
		}
		if isDeferred || !r.storesRows() {
			r.machine.stored(&c.runCall)
		}
	})
	if isDeferred {
		return nil
	}
	return r.flush()
}

func (c *durableCall) endWithError(err error, added *row, extras rowExtras) error {
	c.err, added.own.Exception = err, storeError(err)
	return c.end(added, extras)
}

// enqueue gives a row the events since the previous one. The caller holds the lock.
func (r *taskRun) enqueue(added *queuedRow) {
	events := r.machine.takeEvents()
	for ; len(events) > rowEventsMax; events = events[rowEventsMax/2:] { // the last two can belong to the row
		carrier := callsRow()
		carrier.Order, r.queue = events[:rowEventsMax/2], append(r.queue, &queuedRow{row: carrier})
	}
	added.Order, r.queue = events, append(r.queue, added)
}

func (r *taskRun) storesRows() bool { return r.isDurable() && !r.isDry }

// flushEvents also stores the events that no row has taken.
func (r *taskRun) flushEvents() error {
	r.locked(func() {
		if len(r.machine.events) > 0 {
			r.enqueue(&queuedRow{row: callsRow()})
		}
	})
	return r.flush()
}

// flush returns when the broker has all rows. The context of a branch must not interrupt this.
func (r *taskRun) flush() (err error) {
	if !r.storesRows() {
		return nil
	}
	r.storing.Lock()
	defer r.storing.Unlock()
	if r.task.hasEnded.Load() {
		return ErrSuspended
	}
	var rows []*queuedRow
	r.locked(func() { rows, r.queue, err = r.queue, nil, orDefault(r.aborted, r.task.loadError()) })
	for limit := len(rows); len(rows) > 0 && err == nil; {
		var count int
		switch count, err = r.store.add(r.task.ctx, rows[:min(limit, len(rows))], r.onStored); {
		case err == nil:
			rows = rows[count:]
		case count > 1: // which one has the broker refused?
			limit, err = 1, nil
		default:
			err = r.onRefused(rows[0], r.task.noted(err))
		}
	}
	if err != nil {
		r.change(func() { r.aborted = orDefault(r.aborted, err) })
	}
	return err
}

func (r *taskRun) onStored(stored *queuedRow, number, dueMs int64) {
	r.change(func() {
		stored.Number, stored.DueMs = number, dueMs
		r.rows = append(r.rows, stored.row)
		if stored.ends != nil {
			r.machine.stored(&stored.ends.runCall)
		}
	})
}

// onRefused replaces an outcome by the error of the broker, such as that of its content policy. It returns nil if it has done so.
func (r *taskRun) onRefused(refused *queuedRow, err error) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	call := refused.ends
	if call == nil || !call.isUnstored || refused.Kind == kindCalls ||
		!errors.Is(err, ErrRequest) ||
		r.task.isStopped() {
		return err
	}
	replacement := callsRow()
	replacement.Order, replacement.own.Exception = refused.Order, storeError(err)
	refused.row, refused.extras = replacement, rowExtras{}
	call.err, call.record.ended.Error, call.record.ended.Final = err, true, false
	return nil
}

// showRunning puts a long step into the status of its task, until end is called.
func (r *taskRun) showRunning(name string) (end func()) {
	r.locked(func() { r.running = append(r.running, name) })
	timer := time.AfterFunc(runningAfter, func() {
		r.storing.Lock()
		defer r.storing.Unlock()
		var names []string
		r.locked(func() { names = slices.Clone(r.running[:min(len(r.running), runningNamesMax)]) })
		if len(names) > 0 && !r.task.hasEnded.Load() {
			_ = r.task.update(r.task.ctx, fields{"running": names}) // it is only for people
		}
	})
	return func() {
		timer.Stop()
		r.locked(func() { r.running = without(r.running, name) })
	}
}
