package mq9

// The subtasks of one run. The broker knows each by a key, so the same call in a later run finds the same subtask.

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
)

// Submit starts a subtask. The end of this task cancels it. Any goroutine can call it.
//
// In a later run, the same call returns the same subtask. If the payload can differ between runs, name the call with MsgID.
func (t *RunningTask) Submit(ctx context.Context, mailAddress string, payload any, options SendOptions) (*Task, error) {
	client, isSealed := t.consumer.client, options.SealFor != ""
	if err := t.checkSubtask(mailAddress, options); err != nil {
		return nil, err
	}
	stored := storedValue{value: payload, headers: map[string]string{}}
	data, _, err := encodePayload(payload)
	if errors.Is(err, errFileInValue) {
		if stored, err = client.storePayload(ctx, payload, true, isSealed, t.uploader(ctx, mailAddress, isSealed)); err == nil {
			data, _, err = encodePayload(stored.value)
		}
	}
	if err != nil {
		return nil, err
	}
	hash := sha256.Sum256([]byte(orDefault(stored.identity, string(data))))
	maps.Copy(stored.headers, options.Headers)
	options.Headers = stored.headers
	var reply *sentReply
	err = client.atAddresses(ctx, mailAddress, options.Session, func(address, session string) (err error) {
		options.Session = session
		key := options.MsgID
		if key == "" {
			key = t.freeKey(address, hash[:16])
		}
		if reply, err = t.sendSubtask(ctx, address, key, stored.value, options); err != nil {
			t.subtaskKeys.Delete([2]string{address, key})
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	return client.submitted(reply, options.SealFor)
}

// Call starts a subtask as Submit does, waits for its result, and stores it in `into`, as Task.Result does.
//
// The state of a *TaskFailed is always "failed": if the function returned "rejected", its own task could move to another agent.
func (t *RunningTask) Call(ctx context.Context, mailAddress string, payload, into any, options SendOptions) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(t.ctx, cancel)()
	subtask, err := t.Submit(ctx, mailAddress, payload, options)
	if err != nil {
		return err
	}
	err = subtask.Result(ctx, into)
	if failed := (*TaskFailed)(nil); errors.As(err, &failed) {
		return &TaskFailed{fmt.Sprintf("subtask of %s is %s: %s", publicAddress(mailAddress), failed.State, failed.Reason), "failed"}
	}
	return err
}

// checkSubtask returns the errors that need no broker, so that they cost no upload.
func (t *RunningTask) checkSubtask(mailAddress string, options SendOptions) error {
	if t.ID == "" {
		return &TaskFailed{"there can be no subtask, because the message was not sent with Submit", "failed"}
	}
	if options.SealFor != "" && options.MsgID == "" {
		return invalidRequest("a subtask with SealFor needs a MsgID: a hash would tell the broker about its content")
	}
	if _, err := sendItem(mailAddress, "", options, t.consumer.client.keys); err != nil {
		return err
	}
	return orDefault(checkMailbox(mailAddress, "a subtask"), t.loadError())
}

// freeKey counts the calls of this run that have the same address and payload.
func (t *RunningTask) freeKey(address string, hash []byte) string {
	for number := 1; ; number++ {
		key := fmt.Sprintf("%x.%d", hash, number)
		if _, isUsed := t.subtaskKeys.LoadOrStore([2]string{address, key}, true); !isUsed {
			return key
		}
	}
}

func (t *RunningTask) sendSubtask(ctx context.Context, address, key string, payload any, options SendOptions) (*sentReply, error) {
	isOwn := t.ID == publicAddress(address)+"/"+t.name()
	if isOwn { // begun work ends before new work begins
		options.Priority = orDefault(options.Priority, Urgent)
	}
	options.MsgID = t.ID + "/" + key // only for the id of an envelope
	item, err := sendItem(address, payload, options, t.consumer.client.keys)
	if err != nil {
		return nil, err
	}
	delete(item.Headers, "mq9-msg-id")
	reply := &sentReply{sentTo: address, sealedID: envelopeID(options.MsgID)}
	if err = t.command(ctx, 0, nil, fields{"key": key, "sends": []SendItem{item}}, reply, "TASK.SUBMIT"); err == nil && isOwn {
		t.consumer.workers.replaceLoop(t)
	}
	return reply, err
}
