package mq9

// Finds the places where a function has left the contract of replay. No IO.

import (
	"fmt"
	"slices"
)

// notice is a warning row that names a call and its safe form. Unlike a mismatch, it changes no
// outcome and pauses no worker, not even a strict one.
type notice struct{ name, code, text string }

// A function may catch a final error and go on, so only this many runs without a call report it.
const idleRuns = 5

// retryNotice returns the notice about the result of fail, or nil.
func (m *machine) retryNotice(again []*runCall, defers bool, attempt int) *notice {
	calls, runsAgain := filter(m.calls, (*runCall).isOfProgram), callSet(again)
	if found := reactionNotice(calls, runsAgain); found != nil || !defers {
		return found
	}
	return keptErrorNotice(calls, runsAgain, m.journal.last, int64(attempt))
}

// reactionNotice reports the first call that has followed an error or a cancellation which runs
// again. An expiry does not count, because the timeout cancels its block in the next run too.
func reactionNotice(calls []*runCall, runsAgain map[*runCall]bool) *notice {
	for _, call := range calls {
		failed := call.follows
		if !runsAgain[failed] || failed.isDecision || failed.isExpired {
			continue
		}
		if failed.hasRepeatableError() || !failed.hasFailed() {
			const format = "%s %q has followed an error or a cancellation of %q, which a retry " +
				"takes back: give the failing step Attempts, or clean up with OnAbort"
			text := fmt.Sprintf(format, call.Kind, call.Name, failed.Name)
			return &notice{call.Name, "reaction", text}
		}
	}
	return nil
}

// keptErrorNotice reports the last error that RetryLater does not repeat, if the run has only
// replayed. If that error is the reason for the delay, each further run ends in the same way.
func keptErrorNotice(
	calls []*runCall,
	runsAgain map[*runCall]bool,
	lastRecorded, attempt int64,
) *notice {
	changesNextRun := func(call *runCall) bool {
		hasNewOutcome := call.record.ended != nil && call.record.ended.At > lastRecorded
		return hasNewOutcome || runsAgain[call] && call.hasRepeatableError()
	}
	if slices.ContainsFunc(calls, changesNextRun) {
		return nil
	}
	for _, call := range slices.Backward(calls) {
		if call.hasRepeatableError() {
			const format = "RetryLater does not repeat %s %q, because a later call has " +
				"succeeded: to repeat it, return errors.Join(err, &mq9.RetryLater{})"
			return &notice{call.Name, "kept error", fmt.Sprintf(format, call.Kind, call.Name)}
		}
	}
	if found := finalErrorNotice(calls, runsAgain); found != nil {
		return found
	}
	return idleNotice(calls, attempt)
}

// idleNotice reports the last final error of a step or a subtask, whatever has followed it, once
// several runs have made no new call.
func idleNotice(calls []*runCall, attempt int64) *notice {
	isRecent := func(call *runCall) bool { return attempt-call.record.attempt < idleRuns }
	if slices.ContainsFunc(calls, isRecent) {
		return nil
	}
	for _, call := range slices.Backward(calls) {
		isWork := call.Kind == kindStep || call.Kind == kindResult
		if isWork && !call.isDecision && call.hasFailed() {
			const format = "RetryLater does not repeat %q, because its failure is final: " +
				"to try again, call it in a loop"
			return &notice{call.Name, "kept error", fmt.Sprintf(format, call.Name)}
		}
	}
	return nil
}

// finalErrorNotice reports the last step that RetryLater asks for in vain. All errors are final.
func finalErrorNotice(calls []*runCall, runsAgain map[*runCall]bool) *notice {
	for _, call := range slices.Backward(calls) {
		if runsAgain[call] && call.Kind == kindStep && !call.isDecision && call.hasFailed() {
			const format = "RetryLater does not repeat step %q, because its TaskFailed is final: " +
				"to repeat it, return RetryLater inside the step, or give it more Attempts"
			return &notice{call.Name, "kept error", fmt.Sprintf(format, call.Name)}
		}
	}
	return nil
}

// isOfProgram reports whether the call has a record, and is no decision that a form makes
// by itself.
func (c *runCall) isOfProgram() bool {
	isOfCoordinator := c.isDecision && c.Keyed
	return c.record != nil && !isOfCoordinator && !c.isVerdict
}

// hasRepeatableError reports whether a further attempt can take back the call's error, without an
// operator.
func (c *runCall) hasRepeatableError() bool {
	return c.hasFailed() && !c.isDecision && !c.record.ended.Final
}
