package mq9

// Gives a replay the numbers that its first run has seen.
//
// Without MQ9_EXACT_NUMBERS, some large numbers are floats. Their rounded digits can be in the names
// and inputs of recorded calls, which the right digits would run again. So the first exact number
// sets a patch marker, and a task that has passed this point without it keeps its floats.

import "encoding/json"

const (
	numbersMarker  = "mq9 exact numbers"
	roundedWarning = "a large number is rounded, because the task has begun without MQ9_EXACT_NUMBERS or in another language"
)

// asFirstSeen changes a variable that decodeInto has filled.
func (r *taskRun) asFirstSeen(into any) {
	if !mustBeExact() {
		return
	}
	_, isUntyped := into.(*any)
	convertToFloats(into, func(number json.Number) bool {
		wasFloat := !isUntyped || fitsFloat(number)
		return wasFloat && r.keepsFloats()
	})
}

// keepsFloats is for a number that is rounded without MQ9_EXACT_NUMBERS.
func (r *taskRun) keepsFloats() bool {
	if r.markNumbers() {
		return false
	}
	r.locked(func() {
		r.keepWarning(
			callID{Name: storedName(r.secret, numbersMarker), Key: "rounded"},
			roundedWarning,
		)
	})
	return true
}

func (r *taskRun) markNumbers() (isNew bool) {
	r.locked(func() { isNew = r.machine.patched(storedName(r.secret, numbersMarker)) })
	return isNew
}

// prepareInput decides before the function starts, because any goroutine can read the input, at
// another point in each run. Only an input by reference is decided at its first use.
func (t *RunningTask) prepareInput() {
	if !mustBeExact() {
		return
	}
	message := t.Message
	if !message.IsReference() && !hasLargeNumber(message.Payload) {
		return
	}
	run := t.openRun()
	if run.store.isCorrected || run.store.correctedAt > 0 {
		return
	}
	message.run = run
	if !message.IsReference() {
		run.markNumbers()
	}
}
