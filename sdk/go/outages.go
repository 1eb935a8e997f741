package mq9

// A function never gets an outage as the outcome of a durable call. It could take the error for the
// failure of a subtask that has succeeded, and do the same work in another way.
//
// So the requests of a run wait for the broker. If they cannot, the attempt ends.

import (
	"context"
	"errors"
	"sync"
	"time"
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

// outage knows for how long the waiting calls of a client have been failing at their limits. The
// state of the connection does not show that a broker refuses requests, or loses each new link.
type outage struct {
	mu          sync.Mutex
	first, last time.Time
}

// onFailure takes the failure of a call with this start, and returns the age of the outage. That has
// ended if no call has failed in the gap before the start.
func (o *outage) onFailure(start time.Time, gap time.Duration) time.Duration {
	o.mu.Lock()
	defer o.mu.Unlock()
	now := time.Now()
	if start.Sub(o.last) >= gap {
		o.first = now
	}
	o.last = now
	return now.Sub(o.first)
}

// errorAtLimit returns the error of a waiting call with this start. Programs poll until they get no
// ErrTimeout, and must outlast an outage that is shorter than the timeout of their client.
func (c *commands) errorAtLimit(ctx context.Context, err error, start time.Time) error {
	isOutage := errors.Is(err, ErrUnavailable) && !errors.Is(err, errClosed)
	if !isOutage || !isPastDeadline(ctx) || c.standIn != nil {
		return err
	}
	age := c.outage.onFailure(start, c.timeout)
	if health := c.connection.health.get(); !health.IsConnected {
		age = max(age, time.Since(health.Since))
	}
	failure := withCode(err, "UNAVAILABLE")
	if age >= c.timeout || failure == nil {
		return err
	}
	return &Error{Kind: ErrTimeout, Code: "TIMEOUT", Text: failure.Text, Cause: ctx.Err()}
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
