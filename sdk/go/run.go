package mq9

// One run of a function: what its calls share, and how it ends.
//
// A run is durable if its task has rows, or from its first step, sleep, signal, clean-up or name on. Only then it stores rows, and
// ends when it only waits. docs/design/replay.md#runs has the reasons.

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const cutOffWarning = "the task is suspended while a goroutine waits outside steps. Unless it waits for another goroutine, it cannot " +
	"continue before a signal or a sleep ends: put its work into a step, and use Sleep and First"

const deadlineWarning = "the task is suspended, so the deadline of a context cannot end its wait: " +
	"use mq9.Timeout"

type taskRun struct {
	task   *RunningTask
	store  *stepStore
	waits  *runWaits
	secret string // hides the names and inputs of a sealed task
	// isDry: the run executes and stores nothing. It collects a clean-up, or checks a replay.
	isDry bool
	// isOfOldRelease: release 0.7 has begun the task. Calls get the traits that its records have.
	isOfOldRelease bool
	signals        runSignals
	subtasks       runSubtasks
	runningTries   atomic.Int64
	keyFloor       atomic.Int64 // the row of the latest Save. Counts restart there, so keys contain it
	storing        sync.Mutex   // for the request with rows
	saving         sync.Mutex

	mu sync.Mutex // also protects the stored snapshot of the task
	dispatcher
	rowWriter
	machine     *machine
	branches    runBranches
	rows        []*row // that the broker has
	callTimesMs map[int64]int64
	sent        *matcher
	// unreplayed counts the rows of messages by their name, less the calls of Send.
	unreplayed  map[string]int
	warned      map[string]bool
	aborted     error // the journal cannot be read or written, so the attempt fails
	misfit      error // the result of a child has not had its type
	mayCutOff   bool  // a goroutine outside calls could still continue
	longestStep stepDuration
	isReleased  bool        // the worker gives the task back, and a later run continues
	release     *RetryLater // why it does so, unless the worker drains
}

func newTaskRun(task *RunningTask, store *stepStore, rows []*row, floor int64) *taskRun {
	r := &taskRun{
		task:   task,
		store:  store,
		secret: task.Message.SealedID,
		rows:   rows,
		warned: map[string]bool{},
	}
	r.waits = &runWaits{
		ctx:         task.ctx,
		patience:    r.patience,
		handOver:    r.handOver,
		onSuspended: func() { task.endFunction(ErrSuspended) },
		waits:       map[*branchWait]struct{}{},
	}
	journal := newJournal(rows, floor, store.retriedAt, store.correctedAt)
	if store.name == task.cleanupOf {
		journal.restoreErrorsBeforeCleanup()
	}
	r.machine = newMachine(journal, task.isStrict, task.version)
	// The snapshot is a field, so nothing shows whether the function reads it.
	r.machine.matcher.index.hasReadSnapshot = true
	if store.isCorrected { // a yes to "Pay 5?" must not approve "Pay 5000?"
		r.machine.matcher.lockstep.onDiverged()
	}
	if first := firstOf(r.machine.journal.records); first != nil {
		r.isOfOldRelease = first.began.Args == nil
	}
	r.calls, r.sent = map[*runCall]*durableCall{}, sentMessages(rows, floor)
	r.unreplayed = countMessages(rows, floor)
	r.branches = runBranches{
		main:         &branch{},
		all:          map[string]*branch{},
		lastEqual:    map[recordKey]int64{},
		isShared:     map[string]bool{},
		hasChildren:  map[string]bool{},
		lastReceived: time.Now(),
	}
	r.signals.taken, r.subtasks.refusals = map[int64]bool{}, map[recordKey]int{}
	r.keyFloor.Store(floor)
	for _, each := range rows {
		switch {
		case each.Kind == kindSignal:
			r.signals.taken[each.Ref] = true
		case each.Kind == kindSubtask:
			r.subtasks.lastNumber = max(each.Ref, r.subtasks.lastNumber)
		case each.Kind == kindWarning:
			r.warned[each.Error] = true
		case each.Kind == kindCalls && each.Name == saveName:
			r.keyFloor.Store(max(floor, each.Number))
		}
	}
	return r
}

func (r *taskRun) locked(function func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	function()
}

func (r *taskRun) isDurable() bool { return r.waits.isDurable.Load() }

// isRepeating reports whether the function passes code that an earlier run has passed, and whose progress is known.
func (r *taskRun) isRepeating() (isBehind bool) {
	r.locked(func() { isBehind = r.machine.isBehind() })
	return r.isDry || r.isDurable() && isBehind
}

// stableKey names a call for other systems: the same text in each run, and another one for each call.
func (r *taskRun) stableKey(call callID) string {
	text := fmt.Sprintf(
		"%s\n%d\n%d\n%s\n%s",
		r.task.current.Task,
		r.store.round,
		r.keyFloor.Load(),
		call.Name,
		call.Key,
	)
	return hashOf(text, nil)[:32]
}

// beginNewWork returns an error if the run may do nothing new.
func (c *durableCall) beginNewWork() error {
	r, isHalted, isStep := c.run, false, c.Kind == kindStep && !c.isDecision
	mustHandOver := isStep && r.mustHandOver(c.Name)
	r.locked(func() {
		r.isReleased = r.isReleased || mustHandOver
		isHalted = r.isHalted() || r.isDry || r.isReleased && isStep
	})
	if isHalted {
		c.stopLooking()
		return r.halt()
	}
	if r.waits.isClosed.Load() || r.task.client.standIn.crashes() {
		return ErrSuspended
	}
	if err := c.yieldToQuestion(); err != nil {
		return err
	}
	if c.Kind == kindResult && isPastDeadline(c.ctx) { // It still asks the broker once.
		return r.waits.enter()
	}
	return orDefault(r.waits.enter(), c.ctx.Err())
}

// yieldToQuestion: a question and its answer pass only between runs, so a busy branch must let the run end.
func (c *durableCall) yieldToQuestion() error {
	r, age := c.run, c.run.waits.questionAge()
	mayYield := (c.Kind == kindStep || c.Kind == kindSleep) && !c.isTimer
	if age <= questionTimeMax || !r.store.hasJournal.Load() || !mayYield {
		return nil
	}
	c.stopLooking()
	pause := func(ctx context.Context) error { return pauseFor(ctx, age) }
	return r.waits.wait(c.ctx, &branchWait{untilMs: r.store.nowMs(), name: c.Name}, pause)
}

// isHalted reports whether the function gets no more outcomes. The caller holds the lock.
func (r *taskRun) isHalted() bool {
	return r.machine.paused != nil || r.aborted != nil || r.isDurable() && r.waits.isClosed.Load()
}

// halt waits for the end of the run.
func (r *taskRun) halt() (err error) {
	if r.locked(func() { err = r.aborted }); err != nil {
		return err
	}
	return r.waits.wait(context.Background(), &branchWait{isHalt: true}, untilEnd)
}

// abort fails the attempt, also if the function ignores the error.
func (r *taskRun) abort(err error) error {
	r.change(func() { r.aborted = orDefault(r.aborted, err) })
	return err
}

// --- Suspension -----------------------------------------------------------------------------------------------------

// patience says how much longer a run stays in which only waits remain, and whether it must look again then.
func (r *taskRun) patience(
	hasQuestion bool,
	silence time.Duration,
) (rest time.Duration, isBusy bool) {
	var isOver, isSequential bool
	r.locked(
		func() { isOver, isSequential = r.isHalted() || r.isReleased, r.branches.isSequential() },
	)
	if isOver {
		return 0, false
	}
	var outside outsideCalls
	if !isSequential {
		outside = r.lookOutside()
	}
	r.locked(func() { r.mayCutOff = outside.most() >= receiving })
	if outside.main == busy && !hasQuestion && !r.isDry ||
		outside.most() == busy && silence < busyTimeMax {
		return min(silence, lingerTime), true
	}
	if outside.most() < receiving &&
		(hasQuestion || r.isDry || r.task.isDraining() || r.task.hasBacklog()) {
		return 0, false
	}
	return r.task.linger - silence, false
}

// handOver gives the task back to the broker, with what it waits for. Of several questions, the next runs ask the others.
func (r *taskRun) handOver(waits []*branchWait, isDurable bool) error {
	task, body, isPaused, isReleased := r.task, fields{}, false, false
	r.locked(func() { isPaused, isReleased = r.machine.paused != nil, r.isReleased })
	if r.isDry || isPaused {
		return nil // the worker reports a pause or a release when the function has returned
	}
	endsSoon := slices.ContainsFunc(
		waits,
		func(wait *branchWait) bool { return wait.question != nil || wait.child != "" },
	)
	r.locked(func() {
		if r.mayCutOff && !endsSoon && !isReleased {
			r.keepWarning(callID{Name: "suspended"}, cutOffWarning)
		}
		hasDeadline := func(wait *branchWait) bool { return wait.hasDeadline }
		if !isReleased && slices.ContainsFunc(waits, hasDeadline) {
			r.keepWarning(callID{Name: "timeout"}, deadlineWarning)
		}
	})
	if err := r.flushEvents(); err != nil || isReleased {
		return err
	}
	if isReleased, err := r.releaseUnlessEnforced(firstAsking(waits)); err != nil || isReleased {
		return err
	}
	task.mu.Lock()
	sends := task.sends
	task.mu.Unlock()
	if isDurable {
		sends = r.unsent(sends)
		rows, err := r.sendRows(sends)
		if err != nil {
			return err
		}
		body["wait"], body["steps"] = waitField(waits), optionalList(rows)
	}
	body["sends"] = sendItems(sends)
	sealedID := envelopeID("")
	r.locked(func() {
		if asking := firstAsking(waits); asking != nil {
			if r.store.hasJournal.Load() {
				asking.question.call = asking.question.asker.began.ID
			}
			body["state"], body["event"], body["ask"] = "input-required", asking.question.text, asking.question.ask
			body["snapshot"] = task.stored.next(
				task.stored.value,
				snapshotChange{first: task.Message, asked: asking.question},
			)
			sealedID = orDefault(asking.question.sealedID, sealedID)

			// A JavaScript caller of release 0.7 cannot answer a sealed question that has a key.
			// The key matters only if another wait can resume the task while the question is open.
			canBeInterrupted := body["wait"] != nil || task.stored.interrupted != nil
			if isDurable && (canBeInterrupted || task.seal == nil) {
				body["question_key"] = r.questionKey(asking.question, sealedID)
			}
		} else if task.stored.isRecord { // the next run gets the first message, and no answer
			body["snapshot"] = task.stored.next(task.stored.value, snapshotChange{})
		}
	})
	task.output.flush(task.ctx)
	return task.noted(task.updateInEnvelope(task.ctx, body, map[string]string{}, sealedID))
}

// questionKey lets the broker keep a question open while later runs repeat it. A sealed answer
// names the envelope of its question, so another envelope is another question.
func (r *taskRun) questionKey(question *askedQuestion, sealedID string) string {
	key := fmt.Sprint(r.store.round, ".", question.call)
	if r.task.seal != nil {
		key += "." + sealedID
	}
	return key
}

// --- The end of the function ----------------------------------------------------------------------------------------

// finish: the function has ended with this error, or with nil. Running steps have this time. It returns the error of the attempt.
func (r *taskRun) finish(err error, timeout time.Duration) error {
	r.waits.close()
	r.change(func() {}) // ends the calls that wait for their turn
	r.waits.waitForWork(timeout)
	var isHalted bool
	r.locked(
		func() { err, isHalted = orDefault(r.aborted, err), r.aborted != nil || r.machine.paused != nil },
	)
	switch {
	case isHalted || !r.isDurable() || r.waits.endReason() != nil || r.task.client.standIn.crashes():
		return err
	case err != nil:
		return r.onFailed(err)
	}
	if r.change(r.machine.complete); r.pauseReason() != nil {
		return nil
	}
	return r.flush()
}

// onFailed decides which errors of calls the next attempt gets again.
func (r *taskRun) onFailed(err error) error {
	var failed []*durableCall
	var missing *callRecord
	r.locked(func() { failed, missing = slices.Clone(r.failed), r.machine.missing() })
	if missing != nil {
		if detail := r.faultOfCode(err); detail != "" {
			r.change(
				func() { r.machine.pause(mismatch{code: mismatchRaised, expected: missing, detail: detail}) },
			)
		}
		return err
	}
	var again []*runCall
	var needsRow bool
	r.locked(func() {
		causes := causesOf(err, failed)
		if len(causes) > 0 {
			separateJobs(r.machine.calls)
		}
		isFromStep := func(call *durableCall) bool {
			return isRetryLater(call.err) && errors.Is(err, call.err)
		}
		var named []*runCall
		defers := isRetryLater(err) && !slices.ContainsFunc(failed, isFromStep)
		if defers {
			named = namedCauses(callSet(causes), failed)
		}
		again = r.machine.fail(causes, named, defers)
		needsRow = slices.ContainsFunc(
			again,
			func(call *runCall) bool { return call.record.lastRow().Number != 0 || call.isUnstored },
		)
		if found := r.machine.retryNotice(again, defers, r.task.current.Attempt); found != nil {
			r.keepWarning(callID{Name: found.name, Key: found.code}, shortReason(found.text))
			needsRow = true
		}
	})
	if needsRow {
		_ = r.flushEvents() // otherwise the next attempt gets the errors again, and comes here
	}
	if len(again) > 0 || errors.As(err, new(*TaskFailed)) {
		return err
	}
	for _, call := range failed {
		if call.Kind == kindStep && errors.Is(err, call.err) {
			advice := "the function has continued after this error, so the step cannot run again. Give it Attempts to retry it first"
			// the advice must fit into a reason
			return errors.Join(err, raisedFailure("%.200v: %s", err, advice))
		}
	}
	return err
}

// quotesError reports whether a reason has the text of a failed call, with which a RetryLater names
// that call, or that of the error for which the task pauses.
func (t *RunningTask) quotesError(reason string) bool {
	run := t.run.Load()
	if run == nil {
		return false
	}
	var failures []error
	run.locked(func() {
		for _, call := range run.failed {
			failures = append(failures, orDefault(call.causedBy, call.err))
		}
		if paused := run.machine.paused; paused != nil && paused.hasErrorText() {
			failures = append(failures, errors.New(paused.detail))
		}
	})
	return slices.ContainsFunc(failures, func(err error) bool {
		var failed *TaskFailed
		isDeliberate := isRetryLater(err) || errors.As(err, &failed) && !failed.isRaised()
		return !isDeliberate && hasTextOf(reason, err)
	})
}

// namedCauses returns the causes that a RetryLater names. It does not name an error whose text is
// part of a later cause's, because the earlier one can have a fallback that has succeeded.
func namedCauses(isCause map[*runCall]bool, failed []*durableCall) (named []*runCall) {
	var laterTexts []string
	for _, call := range slices.Backward(failed) {
		text := errorText(orDefault(call.causedBy, call.err))
		hasText := func(later string) bool { return strings.Contains(later, text) }
		if !isCause[&call.runCall] || slices.ContainsFunc(laterTexts, hasText) {
			continue
		}
		named = append(named, &call.runCall)
		if !call.isDecision { // a fan-out passes on the error of its item
			laterTexts = append(laterTexts, text)
		}
	}
	return named
}

// faultOfCode explains an error that the first run cannot have had. It is empty if another attempt may succeed.
func (r *taskRun) faultOfCode(err error) string {
	var misfit error
	var isOtherVersion bool
	r.locked(
		func() { misfit, isOtherVersion = r.misfit, r.machine.journal.version != r.task.version },
	)
	isFinal := errors.As(r.task.withFinalFailure(err), new(*TaskFailed))
	switch text := publicText(r.task, err); {
	case errors.As(err, new(*replayedError)):
		return text + " (a comparison with == and a type assertion need RegisterErrors)"
	case errors.Is(err, errPanic),
		errors.As(err, new(*panicked)),
		errors.Is(err, misfit),
		isFinal && isOtherVersion:
		return text
	}
	return ""
}

// causesOf returns the calls whose errors have led to that of the function, and those that these have canceled.
func causesOf(err error, failed []*durableCall) (causes []*runCall) {
	for _, call := range failed {
		own := orDefault(call.causedBy, call.err)
		isCause := errors.Is(err, own) ||
			strings.Contains(errorText(err), errorText(own)) // also after %v
		if isCause || len(causes) > 0 && hasOwn(call.err, context.Canceled) {
			causes = append(causes, &call.runCall)
		}
	}
	return causes
}
