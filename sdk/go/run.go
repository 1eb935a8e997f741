package mq9

// What the steps, sleeps, signals, questions and subtasks of one run share: its rows and its waits.
//
// A run is durable if its task has rows, or from its first step, sleep, signal, clean-up or name on. Only then it stores rows, and
// ends when it only waits. docs/decisions/0094 has the reasons.

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"
)

type taskRun struct {
	task    *RunningTask
	store   *stepStore
	history *history
	waits   *runWaits
	// isCollecting: the run does nothing new. It only finds the clean-up of a task that has ended.
	isCollecting bool
	signals      runSignals
	subtasks     runSubtasks
	runningTries atomic.Int64
	storing      sync.RWMutex // has a reader for each row on its way to the broker
	flushing     sync.Mutex   // earlier rows keep their order
}

func newTaskRun(task *RunningTask, store *stepStore, history *history) *taskRun {
	r := &taskRun{task: task, store: store, history: history}
	r.waits = &runWaits{
		ctx: task.ctx, linger: task.linger, isInAHurry: task.hasBacklog, handOver: r.handOver,
		onSuspended: func() { task.endFunction(ErrSuspended) }, waits: map[*branchWait]struct{}{},
	}
	r.signals.taken = map[int64]bool{}
	for _, each := range history.rows {
		switch each.Kind {
		case kindSignal:
			r.signals.taken[each.Ref] = true
		case kindSubtask:
			r.subtasks.lastNumber.Store(max(each.Ref, r.subtasks.lastNumber.Load()))
		}
	}
	return r
}

func (r *taskRun) isDurable() bool { return r.waits.isDurable.Load() }

// isRepeating reports whether the function passes code that an earlier run has passed, and whose progress is known.
func (r *taskRun) isRepeating() (isReplaying bool) {
	r.history.locked(func() { isReplaying = r.history.isReplaying })
	return r.isCollecting || r.isDurable() && isReplaying
}

// stableKey names a call for other systems: the same text in each run, and another one for each call.
func (r *taskRun) stableKey(call callID) string {
	text := fmt.Sprintf("%s\n%d\n%d\n%s\n%s", r.task.current.Task, r.store.round, r.history.currentFloor(), call.Name, call.Key)
	return hashOf(text, nil)[:32]
}

// --- Rows -----------------------------------------------------------------------------------------------------------

// find is history.take for a call that any branch can make. A branch with the same input as the row goes first.
func (r *taskRun) find(ctx context.Context, kind string, call callID) (found *row, err error) {
	err = r.waits.work(func() error {
		isAtPlace := func() bool { return r.history.hasRowAtPlace(kind, call) }
		if found = r.history.takeEqual(kind, call); found != nil || !isAtPlace() {
			return nil
		}
		if err := r.waits.letOthersPass(ctx, isAtPlace); err != nil {
			return err
		}
		found = r.history.take(kind, call)
		return nil
	})
	return found, err
}

func (r *taskRun) value(ctx context.Context, stored *row) (value rowValue, err error) {
	err = r.waits.work(func() (err error) {
		value, err = r.store.value(ctx, stored)
		return err
	})
	return value, err
}

// beginNewWork: the caller has no row. It returns an error if the run may do nothing new.
func (r *taskRun) beginNewWork(ctx context.Context) error {
	if r.isCollecting {
		return r.halt(ctx)
	}
	if err := orDefault(r.waits.enter(), ctx.Err()); err != nil {
		return err
	}
	if r.waits.isClosed.Load() || r.task.client.standIn.crashes() {
		return ErrSuspended
	}
	r.history.locked(func() { r.history.isReplaying = false })
	return nil
}

// halt waits for the end of the run.
func (r *taskRun) halt(ctx context.Context) error { return r.waits.wait(ctx, &branchWait{}, untilEnd) }

// recordNew records the row with which new work begins.
func (r *taskRun) recordNew(ctx context.Context, added *row, extras rowExtras) error {
	if err := r.beginNewWork(ctx); err != nil {
		return err
	}
	return r.record(added, extras)
}

// record stores a row, or keeps it until the run becomes durable. The context of a branch must not interrupt this.
func (r *taskRun) record(added *row, extras rowExtras) error {
	return r.waits.work(func() error {
		isDurable := r.isDurable()
		r.history.locked(func() {
			if r.history.rows = append(r.history.rows, added); !isDurable {
				r.history.unstored = append(r.history.unstored, added)
			}
		})
		if !isDurable {
			return nil
		}
		if err := r.storeEarlier(); err != nil {
			return err
		}
		return r.storeRow(added, extras)
	})
}

// flush: a durable run stores the answers and results that only its snapshot or its memory has.
func (r *taskRun) flush() error {
	if !r.isDurable() {
		return nil
	}
	return r.waits.work(r.storeEarlier)
}

func (r *taskRun) storeEarlier() error {
	r.flushing.Lock()
	defer r.flushing.Unlock()
	for earlier := r.history.nextUnstored(); earlier != nil; earlier = r.history.nextUnstored() {
		if err := r.storeRow(earlier, rowExtras{}); err != nil {
			return err
		}
	}
	return nil
}

func (r *taskRun) storeRow(added *row, extras rowExtras) error {
	r.storing.RLock()
	defer r.storing.RUnlock()
	if r.task.hasEnded.Load() {
		return ErrSuspended
	}
	if err := r.task.loadError(); err != nil {
		return err
	}
	number, dueMs, err := r.store.add(r.task.ctx, added, extras)
	r.history.locked(func() { added.Number, added.DueMs = number, dueMs })
	return r.task.noted(err)
}

// --- Waits ----------------------------------------------------------------------------------------------------------

// sleepUntil returns when the clock of the broker has reached this time.
func (r *taskRun) sleepUntil(ctx context.Context, name string, dueMs int64) error {
	remainingMs := dueMs - r.store.nowMs()
	if remainingMs <= 0 {
		return nil
	}
	if err := r.beginNewWork(ctx); err != nil {
		return err
	}
	remaining := time.Duration(remainingMs) * time.Millisecond
	sleep := func(ctx context.Context) error { return pauseFor(ctx, remaining) }
	if remaining > r.waits.linger {
		return r.waits.wait(ctx, &branchWait{untilMs: dueMs, name: name}, sleep)
	}
	return r.waits.work(func() error { return sleep(ctx) })
}

// handOver gives the task back to the broker, with what it waits for. Of several questions, the next runs ask the others.
func (r *taskRun) handOver(waits []*branchWait, isDurable bool) error {
	task, body := r.task, fields{}
	task.mu.Lock()
	sends, value := task.sends, task.Snapshot
	task.mu.Unlock()
	if isDurable {
		if err := r.storeEarlier(); err != nil {
			return err
		}
		sends = r.unsent(sends)
		rows, err := r.sendRows(sends)
		if err != nil {
			return err
		}
		body["wait"], body["steps"] = waitField(waits), optionalList(rows)
	}
	body["sends"] = sendItems(sends)
	r.history.locked(func() {
		if asking := firstAsking(waits); asking != nil {
			body["state"], body["event"], body["ask"] = "input-required", asking.question.text, asking.question.ask
			body["snapshot"] = task.stored.next(value, snapshotChange{first: task.Message, asked: asking.question})
		} else if task.stored.isRecord { // the next run gets the first message, and no answer
			body["snapshot"] = task.stored.next(value, snapshotChange{})
		}
	})
	task.output.flush(task.ctx)
	return task.noted(task.update(task.ctx, body))
}
