package mq9

// What a caller can read about a task to see why it has failed or waits: its input, its attempts, its steps and its subtasks.

import (
	"bytes"
	"context"
	"encoding/json"
	"time"
)

// Attempt is one run of a function. Only clients that may receive from the mailbox get Worker and Traceback.
type Attempt struct {
	Attempt int
	Worker  string
	Started time.Time
	// Ended is zero while it runs.
	Ended     time.Time
	Outcome   string
	Reason    string
	Traceback string
}

type wireAttempt struct {
	Attempt                            int
	Worker, Outcome, Reason, Traceback string
	StartedMs                          int64 `json:"started_ms"`
	EndedMs                            int64 `json:"ended_ms"`
}

// StoredStep is something that a function has stored. Of a sealed task, Name is a hash, and there is no result.
type StoredStep struct {
	Number int64
	// Kind is "step", "failure" (of one try), "sleep", "wait" (for a signal), "signal", "answer", "subtask", "result" (of a
	// subtask), "send", "cleanup" or "warning".
	Kind     string
	Name     string
	Time     time.Time
	Attempt  int
	Duration time.Duration
	Due      time.Time
	Error    string
	// Result: only clients that may receive from the mailbox get it. A large one is a reference.
	Result any
	// Answered says who has given an answer. It is nil for other kinds, and whenever Result is hidden.
	Answered *Answered
}

type wireStep struct {
	row
	Order      json.RawMessage `json:"order"` // a worker without an mq9 client can store any value
	Attempt    int             `json:"attempt"`
	TimeMs     int64           `json:"time_ms"`
	DurationMs int64           `json:"duration_ms"`
}

func (w *wireStep) step() StoredStep {
	step := StoredStep{
		Number:  w.Number,
		Kind:    w.Kind,
		Name:    w.Name,
		Time:    momentMs(w.TimeMs),
		Attempt: w.Attempt,
		Duration: time.Duration(
			w.DurationMs,
		) * time.Millisecond,
		Due:   momentMs(w.DueMs),
		Error: w.Error,
	}
	if _, isSealed := sealedText(w.Value); isSealed {
		return step
	}
	var value struct {
		rowValue
		Fits, Unfit, Class, Subclasses json.RawMessage // with these, other clients restore the type of the result
	}
	decoder := json.NewDecoder(bytes.NewReader(w.Value))
	decoder.DisallowUnknownFields()
	if decoder.Decode(
		&value,
	) != nil { // a worker without an mq9 client can store a value of any form
		value.rowValue = rowValue{Result: w.Value}
	}
	_ = value.decode(&step.Result) // it is a part of valid JSON
	if w.Kind == kindAnswer && value.Answered != nil {
		step.Answered = Ptr(value.answered())
	}
	return step
}

// TaskNode is one item of Task.Tree.
type TaskNode struct {
	// Node is its name in the tree, and Parent that of its parent. Both are empty in the first item.
	Node, Parent string
	MailAddress  string
	Agent        string
	// ID is for Client.Task. It is empty if this client may not read the subtask.
	ID       string
	State    string
	Reason   string
	Attempt  int
	Created  time.Time
	Updated  time.Time
	Question *Question
}

type wireNode struct {
	wireTask
	Node, Parent, Agent string
	MailAddress         string `json:"mail_address"`
	Question            json.RawMessage

	Waiting string `json:"waiting"` // A node has only the code, and not the object of wireTask.
}

// Input stores what the caller has sent in `into`, a pointer. A large file is a File. The variable gets its zero value if the input
// is sealed, or the broker has it no more.
func (t *Task) Input(ctx context.Context, into any) error {
	reply, err := t.get(ctx, 0, fields{"limit": 0, "details": true})
	if err != nil {
		return err
	}
	if reply.Input == nil || t.seal != nil {
		return decodeInto(nil, into)
	}
	if _, isSealed := header(reply.Input.Headers, sealedHeader); isSealed {
		return decodeInto(nil, into)
	}
	message := &Message{Headers: reply.Input.Headers, client: t.client}
	if message.Payload, err = reply.Input.payload(); err != nil {
		return err
	}
	switch into := into.(type) {
	case *File:
		*into = message.File()
	case *[]byte:
		*into, err = message.File().Bytes(ctx)
	case *any:
		if *into = message.Value(); message.IsReference() {
			*into = message.File()
		}
	default:
		err = message.Decode(into)
	}
	return err
}

// Attempts returns the latest attempts, the oldest first.
func (t *Task) Attempts(ctx context.Context) (attempts []Attempt, err error) {
	t.client.openWithKey(ctx, t.address) // only the owner gets tracebacks
	reply, err := t.get(ctx, 0, fields{"limit": 0, "details": true})
	if err != nil {
		return nil, err
	}
	for _, w := range reply.Attempts {
		attempts = append(
			attempts,
			Attempt{
				w.Attempt,
				w.Worker,
				momentMs(w.StartedMs),
				momentMs(w.EndedMs),
				w.Outcome,
				w.Reason,
				w.Traceback,
			},
		)
	}
	return attempts, nil
}

// Steps returns what the function has stored: steps, failed tries, sleeps, signals ... after is 0, or the Number of a known one.
func (t *Task) Steps(ctx context.Context, after int64) (steps []StoredStep, err error) {
	t.client.openWithKey(ctx, t.address) // only the owner gets results
	for {
		var reply struct {
			Steps []wireStep
			Next  int64
		}
		if err := t.command(
			ctx,
			"",
			fields{"after": after, "values": true},
			&reply,
			"TASK.STEPS",
		); err != nil {
			return nil, err
		}
		for _, each := range reply.Steps {
			if each.Kind != kindCalls {
				steps = append(steps, each.step())
			}
		}
		if after = reply.Next; after == 0 {
			return steps, nil
		}
	}
}

// Tree returns this task, and then all of its subtasks at any depth, the oldest first.
func (t *Task) Tree(ctx context.Context) (nodes []TaskNode, err error) {
	for after := ""; ; {
		var reply struct {
			Tasks []wireNode
			Next  string
		}
		if err := t.command(
			ctx,
			"",
			fields{"after": optional(after)},
			&reply,
			"TASK.TREE",
		); err != nil {
			return nil, err
		}
		for _, w := range reply.Tasks {
			node := TaskNode{
				Node:        w.Node,
				Parent:      w.Parent,
				MailAddress: w.MailAddress,
				Agent:       w.Agent,
				State:       w.State,
				Reason:      w.Reason,
				Attempt:     w.Attempt,
				Created:     momentMs(w.CreatedMs),
				Updated:     momentMs(w.UpdatedMs),
			}
			if w.Task != "" {
				node.ID = w.MailAddress + "/" + w.Task
			}
			if node.Question, err = t.openQuestion(w.Question); err != nil {
				return nil, err
			}
			nodes = append(nodes, node)
		}
		if after = reply.Next; after == "" {
			return nodes, nil
		}
	}
}
