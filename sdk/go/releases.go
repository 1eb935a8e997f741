package mq9

// New code for open tasks: patch markers, the pause of a task that does not fit, and a check that finds it before a deployment.

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"
)

const pauseDelay = time.Minute // if a pause fails, the broker gets the message back for this time

var mismatchTexts = map[string]string{
	mismatchAdded:     "the function makes another call than in its first run",
	mismatchMissing:   "the function does not make a recorded call",
	mismatchChanged:   "the input of a call has changed",
	mismatchAmbiguous: "concurrent calls cannot be told apart: use Map, a Branch or a stable Input",
	mismatchTaken:     "a call with another input has got the outcome of this one",
	mismatchShuffled:  "the input of a call has changed, or the order of its items: use Map or Branch",
	mismatchRenamed:   "a recorded step would run again under another name: restore its name",
	mismatchCanceled:  "the function cancels other calls than in its first run",
	mismatchPatch:     "the function does not reach a recorded patch marker",
	mismatchType:      "a recorded value does not fit its type",
	mismatchRaised:    "the function fails before the end of its journal",
	mismatchItems:     "the items of a fan-out have changed: get them from a step, or use a Key",
}

// decisionAdvice follows the reason of a pause. Only a person can know which decision is right.
const decisionAdvice = ". Roll back the change, or decide: `accept` the recorded outcome if this " +
	"is the same call, and `run` the call only if it is another one. A decision also holds for " +
	"the items of the same fan-out that differ in the same arguments"

// Patched marks a deliberate change of the code. It returns false if the task has passed this point without the marker:
//
//	if task.Patched("fraud check") { ...the new path... }
func (t *RunningTask) Patched(name string) (isNew bool) {
	if t.ID == "" || t.step != nil { // no replay runs this code
		return true
	}
	run := t.openRun()
	run.locked(func() { isNew = run.machine.patched(storedName(run.secret, name)) })
	return isNew
}

// ReplayDifference is a place where a function does not match the journal of a task.
type ReplayDifference struct {
	// Task is its ID.
	Task string
	// Expected is the recorded call, and Actual that of the function. Both can be empty.
	Reason, Expected, Actual string
	// Pauses is false for a warning, with which the task would continue.
	Pauses bool
}

// Error returns the reason, with both calls.
func (d *ReplayDifference) Error() string {
	return fmt.Sprintf(
		"%s (expected: %s; actual: %s)",
		d.Reason,
		orDefault(d.Expected, "no call"),
		orDefault(d.Actual, "no call"),
	)
}

func (r *taskRun) describe(m *mismatch) *ReplayDifference {
	d := &ReplayDifference{
		Task:   r.task.ID,
		Reason: mismatchTexts[m.code],
		Pauses: m == r.machine.paused,
	}
	if m.detail != "" {
		d.Reason += ": " + m.detail
	}
	if m.expected != nil {
		d.Expected = fmt.Sprintf("%s %q", m.expected.began.Kind, m.expected.began.Name)
	}
	if m.actual != nil {
		d.Actual = m.actualCall()
	}
	return d
}

// hasErrorText reports whether the detail is the text of an error.
func (m *mismatch) hasErrorText() bool {
	return m.detail != "" && (m.code == mismatchRaised || m.code == mismatchType)
}

// actualCall returns a text like: step "pay" at shop.go:12, which differs in `input.Token`
func (m *mismatch) actualCall() string {
	text := fmt.Sprintf("%s %q", m.actual.Kind, m.actual.Name)
	if m.actual.site != "" {
		text += " at " + m.actual.site
	}
	if m.token == "" {
		return text
	}
	if names := differingArguments(m.actual, m.expected); len(names) > 0 {
		text += ", which differs in `" + strings.Join(names, "`, `") + "`"
	}
	return text
}

// pause pauses the task, and returns when the run has ended.
func (r *taskRun) pause(reason mismatch) error {
	return r.waits.work(func() error { return r.pauseInCall(reason) })
}

// pauseInCall is like pause, for a caller that counts as work already.
func (r *taskRun) pauseInCall(reason mismatch) error {
	r.change(func() { r.machine.pause(reason) })
	return r.halt()
}

// pauseReason returns nil unless the task must pause.
func (r *taskRun) pauseReason() (reason *ReplayDifference) {
	r.locked(func() {
		if r.machine.paused != nil {
			reason = r.describe(r.machine.paused)
		}
	})
	return reason
}

// keepWarnings makes rows of the new warnings, which leave with the next write. The caller holds the lock.
func (r *taskRun) keepWarnings() {
	if r.isDry {
		return
	}
	for _, warning := range r.machine.warnings {
		text := r.describe(&warning).Error()
		if warning.actual != nil { // without the expected call, which can differ in each run
			text = mismatchTexts[warning.code] + ": " + warning.actualCall()
		}
		r.keepWarning(callID{Name: warning.code}, shortReason(text))
	}
	r.machine.warnings = nil
}

func (r *taskRun) keepWarning(id callID, text string) {
	if r.warned[text] {
		return
	}
	added := id.newRow(kindWarning, rowValue{})
	added.Error, r.warned[text] = text, true
	r.queue = append(r.queue, &queuedRow{row: added})
	r.task.client.logger.Warn("mq9: "+text, "msg_id", r.task.current.MsgID)
}

// interrupt reports a pause. It returns a *RetryLater if the worker must return the message, and false if the run was not interrupted.
func (t *RunningTask) interrupt(ctx context.Context) (isInterrupted bool, err error) {
	run := t.run.Load()
	if run == nil {
		return false, nil
	}
	if missing := t.missingKey.Load(); missing != nil {
		return true, missing // a worker of the same version can have the key
	}
	reason := run.pauseReason()
	if reason == nil {
		run.locked(func() {
			isInterrupted = run.isReleased && t.isSuspended()
			err = orDefault(run.release, &RetryLater{Delay: Now, Reason: "the worker stops"})
		})
		return isInterrupted, err
	}
	t.client.logger.Error("mq9: a task pauses", "msg_id", t.current.MsgID, "difference", reason)
	pause := fields{
		"reason":   shortReason(reason.Reason),
		"expected": reason.Expected,
		"actual":   shortReason(reason.Actual),
	}
	run.locked(func() {
		if token := run.machine.paused.token; token != "" {
			pause["call"], pause["reason"] = token, shortReason(reason.Reason+decisionAdvice)
		}
	})
	body := fields{"pause": pause, "raised": t.quotesError(reason.Reason)}
	if _, err := t.sendUpdate(ctx, body, map[string]string{}); err != nil {
		return true, &RetryLater{Delay: pauseDelay, Reason: reason.Error()}
	}
	t.stop(nil) // the same message can come again
	return true, nil
}

// CheckOptions are the options of CheckReplay.
type CheckOptions struct {
	// Strict has the same meaning as in ConsumeOptions.
	Strict bool
}

// CheckReplay replays the open tasks of a mailbox with this function, and returns the differences. It executes no step, and changes
// no task. Code outside steps does run.
func (c *Client) CheckReplay(
	ctx context.Context,
	mailAddress string,
	function WorkFunc,
	options CheckOptions,
) ([]*ReplayDifference, error) {
	var differences []*ReplayDifference
	for list := (TaskListOptions{State: []string{"open"}}); ; {
		page, err := c.TaskList(ctx, mailAddress, list)
		if err != nil {
			return nil, err
		}
		held := &lease{mailAddress: c.names.known(mailAddress)}
		worker := taskWorker{
			client:      &c.commands,
			mailAddress: held.mailAddress,
			isStrict:    options.Strict,
			lease:       func() *lease { return held },
		}
		for _, status := range page.Tasks {
			found, err := worker.check(ctx, status.ID, function)
			if err != nil && withCode(err, "TASK_NOT_FOUND") == nil { // it can have ended meanwhile
				return nil, fmt.Errorf("the task %s: %w", status.ID, err)
			}
			differences = append(differences, found...)
		}
		if list.After = page.Next; page.Next == "" {
			return differences, nil
		}
	}
}

func (w taskWorker) check(
	ctx context.Context,
	id string,
	function WorkFunc,
) (differences []*ReplayDifference, err error) {
	message, err := w.firstMessage(ctx, id)
	if message == nil {
		return nil, err
	}
	task := newRunningTask(w, message)
	defer task.stop(nil)
	defer context.AfterFunc(ctx, func() { task.stop(ctx.Err()) })()
	if task.cleanupOf != "" {
		return nil, nil
	}
	store := newStepStore(task, task.name())
	if err := task.loadForCheck(ctx); err != nil {
		return nil, err
	}
	rows, err := store.load(ctx)
	if err != nil {
		return nil, err
	}
	run := newTaskRun(task, store, rows, task.stored.floor)
	err = task.runDry(run, function)
	run.locked(func() {
		if missing := run.machine.missing(); missing != nil && err != nil &&
			!errors.Is(err, ErrSuspended) {
			run.machine.pause(
				mismatch{code: mismatchRaised, expected: missing, detail: publicText(task, err)},
			)
		}
		for _, warning := range run.machine.warnings {
			differences = append(differences, run.describe(&warning))
		}
	})
	if reason := run.pauseReason(); reason != nil {
		differences = append(differences, reason)
	}
	return differences, ctx.Err()
}

// firstMessage returns nil for a task without a journal.
func (w taskWorker) firstMessage(ctx context.Context, id string) (*Message, error) {
	var reply struct {
		Steps int
		Input *wireMessage
	}
	parts, _ := splitID(id, "", w.client.keys) // TaskList has made it
	if err := w.client.call(
		ctx,
		0,
		"",
		fields{"limit": 0, "details": true},
		&reply,
		"TASK.GET",
		w.mailAddress,
		parts.name,
	); err != nil {
		return nil, err
	}
	if reply.Steps == 0 { // a function without steps would do its work
		return nil, nil
	}
	if reply.Input == nil {
		return nil, errors.New("the broker does not have its input")
	}
	reply.Input.MsgID = new(int64) // the broker does not keep it
	message, err := reply.Input.message()
	if err != nil {
		return nil, err
	}
	message.Task = parts.name
	if w.client.received([]*Message{message}, w.mailAddress, false); refusal(message, false) != "" {
		return nil, errors.New(refusal(message, false))
	}
	return message, nil
}
