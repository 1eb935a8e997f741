package mq9

// A panic in a step continues in its caller, but it is one of the Attempts. Otherwise each attempt of
// the task would repeat the effect of a step that may run only once.

import (
	"fmt"
	"slices"
)

// countPanic stores a try whose function has panicked. The call stays open, because it returns nothing.
func (s *runningStep) countPanic(reason any, scope *storedTry, number int) {
	limit := smallerLimit(s.Attempts, int(scope.nestedAttempts.Load()))
	if limit == 0 {
		return
	}
	added, extras := s.call.newRow(kindFailure, rowValue{}), rowExtras{}
	added.Error = shortReason("panic: " + publicText(s.task, reason))
	if number < limit {
		extras.DelayMs = Ptr(s.delay(number).Milliseconds())
	} else {
		final := taskFailed("the step %s has failed in try %d: panic: %v", s.name, number, reason)
		added.Ref, *added.own = lastTry, failureValue(final)
	}
	added.own.HasNestedKeys = !s.sharesKey
	_ = s.call.write(added, extras) // The run keeps this error, and the panic must continue.
}

// smallerLimit compares two numbers of tries, of which 0 means no limit.
func smallerLimit(one, other int) int {
	if one == 0 || other == 0 {
		return max(one, other)
	}
	return min(one, other)
}

// endAfterPanic gives a step its outcome, if its last try has panicked in an earlier run.
func (s *runningStep) endAfterPanic(last *row) error {
	value, err := s.run.store.value(s.task.ctx, last)
	if err != nil {
		return s.run.abort(err)
	}
	if s.wasRecovered() { // A replay must take the same path.
		panic(fmt.Sprint(value.failure(true)))
	}
	added := s.call.newRow(kindFailure, value)
	added.Ref, added.Error = lastTry, last.Error
	return s.call.endWithError(value.failure(true), added, rowExtras{})
}

// wasRecovered reports whether the function has made further calls after the panic of this step.
func (s *runningStep) wasRecovered() (hasContinued bool) {
	began := s.call.record.began
	isLater := func(each *callRecord) bool { return each.began.Main && each.began.ID > began.ID }
	s.run.locked(func() {
		hasContinued = began.Main && slices.ContainsFunc(s.run.machine.journal.records, isLater)
	})
	return hasContinued
}
