package mq9

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"time"
)

const (
	pauseFirst = 50 * time.Millisecond
	pauseMax   = 2 * time.Second
	// replyTimeMax: a retry needs a tenth of the time of the call for its reply, or this much.
	replyTimeMax = time.Second
)

// errTimedOut is the cause with which the client's own deadline ends the context of a call.
var errTimedOut = errors.New("the call has timed out")

// backoff returns the pauses between attempts: random, between a tenth of a step and the whole step. The steps double.
type backoff struct {
	step   time.Duration
	random func() float64
}

func newBackoff() *backoff { return &backoff{pauseFirst, rand.Float64} }

func (b *backoff) next() time.Duration {
	pause := time.Duration(float64(b.step) * (0.1 + 0.9*b.random()))
	b.step = min(b.step*2, pauseMax)
	return pause
}

// event is something that happens, and that others can wait for.
type event struct {
	mu      sync.Mutex
	isSet   bool
	waiting chan struct{}
}

func newEvent() *event { return &event{waiting: make(chan struct{})} }

func (e *event) set() {
	e.mu.Lock()
	defer e.mu.Unlock()
	if !e.isSet {
		e.isSet = true
		close(e.waiting)
	}
}

func (e *event) clear() {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.isSet {
		e.isSet = false
		e.waiting = make(chan struct{})
	}
}

// done returns a channel that is closed when the event is set.
func (e *event) done() <-chan struct{} {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.waiting
}

func (e *event) happened() bool {
	select {
	case <-e.done():
		return true
	default:
		return false
	}
}

// waitFor returns when the event is set, or after the time.
func (e *event) waitFor(timeout time.Duration) {
	timer := time.NewTimer(timeout)
	defer timer.Stop()
	select {
	case <-e.done():
	case <-timer.C:
	}
}

// attempts are the attempts of one call. A call has one deadline. Until then, the client retries an attempt that fails
// because the broker cannot answer at the moment. Retries are safe: SEND has an mq9-msg-id, and repeating another
// command changes nothing.
type attempts struct {
	given   context.Context // by the caller
	ctx     context.Context // with the deadline of the call
	cancel  context.CancelFunc
	start   time.Time
	timeout time.Duration
	// congestion is nil if the deadline is that of the program's context, which never moves.
	congestion      *congestion
	congestedBefore time.Duration // its total at the start
	blockedBy       string        // why the last attempt was not sent
	// responsesLost counts the attempts that were sent and got no response: the caller cannot know their effect.
	responsesLost int
	isRetry       bool
	isSuspect     bool // the latest attempt may have ended the connection
	// token is the end of the reply subject. It is the same for all attempts, so that the broker recognizes a repeated FETCH.
	token string
	// final is the kind of errors that the caller gets at once.
	final *Kind
	last  error
	// onPublished, if it is not nil, is called when the connection has the request. A later request then follows this one.
	onPublished func()
	// nextPayload, if it is not nil, returns the payload for a retry.
	nextPayload func() []byte
}

// newAttempts uses the deadline of ctx, or else the timeout, without the time of congestion.
func newAttempts(ctx context.Context, timeout time.Duration, link *congestion) *attempts {
	a := &attempts{given: ctx, timeout: timeout, final: errClosed, token: randomHex(16)}
	a.begin(link)
	return a
}

// begin starts the time of the call, for the first time or again.
func (a *attempts) begin(link *congestion) {
	a.start = time.Now()
	if deadline, hasDeadline := a.given.Deadline(); hasDeadline {
		a.ctx, a.cancel, a.timeout = a.given, func() {}, deadline.Sub(a.start)
		return
	}
	ctx, end := context.WithCancelCause(a.given)
	a.ctx, a.congestion, a.congestedBefore = ctx, link, link.total()
	timer := link.afterFunc(a.timeout, func() { end(errTimedOut) })
	a.cancel = func() {
		timer.stop()
		end(nil)
	}
}

// remaining returns the time until the deadline.
func (a *attempts) remaining() time.Duration {
	remaining := a.timeout - time.Since(a.start)
	if a.congestion != nil {
		remaining += a.congestion.total() - a.congestedBefore
	}
	return remaining
}

// restOf returns how long the broker may wait in this attempt. If each attempt waited for the whole
// time of a long poll, a reconnect would make the call miss its deadline.
func (a *attempts) restOf(wait time.Duration) time.Duration {
	if !a.isRetry || wait <= 0 {
		return wait
	}
	return max(time.Millisecond, wait-time.Since(a.start))
}

type timeoutKey struct{}

// withRequestTimeout replaces the Timeout of the client for its own requests with this context.
// Unlike a deadline, it lets them succeed on a slow link.
func withRequestTimeout(ctx context.Context, timeout time.Duration) context.Context {
	return context.WithValue(ctx, timeoutKey{}, timeout)
}

// run returns the result of the first successful attempt, or the first error that a retry cannot fix. At the deadline,
// it returns ErrTimeout if the client waited for a response, otherwise the error that prevented the request.
//
// outages.go says which calls get a new deadline instead.
func run[T any](a *attempts, attempt func() (T, error)) (T, error) {
	result, err := runUntilDeadline(a, attempt)
	for waitsOut(a.given, err) {
		a.begin(a.congestion)
		result, err = runUntilDeadline(a, attempt)
	}
	if task, isOfRun := a.given.Value(patientKey{}).(*RunningTask); isOfRun {
		err = task.stopIfCutOff(err)
	}
	return result, err
}

func runUntilDeadline[T any](a *attempts, attempt func() (T, error)) (T, error) {
	defer a.cancel()
	var nothing T
	for pauses := newBackoff(); ; {
		a.last = nil
		result, err := attempt()
		if err == nil {
			return result, nil
		}
		if a.ctx.Err() != nil {
			return nothing, a.interruption()
		}
		isLostByBroker := strings.Contains(err.Error(), "it is not known whether")
		if errors.Is(err, errResponseLost) || isLostByBroker {
			a.responsesLost++
		}
		a.isSuspect = errors.Is(err, errLinkRejected)
		if !errors.Is(err, ErrUnavailable) || errors.Is(err, a.final) {
			return nothing, err
		}
		a.last, a.isRetry = err, true
		select {
		case <-time.After(pauses.next()):
		case <-a.ctx.Done():
			return nothing, a.interruption()
		}
		if a.remaining() < min(a.timeout/10, replyTimeMax) &&
			!errors.Is(err, errResponseLost) {
			<-a.ctx.Done() // the reply would be late, and ErrTimeout would hide why the attempts have failed
			return nothing, a.interruption()
		}
	}
}

// interruption returns why the call has ended: the caller has canceled it, or the deadline has passed.
func (a *attempts) interruption() error {
	hasTimedOut := context.Cause(a.ctx) == errTimedOut
	if !hasTimedOut && !errors.Is(a.ctx.Err(), context.DeadlineExceeded) {
		return a.ctx.Err()
	}
	if a.blockedBy != "" {
		return unavailable(ErrUnavailable, "%s", a.blockedBy)
	}
	if a.last == nil || errors.Is(a.last, errResponseLost) {
		text := fmt.Sprintf(
			"no reply within %.3g s",
			a.timeout.Round(10*time.Millisecond).Seconds(),
		)
		return &Error{
			Kind:  ErrTimeout,
			Code:  "TIMEOUT",
			Text:  text,
			Cause: context.DeadlineExceeded,
		}
	}
	return a.last
}
