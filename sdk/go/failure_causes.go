package mq9

// Keeps the origin of a *TaskFailed: the error of a step, and whether its reason quotes an error.
//
// The origin is beside the struct, because programs depend on its exact form: a further field would
// break TaskFailed{reason, state}, and a wrapper would break err.(*TaskFailed).

import (
	"context"
	"errors"
	"reflect"
	"runtime"
	"sync"
)

type failureOrigin struct {
	cause    error
	isRaised bool // the reason has the text of an error, which only readers of the mailbox get
}

// failureOrigins has addresses as keys, because a pointer would keep its error in memory for ever.
var failureOrigins sync.Map

// Unwrap returns the error of the last try, if a step with Attempts has failed. So errors.Is and
// errors.As find that error, also in a replay.
//
// It is nil for the error of a context, which the caller would mistake for the end of its own one.
func (e *TaskFailed) Unwrap() error { return e.origin().cause }

// withCause returns a copy that wraps an error.
func (e *TaskFailed) withCause(cause error) *TaskFailed {
	if errors.Is(cause, context.Canceled) || errors.Is(cause, context.DeadlineExceeded) {
		cause = nil
	}
	return e.withOrigin(failureOrigin{cause: cause, isRaised: e.isRaised()})
}

// raisedIf returns a copy that says whether its reason has the text of an error.
func (e *TaskFailed) raisedIf(isRaised bool) *TaskFailed {
	return e.withOrigin(failureOrigin{cause: e.Unwrap(), isRaised: isRaised})
}

// raisedFailure is taskFailed for a reason that has the text of an error.
func raisedFailure(format string, values ...any) *TaskFailed {
	return taskFailed(format, values...).raisedIf(true)
}

// isRaised is false for a failure that the program has made.
func (e *TaskFailed) isRaised() bool { return e.origin().isRaised }

func (e *TaskFailed) origin() failureOrigin {
	stored, _ := failureOrigins.Load(e.address())
	origin, _ := stored.(failureOrigin)
	return origin
}

func (e *TaskFailed) withOrigin(origin failureOrigin) *TaskFailed {
	failed := &TaskFailed{Reason: e.Reason, State: e.State}
	if origin.cause == nil && !origin.isRaised {
		return failed
	}
	failureOrigins.Store(failed.address(), origin)
	// The address is not used again before the finalizer has run.
	runtime.SetFinalizer(
		failed,
		func(unused *TaskFailed) { failureOrigins.Delete(unused.address()) },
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
