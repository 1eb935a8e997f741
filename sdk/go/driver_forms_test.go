package mq9

// The part of the driver that has the programs of sdk/conformance/python_forms.py.

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
)

// formPrograms is the id of their worker.
type formPrograms string

// offeringWorkers has the workers that have run the program `offer`.
var offeringWorkers sync.Map

func (p formPrograms) work(ctx context.Context, task *RunningTask) (any, error) {
	var payload struct {
		Program string
		Items   []string
	}
	if err := task.Message.Decode(&payload); err != nil {
		return nil, err
	}
	programs := map[string]func(context.Context, *RunningTask, []string) (any, error){
		"orders":    p.orders,
		"payments":  p.payments,
		"first_key": p.firstKey,
		"deferral":  p.deferral,
		"checkout":  p.checkout,
		"deadline":  p.deadline,
		"approvals": p.approvals,
		"offer":     p.offer,
		"values":    p.values,
	}
	result, err := programs[payload.Program](ctx, task, payload.Items)
	if err == nil {
		_, err = task.WaitFor(ctx, "end", nil, WaitOptions{})
	}
	return result, err
}

func (p formPrograms) step(ctx context.Context, name, label string) (any, error) {
	return Step(ctx, name, func(ctx context.Context, _ *RunningTask) (any, error) {
		record := map[string]any{"name": label, "key": StepKey(ctx)}
		return announce(string(p), "try", string(p), record).act(ctx)
	})
}

func (p formPrograms) orders(ctx context.Context, task *RunningTask, items []string) (any, error) {
	order := func(ctx context.Context, item string) (any, error) {
		receipt, err := p.step(ctx, "pay", item)
		if err == nil {
			_, err = task.WaitFor(ctx, item, nil, WaitOptions{})
		}
		return receipt, err
	}
	var completed [][]any
	for done, err := range AsCompleted(ctx, "orders", items, order, MapOptions[string]{Limit: 2}) {
		if err != nil {
			return nil, err
		}
		if completed = append(completed, []any{done.Item, done.Result}); done.Item == "stop" {
			break
		}
	}
	return completed, nil
}

func (p formPrograms) payments(ctx context.Context, _ *RunningTask, items []string) (any, error) {
	pay := func(ctx context.Context, item string) (any, error) { return p.step(ctx, "pay", item) }
	return Map(ctx, "payments", items, pay, MapOptions[string]{Limit: 2})
}

func (p formPrograms) firstKey(
	ctx context.Context,
	task *RunningTask,
	items []string,
) (any, error) {
	options := MapOptions[string]{Limit: 1}
	if task.Message.Attempt > 1 {
		options.Key = func(item string) any { return strings.ToUpper(item) }
	}
	pay := func(ctx context.Context, item string) (any, error) { return p.step(ctx, "pay", item) }
	return Map(ctx, "payments", items, pay, options)
}

func (p formPrograms) deferral(ctx context.Context, _ *RunningTask, _ []string) (any, error) {
	_, err := Timeout(ctx, "day", day, func(ctx context.Context) (any, error) {
		if _, err := p.step(ctx, "poll", "poll"); err != nil {
			return nil, err
		}
		return nil, &RetryLater{Delay: 7 * day, Reason: "pending"}
	})
	if errors.Is(err, ErrExpired) {
		return "expired", nil
	}
	return nil, err
}

func (p formPrograms) checkout(ctx context.Context, _ *RunningTask, items []string) (any, error) {
	for index, item := range items {
		_, failure := p.step(ctx, item, item)
		if failure == nil {
			continue
		}
		if _, err := p.step(ctx, "fallback", "fallback"); err != nil {
			return nil, err
		}
		if index == len(items)-1 {
			return nil, errors.Join(failure, &RetryLater{Delay: Now})
		}
	}
	return nil, nil
}

func (p formPrograms) deadline(
	ctx context.Context,
	task *RunningTask,
	items []string,
) (any, error) {
	var arrived []string
	_, err := Timeout(ctx, "day", day, func(ctx context.Context) (any, error) {
		for _, item := range items {
			if _, err := task.WaitFor(ctx, item, nil, WaitOptions{}); err != nil {
				return nil, err
			}
			arrived = append(arrived, item)
		}
		return nil, nil
	})
	if errors.Is(err, ErrExpired) {
		return append(arrived, "expired"), nil
	}
	return arrived, err
}

func (p formPrograms) approvals(
	ctx context.Context,
	task *RunningTask,
	items []string,
) (any, error) {
	var answers []bool
	for _, item := range items {
		answer, err := task.Approve(ctx, item, ApproveOptions{Name: "approval", Timeout: day})
		if err != nil {
			return nil, err
		}
		answers = append(answers, answer)
	}
	return answers, nil
}

func (p formPrograms) offer(ctx context.Context, task *RunningTask, items []string) (any, error) {
	item := items[0]
	if _, hasRun := offeringWorkers.LoadOrStore(p, true); hasRun {
		item = items[1]
	}
	return task.Approve(ctx, item, ApproveOptions{Name: "approval"})
}

func (p formPrograms) values(ctx context.Context, task *RunningTask, _ []string) (any, error) {
	now, clockErr := task.Now(ctx)
	id, idErr := task.UUID(ctx)
	random, randomErr := task.Random(ctx)
	if err := errors.Join(clockErr, idErr, randomErr); err != nil {
		return nil, err
	}
	text := fmt.Sprint(now.UnixMilli(), " ", id, " ", random.Float64())
	_, err := p.step(ctx, "show", text)
	return text, err
}
