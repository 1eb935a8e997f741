package mq9

// Large numbers, declared types, and the errors of steps. These tests need no broker.

import (
	"bytes"
	"context"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"reflect"
	"runtime"
	"strings"
	"testing"
	"time"
)

const largeID = "1323460789004140544" // a float64 has it exactly, but prints ...500

func mustSimulate(t *testing.T, function WorkFunc, payload any, script Script) *Outcome {
	t.Helper()
	outcome, err := Simulate(context.Background(), function, payload, script)
	if err != nil {
		t.Fatal(err)
	}
	return outcome
}

func expectEqual(t *testing.T, got, expected any) {
	t.Helper()
	if !reflect.DeepEqual(got, expected) {
		t.Errorf("got %#v, expected %#v", got, expected)
	}
}

func constantStep[T any](value T) StepFunc[T] {
	return func(context.Context, *RunningTask) (T, error) { return value, nil }
}

func TestLargeNumberIsAFloatByDefault(t *testing.T) {
	data := []byte(`[1234567890123456.789,1152921504606846976,1798993071123456789]`)
	var decoded []any
	expectEqual(t, decodeInto(data, &decoded), nil)
	expectEqual(t, decoded, []any{1234567890123456.8, 0x1p60, 1798993071123456789.0})
	whole, _ := decodeJSON(data)
	expectEqual(t, whole, []any{1234567890123456.8, 0x1p60, json.Number("1798993071123456789")})
}

func TestRoundedIntegerCausesOneWarning(t *testing.T) {
	type record struct {
		ID   int64
		Note any
	}
	defer log.SetOutput(log.Writer())
	warnings := func(data string, into any) int {
		var logged strings.Builder
		log.SetOutput(&logged)
		hasWarnedOfInteger.Store(false)
		for range 2 {
			expectEqual(t, decodeInto([]byte(data), into), nil)
		}
		expectEqual(t, strings.Contains(logged.String(), largeID[:9]), false)
		return strings.Count(logged.String(), "MQ9_EXACT_NUMBERS")
	}
	const nested = `{"note":[` + largeID + `]}`
	const harmless = `{"note":[1000000000000000000,-1000000000000000000000,1234567890123456.789]}`
	for _, into := range []any{new(any), new(map[string]any), new(map[string][]any), new(record)} {
		t.Setenv("MQ9_EXACT_NUMBERS", "1")
		expectEqual(t, warnings(nested, into), 0)
		t.Setenv("MQ9_EXACT_NUMBERS", "")
		expectEqual(t, warnings(nested, into), 1)
		expectEqual(t, warnings(harmless, into), 0)
	}
	expectEqual(t, warnings(`{"id":`+largeID+`,"note":1}`, new(record)), 0)
}

func TestSpellingsOfExactNumbers(t *testing.T) {
	for given, isOn := range map[string]bool{"True": true, "yes": true, "ON": true, "0": false} {
		t.Setenv("MQ9_EXACT_NUMBERS", given)
		expectEqual(t, mustBeExact(), isOn)
	}
}

func TestNumbersKeepTheirDigits(t *testing.T) {
	t.Setenv("MQ9_EXACT_NUMBERS", "1")
	type Embedded struct{ Inner any }
	for digits, expected := range map[string]any{
		largeID:                json.Number(largeID),
		"-9007199254740993":    json.Number("-9007199254740993"),
		"98765432109876543.21": json.Number("98765432109876543.21"),
		"1000000000000000000":  1e18,
		"1234567890123456.50":  1234567890123456.5,
		"0.10000000000000001":  0.1,
	} {
		var nested struct {
			*Embedded
			Rows  map[string][]struct{ ID any }
			Small any
		}
		data := fmt.Appendf(
			nil,
			`{"t":"\"","inner":%s,"rows":{"a":[{"id":%[1]s}]},"small":1}`,
			digits,
		)
		expectEqual(t, decodeInto(data, &nested), nil)
		whole, _ := decodeJSON([]byte(digits))
		got := []any{whole, nested.Inner, nested.Rows["a"][0].ID, nested.Small}
		expectEqual(t, got, []any{expected, expected, expected, 1.0})
	}
}

// Wherever the first large number appears, a new task keeps it in each replay.
func TestLargeNumberInReplays(t *testing.T) {
	t.Setenv("MQ9_EXACT_NUMBERS", "1")
	record := map[string]any{"id": json.Number(largeID)}
	script := Script{
		Answers:            map[string]any{"id": record},
		Subtasks:           map[string]any{"id": record},
		Signals:            map[string][]any{"id": {record}},
		CrashAfterEachStep: true,
	}
	for source, payload := range map[string]any{"input": record, "saved": record, "step": "", "signal": "", "answer": "", "subtask": ""} {
		outcome := mustSimulate(t, func(ctx context.Context, task *RunningTask) (_ any, err error) {
			var got map[string]any
			switch source {
			case "input", "saved":
				err = task.Message.Decode(&got)
			case "step":
				got, err = Step(ctx, "id", constantStep(record))
			case "signal":
				_, err = task.WaitFor(ctx, "id", &got, WaitOptions{})
			case "answer":
				err = task.Ask(ctx, "id", &got)
			case "subtask":
				err = task.Call(ctx, "id", "", &got, SendOptions{})
			}
			if source == "saved" && task.Snapshot == nil {
				err = task.Save(ctx, 1)
			}
			if err == nil {
				_, err = StepWith(ctx, "use", constantStep(1), StepOptions{Input: got})
			}
			return got, err
		}, payload, script)
		expectEqual(
			t,
			[]any{source, outcome.Result, len(outcome.Warnings)},
			[]any{source, record, 0},
		)
	}
}

type typedOrder struct {
	ID    int64 `json:"id"`
	Items []struct{ Euros float64 }
	Size  [2]uint8
	Due   time.Time
	Note  string
}

func (o *typedOrder) Validate() error {
	if o.ID == 0 {
		return errors.New("id is missing")
	}
	return nil
}

func echoTyped[T any](_ context.Context, _ *RunningTask, input T) (T, error) { return input, nil }

func TestInvalidValueFailsAtOnce(t *testing.T) {
	call := func(ctx context.Context, _ *RunningTask) (any, error) {
		return CallNamed[typedOrder](ctx, "order", "shop", "", SendOptions{})
	}
	for data, text := range map[string]string{
		`{"id":"one"}`: "typedOrder.id",
		`{"id":1.5}`:   "typedOrder.id",
		`{"id":1,"items":[{"euros":` + largeID + `}]}`: "items[0].euros: a float64 would round",
		`{"id":1,"size":[1,2,3]}`:                      "size: a [2]uint8 cannot have 3 items",
		`{"id":1,"size":[1,256]}`:                      "typedOrder.size.1",
		`{"id":1,"due":"tomorrow"}`:                    "due: parsing time",
		`{}`:                                           "id is missing",
		`null`:                                         "it is null",
		`"text"`:                                       "cannot unmarshal string",
	} {
		value := json.RawMessage(data)
		for _, function := range []WorkFunc{Typed(echoTyped[typedOrder]), call} {
			outcome := mustSimulate(
				t,
				function,
				value,
				Script{Subtasks: map[string]any{"shop": value}},
			)
			if outcome.State != "failed" || !strings.Contains(outcome.Reason, text) {
				t.Errorf("%s: %+v", data, outcome)
			}
		}
	}
}

// tokenList has only the methods of encoding/json/v2. As an array, it could not have three items.
type tokenList [1]struct {
	items []int
	Done  chan bool
}

func (l tokenList) MarshalJSONTo(encoder *jsontext.Encoder) error {
	return jsonv2.MarshalEncode(encoder, l[0].items)
}

func (l *tokenList) UnmarshalJSONFrom(decoder *jsontext.Decoder) error {
	return jsonv2.UnmarshalDecode(decoder, &l[0].items)
}

func TestTypeWithMethodsOfJSONv2(t *testing.T) {
	count := func(ctx context.Context, _ *RunningTask, input tokenList) (int, error) {
		stored, err := Step(ctx, "copy", func(context.Context, *RunningTask) (tokenList, error) {
			return input, nil
		})
		return len(stored[0].items), err
	}
	outcome := mustSimulate(t, Typed(count), []int{1, 2, 3}, Script{})
	expectEqual(t, outcome.Result, 3.0)
	expectEqual(t, len(outcome.Warnings), 0)
}

func TestTypedInputs(t *testing.T) {
	const due = "2027-01-04T09:30:00+01:00[Europe/Berlin]"
	sent := map[string]any{"id": json.Number(largeID), "due": due, "note": due}
	var order typedOrder
	expectEqual(
		t,
		mustSimulate(t, Typed(echoTyped[*typedOrder]), sent, Script{}).Decode(&order),
		nil,
	)
	expectEqual(
		t,
		[]any{fmt.Sprint(order.ID), order.Due.UTC().Hour(), order.Note},
		[]any{largeID, 8, due},
	)

	for _, function := range []WorkFunc{Typed(echoTyped[string]), Typed(echoTyped[Priority]), Typed(echoTyped[any]), Typed(echoTyped[[]byte])} {
		for _, text := range []string{"urgent", "5", ""} {
			expectEqual(t, mustSimulate(t, function, text, Script{}).Result, text)
		}
	}
	expectEqual(t, mustSimulate(t, Typed(echoTyped[int]), "5", Script{}).Result, 5.0)
}

func TestStricterInputPausesATaskThatHasActed(t *testing.T) {
	release := Typed(func(ctx context.Context, task *RunningTask, _ int) (any, error) {
		return nil, task.Sleep(ctx, "release", day)
	})
	_, err := Simulate(
		context.Background(),
		func(ctx context.Context, task *RunningTask) (any, error) {
			defer func() { release = Typed(echoTyped[typedOrder]) }()
			return release(ctx, task)
		},
		1,
		Script{},
	)
	expectEqual(t, errors.As(err, new(*ReplayDifference)), true)
}

type cardError struct{ Code int }

func (*cardError) Error() string { return "declined" }

func TestStepWithAttemptsKeepsItsError(t *testing.T) {
	errCard := errors.New("card")
	cause := fmt.Errorf("%w: %w", errCard, &cardError{402})
	for _, returned := range []error{cause, errors.Join(cause, &TaskFailed{"no", "failed"})} {
		pay := func(ctx context.Context, _ int) (int, error) {
			fail := func(context.Context, *RunningTask) (int, error) { return 0, returned }
			return StepWith(ctx, "card", fail, StepOptions{Attempts: 1})
		}
		outcome := mustSimulate(t, func(ctx context.Context, task *RunningTask) (any, error) {
			_, direct := pay(ctx, 0)
			_, ofItem := Map(ctx, "cards", []int{1}, pay, MapOptions[int]{})
			runtime.GC()
			for _, err := range []error{direct, ofItem} {
				var declined *cardError
				_, isFailure := err.(*TaskFailed)
				if !isFailure || !errors.Is(err, errCard) || !errors.As(err, &declined) ||
					declined.Code != 402 {
					return nil, fmt.Errorf("the cause is lost: %#v", err)
				}
			}
			return nil, task.Sleep(ctx, "replay", day)
		}, "", Script{})
		expectEqual(t, outcome.Runs, 2)
	}
}

func TestTimeoutOfATryIsNoDeadlineOfTheCaller(t *testing.T) {
	slow := func(context.Context, *RunningTask) (int, error) { return 0, context.DeadlineExceeded }
	outcome := mustSimulate(t, func(ctx context.Context, _ *RunningTask) (any, error) {
		_, err := StepWith(ctx, "card", slow, StepOptions{Attempts: 1})
		isFinal := errors.As(err, new(*TaskFailed))
		return []bool{isFinal, errors.Is(err, context.DeadlineExceeded)}, nil
	}, "", Script{})
	expectEqual(t, outcome.Result, []any{true, false})
}

func TestPanicReachesTheCallerByDefault(t *testing.T) {
	broken := func(context.Context, *RunningTask) (int, error) { panic("no map") }
	outcome := mustSimulate(t, func(ctx context.Context, _ *RunningTask) (reason any, _ error) {
		defer func() { reason = recover() }()
		return StepWith(ctx, "parse", broken, StepOptions{Attempts: 2})
	}, "", Script{})
	expectEqual(t, outcome.Result, "no map")
}

func TestPanicIsAFailedTry(t *testing.T) {
	for attempts, state := range map[int]string{2: "failed", 3: "completed"} {
		tries := 0
		flaky := func(context.Context, *RunningTask) (int, error) {
			if tries++; tries < 3 {
				panic("no map")
			}
			return tries, nil
		}
		outcome := mustSimulate(t, func(ctx context.Context, _ *RunningTask) (any, error) {
			return StepWith(ctx, "flaky", flaky, StepOptions{Attempts: attempts, RetryPanics: true})
		}, "", Script{})
		expectEqual(t, []any{outcome.State, tries}, []any{state, attempts})
	}
}

// asWorker does what a worker does with a panic: the task gets another attempt.
func asWorker(function WorkFunc) WorkFunc {
	return func(ctx context.Context, task *RunningTask) (_ any, err error) {
		defer func() {
			if recover() != nil {
				err = &RetryLater{Delay: time.Hour}
			}
		}()
		return function(ctx, task)
	}
}

func TestEachPanicCountsAsATry(t *testing.T) {
	for _, attempts := range []int{1, 3} {
		tries, options := 0, StepOptions{Attempts: attempts}
		broken := func(context.Context, *RunningTask) (int, error) { tries++; panic("no map") }
		direct := func(ctx context.Context, _ *RunningTask) (any, error) {
			return StepWith(ctx, "card", broken, options)
		}
		nested := func(ctx context.Context, _ *RunningTask) (any, error) { return Step(ctx, "pay", direct) }
		item := func(ctx context.Context, _ int) (any, error) { return direct(ctx, nil) }
		inMap := func(ctx context.Context, _ *RunningTask) (any, error) {
			return Map(ctx, "cards", []int{1}, item, MapOptions[int]{})
		}
		for _, function := range []WorkFunc{direct, nested, inMap} {
			tries = 0
			outcome := mustSimulate(t, asWorker(function), "", Script{})
			hasReason := strings.Contains(outcome.Reason, "no map")
			expectEqual(t, []any{outcome.State, tries, hasReason}, []any{"failed", attempts, true})
		}
	}
}

func TestRecoveredPanicReplays(t *testing.T) {
	tries := 0
	broken := func(context.Context, *RunningTask) (int, error) { tries++; panic("no map") }
	hasPanicked := func(ctx context.Context) (hasPanicked bool) {
		defer func() { hasPanicked = recover() != nil }()
		_, _ = StepWith(ctx, "card", broken, StepOptions{Attempts: 1})
		return false
	}
	outcome := mustSimulate(t, func(ctx context.Context, task *RunningTask) (any, error) {
		return hasPanicked(ctx), task.Sleep(ctx, "later", time.Hour)
	}, "", Script{})
	expectEqual(t, []any{outcome.Result, tries}, []any{true, 1})
}

func TestOtherSpellingOfAFieldIsNamedOnce(t *testing.T) {
	var logged bytes.Buffer
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(&logged, nil)))
	var order struct {
		Lines []struct {
			UnitPrice int
			DryRun    bool `json:"dry_run"`
		}
	}
	misspelledFields.Clear()
	for _, line := range []string{
		`{"UNITPRICE":1,"other_key":2}`,
		`{"unitPrice":1,"unit_price":2}`,
	} {
		expectEqual(t, decodeInto([]byte(`{"lines":[`+line+`]}`), &order), nil)
	}
	expectEqual(t, logged.String(), "")
	for range 2 {
		expectEqual(t, decodeInto([]byte(`{"lines":[{"unit_price" : 5,"dryRun":true}]}`), &order), nil)
	}
	expectEqual(t, strings.Count(logged.String(), "field=UnitPrice key=unit_price"), 1)
	expectEqual(t, strings.Count(logged.String(), "field=dry_run key=dryRun"), 1)
}

func TestResizedArrayIsNamedOnce(t *testing.T) {
	var logged bytes.Buffer
	defer slog.SetDefault(slog.Default())
	slog.SetDefault(slog.New(slog.NewTextHandler(&logged, nil)))
	var route struct{ Stops []struct{ Point [2]int } }
	resizedArrays.Clear()
	for index, point := range []string{"[1,2]", "[1,2,3]", "[1]"} {
		expectEqual(t, decodeInto([]byte(`{"stops":[{"point":`+point+`}]}`), &route), nil)
		expectEqual(t, strings.Count(logged.String(), "field=point"), min(index, 1))
	}
}
