package mq9

// What a function can call while it processes a message, and what its worker calls before and after it.
//
// After a crash, a question or a long wait, any worker runs the function again from its first line, with the same input. Each call
// then returns what it has returned before. The other files each have one job:
//
//	machine.go, calls.go           which call gets which outcome, and when
//	row_writer.go, step_store.go   the rows
//	steps.go, sleeps.go, task_signals.go, asking.go, subtasks.go, sends.go, cleanup.go      one kind of call each
//	forms.go, map.go, timeout.go   the explicit forms
//	waits.go                       when a run ends
//	snapshots.go, task_link.go     the snapshot, and the requests

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const finishTime = time.Minute // after an error in one branch, the steps of the others have this time to end and to be stored

// finalCodes are the error codes of invalid calls: the next attempt would get them too.
var finalCodes = []string{
	"INVALID_REQUEST",
	"INVALID_HEADER",
	"INVALID_ADDRESS",
	"PAYLOAD_TOO_LARGE",
}

// RunningTask is what a function can do while it processes a message: wait, ask, pass work on, save its state, report progress
// and emit output. Any goroutine can use it. The function Step needs only the context.
//
// If the message belongs to no task, it has no caller and cannot wait, and Step and Save store nothing.
//
// A sealed task has a sealed first message. Its events, parts and result are sealed for the caller, its snapshot and rows for this
// agent.
type RunningTask struct {
	// ID is the id of the task, or "".
	ID string
	// Message is the first message of the task.
	Message *Message
	// Snapshot is what an earlier run has saved, as JSON, or nil.
	Snapshot json.RawMessage

	*taskState
	step *stepScope // if the function of a step has got this value

	isDeliveryPaused atomic.Bool // the latest reply has reported a pause of the mailbox
}

// taskWorker is what a run needs of its worker.
type taskWorker struct {
	client      *commands
	mailAddress string
	linger      time.Duration
	lease       func() *lease // returns nil if the lease of the current message has ended
	giveUpPlace func()        // provides another worker, for example for a subtask in the same mailbox
	yieldsPlace bool          // a parent gives up its place when its subtasks are blocked
	version     string        // as the program has configured it
	isStrict    bool
	draining    *event // nil without a consumer
	drainEnd    *drainDeadline

	batchesOutput bool // parts of live output wait to share a request
}

func (w *taskWorker) isDraining() bool { return w.draining != nil && w.draining.happened() }

// taskState is what the function and its steps share.
type taskState struct {
	taskWorker
	// The run has stopped, because the worker lacks a key.
	missingKey atomic.Pointer[Error]
	// An error would undo or repeat work, so the task also waits for a recipient's key.
	needsRecipients atomic.Bool
	sealedRoot      string // Root in the head of the first message

	root        *RunningTask
	current     *Message // the message that the broker has delivered: the first one, or an answer
	cleanupOf   string   // the name of the first task, if this is its clean-up
	cancel      context.CancelCauseFunc
	ctx         context.Context         // of the attempt
	traced      context.Context         // the same, with the trace and the span of the run
	endFunction context.CancelCauseFunc // see functionContext
	seal        *taskSeal               // nil for a plain task
	limitEnd    time.Time               // of the time limit of the attempt; zero without one
	output      runOutput
	stored      storedSnapshot
	goroutine   string // of the function
	label       string // of its goroutines: see goroutines.go
	isLoaded    bool
	isReplaced  bool                    // see replaceLoop
	run         atomic.Pointer[taskRun] // most functions need none
	loadFailure atomic.Pointer[error]   // see loadOnUse
	hasEnded    atomic.Bool             // the function

	mu             sync.Mutex // also protects Snapshot of root
	sends          []*pendingSend
	cleanups       []*stepPlan
	invalidCalls   []error
	deferralLimits []deferralLimit
	lastAnswers    map[string]Answered // by the name of the question; "" has the latest of all
}

func newRunningTask(worker taskWorker, message *Message) *RunningTask {
	task := &RunningTask{
		ID:        message.Task,
		Message:   message,
		taskState: &taskState{taskWorker: worker, current: message},
	}
	task.root, task.output.sender.task = task, task
	task.ctx, task.cancel = context.WithCancelCause(context.Background())
	if task.traced = task.ctx; task.ID != "" {
		task.label = newRunLabel()
	}
	if name, isCleanup := header(message.Headers, cleanupHeader); isCleanup && task.ID != "" {
		task.cleanupOf, task.ID = name, task.address()+"/"+name // the function must make the same calls as for the first task
	}
	task.loadOnUse(message)
	return task
}

type taskKey struct{}

// CurrentTask returns the running task of the function or the step from which a context comes, for example in a tool. It returns
// nil for other contexts.
func CurrentTask(ctx context.Context) *RunningTask {
	task, _ := ctx.Value(taskKey{}).(*RunningTask)
	return task
}

// Save stores the state of the work, which JSON can represent. After a crash, the next run gets it as Snapshot.
//
// It replaces the steps and answers before it, so the function must continue from the snapshot.
func (t *RunningTask) Save(ctx context.Context, snapshot any) error {
	data, err := json.Marshal(snapshot) // only this program reads it, so it may contain bytes
	if err != nil {
		return t.noted(
			invalidRequest(
				"JSON cannot represent %s: %v",
				failingPart(reflect.ValueOf(snapshot), "snapshot", 0),
				err,
			),
		)
	}
	if t.ID == "" {
		t.Snapshot = nullable(data)
		return nil
	}
	t.mu.Lock()
	t.Snapshot, t.root.Snapshot = nullable(data), nullable(data)
	clear(t.lastAnswers) // A run that starts from the snapshot never passes the questions.
	t.mu.Unlock()
	run := t.openRun()
	return t.noted(run.waits.work(func() error { return run.save(ctx, data) }))
}

// Progress tells everyone who watches the task how far it is. The value is anything that JSON can represent.
func (t *RunningTask) Progress(ctx context.Context, value any) error {
	event, err := encodeJSON(value, "progress")
	if err != nil || t.ID == "" {
		return t.noted(err)
	}
	update := func() error { return t.noted(t.update(ctx, fields{"event": event})) }
	switch run := t.run.Load(); {
	case run == nil:
		return update()
	case run.isRepeating():
		return nil
	default:
		return run.waits.work(update)
	}
}

// IsReplaying reports whether the function repeats code that an earlier run has passed, so that a
// logger can be silent. Only use it for output: a replay must make the same calls as the first run.
func (t *RunningTask) IsReplaying() (isReplaying bool) {
	if t.taskState == nil || t.step != nil { // The function of a step never replays.
		return false
	}
	run := t.run.Load()
	if run == nil {
		return false
	}
	isAhead := func(answer *askedQuestion) bool { return !answer.isUsed && !answer.isSaved }
	run.locked(func() { isReplaying = slices.ContainsFunc(t.stored.answered, isAhead) })
	return run.isRepeating() || isReplaying && !run.isDurable()
}

// --- For the calls of the function ----------------------------------------------------------------------------------

func (t *RunningTask) openRun() *taskRun {
	if t.run.Load() == nil {
		run := newTaskRun(t.root, newStepStore(t.root, t.name()), nil, 0)
		run.branches.all[t.goroutine] = run.branches.main
		t.run.CompareAndSwap(nil, run)
	}
	return t.run.Load()
}

// checkRunning returns an error if the caller must not continue.
func (t *RunningTask) checkRunning(ctx context.Context, call string) error {
	switch {
	case t.isSuspended() || errors.Is(context.Cause(ctx), ErrSuspended):
		return ErrSuspended
	case t.hasEnded.Load():
		return invalidRequest(
			"%s was called after the function had ended; the function must wait for everything that it starts",
			call,
		)
	}
	return t.ctx.Err()
}

// beginWait returns an error if the function cannot wait here.
func (t *RunningTask) beginWait(ctx context.Context, call string) (*taskRun, error) {
	if t.ID == "" {
		return nil, taskFailed("%s needs a task, but the message was not sent with Submit", call)
	}
	if step, err := t.stepOf(ctx, call); step != nil || err != nil {
		return nil, taskFailed(
			"%s cannot be inside a step, because the step would begin again: call it between two steps",
			call,
		)
	}
	return t.openRun(), t.checkRunning(ctx, call)
}

// beginNamedWait does the same for a call that makes the run durable.
func (t *RunningTask) beginNamedWait(ctx context.Context, call, name string) (*taskRun, error) {
	if err := checkName(name, call); err != nil {
		return nil, t.noted(err)
	}
	run, err := t.beginWait(ctx, call)
	if err == nil {
		run.waits.becomeDurable()
	}
	return run, err
}

// noted returns the error of a call of the running task, and remembers one that no attempt can repair.
func (t *RunningTask) noted(err error) error {
	failure := (*Error)(nil)
	if err == nil || t.taskState == nil ||
		!errors.As(err, &failure) { // the test of a program can make a task without a state
		return err
	}
	isTreeFull := failure.Code == "LIMIT_EXCEEDED" && strings.Contains(failure.Text, "subtasks")
	if isTreeFull || slices.Contains(finalCodes, failure.Code) {
		t.makeFinal(failure)
	}
	return err
}

// makeFinal: if the function ends with this error, its task gets no further attempt.
func (t *RunningTask) makeFinal(failure error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.invalidCalls = append(t.invalidCalls, failure)
}

// --- For the worker -------------------------------------------------------------------------------------------------

func (t *RunningTask) stop(reason error) { t.cancel(reason) }

func (t *RunningTask) isStopped() bool { return t.ctx.Err() != nil }

// isSuspended reports whether the broker has the task back, because it asks or waits.
func (t *RunningTask) isSuspended() bool {
	run := t.run.Load()
	return run != nil && run.waits.isSuspended.Load()
}

// withFinalFailure adds a *TaskFailed to the error of a function if another run would repeat the work, and get it again.
func (t *RunningTask) withFinalFailure(err error) error {
	if err == nil {
		return nil
	}
	if violation := withCode(err, "POLICY_VIOLATION"); violation != nil && !isRetryLater(err) {
		return errors.Join(err, &TaskFailed{Reason: violation.Error()})
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, invalid := range t.invalidCalls {
		if errors.Is(err, invalid) {
			return errors.Join(err, &TaskFailed{Reason: invalid.Error()})
		}
	}
	return err
}

// load gets what earlier runs have stored. The error has the code NOT_SEALED if the message and the snapshot do not belong together.
func (t *RunningTask) load(ctx context.Context) (err error) {
	stored := &t.stored
	if err := t.loadSnapshot(ctx); err != nil || stored.stepCount == 0 && !stored.isRecord {
		return err
	}
	var rows []*row
	store := newStepStore(t, t.name())
	if stored.stepCount > 0 {
		if rows, err = store.load(ctx); err != nil {
			return err
		}
	}
	// The snapshot can have answers that are rows too: the previous run has stored them, and has not written it again.
	stored.answered = slices.DeleteFunc(stored.answered, func(question *askedQuestion) bool {
		return slices.ContainsFunc(
			rows,
			func(each *row) bool { return each.Kind == kindAnswer && each.Ref == question.row.Ref },
		)
	})
	run := newTaskRun(t, store, rows, stored.floor)
	stored.usesSaved = mayStartFromTop(
		slices.Concat(run.machine.journal.records, stored.newAnswers()),
	)
	run.machine.matcher.index.startsFromTop = stored.usesSaved
	run.waits.isDurable.Store(len(rows) > 0)
	t.run.Store(run)
	return nil
}

// functionContext returns a context that also ends with a durable run.
func (t *RunningTask) functionContext() (ctx context.Context) {
	ctx, t.endFunction = context.WithCancelCause(context.WithValue(t.traced, taskKey{}, t))
	return ctx
}

// execute runs the function, or the clean-up of its task.
func (t *RunningTask) execute(function WorkFunc) (result any, err error) {
	err = errGoexit
	defer func() { err = t.finish(err) }()
	if t.cleanupOf != "" {
		return t.callFunction(
			func(context.Context, *RunningTask) (any, error) { return nil, t.cleanUp(function) },
		)
	}
	return t.callFunction(function)
}

// callFunction returns a panic as an error.
func (t *RunningTask) callFunction(function WorkFunc) (result any, err error) {
	defer func() {
		if t.client.standIn != nil { // it must fail the test
			return
		}
		if reason := recover(); reason != nil {
			err = t.errorOfPanic(reason)
		}
	}()
	if t.ID == "" {
		return function(t.functionContext(), t)
	}
	t.goroutine = currentGoroutine()
	t.prepareInput()
	if run := t.run.Load(); run != nil {
		run.locked(func() { run.branches.all[t.goroutine] = run.branches.main })
	}
	return t.callLabeled(t.functionContext(), function)
}

// errorOfPanic logs a panic. The deferred function must call it, while the stack has its place.
func (t *RunningTask) errorOfPanic(reason any) error {
	const text = "mq9: the function has panicked"
	if t.seal != nil {
		t.client.logger.Error(text, "reason", publicText(t, reason), "stack", places())
		return errPanic
	}
	t.client.logger.Error(text, "reason", reason, "stack", string(debug.Stack()))
	return &panicked{fmt.Sprintf("panic: %v", reason), places()}
}

// finish: the function has ended with this error, or with nil. It returns the error of the attempt.
func (t *RunningTask) finish(err error) error {
	run := t.run.Load()
	if run == nil {
		t.hasEnded.Store(true)
		return err
	}
	t.mu.Lock()
	hasCleanup := len(t.cleanups) > 0
	t.mu.Unlock()
	var timeout time.Duration
	switch {
	case err == nil || !run.isDurable():
	case hasCleanup: // it must not overtake the step that it undoes
		timeout = sleepMax
	case !errors.As(err, new(*TaskFailed)):
		timeout = finishTime
	}
	err = run.finish(err, timeout)
	run.storing.Lock() // the broker accepts no row after the result
	defer run.storing.Unlock()
	t.hasEnded.Store(true)
	return err
}

// complete reports the result. It returns false if the message still needs an ordinary acknowledgement.
//
// The work is done, so this waits while the broker has no capacity. If the broker can never accept the result, another run would
// not help: the error is a *TaskFailed.
func (t *RunningTask) complete(ctx context.Context, result any) (bool, error) {
	sends := t.takeSends()
	if t.ID == "" && sends == nil {
		return false, nil
	}
	var err error
	if t.ID == "" {
		err = t.acknowledge(ctx, AckOptions{Outcome: "done", Sends: sends.([]SendItem)})
	} else {
		err = t.storeResult(ctx, result, sends)
	}
	isLost := errors.Is(err, ErrDeliveryLost) || errors.Is(err, ErrTaskEnded) ||
		errors.Is(err, errClosed)
	if err == nil || isLost || ctx.Err() != nil {
		return true, err
	}
	text := err.Error() // for example of a file that cannot be read
	if failure := (*Error)(nil); errors.As(err, &failure) {
		text = failure.Text
	}
	if withCode(err, "PAYLOAD_TOO_LARGE") != nil && sends != nil {
		text += "; the setting max_payload of the broker is the limit for the messages of Send"
	}
	return true, raisedFailure("the function has ended, but its result cannot be stored: %s", text)
}

// fail reports that another attempt would fail too.
func (t *RunningTask) fail(ctx context.Context, failure *TaskFailed, traceback string) error {
	state := failure.State
	if !slices.Contains([]string{"failed", "rejected", "canceled"}, state) {
		state = "failed"
	}
	end := func(reason string, result any, isRaised bool) error {
		if t.ID == "" {
			return t.acknowledge(ctx, AckOptions{Outcome: "dead", Reason: reason})
		}
		body := fields{
			"state":     state,
			"reason":    optional(shortReason(reason)),
			"raised":    isRaised,
			"result":    result,
			"traceback": optional(traceback),
		}
		return t.update(ctx, body)
	}
	reason, result := failure.Reason, any(nil)
	if t.seal != nil { // only the caller can open a result
		reason, result = "TaskFailed", shortReason(failure.Reason)
	}
	err := end(reason, result, failure.isRaised())
	if violation := withCode(err, "POLICY_VIOLATION"); violation != nil {
		traceback = "" // it contains the reason
		return end(violation.Text, nil, false)
	}
	return err
}

// waitForEnd stops the function when somebody cancels the task, or its deadline passes.
func (t *RunningTask) waitForEnd() {
	body := fields{
		"after":       generationMax,
		"limit":       0,
		"max_wait_ms": taskWait.Milliseconds(),
		"objects":     true,
	}
	for t.ID != "" && t.command(t.ctx, taskWait, nil, body, &struct{}{}, "TASK.GET") == nil {
	}
}
