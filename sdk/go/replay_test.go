package mq9

// Replay with the concurrency and the errors of Go. The oracle is the first run.

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net"
	"net/url"
	"os"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

func returning[T any](value T, err error) StepFunc[T] {
	return func(context.Context, *RunningTask) (T, error) { return value, err }
}

func modelStep(context.Context, *RunningTask) (string, error) { return modelText(), nil }

// replayed runs a function, and then replays it twice. It returns what each of these runs has observed.
func replayed(t *testing.T, script Script, function WorkFunc) any {
	t.Helper()
	var observed []any
	outcome, err := Simulate(
		context.Background(),
		func(ctx context.Context, task *RunningTask) (any, error) {
			result, err := function(ctx, task)
			if err != nil {
				return nil, err
			}
			observed = append(observed, result)
			return nil, errors.Join(
				task.Sleep(ctx, "replay", 30*day),
				task.Sleep(ctx, "replay", 30*day),
			)
		},
		"go",
		script,
	)
	if err != nil || outcome.State != "completed" || len(observed) < 3 {
		t.Fatal(outcome, err, observed)
	}
	if slices.ContainsFunc(
		observed,
		func(each any) bool { return !reflect.DeepEqual(each, observed[0]) },
	) {
		t.Fatal("the runs differ:", observed)
	}
	return observed[0]
}

// together calls a function for each name in a goroutine, and returns the results in the order of the names.
func together(names []string, function func(name string) (string, error)) ([]string, error) {
	results, failures := make([]string, len(names)), make([]error, len(names))
	each(names, func(name string) {
		index := slices.Index(names, name)
		results[index], failures[index] = function(name)
	})
	return results, errors.Join(failures...)
}

func TestSelectKeepsItsWinner(t *testing.T) {
	order := replayed(t, Script{}, func(ctx context.Context, _ *RunningTask) (any, error) {
		slow, fast, isChosen := make(chan error, 1), make(chan error, 1), make(chan struct{})
		go func() {
			_, err := Step(
				ctx,
				"slow",
				func(context.Context, *RunningTask) (int, error) { <-isChosen; return 9000, nil },
			)
			slow <- err
		}()
		go func() { _, err := Step(ctx, "fast", returning(5, nil)); fast <- err }()
		select {
		case err := <-slow:
			return "slow", err
		case <-fast:
			_, err := Step(ctx, "pay", modelStep)
			close(isChosen)
			return "fast", errors.Join(err, <-slow)
		}
	})
	if order != "fast" {
		t.Fatal(order)
	}
}

func TestFirstKeepsItsWinnerAfterTheDeadline(t *testing.T) {
	for expected, signals := range []map[string][]any{nil, {"paid": {true}}} {
		winner := replayed(
			t,
			Script{Signals: signals, CrashAfterEachStep: true},
			func(ctx context.Context, task *RunningTask) (any, error) {
				index, _, err := First(
					ctx,
					"payment",
					func(ctx context.Context) (bool, error) { return false, task.Sleep(ctx, "deadline", day) },
					func(ctx context.Context) (bool, error) { return task.WaitFor(ctx, "paid", nil, WaitOptions{}) },
				)
				return index, err
			},
		)
		if winner != expected {
			t.Fatal(signals, winner)
		}
	}
}

// The second step of each goroutine has nothing but its cause, or its branch.
func TestGoroutinesKeepTheirResults(t *testing.T) {
	names := strings.Fields("ann bob cy dan eve")
	for _, hasBranches := range []bool{false, true} {
		letters := replayed(
			t,
			Script{CrashAfterEachStep: true},
			func(ctx context.Context, _ *RunningTask) (any, error) {
				return together(names, func(name string) (string, error) {
					if hasBranches {
						return Step(Branch(ctx, name), "write", returning(name, nil))
					}
					if _, err := StepWith(
						ctx,
						"load",
						modelStep,
						StepOptions{Input: name},
					); err != nil {
						return "", err
					}
					return Step(ctx, "write", returning(name, nil))
				})
			},
		)
		if !reflect.DeepEqual(letters, names) {
			t.Fatal(letters)
		}
	}
}

func TestEqualCallsOfGoroutinesPause(t *testing.T) {
	var running sync.WaitGroup
	running.Add(2)
	_, err := Simulate(
		context.Background(),
		func(ctx context.Context, task *RunningTask) (any, error) {
			_, err := together([]string{"ann", "bob"}, func(name string) (string, error) {
				return Step(
					ctx,
					"write",
					func(context.Context, *RunningTask) (string, error) { running.Done(); running.Wait(); return name, nil },
				)
			})
			return nil, errors.Join(err, task.Sleep(ctx, "night", day))
		},
		"go",
		Script{},
	)
	if difference := (*ReplayDifference)(
		nil,
	); !errors.As(err, &difference) ||
		!strings.Contains(difference.Reason, "told apart") {
		t.Fatal(err)
	}
}

// Only ann has passed the semaphore before the crash, and then bob gets it first.
func TestSemaphoreAdmitsAnotherGoroutine(t *testing.T) {
	t.Parallel()
	names, runs := []string{"ann", "bob"}, 0
	script := Script{Subtasks: map[string]any{"ann": "ann", "bob": "bob"}, CrashAfterEachStep: true}
	outcome, err := Simulate(
		context.Background(),
		func(ctx context.Context, task *RunningTask) (any, error) {
			permits, holder := make(chan struct{}, 1), names[min(runs, 1)]
			permits <- struct{}{}
			runs++
			return together(names, func(name string) (text string, err error) {
				if name != holder {
					permits <- struct{}{}
				}
				defer func() { <-permits }()
				ctx := Branch(ctx, name)
				if err := task.CallNamed(
					ctx,
					"read",
					name,
					"page",
					&text,
					SendOptions{},
				); err != nil {
					return "", err
				}
				return StepWith(ctx, "store", returning(text, nil), StepOptions{Input: name})
			})
		},
		"go",
		script,
	)
	if err != nil ||
		fmt.Sprint(
			outcome.Result,
			len(outcome.Subtasks),
			outcome.Steps,
		) != "[ann bob] 2 [store store]" {
		t.Fatal(outcome, err)
	}
}

// Without a Branch or an Input, nothing shows that the recorded step is that of ann.
func TestBareStepBehindASemaphorePauses(t *testing.T) {
	t.Parallel()
	names, runs := []string{"ann", "bob"}, 0
	work := func(ctx context.Context, _ *RunningTask) (any, error) {
		permits, holder := make(chan struct{}, 1), names[min(runs, 1)]
		permits <- struct{}{}
		runs++
		return together(names, func(name string) (string, error) {
			if name != holder {
				permits <- struct{}{}
			}
			defer func() { <-permits }()
			text, err := Step(ctx, "write", returning(name, nil))
			if err == nil && text != name {
				t.Error(name, "has got the result of", text)
			}
			return text, err
		})
	}
	_, err := Simulate(context.Background(), work, "go", Script{CrashAfterEachStep: true})
	if !errors.As(err, new(*ReplayDifference)) {
		t.Fatal(err)
	}
}

var errOverloaded, errRegistered = errors.New("overloaded"), errors.New("registered")

type declined struct {
	Card  string
	code  int
	cause error
}

func (d *declined) Error() string { return "declined" }
func (d *declined) Unwrap() error { return d.cause }

func TestHandledErrorsReplay(t *testing.T) {
	RegisterErrors(errRegistered)
	_, absent := os.Open(t.TempDir() + "/absent")
	var refusal *declined
	var late net.Error
	for failure, isSame := range map[error]func(error) bool{
		fmt.Errorf("model: %w", errOverloaded): func(err error) bool { return errors.Is(err, errOverloaded) && !errors.Is(err, io.EOF) },
		errRegistered:                          func(err error) bool { return err == errRegistered },
		absent:                                 func(err error) bool { return errors.Is(err, fs.ErrNotExist) && os.IsNotExist(err) },
		errorFromReply("MAILBOX_FULL", "full"): func(err error) bool { return errors.Is(err, ErrCapacity) },
		&url.Error{Op: "Get", Err: context.DeadlineExceeded}: func(err error) bool { return errors.As(err, &late) && late.Timeout() },
		errors.Join(errOverloaded, &declined{"visa", 51, io.EOF}): func(err error) bool {
			return errors.As(err, &refusal) && *refusal == declined{"visa", 51, io.EOF}
		},
	} {
		tries := 0
		seen := replayed(t, Script{}, func(ctx context.Context, _ *RunningTask) (any, error) {
			_, err := Step(
				ctx,
				"draft",
				func(context.Context, *RunningTask) (int, error) { tries++; return 0, failure },
			)
			return isSame(err) && err.Error() == failure.Error(), nil
		})
		if seen != true || tries != 1 {
			t.Error(failure, seen, tries)
		}
	}
}

func TestDeadlineOfAContextReplays(t *testing.T) {
	limit := time.Millisecond
	isLate := replayed(t, Script{}, func(ctx context.Context, _ *RunningTask) (any, error) {
		limited, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		limit = day // a replay is faster than the first run
		_, first := Step(
			limited,
			"hang",
			func(ctx context.Context, _ *RunningTask) (int, error) { return 0, untilEnd(ctx) },
		)
		_, second := Step(limited, "next", modelStep)
		return first == context.DeadlineExceeded && second == first, nil
	})
	if isLate != true {
		t.Fatal(isLate)
	}
}

// As in an errgroup, one error cancels the other step. The next attempt runs both.
func TestCanceledSiblingRunsAgain(t *testing.T) {
	var runs atomic.Int64
	outcome, err := Simulate(
		context.Background(),
		func(ctx context.Context, _ *RunningTask) (any, error) {
			isFirst := runs.Add(1) == 1
			ctx, cancel := context.WithCancelCause(ctx)
			defer cancel(nil)
			results, _ := together([]string{"fails", "waits"}, func(name string) (string, error) {
				result, err := Step(
					ctx,
					name,
					func(ctx context.Context, _ *RunningTask) (string, error) {
						if isFirst && name == "fails" {
							return "", &RetryLater{}
						} else if isFirst {
							return "", untilEnd(ctx)
						}
						return name, nil
					},
				)
				if err != nil {
					cancel(err)
				}
				return result, err
			})
			return results, context.Cause(ctx)
		},
		"go",
		Script{},
	)
	if err != nil || fmt.Sprint(outcome.Result, outcome.Runs) != "[fails waits] 2" {
		t.Fatal(outcome, err)
	}
}

func TestStopButtonDoesNotCutOffTheFunction(t *testing.T) {
	outcome, err := Simulate(
		context.Background(),
		func(ctx context.Context, task *RunningTask) (any, error) {
			go task.WaitFor(ctx, "stop", nil, WaitOptions{})
			time.Sleep(5 * settleTime) // the IO outside steps that this test is about
			return Step(ctx, "think", modelStep)
		},
		"go",
		Script{},
	)
	if err != nil || outcome.Runs != 1 {
		t.Fatal(outcome, err)
	}
}

func TestNewFieldRepeatsNoPayment(t *testing.T) {
	t.Parallel()
	invoices := []any{struct{ Euros int }{30}, struct{ Euros, Tip int }{30, 0}}
	outcome, err := Simulate(
		context.Background(),
		func(ctx context.Context, task *RunningTask) (any, error) {
			_, err := together([]string{"ann", "bob"}, func(name string) (string, error) {
				return StepWith(ctx, "charge "+name, modelStep, StepOptions{Input: invoices[0]})
			})
			invoices = invoices[1:]
			return nil, errors.Join(err, task.Sleep(ctx, "booking", day))
		},
		"go",
		Script{},
	)
	if err != nil || len(outcome.Steps) != 2 || len(outcome.Warnings) != 2 {
		t.Fatal(outcome, err)
	}
}

func TestLoopOverAMap(t *testing.T) {
	names := map[string]string{"ann": "ann", "bob": "bob", "cy": "cy", "dan": "dan", "eve": "eve"}
	results := replayed(
		t,
		Script{CrashAfterEachStep: true},
		func(ctx context.Context, _ *RunningTask) (_ any, err error) {
			results := map[string]string{}
			for name := range names {
				if results[name], err = StepWith(
					ctx,
					"charge",
					returning(name, nil),
					StepOptions{Input: name},
				); err != nil {
					return nil, err
				}
			}
			return results, nil
		},
	)
	if !reflect.DeepEqual(results, names) {
		t.Fatal(results)
	}
}

// charge has a name, and a detail such as a currency or a token.
type charge struct{ Name, Detail string }

// chargeInEachRun charges the first items in the first run, and the second ones in its replay.
func chargeInEachRun(first, second []charge) (*Outcome, error) {
	runs := [][]charge{first, second}
	work := func(ctx context.Context, task *RunningTask) (any, error) {
		items, receipts := runs[0], ""
		runs = runs[1:]
		for _, item := range items {
			options := StepOptions{Input: item}
			receipt, err := StepWith(ctx, "charge", returning(item.Name, nil), options)
			if err != nil {
				return nil, err
			}
			receipts += receipt
		}
		return receipts, task.Sleep(ctx, "night", day)
	}
	return Simulate(context.Background(), work, "go", Script{})
}

func TestItemThatSharesNoValueIsAnotherStep(t *testing.T) {
	t.Parallel()
	ann, bob := charge{"ann", "EUR"}, charge{"bob", "USD"}
	outcome, err := chargeInEachRun([]charge{ann}, []charge{bob, ann})
	if err != nil || fmt.Sprint(outcome.Steps, outcome.Result) != "[charge charge]bobann" {
		t.Fatal(outcome, err)
	}
}

func TestRecordsThatShowTheirItemsAllowAToken(t *testing.T) {
	with := func(token string) []charge { return []charge{{"ann", token}, {"bob", token}} }
	outcome, err := chargeInEachRun(with("old"), with("new"))
	if err != nil || fmt.Sprint(outcome.Steps, outcome.Result) != "[charge charge]annbob" {
		t.Fatal(outcome, err)
	}
}

func TestItemThatSharesAValuePauses(t *testing.T) {
	t.Parallel()
	ann, bob, cy := charge{"ann", "EUR"}, charge{"bob", "USD"}, charge{"cy", "EUR"}
	for _, recorded := range [][]charge{{ann}, {ann, bob}} {
		var difference *ReplayDifference
		outcome, err := chargeInEachRun(recorded, append([]charge{cy}, recorded[1:]...))
		if !errors.As(err, &difference) {
			t.Fatal(recorded, outcome, err)
		}
	}
}

func TestTokenInAnUnsplitInputPauses(t *testing.T) {
	t.Parallel()
	pauseOf(t, func(ctx context.Context, _ bool) error {
		input := map[string]string{"order-id": "7", "token": randomHex(8)}
		_, err := StepWith(ctx, "charge", modelStep, StepOptions{Input: input})
		return err
	})
}

func TestFunctionTakesNoRecordOfAGoroutine(t *testing.T) {
	t.Parallel()
	pauseOf(t, func(ctx context.Context, isFirst bool) error {
		ask := func() (string, error) { return Step(ctx, "ask", modelStep) }
		if isFirst {
			ended := make(chan error)
			go func() { _, err := ask(); ended <- err }()
			return <-ended
		}
		_, err := ask()
		return err
	})
}

func TestAnotherWinnerInAGoroutineIsNoOtherItem(t *testing.T) {
	t.Parallel()
	runs := [][]string{{"ann", "bob", "cy"}, {"ann", "dan"}}
	work := func(ctx context.Context, task *RunningTask) (any, error) {
		winners, ended := runs[0], make(chan error)
		runs = runs[1:]
		go func() {
			var failures []error
			for _, name := range winners {
				options := StepOptions{Input: charge{name, "EUR"}}
				_, err := StepWith(ctx, "charge", returning(name, nil), options)
				failures = append(failures, err)
			}
			ended <- errors.Join(failures...)
		}()
		if err := <-ended; err != nil {
			return nil, err
		}
		return nil, task.Sleep(ctx, "night", day)
	}
	var difference *ReplayDifference
	outcome, err := Simulate(context.Background(), work, "go", Script{})
	if !errors.As(err, &difference) {
		t.Fatal(outcome, err)
	}
}

func TestNextJobDoesNotHandleAnError(t *testing.T) {
	t.Parallel()
	tries := 0
	outcome, err := Simulate(
		context.Background(),
		func(ctx context.Context, _ *RunningTask) (any, error) {
			return together([]string{"a", "b"}, func(worker string) (_ string, failures error) {
				for _, job := range []string{worker + "1", worker + "2"} {
					_, err := StepWith(
						ctx,
						"load",
						func(context.Context, *RunningTask) (string, error) {
							if job == "a1" {
								if tries++; tries == 1 {
									return "", &RetryLater{}
								}
							}
							return job, nil
						},
						StepOptions{Input: job},
					)
					failures = errors.Join(failures, err)
				}
				return worker, failures
			})
		},
		"go",
		Script{},
	)
	if err != nil || outcome.State != "completed" || len(outcome.Steps) != 4 {
		t.Fatal(outcome, err)
	}
}

func TestSuspensionBesideATimerWarns(t *testing.T) {
	outcome, err := Simulate(
		context.Background(),
		func(ctx context.Context, task *RunningTask) (any, error) {
			late := make(chan error, 1)
			go func() { late <- task.Sleep(ctx, "deadline", day) }()
			select {
			case err := <-late:
				return "late", err
			case <-time.After(time.Hour):
				return "in time", nil
			}
		},
		"go",
		Script{},
	)
	if err != nil || !slices.Equal(outcome.Warnings, []string{cutOffWarning}) {
		t.Fatal(outcome, err)
	}
}

func stepFor(ctx context.Context, name string, input any) (string, error) {
	return StepWith(ctx, name, returning("done", nil), StepOptions{Input: input})
}

func TestWinnerAmongChildGoroutinesIsNoOtherItem(t *testing.T) {
	t.Parallel()
	for _, inputs := range [][]any{
		{"ann", "bob", "cy"},
		{charge{"ann", "EUR"}, charge{"bob", "EUR"}, charge{"cy", "EUR"}},
	} {
		runs := 0
		work := func(ctx context.Context, task *RunningTask) (any, error) {
			winner := inputs[min(runs, 1)]
			shown, decided := make(chan struct{}), make(chan struct{})
			runs++
			_, err := together([]string{"race", "other"}, func(role string) (string, error) {
				if role == "other" { // it shows that the input is stable, and then looks queued
					defer func() { close(shown); <-decided }()
					return stepFor(ctx, "decide", inputs[2])
				}
				defer close(decided)
				<-shown
				quote := func(name string) (string, error) { return stepFor(ctx, "quote", name) }
				if _, err := together([]string{"ann", "bob"}, quote); err != nil {
					return "", err
				}
				return stepFor(ctx, "decide", winner)
			})
			if err != nil {
				return nil, err
			}
			return nil, task.Sleep(ctx, "night", day)
		}
		outcome, err := Simulate(context.Background(), work, "go", Script{})
		if !errors.As(err, new(*ReplayDifference)) {
			t.Error(inputs, outcome, err)
		}
	}
}

// The first run ends after the item ann, and the replay admits bob first.
func TestSemaphoreAdmitsAnotherItemWithChildGoroutines(t *testing.T) {
	t.Parallel()
	for _, parts := range [][]string{nil, {"front", "back"}} {
		names, runs := []string{"ann", "bob"}, 0
		work := func(ctx context.Context, task *RunningTask) (any, error) {
			runs++
			admitted, permits := names[:min(runs, 2)], make(chan struct{}, 1)
			permits <- struct{}{}
			_, err := together(admitted, func(name string) (string, error) {
				if name != lastOf(admitted) {
					permits <- struct{}{}
				}
				defer func() { <-permits }()
				scan := func(part string) (string, error) { return stepFor(ctx, "scan", name+part) }
				if _, err := together(parts, scan); err != nil {
					return "", err
				}
				return stepFor(ctx, "store", name)
			})
			if err != nil {
				return nil, err
			}
			return nil, task.Sleep(ctx, "night", day)
		}
		outcome, err := Simulate(context.Background(), work, "go", Script{})
		if err != nil || outcome.State != "completed" || len(outcome.Steps) != 2*(len(parts)+1) {
			t.Error(parts, outcome, err)
		}
	}
}
