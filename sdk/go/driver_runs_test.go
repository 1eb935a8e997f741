package mq9

// The part of the driver that is the function of a worker: the suite says what each run does, and each of its branches and steps.

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"sync"
	"sync/atomic"
	"time"
)

var actorCount atomic.Int64

// actor executes the requests for a run, a branch or a try of a step.
type actor struct {
	id, worker string
	requests   chan request
}

func scripted(worker string) WorkFunc {
	return func(ctx context.Context, task *RunningTask) (any, error) {
		value, message := plain(task.Message.Value()), toJSON(reflect.ValueOf(task.Message))
		record := map[string]any{
			"value":    value,
			"snapshot": task.Snapshot,
			"task":     task.ID,
			"message":  message,
		}
		return announce(worker, "run", worker, record).act(ctx)
	}
}

func newActor(id, worker string) *actor {
	mu.Lock()
	defer mu.Unlock()
	requests := make(chan request, 10)
	objects[id] = requests
	return &actor{id, worker, requests}
}

// announce tells the suite that code has begun which it controls.
func announce(worker, event, on string, record map[string]any) *actor {
	a := newActor(fmt.Sprintf("%s.%d", worker, actorCount.Add(1)), worker)
	emit(
		map[string]any{
			"event": event,
			"on":    on,
			"id":    a.id,
			"ok":    map[string]any{"$record": record},
		},
	)
	return a
}

func (a *actor) act(ctx context.Context) (any, error) {
	var lastErr error
	stopped, lingers := ctx.Done(), false
	for {
		select {
		case <-stopped:
			emit(map[string]any{"event": "stopped", "on": a.id})
			if stopped = nil; !lingers {
				return nil, ctx.Err()
			}
		case each := <-a.requests:
			switch each.Call {
			case "finish", "fail", "rethrow":
				emit(map[string]any{"id": each.ID, "ok": nil})
				return outcomeOf(each, lastErr)
			case "linger":
				lingers = true
			}
			err := a.call(ctx, each)
			if errors.Is(err, ErrSuspended) {
				emit(map[string]any{"id": each.ID, "ok": nil})
				return nil, err
			}
			if err != nil {
				lastErr = err
				emit(map[string]any{"id": each.ID, "error": describe(err)})
			}
		}
	}
}

// call executes a request, and writes its result unless it fails.
func (a *actor) call(ctx context.Context, each request) (err error) {
	var result any
	switch each.Call {
	case "linger":
	case "block":
		time.Sleep(time.Duration(each.Args[0].(float64) * 1e9))
	case "branch":
		if len(each.Args) > 0 {
			ctx = Branch(ctx, each.Args[0].(string))
		}
		go newActor(each.ID, a.worker).act(ctx)
		result = map[string]any{"$record": map[string]any{}}
	case "race":
		result, err = raceSignals(ctx, each.Args)
	case "step":
		if each.Options["type"] == "integer" {
			result, err = Step(
				ctx,
				each.Args[0].(string),
				func(ctx context.Context, task *RunningTask) (integerResult, error) {
					value, err := a.try(each, "try", a.id)(ctx, task)
					return integerResult{value}, err
				},
			)
			break
		}
		result, err = StepWith(
			ctx,
			each.Args[0].(string),
			a.try(each, "try", a.id),
			optionsOf[StepOptions](each),
		)
	case "on_abort":
		undo := func(ctx context.Context, task *RunningTask) error {
			_, err := a.try(each, "cleanup", a.worker)(ctx, task)
			return err
		}
		err = CurrentTask(
			ctx,
		).OnAbort(ctx, each.Args[0].(string), undo, optionsOf[StepOptions](each))
	default:
		return answer(ctx, each, CurrentTask(ctx))
	}
	if err == nil {
		emit(map[string]any{"id": each.ID, "ok": plain(result)})
	}
	return err
}

// integerResult stores any value, and reads only integers.
type integerResult struct{ value any }

func (r integerResult) MarshalJSON() ([]byte, error) { return json.Marshal(r.value) }

func (r *integerResult) UnmarshalJSON(data []byte) error {
	var number int
	err := json.Unmarshal(data, &number)
	r.value = number
	return err
}

func (a *actor) try(each request, event, on string) StepFunc[any] {
	return func(ctx context.Context, _ *RunningTask) (any, error) {
		return announce(
			a.worker,
			event,
			on,
			map[string]any{"name": each.Args[0], "key": StepKey(ctx)},
		).act(ctx)
	}
}

func raceSignals(ctx context.Context, names []any) (any, error) {
	var waits []func(context.Context) (any, error)
	for _, name := range names {
		waits = append(waits, func(ctx context.Context) (any, error) {
			_, err := CurrentTask(ctx).WaitFor(ctx, name.(string), nil, WaitOptions{})
			return name, err
		})
	}
	_, winner, err := First(ctx, "race", waits...)
	return winner, err
}

// runningCheck is a CheckReplay whose runs the suite controls.
type runningCheck struct {
	result func() ([]*ReplayDifference, error)
}

func beginCheck(client *Client, each request) runningCheck {
	result := sync.OnceValues(func() ([]*ReplayDifference, error) {
		return client.CheckReplay(
			context.Background(),
			each.Args[0].(string),
			scripted(each.ID),
			CheckOptions{},
		)
	})
	go result()
	return runningCheck{result}
}

func (c runningCheck) Wait() ([]any, error) {
	differences, err := c.result()
	problems := []any{}
	for _, each := range differences {
		if each.Pauses {
			problems = append(problems, map[string]any{"task": each.Task, "problem": each.Error()})
		}
	}
	return problems, err
}

// outcomeOf returns what finish, fail or rethrow says.
func outcomeOf(each request, err error) (any, error) {
	if each.Call == "finish" {
		return revived(each.Args[0]), nil
	}
	if each.Call == "fail" {
		err = failureOf(each.Args[0].(string), each.Options)
	}
	if each.Options["grouped"] == true {
		err = errors.Join(fmt.Errorf("a branch: %w", err))
	}
	return nil, err
}

// failureOf returns the error with which a run ends.
func failureOf(text string, options map[string]any) error {
	if at := options["at"]; at != nil {
		return &RetryAt{toTime(at), text}
	}
	if delay, isLater := options["delay_s"].(float64); isLater {
		return &RetryLater{orDefault(time.Duration(delay*1e9), Now), text}
	}
	if options["abrupt"] == true {
		panic(text)
	}
	if state, isFinal := options["state"].(string); isFinal {
		return &TaskFailed{text, state}
	}
	return errors.New("Error: " + text)
}

// callTask calls a method of the running task.
func callTask(ctx context.Context, each request, task *RunningTask) (result any, err error) {
	name, isNamed := each.Options["name"].(string)
	delete(each.Options, "name")
	first, _ := revived(append(each.Args, nil)[0]).(string)
	switch call := each.Call; {
	case call == "ask" && each.Options["type"] == "booking":
		var booking struct {
			Name     string `json:"name"`
			Nights   int    `json:"nights"`
			Children *int   `json:"children"`
			HasPet   bool   `json:"has_pet,omitempty"`
		}
		return &booking, task.Ask(ctx, each.Args[0], &booking)
	case call == "ask":
		if preset, isSet := each.Options["default"]; isSet && preset == nil {
			each.Options["default"] = json.RawMessage("null")
		}
		if isNamed {
			err = task.AskNamed(ctx, name, each.Args[0], &result, optionsOf[AskOptions](each))
		} else {
			err = task.AskWith(ctx, each.Args[0], &result, optionsOf[AskOptions](each))
		}
	case call == "approve":
		options := optionsOf[ApproveOptions](each)
		options.Name = name
		return task.Approve(ctx, each.Args[0], options)
	case call == "last_answer":
		return task.LastAnswer(orDefault(first, name)), nil
	case call == "submit" && isNamed:
		return task.SubmitNamed(
			ctx,
			name,
			first,
			revived(each.Args[1]),
			optionsOf[SendOptions](each),
		)
	case call == "call" && isNamed:
		err = task.CallNamed(
			ctx,
			name,
			first,
			revived(each.Args[1]),
			&result,
			optionsOf[SendOptions](each),
		)
	case call == "call":
		err = task.Call(ctx, first, revived(each.Args[1]), &result, optionsOf[SendOptions](each))
	case call == "wait":
		err = childOf(first).Result(ctx, &result)
	case call == "relay":
		err = task.Relay(ctx, childOf(first), &result)
	case call == "sleep" && len(each.Args) == 1:
		err = task.SleepUntil(ctx, first, toTime(each.Options["at"]))
	case call == "sleep":
		err = task.Sleep(ctx, first, fromSeconds(each.Args[1].(float64)))
	case call == "wait_for":
		var options WaitOptions
		if timeout, hasTimeout := each.Options["timeout_s"].(float64); hasTimeout {
			options.Timeout = orDefault(fromSeconds(timeout), Now)
		}
		result = each.Options["default"]
		_, err = task.WaitFor(ctx, first, &result, options)
	default:
		return invoke(ctx, each, task)
	}
	return plain(result), err
}

func childOf(id string) *Task {
	mu.Lock()
	defer mu.Unlock()
	return objects[id].(*Task)
}
