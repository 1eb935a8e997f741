package mq9

// Tests of Simulate, and of what only Go does with steps. They need no broker.

import (
	"context"
	"errors"
	"reflect"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

const day = 24 * time.Hour

// modelText returns another text at each call.
func modelText() string { return "text " + randomHex(6) }

type researcher struct{ modelCalls, outsideCalls atomic.Int64 }

func (r *researcher) write(_ context.Context, task *RunningTask) (struct{ Text string }, error) {
	r.modelCalls.Add(1)
	text := strings.Repeat(modelText(), 10_000) // it becomes an object
	return struct{ Text string }{text}, task.Emit(".")
}

func (r *researcher) research(ctx context.Context, task *RunningTask) (any, error) {
	ends := make(chan error)
	for _, input := range []string{"a", "b"} {
		go func() {
			_, err := StepWith(ctx, "draft", r.write, StepOptions{Input: input})
			ends <- err
		}()
	}
	if err := errors.Join(<-ends, <-ends); err != nil {
		return nil, err
	}
	r.outsideCalls.Add(1)
	var review string
	var isApproved bool
	var euros int
	// The function ignores the end of its run, so each later call must return it too.
	_ = task.CallNamed(ctx, "review", "Reviewer", modelText(), &review, SendOptions{})
	_ = task.AskNamed(ctx, "approval", "Publish?", &isApproved, AskOptions{Type: "boolean"})
	_, _ = Step(ctx, "mail", func(_ context.Context, task *RunningTask) (any, error) {
		return nil, task.Send("outbox", isApproved, SendOptions{})
	})
	_ = task.Sleep(ctx, "follow-up", day)
	_, _ = task.WaitFor(ctx, "paid", &euros, WaitOptions{})
	hasMore, _ := task.WaitFor(ctx, "paid", &euros, WaitOptions{Timeout: day})
	return []any{review, euros, hasMore}, nil
}

// A crash repeats only what is outside steps, and a day passes at once.
func TestSimulatedResearch(t *testing.T) {
	for _, crashes := range []bool{false, true} {
		var r researcher
		outcome, err := Simulate(context.Background(), r.research, "bees", Script{
			Answers: map[string]any{"approval": true}, Subtasks: map[string]any{"Reviewer": "good"},
			Signals: map[string][]any{"paid": {"not a number", 5}}, CrashAfterEachStep: crashes,
		})
		if err != nil {
			t.Fatal(err)
		}
		got := []any{
			outcome.Result,
			outcome.Sent,
			outcome.Output,
			len(outcome.Subtasks),
			outcome.Elapsed.Round(day),
			r.modelCalls.Load(),
		}
		expected := []any{
			[]any{"good", 5.0, false},
			[]SimulatedMessage{{"outbox", true}},
			[]any{".", "."},
			1,
			2 * day,
			int64(2),
		}
		if !reflect.DeepEqual(got, expected) || crashes != (r.outsideCalls.Load() > 4) {
			t.Fatalf(
				"with crashes %v: %v, and %d calls outside steps",
				crashes,
				got,
				r.outsideCalls.Load(),
			)
		}
	}
}

func TestSimulatedCleanUp(t *testing.T) {
	var booked, undone []string
	trip := func(ctx context.Context, task *RunningTask) (any, error) {
		booking, err := Step(ctx, "book", func(context.Context, *RunningTask) (string, error) {
			booked = append(booked, modelText())
			return booked[0], nil
		})
		undo := func(context.Context, *RunningTask) error { undone = append(undone, booking); return nil }
		if err = orDefault(err, task.OnAbort(ctx, "cancel", undo, StepOptions{})); err != nil {
			return nil, err
		}
		return nil, task.Call(ctx, "Airline", "Paris", nil, SendOptions{})
	}
	script := Script{
		Subtasks:           map[string]any{"Airline": &TaskFailed{Reason: "no seat"}},
		CrashAfterEachStep: true,
	}
	outcome, err := Simulate(context.Background(), trip, "go", script)
	if err != nil || !strings.Contains(outcome.Reason, "no seat") || len(booked) != 1 ||
		!reflect.DeepEqual(booked, undone) {
		t.Fatal(outcome, err, booked, undone)
	}
}

// The error of the simulation, or the reason of the task, names each mistake.
func TestSimulatedMistakes(t *testing.T) {
	for text, function := range map[string]WorkFunc{
		`no answer to "Which day?"`: func(ctx context.Context, task *RunningTask) (any, error) {
			return nil, task.Ask(ctx, "Which day?", new(string))
		},
		"no subtask for Nobody": func(ctx context.Context, task *RunningTask) (any, error) {
			return task.Call(ctx, "Nobody", 1, nil, SendOptions{}) != nil, nil
		},
		"no further signal": func(ctx context.Context, task *RunningTask) (any, error) {
			return task.WaitFor(ctx, "paid", nil, WaitOptions{})
		},
		"needs a pointer": func(ctx context.Context, task *RunningTask) (any, error) {
			return task.WaitFor(ctx, "paid", 5, WaitOptions{})
		},
		"needs the context that": func(context.Context, *RunningTask) (any, error) {
			return Step(context.Background(), "draft", new(researcher).write)
		},
		"inside a step, Send needs": func(ctx context.Context, outer *RunningTask) (any, error) {
			return Step(ctx, "mail", func(context.Context, *RunningTask) (any, error) { return nil, outer.Send("outbox", 1, SendOptions{}) })
		},
		"cannot be stored": func(ctx context.Context, _ *RunningTask) (any, error) {
			return Step(ctx, "open", func(context.Context, *RunningTask) (chan int, error) { return make(chan int), nil })
		},
	} {
		outcome, err := Simulate(context.Background(), function, "go", Script{})
		if err == nil {
			err = errors.New(outcome.Reason)
		}
		if !strings.Contains(err.Error(), text) {
			t.Errorf("%q is not in %q", text, err)
		}
	}
}

// The test of a program can call its function with a task that it has made itself.
func TestTaskWithoutWorker(t *testing.T) {
	task, ctx := &RunningTask{}, context.Background()
	if err := errors.Join(
		task.Save(ctx, 1),
		task.Progress(ctx, "half"),
	); err != nil ||
		string(task.Snapshot) != "1" {
		t.Fatal(err, task.Snapshot)
	}
}
