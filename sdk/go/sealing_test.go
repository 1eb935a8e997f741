package mq9

// What only programs in Go do with sealed messages. sdk/conformance/test_habits.py starts the broker for these tests.

import (
	"bytes"
	"context"
	"log/slog"
	"strings"
	"testing"
)

// testKey is the key of the agent `tester`. It is public, so use it only in tests.
const testKey = "tester mq9key_jMmf9t_OhhcdgUOvjAqjp3F_6ZVYBxWEhiiOagW3hR9IJ5A3-kVs61neIVotNVHT8Jcg9EjfZdnHGjldxsYHUh" +
	"QyWrgkwCdEjKuMqsS1GeF1iiPRhgW5uuYihpUfZTCPd2JKap2gBsE5qpf7hOT7V_H88qGE8UzKtwOeUHLj6FADBwPW1_k-6s7ACo" +
	"UTxkqd1PAxTW6iENzzrgZDlHsQcYf3sSvpdh2IfizKwKnAiCKBFrv_zdSu6ZkEWFZmqxVx"

func connectWithKey(t *testing.T, logger *slog.Logger) *Client {
	client, err := Connect("", ConnectOptions{Key: testKey, Logger: logger})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(client.Close)
	return client
}

// Work, Text and Value return no error, so a client without a key reports it in other ways.
func TestWithoutAKey(t *testing.T) {
	ctx, client, box := open(t)
	if _, err := connectWithKey(
		t,
		nil,
	).Send(ctx, box, "confidential", SendOptions{SealFor: "tester"}); err != nil {
		t.Fatal(err)
	}
	worker := client.Work(
		box,
		func(context.Context, *RunningTask) (any, error) { return nil, nil },
		ConsumeOptions{SealedOnly: true},
	)
	if err := worker.Wait(); withCode(err, "NO_KEY") == nil {
		t.Errorf("the worker has ended with %v", err)
	}
	messages, err := client.Query(ctx, box, QueryOptions{})
	if err != nil {
		t.Fatal(err)
	}
	var text string
	if message := messages[0]; message.Text() != "" || message.Value() != nil ||
		withCode(message.Decode(&text), "NOT_SEALED") == nil {
		t.Error("the program gets the envelope as a value")
	}
}

//go:noinline
func pay(amount int) { panic(amount) }

// The usual stack of a panic shows the arguments of its functions.
func TestPanicForASealedMessage(t *testing.T) {
	ctx, _, box := open(t)
	var log bytes.Buffer
	client := connectWithKey(t, slog.New(slog.NewTextHandler(&log, nil)))
	worker := client.Work(box, func(_ context.Context, task *RunningTask) (any, error) {
		if task.Message.Deliveries == 1 {
			pay(int(task.Message.Value().(float64)))
		}
		return "done", nil
	}, ConsumeOptions{})
	task, err := client.Submit(ctx, box, 0x75bcd15, SendOptions{SealFor: "tester"})
	checkResult(ctx, t, task, err)
	worker.Drain()
	if text := log.String(); !strings.Contains(text, ".pay") || strings.Contains(text, "75bcd15") ||
		strings.Contains(text, "123456789") {
		t.Error(text)
	}
}
