package mq9

// Runs a function with a crash after each of its steps in turn, and reports what it repeats.

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
)

// Effects has functions that each return a count, such as that of the sent mails.
type Effects map[string]func() int

// Repeat is an action that a crash has repeated. With a crash After a step, What happened Times
// times. Without one, Expected times.
type Repeat struct {
	What, After     string
	Times, Expected int
}

// CrashReport is the result of SimulateCrashes. A correct function has no Repeats and no Differences.
type CrashReport struct {
	// Outcome is the outcome without a crash.
	Outcome *Outcome
	// Crashes are the points after which the worker has crashed.
	Crashes []string
	Repeats []Repeat
	// Differences say where a replay has paused, got a warning, or returned something else than the
	// first run.
	Differences []string
}

// SimulateCrashes simulates a task without a crash, and then with one after each step, and after the
// last line. It compares the steps, subtasks, questions and messages, and effects, which can be nil.
func SimulateCrashes(
	ctx context.Context,
	function WorkFunc,
	payload any,
	script Script,
	effects Effects,
) (*CrashReport, error) {
	script.CrashAfterEachStep = false
	calm, expected, err := newSimulation(function, payload, script).count(ctx, effects)
	if err != nil {
		return nil, err
	}
	report, knownTexts := &CrashReport{Outcome: calm}, slices.Clone(calm.Warnings)
	for index := range len(calm.Steps) + 1 {
		s := newSimulation(function, payload, script)
		s.crashNumber = index + 1
		if index == len(calm.Steps) {
			// The last line. A fan-out can have more rows in this simulation than in the calm one.
			s.crashNumber = math.MaxInt
		}
		texts, counts, err := s.observe(ctx, effects)
		if err != nil {
			return nil, err
		}
		if s.crashPoint == "" { // a task that fails or is canceled has no last line
			continue
		}
		report.Crashes = append(report.Crashes, s.crashPoint)
		for _, what := range slices.Sorted(maps.Keys(counts)) {
			if counts[what] > expected[what] {
				repeat := Repeat{what, s.crashPoint, counts[what], expected[what]}
				report.Repeats = append(report.Repeats, repeat)
			}
		}
		for _, text := range texts {
			if !slices.Contains(knownTexts, text) {
				knownTexts = append(knownTexts, text)
				text += " (with a crash after " + s.crashPoint + ")"
				report.Differences = append(report.Differences, text)
			}
		}
	}
	return report, nil
}

// observe returns the differences and the counts of a simulation with a crash.
func (s *simulation) observe(
	ctx context.Context,
	effects Effects,
) ([]string, map[string]int, error) {
	outcome, counts, err := s.count(ctx, effects)
	switch {
	case err == nil:
		return outcome.Warnings, counts, nil
	case s.crashPoint == "":
		return nil, nil, err
	case errors.As(err, new(*ReplayDifference)):
		return []string{err.Error()}, map[string]int{"the state paused": 1}, nil
	}
	return nil, nil, fmt.Errorf("with a crash after %s: %w", s.crashPoint, err)
}

// count runs the task, and counts what has happened.
func (s *simulation) count(ctx context.Context, effects Effects) (*Outcome, map[string]int, error) {
	counts := map[string]int{}
	for what, count := range effects {
		counts[what] = -count()
	}
	outcome, err := s.run(ctx)
	if err != nil {
		return nil, nil, err
	}
	for what, count := range effects {
		counts[what] += count()
	}
	for _, name := range outcome.Steps {
		// The number of rows NAME:done depends on timing: items that complete together share one.
		if !slices.Contains(s.doneRows, name) {
			counts[fmt.Sprintf("the step %q", name)]++
		}
	}
	for _, subtask := range outcome.Subtasks {
		counts["subtasks for "+subtask.Address]++
	}
	for _, message := range outcome.Sent {
		counts["messages to "+message.Address]++
	}
	counts["questions"] += len(outcome.Questions)
	counts["the state "+outcome.State]++
	return outcome, counts, nil
}
