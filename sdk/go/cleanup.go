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
)

const cleanupHeader = "mq9-cleanup" // names the first task

// OnAbort adds a step that runs only if the task is canceled or fails, also while it waits. The last one runs first.
//
// Call this before the step that it undoes, because the task can end during that step. The function must use the context and the
// task that it gets.
func (t *RunningTask) OnAbort(
	ctx context.Context, name string, function func(ctx context.Context, task *RunningTask) error, options StepOptions,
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
	call := run.history.callWithPlace(kindCleanup, name, plan.input)
	t.mu.Lock()
	t.cleanups = append(t.cleanups, plan)
	t.mu.Unlock()
	if stored, err := run.find(ctx, kindCleanup, call); stored != nil || err != nil || run.isCollecting {
		return err
	}
	return run.recordNew(ctx, call.newRow(kindCleanup, rowValue{}), rowExtras{}) // it tells the broker that a clean-up is needed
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
	ctx := t.functionContext()
	for _, plan := range slices.Backward(plans) {
		_, err := t.runStep(ctx, plan)
		if failed := (*TaskFailed)(nil); errors.As(err, &failed) {
			problems = append(problems, plan.name+": "+failed.Reason)
		} else if err != nil {
			return err
		}
	}
	if len(missing) > 0 {
		problems = append(problems, fmt.Sprintf("the function has not reached OnAbort for %s: its code has changed", strings.Join(missing, ", ")))
	}
	if len(problems) > 0 {
		return taskFailed("the clean-up is not complete: %s", strings.Join(problems, "; "))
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
	run := newTaskRun(t, store, newHistory(rows, 0, t.Message.SealedID))
	run.isCollecting = true
	run.waits.isInAHurry = func() bool { return len(run.history.unused(kindCleanup)) == 0 }
	run.waits.handOver = func([]*branchWait, bool) error { return nil } // this run only ends
	run.waits.becomeDurable()
	defer t.run.Store(t.run.Swap(run))
	ctx := t.functionContext()
	defer t.endFunction(ErrSuspended)
	_, err = function(ctx, t)
	run.waits.finish(0)
	missing = run.history.unused(kindCleanup)
	failed := (*TaskFailed)(nil)
	mayGetFurther := len(missing) > 0 && !run.waits.isSuspended.Load() && !errors.As(err, &failed) // in the next attempt
	if mayGetFurther {
		return missing, err
	}
	return missing, context.Cause(t.ctx)
}
