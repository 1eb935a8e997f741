package mq9

// Runs one step: it returns the stored result, or calls the function of the step and stores its result.

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	lastTry    = 1 // Ref of a failure
	shapeDepth = 4 // a type can contain itself
)

// StepFunc is the function of a step. It must use the context and the task that it gets: they know the step.
//
//	the function                        the step
//	returns a result                    stores and returns it, as JSON makes it
//	returns a *TaskFailed               stores and returns this error, also in later runs
//	returns a *RetryLater or *RetryAt   returns this error
//	returns another error               with Attempts: tries again after a pause, and at last returns a *TaskFailed that wraps it.
//	                                    Without: returns this error. If the caller handles it, a replay gets it too.
//	                                    If it ends the attempt, the next one tries again
//	panics                              the panic continues, and counts as one of the Attempts
type StepFunc[T any] func(ctx context.Context, task *RunningTask) (T, error)

// StepOptions are the options of StepWith and RunningTask.OnAbort.
type StepOptions struct {
	// Input is what the step works on. It tells the steps of different goroutines apart, as Branch
	// does. An Input that shares no value with a recorded one names another step.
	Input any
	// Attempts is the number of tries, also those of earlier runs.
	Attempts int
	// RetryDelay contains the pause before the second try, the third, and so on. The last one applies to all later tries.
	RetryDelay []time.Duration
	// Timeout cancels the context of each try after this time.
	Timeout time.Duration
	// RetryPanics treats a panic as an error of the try, so that it does not reach the caller of the step.
	RetryPanics bool
}

// Step calls a function, and stores its result for all later runs of the task: draft, err := mq9.Step(ctx, "draft", write)
//
// The context must come from that of a WorkFunc. The result is anything that JSON can represent, or a []byte.
func Step[T any](ctx context.Context, name string, function StepFunc[T]) (T, error) {
	return StepWith(ctx, name, function, StepOptions{})
}

// StepWith is like Step, with options.
func StepWith[T any](
	ctx context.Context,
	name string,
	function StepFunc[T],
	options StepOptions,
) (result T, err error) {
	task := CurrentTask(ctx)
	if task == nil {
		return result, invalidRequest("Step needs the context that the function of a worker gets")
	}
	plan, err := planStep("Step", name, options)
	if err != nil {
		return result, task.noted(err)
	}
	report := reportFor(reflect.TypeFor[T]())
	if err := report.check(reflect.TypeFor[T](), name); err != nil {
		return result, task.noted(err)
	}
	var original T
	plan.omitted, plan.work = report.omitted, functionName(function)
	plan.function = func(ctx context.Context, task *RunningTask) (_ any, err error) {
		original, err = function(ctx, task)
		return original, err
	}
	value, err := task.runStep(ctx, plan)
	if err != nil {
		return result, err
	}
	var decoded T
	switch err := value.decodeResult(&decoded); {
	case err == nil:
		if plan.call != nil && hasLargeNumber(value.Result) {
			plan.call.run.asFirstSeen(&decoded)
		}
		return decoded, nil
	case plan.call == nil:
		task.client.logger.Warn(
			"mq9: the result of a step does not pass through JSON",
			"type",
			reflect.TypeFor[T](),
		)
		return original, nil
	case plan.call.isExecuted && value.isLost():
		return original, nil
	default:
		return result, plan.call.haltForType(
			fmt.Errorf("the result of the step %s does not have its declared type: %w", name, err),
		)
	}
}

// StepKey names the running step for other systems, as their idempotency key: the same text in each try and each run. It is empty
// outside a step.
func StepKey(ctx context.Context) string {
	if task := CurrentTask(ctx); task != nil && task.step != nil {
		return task.step.ownKey
	}
	return ""
}

// stepPlan is one call of Step, as the program has written it.
type stepPlan struct {
	StepOptions
	name     string
	input    []byte
	function StepFunc[any]
	work     string       // the name of the function, unless it is a closure
	omitted  []string     // see typeReport
	call     *durableCall // nil if it has no rows
}

func planStep(call, name string, options StepOptions) (plan *stepPlan, err error) {
	plan = &stepPlan{StepOptions: options, name: name}
	if options.Input != nil {
		plan.input, err = inputJSON(options.Input, "Input")
	}
	isNegative := options.Attempts < 0 || options.Timeout < 0
	switch {
	case isNegative || slices.ContainsFunc(options.RetryDelay, func(delay time.Duration) bool { return delay < Now }):
		err = invalidRequest("Attempts, RetryDelay and Timeout of a step cannot be negative")
	case len(options.RetryDelay) > 0 && options.Attempts == 0:
		err = invalidRequest("RetryDelay of a step needs Attempts")
	case options.RetryPanics && options.Attempts == 0:
		err = invalidRequest("RetryPanics of a step needs Attempts")
	case len(options.RetryDelay) == 0:
		plan.RetryDelay = stepRetryDelay
	}
	return plan, orDefault(checkName(name, call), err)
}

// stepRetryDelay has the pauses of the attempts of an agent.
var stepRetryDelay = []time.Duration{
	time.Second,
	2 * time.Second,
	5 * time.Second,
	10 * time.Second,
	30 * time.Second,
	time.Minute,
}

// delay returns the pause after so many failed tries.
func (p *stepPlan) delay(failures int) time.Duration {
	return max(0, p.RetryDelay[min(failures, len(p.RetryDelay))-1])
}

// finalFailure returns what the caller gets if the step has no further try, or nil.
func (p *stepPlan) finalFailure(err error, number int) *TaskFailed {
	if failed := (*TaskFailed)(nil); errors.As(err, &failed) {
		if err == error(failed) {
			return failed
		}
		return failed.withCause(err)
	}
	if p.Attempts == 0 || number < p.Attempts {
		return nil
	}
	return raisedFailure("the step %s has failed in try %d: %v", p.name, number, err).withCause(err)
}

// stepScope is the try of a step in which code runs.
type stepScope struct {
	*storedTry
	ownKey string
	traced context.Context // with the span of the try
	nested map[string]int  // counts the steps that it has called. The lock of the task protects it
}

// withKey returns the scope for a try of this step, or of one inside it.
func (t *storedTry) withKey(key string) *stepScope {
	return &stepScope{storedTry: t, ownKey: key, nested: map[string]int{}}
}

// storedTry is the try of the outermost step, which has the row.
type storedTry struct {
	sharesKey   bool // an earlier release has begun the step, and has given its key to nested steps
	key         string
	subtaskKeys sync.Map // see freeKey
	source      partSource
	// The Attempts of a step inside it that has panicked. That step has no rows to count its tries.
	nestedAttempts atomic.Int64
	// The lock of the task protects these:
	sends    []*pendingSend
	hasEnded bool
}

// runningStep is one call of a step in one run.
type runningStep struct {
	*stepPlan
	task *RunningTask
	run  *taskRun

	sharesKey bool // see storedTry
}

func (t *RunningTask) runStep(ctx context.Context, plan *stepPlan) (rowValue, error) {
	if err := t.checkRunning(ctx, "Step"); err != nil {
		return rowValue{}, err
	}
	outer, err := t.stepOf(ctx, "Step")
	if err != nil {
		return rowValue{}, err
	}
	run := t.openRun()
	step := &runningStep{stepPlan: plan, task: t, run: run, sharesKey: t.stored.sharesKeys}
	if t.ID == "" || outer != nil {
		return step.tryWithoutRows(ctx, outer)
	}
	run.waits.becomeDurable()
	step.call = plan.newCall(ctx, run, kindStep)
	step.call.prepare = step.repeatOutput
	return step.call.perform(step.tryUntilEnded)
}

func (p *stepPlan) newCall(ctx context.Context, run *taskRun, kind string) *durableCall {
	call := run.newCall(ctx, kind, p.name, p.input)
	names := fieldNames(reflect.TypeOf(p.Input), shapeDepth)
	if object, isObject := p.Input.(map[string]any); isObject {
		names = fmt.Append(nil, slices.Sorted(maps.Keys(object)))
	}
	if p.Input != nil {
		call.Shape = hashOf(run.secret, names)[:8]
		call.addArgument(inputName, p.input)
	}
	if p.work != "" && !run.isOfOldRelease {
		call.Work = hashOf(run.secret, []byte(p.work))[:8]
	}
	return call
}

func (s *runningStep) repeatOutput(value rowValue) (err error) {
	for _, part := range value.Parts {
		if !s.call.isExecuted {
			err = orDefault(err, s.task.emit(part))
		}
	}
	return err
}

func (s *runningStep) tryUntilEnded() error {
	call := s.call
	failures := filter(call.record.rows, func(each *row) bool { return each.Kind == kindFailure })
	if len(failures) > 0 {
		first, err := s.run.store.value(s.task.ctx, failures[0])
		if err != nil {
			return s.run.abort(err)
		}
		s.sharesKey = !first.HasNestedKeys
	}
	failures = filter(failures, func(each *row) bool { return each.Number > s.run.store.retriedAt })
	if count := len(failures); count > 0 && failures[count-1].Ref == lastTry {
		return s.endAfterPanic(failures[count-1])
	}
	for number := len(failures) + 1; call.record.ended == nil; number++ {
		if number > 1 {
			if err := call.sleepUntil(call.record.lastRow().DueMs); err != nil {
				return err
			}
		}
		if err := s.tryBehindGates(number); err != nil {
			return err
		}
	}
	return nil
}

func (s *runningStep) tryBehindGates(number int) error {
	call := s.call
	if err := call.beginNewWork(); err != nil {
		return err
	}
	if err := s.warnAboutFields(); err != nil {
		return err
	}
	if err := call.passGates(); err != nil {
		return err
	}
	defer leaveGates(call.scope.gates)
	if err := call.ctx.Err(); err != nil {
		return err
	}
	return s.try(call.ctx, number)
}

// try calls the function once, and stores its row. It returns the errors that are no failed try.
func (s *runningStep) try(ctx context.Context, number int) error {
	scope, started := &storedTry{
		key:       s.run.stableKey(s.call.record.began.callID),
		sharesKey: s.sharesKey,
	}, time.Now()
	endRunning := s.run.showRunning(s.call.Name)
	defer func() {
		if reason := recover(); reason != nil {
			endRunning()
			s.task.endTry(scope)
			s.task.output.withdraw(&scope.source)
			s.countPanic(reason, scope, number)
			panic(reason)
		}
	}()
	value, err := s.callFunction(ctx, scope.withKey(scope.key), number)
	endRunning()
	s.run.onTried(stepDuration{s.call.Name, time.Since(started)})
	s.task.endTry(scope)
	extras := rowExtras{DurationMs: time.Since(started).Milliseconds()}
	if err != nil {
		s.task.output.withdraw(&scope.source)
		if isRetryLater(err) || ctx.Err() != nil {
			return err
		}
		if s.run.task.missingKeyIn(err) != nil {
			return s.run.stopIfKeyIsMissing(err)
		}
		return s.onFailure(err, number, extras)
	}
	value.Parts, extras.sends = s.task.output.partsOf(&scope.source), scope.sends
	return s.call.end(s.call.newRow(kindStep, value), extras)
}

func (t *RunningTask) endTry(scope *storedTry) {
	t.mu.Lock()
	defer t.mu.Unlock()
	scope.hasEnded = true
}

func (s *runningStep) onFailure(failure error, number int, extras rowExtras) error {
	added := s.call.newRow(kindFailure, rowValue{HasNestedKeys: !s.sharesKey})
	added.Error = shortReason(publicText(s.task, failure))
	final := s.finalFailure(failure, number)
	if final == nil && s.Attempts > 0 {
		s.task.client.logger.Warn(
			"mq9: a try of a step has failed",
			"step",
			added.Name,
			"try",
			number,
			"error",
			added.Error,
		)
		extras.DelayMs = Ptr(s.delay(number).Milliseconds())
		return s.call.write(added, extras)
	}
	if final != nil {
		added.Ref, *added.own, failure = lastTry, failureValue(final), final
		added.own.HasNestedKeys = !s.sharesKey
	}
	return s.call.endWithError(failure, added, extras)
}

// tryWithoutRows is for a step inside another step, and for a message that belongs to no task.
func (s *runningStep) tryWithoutRows(ctx context.Context, outer *stepScope) (rowValue, error) {
	if err := ctx.Err(); err != nil {
		return rowValue{}, err
	}
	scope, key := outer, s.nestedKey(outer, scopeOf(ctx).items)
	for number := 1; ; number++ {
		if key != "" {
			scope = outer.withKey(key)
		}
		value, err := s.callFunction(ctx, scope, number)
		if err == nil || isRetryLater(err) || s.Attempts == 0 || ctx.Err() != nil {
			return value, err
		}
		if outer != nil && s.run.task.missingKeyIn(err) != nil {
			return value, err // the outer step stops the run
		}
		if final := s.finalFailure(err, number); final != nil {
			return value, final
		}
		if err := pauseFor(ctx, s.delay(number)); err != nil {
			return value, err
		}
	}
}

// nestedKey counts the call of this step inside another one. It is empty if the step has no key of its own.
func (s *runningStep) nestedKey(outer *stepScope, items string) string {
	if outer == nil || outer.sharesKey {
		return ""
	}
	call := fmt.Sprintf("%s\n%s\n%s", outer.ownKey, s.name, hashOf(items, s.input))
	s.task.mu.Lock()
	defer s.task.mu.Unlock()
	outer.nested[call]++
	return hashOf(fmt.Sprintf("%s\n%d", call, outer.nested[call]), nil)[:32]
}

// callFunction: scope is nil for a message that belongs to no task.
func (s *runningStep) callFunction(
	ctx context.Context,
	scope *stepScope,
	number int,
) (rowValue, error) {
	task, result, err := s.task, any(nil), errPanic
	ctx, span := s.startTry(ctx, number)
	defer func() { span.end(task.failureOfRun(err)) }()
	if scope != nil {
		if scope.traced == nil { // otherwise it is the scope of an outer step
			scope.traced = ctx
		}
		task = task.inStep(scope)
		s.run.runningTries.Add(1)
		defer s.run.runningTries.Add(-1)
	}
	limited := context.WithValue(ctx, taskKey{}, task)
	if s.Timeout > 0 {
		var cancel context.CancelFunc
		limited, cancel = context.WithTimeout(limited, s.Timeout)
		defer cancel()
	}
	withoutLabel(limited, func(ctx context.Context) { result, err = s.callGuarded(ctx, task) })
	if err != nil && limited.Err() != nil && ctx.Err() == nil {
		err = fmt.Errorf("the step %s took longer than %g s: %w", s.name, s.Timeout.Seconds(), err)
	}
	if err != nil {
		return rowValue{}, withCancellation(ctx, err)
	}
	return s.storedResult(result), nil
}

// callGuarded makes a panic a failed try, if the program has asked for it.
func (s *runningStep) callGuarded(ctx context.Context, task *RunningTask) (result any, err error) {
	hasReturned := false
	defer func() {
		isNested := s.call == nil && task.step != nil
		if isNested && !hasReturned && !s.RetryPanics && s.Attempts > 0 {
			task.step.nestedAttempts.CompareAndSwap(0, int64(s.Attempts))
		}
	}()
	if s.RetryPanics {
		defer func() {
			if reason := recover(); reason != nil {
				err = task.errorOfPanic(reason)
			}
		}()
	}
	result, err = s.function(ctx, task)
	hasReturned = true
	return result, err
}

// withCancellation adds the error of a canceled context to that of a step inside a form. The form
// must recognize its own cancellation, which an error such as "signal: killed" does not show.
func withCancellation(ctx context.Context, err error) error {
	if len(scopeOf(ctx).gates) == 0 || ctx.Err() == nil || errors.Is(err, ctx.Err()) {
		return err
	}
	return fmt.Errorf("%w: %w", ctx.Err(), err)
}

// inStep returns the task for the function of a step.
func (t *RunningTask) inStep(scope *stepScope) *RunningTask {
	t.mu.Lock()
	defer t.mu.Unlock()
	return &RunningTask{
		ID:        t.ID,
		Message:   t.Message,
		Snapshot:  t.root.Snapshot,
		taskState: t.taskState,
		step:      scope,
	}
}

// stepOf returns the step in which the caller runs, or nil.
//
// The function of a step can also reach the task and the context of the outer function. Its messages and parts would then not be
// stored with the step, so this is an error.
func (t *RunningTask) stepOf(ctx context.Context, call string) (*stepScope, error) {
	if t.step != nil {
		return t.step, nil
	}
	if inner := CurrentTask(
		ctx,
	); inner != nil && inner.taskState == t.taskState &&
		inner.step != nil {
		return inner.step, nil
	}
	if run := t.run.Load(); run != nil && run.runningTries.Load() > 0 &&
		strings.Contains(places(), "(*runningStep).callFunction") {
		return nil, t.noted(
			invalidRequest(
				"inside a step, %s needs the context and the task that the function of the step gets",
				call,
			),
		)
	}
	return nil, nil
}

func isRetryLater(err error) bool { return deferralIn(err) != nil }

// deferralIn returns the *RetryLater or *RetryAt that an error wraps, or nil.
func deferralIn(err error) error {
	if later := (*RetryLater)(nil); errors.As(err, &later) {
		return later
	}
	if at := (*RetryAt)(nil); errors.As(err, &at) {
		return at
	}
	return nil
}
