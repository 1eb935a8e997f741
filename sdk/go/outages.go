package mq9

// A function never gets an outage as the outcome of a durable call. It could take the error for the
// failure of a subtask that has succeeded, and do the same work in another way.
//
// So the requests of a run wait for the broker. If they cannot, the attempt ends.

import (
	"context"
	"errors"
)

type (
	patientKey    struct{}
	untilReplyKey struct{}
)

// untilReply returns a context whose request is repeated for as long as the broker is silent. A late
// reply to a FETCH can lease a message, which the client must return.
func untilReply(ctx context.Context) context.Context {
	return context.WithValue(context.WithoutCancel(ctx), untilReplyKey{}, true)
}

// patient returns a context whose requests are repeated for as long as the function runs.
func (t *RunningTask) patient(ctx context.Context) context.Context {
	return context.WithValue(ctx, patientKey{}, t)
}

// patient does the same for the requests about a child. Other tasks have no subtask.
func (s *subtask) patient(ctx context.Context) context.Context {
	if s == nil {
		return ctx
	}
	return s.run.task.patient(ctx)
}

// downloadContext returns the context for loading a result. That of a child is part of its outcome.
func (s *subtask) downloadContext(ctx context.Context) (context.Context, context.CancelFunc) {
	if s == nil || s.call.Name == "" { // The timeout of a step stays.
		return s.patient(ctx), func() {}
	}
	return withoutDeadline(s.patient(ctx))
}

// waitsOut reports whether a request with this context and this error gets a new deadline.
func waitsOut(ctx context.Context, err error) bool {
	if !errors.Is(err, ErrUnavailable) || errors.Is(err, errClosed) || ctx.Err() != nil {
		return false
	}
	if ctx.Value(untilReplyKey{}) != nil {
		return errors.Is(err, ErrTimeout)
	}
	task, isPatient := ctx.Value(patientKey{}).(*RunningTask)
	return isPatient && !task.isStopped() && !task.hasEnded.Load()
}

// withoutDeadline returns a context that only a cancellation ends. A deadline limits the wait for a
// child, but must not decide whether the function learns what has happened already.
func withoutDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, hasDeadline := ctx.Deadline(); !hasDeadline {
		return ctx, func() {}
	}
	unlimited, cancel := context.WithCancelCause(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, func() {
		if !isPastDeadline(ctx) {
			cancel(context.Cause(ctx))
		}
	})
	return unlimited, func() {
		stop()
		cancel(nil)
	}
}

func isPastDeadline(ctx context.Context) bool {
	return errors.Is(ctx.Err(), context.DeadlineExceeded)
}

// isCutOff reports whether a request of the run can never get a reply.
func isCutOff(err error) bool {
	return errors.Is(err, errClosed) || errors.Is(err, ErrDeliveryLost)
}

// stopIfCutOff returns the error of a request. If the run has lost its lease or its connection for
// good, no further step begins, even if the function handles this error.
func (t *RunningTask) stopIfCutOff(err error) error {
	if isCutOff(err) && !t.hasEnded.Load() {
		t.stop(err)
	}
	return err
}
