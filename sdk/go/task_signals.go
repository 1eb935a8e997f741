package mq9

// The signals of a task: a caller sends them, and each goes to one call of WaitFor. A row says which signal a call has got.

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"sync"
	"time"
)

const noSignal = 0

// --- For the caller -------------------------------------------------------------------------------------------------

// SignalOptions are the options of Task.Signal.
type SignalOptions struct {
	// MsgID: signals with the same id count once.
	MsgID string
}

// signalBody is the request of a signal, and the content of a sealed one.
type signalBody struct {
	Name  string          `json:"name"`
	Value json.RawMessage `json:"value"`
}

// Signal sends a named value, which the function gets from WaitFor, also if it calls this later. It returns false if the task has
// ended.
func (t *Task) Signal(
	ctx context.Context,
	name string,
	value any,
	options SignalOptions,
) (bool, error) {
	body, err := t.client.signalFields(t.seal, name, value)
	if err != nil {
		return false, err
	}
	return isAccepted(
		t.command(
			ctx,
			orDefault(options.MsgID, t.client.ids.next()),
			body,
			&struct{}{},
			"TASK.SIGNAL",
		),
	)
}

// signalFields returns a signal as the broker gets it. seal is nil for a plain task.
func (c *commands) signalFields(seal *taskSeal, name string, value any) (fields, error) {
	data, err := encodeJSON(value, "value")
	if err = orDefault(checkName(name, "a signal"), err); err != nil || seal == nil {
		return fields{"name": name, "value": data}, err
	}
	name = storedName(seal.id, name)
	content, _ := json.Marshal(signalBody{name, data}) // its value is JSON
	sealed, err := c.keys.sealValue(
		seal.agent,
		newHead("signal", seal.address, envelopeID(""), seal.id),
		content,
	)
	return fields{"name": name, "value": sealed}, err
}

// --- For the function -----------------------------------------------------------------------------------------------

// WaitOptions are the options of RunningTask.WaitFor.
type WaitOptions struct {
	// Timeout is the time after which the call returns false. With Now, it only looks. By default, there is no limit.
	Timeout time.Duration
}

// WaitFor stores the value of the next signal with this name in `into`, a pointer, or nil to ignore the value. It skips signals of
// another type than the variable.
//
// The task waits without a worker: the error is ErrSuspended, and in the next run this call succeeds.
func (t *RunningTask) WaitFor(
	ctx context.Context,
	name string,
	into any,
	options WaitOptions,
) (hasArrived bool, err error) {
	if target := reflect.ValueOf(
		into,
	); into != nil &&
		(target.Kind() != reflect.Pointer || target.IsNil()) {
		return false, t.noted(
			invalidRequest("WaitFor needs a pointer to a variable, not a %T", into),
		)
	}
	run, err := t.beginNamedWait(ctx, "WaitFor", name)
	if err != nil {
		return false, err
	}
	wait := &signalWait{
		durableCall: run.newCall(ctx, kindSignal, name, nil),
		into:        into,
		timeout:     options.Timeout,
	}
	wait.prepare = wait.loadValue
	if _, err := wait.perform(wait.take); err != nil || wait.value == nil {
		return false, err
	}
	if into != nil && decodeInto(wait.value, into) != nil {
		return false, wait.doesNotFit(fmt.Errorf("the signal %s is no %T", name, into))
	}
	run.asFirstSeen(into)
	return true, nil
}

// signalWait is one call of WaitFor.
type signalWait struct {
	*durableCall
	into    any
	timeout time.Duration
	value   json.RawMessage // nil after the deadline
}

func (w *signalWait) loadValue(rowValue) error {
	run, number := w.run, w.record.lastRow().Ref
	if number > run.signals.newest() {
		if err := run.readSignals(run.task.ctx); err != nil {
			return run.abort(err)
		}
	}
	if signal := run.signals.find(number); signal != nil {
		w.value = orNull(signal.Value)
		return run.stopIfKeyIsMissing(signal.missingKey)
	}
	if number != noSignal {
		return taskFailed("the signal %s of an earlier run is missing", w.Name)
	}
	return nil
}

// take waits for a new signal, or for the deadline.
func (w *signalWait) take() error {
	run, begun := w.run, w.rowOf(kindWait)
	if err := w.beginNewWork(); err != nil {
		return err
	}
	unlimited, cancel := withoutDeadline(w.ctx)
	defer cancel()
	err := run.readSignals(unlimited)
	for err == nil {
		dueMs := orDefault(begun, &row{}).DueMs
		signal, last := run.signals.oldest(w.Name, dueMs, w.fits)
		isOver := begun == nil && w.timeout < 0 || dueMs != 0 && dueMs <= run.store.nowMs()
		switch {
		case signal != nil && signal.missingKey != nil:
			return run.stopIfKeyIsMissing(signal.missingKey)
		case signal != nil || isOver:
			if signal != nil {
				if err := w.yieldToDeliveryPause(run.store.nowMs()); err != nil {
					return err
				}
			}
			signal = orDefault(signal, &taskSignal{Number: noSignal, TimeMs: dueMs})
			if err = w.inTurn(signal.TimeMs); err == nil && run.signals.take(signal) {
				added := w.newRow(kindSignal, rowValue{})
				added.Ref = signal.Number
				return w.end(added, rowExtras{})
			}
		case begun == nil:
			var extras rowExtras
			if begun = w.newRow(kindWait, rowValue{}); w.timeout > 0 {
				extras.DelayMs = Ptr(wholeMs(w.timeout).Milliseconds())
			}
			err = w.write(begun, extras)
		default:
			w.stopLooking()
			wait := &branchWait{untilMs: dueMs, signal: w.Name}
			wait.signalsAfter.Store(last)
			err = run.waits.wait(
				w.ctx,
				wait,
				func(ctx context.Context) error { return run.waitForSignal(ctx, wait) },
			)
		}
	}
	if isPastDeadline(w.ctx) && errors.Is(err, ErrUnavailable) && !errors.Is(err, ErrTimeout) {
		return w.ctx.Err() // The deadline has ended the wait, and not the outage.
	}
	return err
}

func (w *signalWait) fits(signal *taskSignal) bool {
	if w.into == nil ||
		decodeInto(signal.Value, reflect.New(reflect.TypeOf(w.into).Elem()).Interface()) == nil {
		return true
	}
	w.run.task.client.logger.Warn(
		"mq9: a signal does not have the type that WaitFor needs",
		"number",
		signal.Number,
	)
	return false
}

// waitForSignal returns when there is a new signal with this name, or the deadline has passed. Another branch may have read it.
func (r *taskRun) waitForSignal(ctx context.Context, wait *branchWait) error {
	for !r.signals.hasNews(wait) {
		remainingMs := taskWait.Milliseconds()
		if wait.untilMs != 0 {
			remainingMs = min(remainingMs, wait.untilMs-r.store.nowMs())
		}
		hasMore, err := r.readSignalPage(ctx, wait.signalsAfter.Load(), max(0, remainingMs))
		if err != nil || remainingMs <= 0 && !hasMore {
			return err
		}
	}
	return nil
}

func (r *taskRun) readSignals(ctx context.Context) error {
	return r.waits.work(func() (err error) {
		for hasMore := true; hasMore && err == nil; {
			hasMore, err = r.readSignalPage(ctx, r.signals.newest(), 0)
		}
		return err
	})
}

func (r *taskRun) readSignalPage(
	ctx context.Context,
	after, waitMs int64,
) (hasMore bool, err error) {
	var reply struct {
		Signals []*taskSignal
		More    bool
		NowMs   int64 `json:"now_ms"`

		DeliveryPaused bool `json:"delivery_paused"`
	}
	if err := r.task.read(
		ctx,
		"TASK.SIGNALS",
		r.store.name,
		fields{"after": after, "max_wait_ms": waitMs},
		&reply,
	); err != nil {
		return false, err
	}
	r.store.onReply(reply.NowMs)
	r.task.isDeliveryPaused.Store(reply.DeliveryPaused)
	r.signals.add(r.task, reply.Signals)
	return reply.More, nil
}

type taskSignal struct {
	signalBody
	Number int64 `json:"number"`
	TimeMs int64 `json:"time_ms"`

	missingKey error // why the worker cannot open it
}

// runSignals are the signals that one run knows.
type runSignals struct {
	mu        sync.Mutex
	last      int64 // the number of the newest one
	byNumber  map[int64]*taskSignal
	untaken   map[string][]*taskSignal // by name
	taken     map[int64]bool           // by earlier runs
	envelopes map[string]bool
}

func (s *runSignals) newest() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.last
}

func (s *runSignals) find(number int64) *taskSignal {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.byNumber[number]
}

// oldest returns the first signal that has arrived in time and fits, or nil; and the number of the newest one of any name.
// One without its key may be forged, so it comes last.
func (s *runSignals) oldest(
	name string,
	dueMs int64,
	fits func(*taskSignal) bool,
) (signal *taskSignal, last int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var unopened *taskSignal
	for _, signal := range s.untaken[name] {
		switch {
		case dueMs != 0 && signal.TimeMs > dueMs:
		case signal.missingKey != nil:
			unopened = signal
		case fits(signal):
			return signal, s.last
		}
	}
	return unopened, s.last
}

// take returns false if another call has taken the signal.
func (s *runSignals) take(signal *taskSignal) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	isFree := slices.Contains(s.untaken[signal.Name], signal)
	if isFree {
		s.untaken[signal.Name] = without(s.untaken[signal.Name], signal)
	}
	return isFree || signal.Number == noSignal
}

// forget: a snapshot has replaced these signals.
func (s *runSignals) forget(numbers []int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, number := range numbers {
		delete(s.byNumber, number)
	}
}

// hasNews reports whether there is a signal that this wait has not seen. If not, the wait has seen all.
func (s *runSignals) hasNews(wait *branchWait) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if untaken := s.untaken[wait.signal]; len(untaken) > 0 &&
		untaken[len(untaken)-1].Number > wait.signalsAfter.Load() {
		return true
	}
	wait.signalsAfter.Store(s.last)
	return false
}

func (s *runSignals) add(task *RunningTask, signals []*taskSignal) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.byNumber == nil {
		s.byNumber, s.untaken = map[int64]*taskSignal{}, map[string][]*taskSignal{}
		s.envelopes = map[string]bool{}
	}
	for _, signal := range signals {
		if signal.Number <= s.last {
			continue
		}
		if s.last = signal.Number; task.seal != nil && !s.open(task, signal) {
			continue
		}
		if s.byNumber[signal.Number] = signal; !s.taken[signal.Number] {
			s.untaken[signal.Name] = append(s.untaken[signal.Name], signal)
		}
	}
}

// open replaces the value by its content. False: the caller has not sealed it under this name, or the broker repeats it.
func (s *runSignals) open(task *RunningTask, signal *taskSignal) bool {
	content, err := task.client.keys.openValue(signal.Value, "signal", *task.seal)
	if missingKeyIn(err) != nil {
		signal.missingKey = err
		return true
	}
	if err != nil {
		task.client.logger.Warn(
			"mq9: a signal of a sealed task is ignored",
			"number",
			signal.Number,
			"error",
			err,
		)
		return false
	}
	var body signalBody
	if json.Unmarshal(content.body, &body) != nil || body.Name != signal.Name ||
		s.envelopes[content.head.ID] {
		return false
	}
	s.envelopes[content.head.ID], signal.Value = true, body.Value
	return true
}
