package mq9

// Cancellation, late values and the crash report of simulations.

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"
)

// scriptedTrip ignores the end of its run, so each later call must do nothing.
func scriptedTrip(ctx context.Context, task *RunningTask) (any, error) {
	refund := func(context.Context, *RunningTask) error { return nil }
	_ = task.OnAbort(ctx, "refund", refund, StepOptions{})
	_, _ = Step(ctx, "pay", constantStep("paid"))
	_ = task.Sleep(ctx, "cool off", day)
	_, _ = task.WaitFor(ctx, "visa", nil, WaitOptions{})
	_, _ = task.Approve(ctx, "Book?", ApproveOptions{Name: "approval"})
	_ = task.CallNamed(ctx, "flight", "air-line@eu", "Paris", nil, SendOptions{})
	return Step(ctx, "mail", constantStep("sent"))
}

var tripScript = Script{
	Signals:  map[string][]any{"visa": {After{2 * day, true}}},
	Answers:  map[string]any{"approval": true},
	Subtasks: map[string]any{"air-line@eu": func(city any) any { return city }},
}

func TestSimulatedCancellation(t *testing.T) {
	script := tripScript
	for _, name := range []string{"pay", "cool off", "visa", "approval", "Book?", "flight", "air-line@eu"} {
		script.CancelAt = name
		outcome := mustSimulate(t, scriptedTrip, "", script)
		expectEqual(
			t,
			[]any{name, outcome.State, outcome.Steps},
			[]any{name, "canceled", []string{"pay", "refund"}},
		)
	}
	script.CancelAt = "typo"
	_, err := Simulate(context.Background(), scriptedTrip, "", script)
	expectEqual(t, strings.Contains(fmt.Sprint(err), "has not reached"), true)
}

func lateScript(delay time.Duration) Script {
	late := After{delay, true}
	entries := map[string]any{"x": late}
	return Script{Answers: entries, Subtasks: entries, Signals: map[string][]any{"x": {late}}}
}

func TestLateValueCountsBeforeItsDeadline(t *testing.T) {
	const limit = 3 * day
	call := func(ctx context.Context) (bool, error) { return Call[bool](ctx, "x", "", SendOptions{}) }
	for _, function := range []WorkFunc{
		func(ctx context.Context, task *RunningTask) (any, error) {
			return task.Approve(ctx, "x", ApproveOptions{Timeout: limit})
		},
		func(ctx context.Context, task *RunningTask) (any, error) {
			return task.WaitFor(ctx, "x", nil, WaitOptions{Timeout: limit})
		},
		func(ctx context.Context, _ *RunningTask) (any, error) {
			result, err := Timeout(ctx, "limit", limit, call)
			if errors.Is(err, ErrExpired) {
				return false, nil
			}
			return result, err
		},
	} {
		for _, delay := range []time.Duration{2 * day, 4 * day} {
			outcome := mustSimulate(t, function, "", lateScript(delay))
			expectEqual(
				t,
				[]any{outcome.Result, outcome.Elapsed.Round(day)},
				[]any{delay < limit, min(delay, limit)},
			)
		}
	}

	// The time also passes for a parent that stays in its worker.
	withoutSteps := func(ctx context.Context, _ *RunningTask) (any, error) { return call(ctx) }
	expectEqual(t, mustSimulate(t, withoutSteps, "", lateScript(day)).Elapsed.Round(day), day)
}

func TestAnotherWaitKeepsTheTimeOfAnAnswer(t *testing.T) {
	outcome := mustSimulate(t, func(ctx context.Context, task *RunningTask) (any, error) {
		first, err := Map(
			ctx,
			"both",
			[]bool{true, false},
			func(ctx context.Context, asks bool) (bool, error) {
				if asks {
					return task.Approve(ctx, "x", ApproveOptions{})
				}
				return false, task.Sleep(ctx, "reminder", day)
			},
			MapOptions[bool]{},
		)
		if err != nil {
			return nil, err
		}
		second, err := task.Approve(ctx, "x", ApproveOptions{})
		return []bool{first[0], second}, err
	}, "", Script{Answers: map[string]any{"x": InOrder{After{2 * day, false}, true}}})
	expectEqual(
		t,
		[]any{outcome.Result, outcome.Elapsed.Round(day)},
		[]any{[]any{false, true}, 2 * day},
	)
}

func TestCrashReport(t *testing.T) {
	report, err := SimulateCrashes(context.Background(), scriptedTrip, "", tripScript, nil)
	if err != nil || report.Repeats != nil || report.Differences != nil {
		t.Fatal(report, err)
	}
	expectEqual(t, report.Crashes, []string{`step 1, "pay"`, `step 2, "mail"`, "the last line"})

	mails := 0
	careless := func(ctx context.Context, _ *RunningTask) (any, error) {
		mails++
		return StepWith(ctx, "pay", constantStep(mails), StepOptions{Input: mails})
	}
	effects := Effects{"mails": func() int { return mails }}
	if report, err = SimulateCrashes(
		context.Background(),
		careless,
		"",
		Script{},
		effects,
	); err != nil {
		t.Fatal(err)
	}
	expectEqual(
		t,
		report.Repeats[:2],
		[]Repeat{{"mails", `step 1, "pay"`, 2, 1}, {`the step "pay"`, `step 1, "pay"`, 2, 1}},
	)
	expectEqual(t, strings.Contains(fmt.Sprint(report.Differences), "another result"), true)
}

// firstThen returns first in its first call, and later in all others.
func firstThen(first, later int) func() int {
	return func() (value int) {
		value, first = first, later
		return value
	}
}

// Without a crash, items can share a row. All other simulations have the limit 1, so none do.
func TestItemsThatCompleteApartAreNoRepeat(t *testing.T) {
	limit := firstThen(8, 1)
	double := func(_ context.Context, number int) (int, error) { return 2 * number, nil }
	doubles := func(ctx context.Context, _ *RunningTask) (any, error) {
		return Map(ctx, "items", make([]int, 8), double, MapOptions[int]{Limit: limit()})
	}
	report, err := SimulateCrashes(context.Background(), doubles, "", Script{}, nil)
	if err != nil || report.Repeats != nil {
		t.Fatal(report, err)
	}
	expectEqual(t, report.Crashes[len(report.Crashes)-1], "the last line")
}

func TestStepWithTheNameOfAFanOutRowIsCounted(t *testing.T) {
	payments := firstThen(1, 2)
	paysAgain := func(ctx context.Context, _ *RunningTask) (any, error) {
		_, _ = Step(ctx, "pay:start", constantStep(map[string][]string{"keys": {"a"}}))
		for number := range payments() {
			_, _ = StepWith(ctx, "pay:done", constantStep("paid"), StepOptions{Input: number})
		}
		return nil, nil
	}
	report, err := SimulateCrashes(context.Background(), paysAgain, "", Script{}, nil)
	if err != nil || report.Repeats == nil {
		t.Fatal(report, err)
	}
	expectEqual(t, report.Repeats[0].What, `the step "pay:done"`)
}
