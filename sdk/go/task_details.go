package mq9

// What a caller can read about a task to see why it has failed or waits: its input, its attempts and its subtasks.

import (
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
		attempts = append(attempts, Attempt{w.Attempt, w.Worker, momentMs(w.StartedMs), momentMs(w.EndedMs), w.Outcome, w.Reason, w.Traceback})
	}
	return attempts, nil
}

// Tree returns this task, and then all of its subtasks at any depth, the oldest first.
func (t *Task) Tree(ctx context.Context) (nodes []TaskNode, err error) {
	for after := ""; ; {
		var reply struct {
			Tasks []wireNode
			Next  string
		}
		if err := t.command(ctx, "", fields{"after": optional(after)}, &reply, "TASK.TREE"); err != nil {
			return nil, err
		}
		for _, w := range reply.Tasks {
			node := TaskNode{
				Node: w.Node, Parent: w.Parent, MailAddress: w.MailAddress, Agent: w.Agent, State: w.State, Reason: w.Reason,
				Attempt: w.Attempt, Created: momentMs(w.CreatedMs), Updated: momentMs(w.UpdatedMs),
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
