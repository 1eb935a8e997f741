package mq9

// Keeps the error of a step for its *TaskFailed.
//
// The cause is beside the struct, because programs depend on its exact form: a further field would
// break TaskFailed{reason, state}, and a wrapper would break err.(*TaskFailed).

import (
	"context"
	"errors"
	"reflect"
	"runtime"
	"sync"
)

// failureCauses has addresses as keys, because a pointer would keep its error in memory for ever.
var failureCauses sync.Map

// Unwrap returns the error of the last try, if a step with Attempts has failed. So errors.Is and
// errors.As find that error, also in a replay.
//
// It is nil for the error of a context, which the caller would mistake for the end of its own one.
func (e *TaskFailed) Unwrap() error {
	stored, _ := failureCauses.Load(e.address())
	cause, _ := stored.(error)
	return cause
}

// withCause returns a copy that wraps an error.
func (e *TaskFailed) withCause(cause error) *TaskFailed {
	failed := &TaskFailed{Reason: e.Reason, State: e.State}
	if errors.Is(cause, context.Canceled) || errors.Is(cause, context.DeadlineExceeded) {
		return failed
	}
	failureCauses.Store(failed.address(), cause)
	// The address is not used again before the finalizer has run.
	runtime.SetFinalizer(
		failed,
		func(unused *TaskFailed) { failureCauses.Delete(unused.address()) },
	)
	return failed
}

func (e *TaskFailed) address() uintptr { return reflect.ValueOf(e).Pointer() }

// hasOwn is errors.Is without the cause of a *TaskFailed. That cause has ended a step, and says
// nothing about the run: a mailbox that the step has missed is not that of the task.
func hasOwn(err, target error) bool {
	var failed *TaskFailed
	isOfStep := errors.As(err, &failed) && errors.Is(failed, target)
	return errors.Is(err, target) && !isOfStep
}
