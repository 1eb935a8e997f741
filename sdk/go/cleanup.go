package mq9

// The clean-up of a task that was canceled or has failed. The broker opens another task for it, with the same input.
//
// Its worker first runs the function with the rows of the first task, and lets it do nothing new. So it learns what the function
// has passed to OnAbort. Then it runs these functions as steps of the second task, the last one first.

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
)

const cleanupHeader = "mq9-cleanup" // names the first task

// OnAbort adds a step that runs only if the task is canceled or fails, also while it waits. The last one runs first.
//
// Call this before the step that it undoes, because the task can end during that step. The function must use the context and the
// task that it gets.
func (t *RunningTask) OnAbort(
	ctx context.Context,
	name string,
	function func(ctx context.Context, task *RunningTask) error,
	options StepOptions,
) error {
	plan, err := planStep("OnAbort", name, options)
	if err != nil {
		return t.noted(err)
	}
	plan.function = func(ctx context.Context, task *RunningTask) (any, error) { return nil, function(ctx, task) }
	run, err := t.beginNamedWait(ctx, "OnAbort", name)
	if err != nil {
		return err
	}
	t.needsRecipients.Store(true)
	call := plan.newCall(ctx, run, kindCleanup)
	call.Placed, call.isBlind = true, false // it has no value that could reach another branch
	call.prepare = func(rowValue) error {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.cleanups = append(t.cleanups, plan)
		return nil
	}
	_, err = call.perform(func() error {
		if !run.isDry {
			if err := call.beginNewWork(); err != nil {
				return err
			}
		}
		return call.end(
			call.newRow(kindCleanup, rowValue{Base: run.baseOfCleanup()}),
			rowExtras{},
		) // it tells the broker
	})
	return err
}

// hasCleanup: the caller holds the lock.
func (r *taskRun) hasCleanup() bool { return slices.ContainsFunc(r.rows, isCleanup) }

func isCleanup(stored *row) bool { return stored.Kind == kindCleanup }

// baseOfCleanup returns the snapshot for the first clean-up of a task that has freed rows, and cannot replay from its start.
func (r *taskRun) baseOfCleanup() (base *taskRecord) {
	r.locked(func() {
		stored := &r.task.stored
		if stored.floor != 0 && len(r.rows) > 0 &&
			r.rows[len(r.rows)-1].Number > int64(len(r.rows)) &&
			!r.hasCleanup() {
			base = &taskRecord{Snapshot: stored.value, Steps: stored.floor}
		}
	})
	return base
}

// holdCleanUp delays the clean-up of a task that has ended under this run, until the function and its steps have returned.
func (t *RunningTask) holdCleanUp(held *lease, fence string) {
	run, hasCleanup := t.run.Load(), false
	if run != nil {
		run.locked(func() { hasCleanup = run.hasCleanup() && !run.isDry })
	}
	if !hasCleanup || context.Cause(t.ctx) == context.Canceled {
		return
	}
	report := func(isStopping bool) error {
		body := fields{"fence": fence, "stopping": isStopping}
		return t.client.call(
			context.Background(),
			0,
			"",
			body,
			&struct{}{},
			"TASK.UPDATE",
			held.mailAddress,
			t.name(),
		)
	}
	for due := time.Now(); !t.hasEnded.Load() || run.runningTries.Load() > 0; time.Sleep(settleTime) {
		if time.Now().After(due) {
			due, _ = time.Now().
				Add(held.length/3),
				report(
					true,
				) // after an error, the clean-up waits for one lease
		}
	}
	_ = report(false) // the same
}

// cleanUp runs the steps. One that has failed for good does not stop the others.
func (t *RunningTask) cleanUp(function WorkFunc) error {
	missing, err := t.collect(function)
	if err != nil {
		return err
	}
	t.mu.Lock()
	plans := t.cleanups
	t.sends = nil
	t.mu.Unlock()
	var problems []string
	var isRaised bool
	ctx := t.functionContext()
	for _, plan := range slices.Backward(plans) {
		_, err := t.runStep(ctx, plan)
		if failed := (*TaskFailed)(nil); errors.As(err, &failed) {
			problems = append(problems, plan.name+": "+failed.Reason)
			isRaised = isRaised || failed.isRaised()
		} else if err != nil {
			return err
		}
	}
	if len(missing) > 0 {
		problems = append(
			problems,
			fmt.Sprintf(
				"the function has not reached OnAbort for %s: its code has changed",
				strings.Join(missing, ", "),
			),
		)
	}
	if len(problems) > 0 {
		failed := taskFailed("the clean-up is not complete: %s", strings.Join(problems, "; "))
		return failed.raisedIf(isRaised)
	}
	return nil
}

// collect runs the function until it ends, or needs something that its task has not stored. It returns the names of the clean-ups
// that the function has not reached.
func (t *RunningTask) collect(function WorkFunc) (missing []string, err error) {
	store := newStepStore(t, t.cleanupOf)
	rows, err := store.load(t.ctx)
	if err != nil {
		return nil, err
	}
	var first rowValue
	if stored := firstOf(filter(rows, isCleanup)); stored != nil {
		if first, err = store.value(t.ctx, stored); err != nil {
			return nil, err
		}
	}
	base := orDefault(first.Base, &taskRecord{})
	t.Snapshot = nullable(base.Snapshot)
	run := newTaskRun(t, store, rows, base.Steps)
	run.machine.isStrict = false
	err = t.runDry(run, function)
	var paused *mismatch
	run.locked(
		func() { missing, paused = unreachedCleanups(run.machine.journal), run.machine.paused },
	)
	if own := t.openRun(); len(missing) > 0 && paused != nil {
		own.change(func() { own.machine.pause(*paused) })
		return nil, ErrSuspended
	}
	mayGetFurther := len(missing) > 0 && !run.waits.isSuspended.Load() &&
		!errors.As(err, new(*TaskFailed)) // in the next attempt
	if mayGetFurther {
		return missing, err
	}
	return missing, context.Cause(t.ctx)
}

// unreachedCleanups: each run from a snapshot records a clean-up at the top of the function again, with the same key.
func unreachedCleanups(journal *journal) (names []string) {
	isReached := map[recordKey]bool{}
	for _, record := range journal.records {
		key := record.began.byKey()
		if isReached[key] = isReached[key] ||
			record.isClaimed; !isReached[key] &&
			slices.ContainsFunc(record.rows, isCleanup) {
			names = append(names, record.began.Name)
		}
	}
	return names
}

// runDry replays the function, and executes nothing.
func (t *RunningTask) runDry(run *taskRun, function WorkFunc) error {
	run.isDry = true
	run.waits.becomeDurable()
	defer t.run.Store(t.run.Swap(run))
	_, err := t.callFunction(function)
	defer t.endFunction(ErrSuspended)
	return run.finish(err, 0)
}
