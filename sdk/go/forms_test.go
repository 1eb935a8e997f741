package mq9

// The explicit forms, and the types of step results. The oracle is the first run.

import (
	"context"
	"errors"
	"fmt"
	"math"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

var threeItems = []string{"ann", "bob", "cy"}

func simulated(t *testing.T, script Script, function WorkFunc) *Outcome {
	t.Helper()
	outcome, err := Simulate(context.Background(), function, "go", script)
	if err != nil {
		t.Fatal(err)
	}
	return outcome
}

// pauseOf returns the difference for which the second run of a function pauses.
func pauseOf(
	t *testing.T,
	function func(ctx context.Context, isFirst bool) error,
) *ReplayDifference {
	t.Helper()
	runs := 0
	work := func(ctx context.Context, task *RunningTask) (any, error) {
		runs++
		if err := function(ctx, runs == 1); err != nil {
			return nil, err
		}
		return nil, task.Sleep(ctx, "night", day)
	}
	var difference *ReplayDifference
	if _, err := Simulate(
		context.Background(),
		work,
		"go",
		Script{},
	); !errors.As(
		err,
		&difference,
	) {
		t.Fatal("no pause:", err)
	}
	return difference
}

func echoStep(ctx context.Context, item string) (string, error) {
	return Step(ctx, "echo", returning(item, nil))
}

func TestMapKeepsItsResultsAcrossCrashes(t *testing.T) {
	results := replayed(
		t,
		Script{CrashAfterEachStep: true},
		func(ctx context.Context, _ *RunningTask) (any, error) {
			return Map(ctx, "all", threeItems, echoStep, MapOptions[string]{Limit: 2})
		},
	)
	if fmt.Sprint(results) != "[ann bob cy]" {
		t.Fatal(results)
	}
}

func TestFormsInsideAStepStoreNothing(t *testing.T) {
	outcome := simulated(t, Script{}, func(ctx context.Context, _ *RunningTask) (any, error) {
		return Step(ctx, "outer", func(ctx context.Context, _ *RunningTask) ([]string, error) {
			return Timeout(ctx, "day", day, func(ctx context.Context) ([]string, error) {
				return Map(ctx, "all", threeItems, echoStep, MapOptions[string]{})
			})
		})
	})
	if fmt.Sprint(outcome.Result, outcome.Steps) != "[ann bob cy] [outer]" {
		t.Fatal(outcome)
	}
}

func TestErrorInTheLoopResumesAllItems(t *testing.T) {
	var tries atomic.Int64
	notify := func(context.Context, *RunningTask) (int, error) {
		if tries.Add(1) == 1 {
			return 0, &RetryLater{}
		}
		return 0, nil
	}
	outcome := simulated(t, Script{}, func(ctx context.Context, task *RunningTask) (any, error) {
		order := func(ctx context.Context, days int) (int, error) {
			return days, task.Sleep(ctx, "delivery", time.Duration(days)*day)
		}
		var seen []int
		for done, err := range AsCompleted(ctx, "orders", []int{2, 0, 3}, order, MapOptions[int]{}) {
			if err == nil {
				_, err = Step(ctx, "notify", notify)
			}
			if err != nil {
				return nil, err
			}
			seen = append(seen, done.Result)
		}
		return seen, nil
	})
	if fmt.Sprint(outcome.Result, tries.Load(), outcome.Warnings) != "[0 2 3] 4 []" {
		t.Fatal(outcome, tries.Load())
	}
}

// A release adds a step to the item "ann", which has completed before "cy" stops the fan-out. So
// the replay reaches the stop while "ann" is still in a call. The stop must cancel only "bob".
func TestStopSparesACompletedItem(t *testing.T) {
	var runs, payments, reports atomic.Int64
	charge := func(context.Context, *RunningTask) (int64, error) { return payments.Add(1), nil }
	report := func(context.Context, *RunningTask) (int64, error) { return reports.Add(1), nil }
	pay := func(ctx context.Context, name string) (int64, error) {
		switch name {
		case "bob":
			_, err := CurrentTask(ctx).WaitFor(ctx, "never", nil, WaitOptions{})
			return 0, err
		case "cy":
			return 0, errors.New("no account")
		}
		if receipt, err := Step(ctx, "pay", charge); err != nil || runs.Load() == 1 {
			return receipt, err
		}
		return Step(ctx, "report", report)
	}
	seen := replayed(t, Script{}, func(ctx context.Context, _ *RunningTask) (any, error) {
		runs.Add(1)
		_, err := Map(ctx, "all", threeItems, pay, MapOptions[string]{Limit: 2})
		return fmt.Sprint(err), nil
	})
	if seen != "no account" || payments.Load() != 1 || reports.Load() != 1 {
		t.Fatal(seen, payments.Load(), reports.Load())
	}
}

func TestOtherItemsPause(t *testing.T) {
	difference := pauseOf(t, func(ctx context.Context, isFirst bool) error {
		_, err := Map(ctx, "all", []string{fmt.Sprint(isFirst)}, echoStep, MapOptions[string]{})
		return err
	})
	if !strings.Contains(difference.Reason, "items of a fan-out") {
		t.Fatal(difference)
	}
}

func TestTimeoutAroundAFanOutReplays(t *testing.T) {
	seen := replayed(t, Script{}, func(ctx context.Context, task *RunningTask) (any, error) {
		wait := func(ctx context.Context, name string) (bool, error) {
			return task.WaitFor(ctx, name, nil, WaitOptions{})
		}
		_, err := Timeout(ctx, "day", day, func(ctx context.Context) ([]bool, error) {
			return Map(ctx, "all", threeItems, wait, MapOptions[string]{Limit: 2})
		})
		if errors.Is(err, ErrExpired) && errors.Is(err, context.DeadlineExceeded) {
			return "expired", nil
		}
		return "in time", err
	})
	if seen != "expired" {
		t.Fatal(seen)
	}
}

func TestExpiryOutsideStepsReplays(t *testing.T) {
	isFirst := true
	isExpired := replayed(t, Script{}, func(ctx context.Context, _ *RunningTask) (any, error) {
		_, err := Timeout(ctx, "short", time.Millisecond, func(ctx context.Context) (any, error) {
			if !isFirst { // a replay is faster than the first run
				return nil, nil
			}
			isFirst = false
			return nil, untilEnd(ctx)
		})
		return errors.Is(err, ErrExpired), nil
	})
	if isExpired != true {
		t.Fatal(isExpired)
	}
}

func TestExpiryOfAStepThatHidesItsCancellation(t *testing.T) {
	killed := func(ctx context.Context, _ *RunningTask) (bool, error) {
		<-ctx.Done()
		return false, errors.New("signal: killed")
	}
	isExpired := func(ctx context.Context, _ *RunningTask) (bool, error) {
		_, err := Timeout(ctx, "short", time.Second/5, func(ctx context.Context) (bool, error) {
			return Step(ctx, "command", killed)
		})
		return errors.Is(err, ErrExpired), nil
	}
	seen := replayed(t, Script{}, func(ctx context.Context, task *RunningTask) (any, error) {
		inStep, err := Step(ctx, "outer", isExpired)
		if err != nil {
			return nil, err
		}
		recorded, err := isExpired(ctx, task)
		return fmt.Sprint(inStep, recorded), err
	})
	if seen != "true true" {
		t.Fatal(seen)
	}
}

func TestSuspendedFanOutLetsItsStepsEnd(t *testing.T) {
	hasStarted := newEvent()
	var stepError error
	untilStop := func(ctx context.Context, _ *RunningTask) (bool, error) {
		hasStarted.set()
		for own := scopeOf(ctx).gates[0]; ctx.Err() == nil && own.enter(0); runtime.Gosched() {
			own.leave()
		}
		stepError = ctx.Err()
		return true, stepError
	}
	item := func(ctx context.Context, name string) (bool, error) {
		if name == "slow" {
			return Step(ctx, "pay", untilStop)
		}
		<-hasStarted.done()
		return false, ErrSuspended
	}
	outcome := simulated(t, Script{}, func(ctx context.Context, _ *RunningTask) (any, error) {
		_, err := Map(ctx, "all", []string{"slow", "suspended"}, item, MapOptions[string]{})
		return errors.Is(err, ErrSuspended), nil
	})
	if outcome.Result != true || stepError != nil {
		t.Fatal(outcome, stepError)
	}
}

func TestUnhandledExpiryFailsTheTask(t *testing.T) {
	outcome := simulated(t, Script{}, func(ctx context.Context, task *RunningTask) (any, error) {
		return Timeout(ctx, "day", day, func(ctx context.Context) (bool, error) {
			return task.Approve(ctx, "Send?", ApproveOptions{})
		})
	})
	if outcome.State != "failed" || !strings.Contains(outcome.Reason, "expired") {
		t.Fatal(outcome)
	}
}

func TestDeadlineAroundASuspensionWarns(t *testing.T) {
	outcome := simulated(t, Script{}, func(ctx context.Context, task *RunningTask) (any, error) {
		limited, cancel := context.WithTimeout(ctx, time.Hour)
		defer cancel()
		return nil, task.Sleep(limited, "night", day)
	})
	if fmt.Sprint(outcome.Warnings) != "["+deadlineWarning+"]" {
		t.Fatal(outcome)
	}
}

func TestTokenInTheInputRepeatsNoStep(t *testing.T) {
	outcome := simulated(
		t,
		Script{CrashAfterEachStep: true},
		func(ctx context.Context, _ *RunningTask) (any, error) {
			token, paid := randomHex(8), ""
			for _, name := range threeItems {
				input := struct{ Name, Token string }{name, token}
				receipt, err := StepWith(
					Branch(ctx, name),
					"pay",
					returning(name, nil),
					StepOptions{Input: input},
				)
				if err != nil {
					return nil, err
				}
				paid += receipt
			}
			return paid, nil
		},
	)
	if fmt.Sprint(outcome.Steps, outcome.Result) != "[pay pay pay]annbobcy" {
		t.Fatal(outcome)
	}
	if warning := outcome.Warnings[0]; !strings.Contains(warning, "forms_test.go:") ||
		!strings.HasSuffix(warning, "`input.Token`") {
		t.Fatal(warning)
	}
}

func TestRenamedStepPauses(t *testing.T) {
	difference := pauseOf(t, func(ctx context.Context, isFirst bool) error {
		_, err := Step(ctx, fmt.Sprint("write ", isFirst), modelStep)
		return err
	})
	if !strings.Contains(difference.Reason, "another name") {
		t.Fatal(difference)
	}
}

func TestTypesThatLoseData(t *testing.T) {
	type receipt struct{ ID, secret string }
	outcome := simulated(t, Script{}, func(ctx context.Context, _ *RunningTask) (any, error) {
		if _, err := Step(ctx, "pay", returning(receipt{"7", "x"}, nil)); err != nil {
			return nil, err
		}
		return Step(ctx, "never", returning(struct{ Next func() }{}, nil))
	})
	isWarned := len(outcome.Warnings) == 1 && strings.Contains(outcome.Warnings[0], "result.secret")
	if !isWarned || !strings.Contains(outcome.Reason, "result.Next") || len(outcome.Steps) != 1 {
		t.Fatal(outcome)
	}
}

func TestLostResultPausesOnlyItsReplay(t *testing.T) {
	var first float64
	difference := pauseOf(t, func(ctx context.Context, isFirst bool) error {
		score, err := Step(ctx, "score", returning(math.Inf(1), nil))
		first = max(first, score)
		return err
	})
	if !math.IsInf(first, 1) || !strings.Contains(difference.Reason, "type") {
		t.Fatal(first, difference)
	}
}

func TestMovedErrorTypePauses(t *testing.T) {
	for program, pauses := range map[string]bool{programDigest(): false, "an earlier one": true} {
		stored, hasPaused := &storedError{Type: "*main.declined", Program: program}, false
		err := stored.restore(func(string) { hasPaused = true })
		if errors.As(err, new(*declined)) || hasPaused != pauses {
			t.Error(program, hasPaused)
		}
	}
}

func TestSequentialValuesAreNoTwins(t *testing.T) {
	work := func(ctx context.Context, task *RunningTask) (any, error) {
		ids := func(ctx context.Context) (string, error) {
			first, firstErr := task.UUID(ctx)
			second, secondErr := task.UUID(ctx)
			return first + second, errors.Join(firstErr, secondErr)
		}
		item := func(ctx context.Context, _ string) (string, error) { return ids(ctx) }
		_, mainErr := ids(ctx)
		_, mapErr := Map(ctx, "all", threeItems, item, MapOptions[string]{Limit: 2})
		_, timeoutErr := Timeout(ctx, "day", day, ids)
		return nil, errors.Join(mainErr, mapErr, timeoutErr, task.Sleep(ctx, "replay", day))
	}
	outcome := simulated(t, Script{}, work)
	if outcome.State != "completed" || len(outcome.Warnings) > 0 {
		t.Fatal(outcome)
	}
}

// The block ends as if its timer had fired directly after the error of a step.
func TestLateTimerMakesNoErrorFinal(t *testing.T) {
	busy := errors.New("busy")
	charge := func(context.Context, *RunningTask) (any, error) { return nil, busy }
	function := func(ctx context.Context, task *RunningTask) (any, error) {
		return Timeout(ctx, "limit", day, func(ctx context.Context) (any, error) {
			_, failure := Step(ctx, "charge", charge)
			own, err := task.newForm(ctx, "Timeout", "limit")
			if err != nil {
				return nil, err
			}
			fired := &timeout{form: own, gate: &gate{}}
			return nil, orDefault(fired.expiry(ctx, failure), failure)
		})
	}
	outcome, err := Simulate(context.Background(), function, nil, Script{})
	if !errors.Is(err, busy) {
		t.Fatal("the task gets no further attempt:", outcome, err)
	}
}

// The card must not be charged again only because its error reads like the end of a later one.
func TestRetryLaterNamesNoPartOfALaterError(t *testing.T) {
	card := &durableCall{err: errors.New("timeout")}
	stock := &durableCall{err: errors.New("stock: timeout")}
	failed := []*durableCall{card, stock}
	causes := causesOf(errors.Join(stock.err, &RetryLater{}), failed)
	named := namedCauses(callSet(causes), failed)
	if len(named) != 1 || named[0] != &stock.runCall {
		t.Fatal("expected only the error of the stock, got", len(named))
	}
}
