// The peer of test_value_pairs.py in Go.
package main

import (
	"context"
	"log"
	"time"

	"mq9/sdk/go"
)

type Order struct {
	Account int64     `json:"account"`
	Ratio   float64   `json:"ratio"`
	Paid    bool      `json:"paid"`
	Due     time.Time `json:"due"`
	Items   []string  `json:"items"`
}

type Cart struct {
	DryRun  bool     `json:"dry_run"`
	Tags    []string `json:"tags"`
	Payment Payment  `json:"payment"`
}

type Payment struct {
	Kind   string `json:"kind"`
	Digits string `json:"digits,omitempty"`
	Owner  string `json:"owner,omitempty"`
}

func echo[T any](ctx context.Context, task *mq9.RunningTask, input T) (any, error) {
	step, err := mq9.Step(ctx, "step", func(context.Context, *mq9.RunningTask) (T, error) {
		return input, nil
	})
	if err != nil {
		return nil, err
	}
	var signal, answer T
	if _, err := task.WaitFor(ctx, "signal", &signal, mq9.WaitOptions{}); err != nil {
		return nil, err
	}
	if err := task.Ask(ctx, "answer", &answer); err != nil {
		return nil, err
	}
	seen := map[string]T{"input": input, "step": step, "signal": signal, "answer": answer}
	return answer, task.Progress(ctx, seen)
}

func serve[T any](client *mq9.Client, name string) {
	call := func(ctx context.Context, job *mq9.RunningTask, value T) (any, error) {
		task, err := client.Submit(ctx, job.Message.Tags[0], value, mq9.SendOptions{})
		if err != nil {
			return nil, err
		}
		if _, err := task.Signal(ctx, "signal", value, mq9.SignalOptions{}); err != nil {
			return nil, err
		}
		for event, err := range task.Events(ctx, 0) {
			if err == nil && event.State == "input-required" {
				_, err = task.Answer(ctx, value)
			}
			if err != nil {
				return nil, err
			}
		}
		result, err := mq9.Result[T](ctx, task)
		return map[string]any{"task": task.ID, "result": result}, err
	}
	client.Work("go."+name+".echo", mq9.Typed(echo[T]), mq9.ConsumeOptions{})
	client.Work("go."+name+".call", mq9.Typed(call), mq9.ConsumeOptions{})
}

func main() {
	client, err := mq9.Connect("", mq9.ConnectOptions{})
	if err != nil {
		log.Fatal(err)
	}
	serve[any](client, "any")
	serve[Order](client, "order")
	serve[Cart](client, "cart")
	select {}
}
