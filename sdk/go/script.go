package mq9

// What a test says about the world of a function: answers, results of subtasks, and signals.

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"
)

// Script says what the world around a simulated function does. Each value can be an After or an
// InOrder. An answer or a result can also be a func(any) any, which gets the question or the payload.
// An answer can be an AnswerBy.
type Script struct {
	// Answers: by the name of the question, or else by its text. Without an answer, the deadline of the question passes.
	Answers map[string]any
	// Subtasks: by address or by the description of a Capability, the result or a *TaskFailed.
	Subtasks map[string]any
	// Signals: by name, the values in their order. Without After, they have arrived before the task begins.
	Signals map[string][]any
	// CrashAfterEachStep: the worker crashes after each step, before its next new work. So the function repeats what it does
	// outside its steps.
	CrashAfterEachStep bool
	// CancelAt cancels the task when it has stored this step, or has begun this sleep, wait, question
	// or subtask. Its compensation then runs.
	CancelAt string
}

// After is a value of a Script that comes late. The time counts from the question, from the start of
// the subtask, or for a signal from the start of the task.
type After struct {
	Delay time.Duration
	Value any
}

// AnswerBy is an answer of a Script from a certain user, whom RunningTask.LastAnswer returns. The
// approvers must include the user or one of the groups. Other answers come from a nameless approver.
type AnswerBy struct {
	User, OnBehalfOf string
	Groups           []string
	Value            any
}

// InOrder has one value of a Script for each question or subtask with the same name.
type InOrder []any

// scriptedValues supplies the answers or the subtasks of one simulation.
type scriptedValues struct {
	entries    map[string]any
	usedCounts map[string]int
}

func (s scriptedValues) has(key string) bool {
	_, isScripted := s.entries[key]
	return isScripted
}

// next returns the value for this question or payload.
func (s scriptedValues) next(key string, input any) (After, error) {
	entry := s.entries[key]
	if values, isList := entry.(InOrder); isList {
		index := s.usedCounts[key]
		if index == len(values) {
			return After{}, fmt.Errorf(
				"the function needs value %d for %q, but the script has only %d",
				index+1,
				key,
				index,
			)
		}
		s.usedCounts[key]++
		entry = values[index]
	}
	given := timed(entry)
	if function, isFunction := given.Value.(func(any) any); isFunction {
		returned := timed(function(input))
		return After{given.Delay + returned.Delay, returned.Value}, nil
	}
	return given, nil
}

func timed(value any) After {
	switch late := value.(type) {
	case After:
		return late
	case *After:
		return *late
	}
	return After{Value: value}
}

// signalsFrom returns the signals for a task with this start, in the order of their arrival.
func (s Script) signalsFrom(startMs int64) (signals []taskSignal, err error) {
	for _, name := range slices.Sorted(maps.Keys(s.Signals)) {
		for _, value := range flattened(s.Signals[name]) {
			given := timed(value)
			data, err := encodeJSON(given.Value, "signal")
			if err != nil {
				return nil, err
			}
			timeMs := startMs + given.Delay.Milliseconds()
			signals = append(
				signals,
				taskSignal{signalBody: signalBody{name, data}, TimeMs: timeMs},
			)
		}
	}
	slices.SortStableFunc(signals, func(one, other taskSignal) int {
		return cmp.Compare(one.TimeMs, other.TimeMs)
	})
	for index := range signals {
		signals[index].Number = int64(index + 1)
	}
	return signals, nil
}

func flattened(entries []any) (values []any) {
	for _, entry := range entries {
		if several, isList := entry.(InOrder); isList {
			values = append(values, several...)
		} else {
			values = append(values, entry)
		}
	}
	return values
}
