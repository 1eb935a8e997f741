package mq9

// The requests of one run about its task: each has the fencing token, and its values are sealed if the task is.
//
// While the broker is not available, all methods wait and retry. They give up only when the lease of the message has ended.

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"io"
	"strings"
	"time"
)

const (
	spaceLimit     = time.Hour // how long finished work waits for a broker that cannot store its result
	referenceBytes = 1024      // a smaller snapshot gains nothing as an object
)

// name returns the id of the task without its address.
func (t *RunningTask) name() string { return t.current.Task[strings.LastIndex(t.current.Task, "/")+1:] }

// address returns the public address of the mailbox of a task.
func (t *RunningTask) address() string { return strings.TrimSuffix(t.current.Task, "/"+t.name()) }

func (t *RunningTask) update(ctx context.Context, body fields) error {
	return t.updateWith(ctx, body, map[string]string{})
}

// updateWith sends a TASK.UPDATE with these headers, to which it adds an idempotency key.
func (t *RunningTask) updateWith(
	ctx context.Context,
	body fields,
	headers map[string]string,
) error {
	return t.updateInEnvelope(ctx, body, headers, envelopeID(""))
}

// updateInEnvelope also takes the id for the envelopes of a sealed task.
func (t *RunningTask) updateInEnvelope(
	ctx context.Context,
	body fields,
	headers map[string]string,
	id string,
) error {
	if err := t.loadError(); err != nil {
		return err
	}
	if t.seal != nil {
		if err := t.sealValues(body, headers, id); err != nil {
			return err
		}
	}
	_, err := t.sendUpdate(ctx, body, headers)
	if withCode(err, "PAYLOAD_TOO_LARGE") == nil {
		return err
	}
	return t.updateByReference(ctx, body, err)
}

// updateByReference repeats an update that was too large, with its snapshot as an object.
func (t *RunningTask) updateByReference(ctx context.Context, body fields, tooLarge error) error {
	snapshot, err := encodeJSON(body["snapshot"], "snapshot")
	if err != nil || len(snapshot) <= referenceBytes {
		return tooLarge
	}
	object, err := t.upload(
		ctx,
		bytes.NewReader(snapshot),
		"json",
		false,
	) // its value is sealed already
	if err != nil {
		return err
	}
	body["snapshot"] = object.value()
	_, err = t.sendUpdate(ctx, body, object.headers())
	return err
}

// updateReply is the reply to a TASK.UPDATE with rows.
type updateReply struct {
	LastStep int64 `json:"last_step"`
	NowMs    int64 `json:"now_ms"`

	DeliveryPaused bool `json:"delivery_paused"`
}

func (t *RunningTask) sendUpdate(
	ctx context.Context,
	body fields,
	headers map[string]string,
) (reply updateReply, err error) {
	headers["mq9-msg-id"] = t.client.ids.next()
	err = t.command(ctx, 0, headers, body, &reply, "TASK.UPDATE")
	t.isDeliveryPaused.Store(reply.DeliveryPaused)
	return reply, err
}

// downloadJSON returns a snapshot or the value of a row for the reference in a reply.
func (t *RunningTask) downloadJSON(
	ctx context.Context,
	reference json.RawMessage,
) (content json.RawMessage, err error) {
	object, err := parseReference(reference)
	if err != nil {
		return nil, err
	}
	err = t.repeat(ctx, func(*lease) (err error) {
		content, err = load(
			object.Size,
			"OBJECT.GET",
			func() (io.ReadCloser, error) { return t.client.openObject(ctx, object) },
		)
		return err
	})
	return content, err
}

// sealValues replaces the values of one TASK.UPDATE. They have the same id: so an answer that names its question also names the
// record.
func (t *RunningTask) sealValues(body fields, headers map[string]string, id string) error {
	keys := t.client.keys
	if err := t.addQuestionForRoot(body, id); err != nil {
		return err
	}
	for _, name := range []string{"event", "result", "snapshot"} {
		if body[name] == nil {
			continue
		}
		recipient, head := t.seal.agent, newHead(name, t.seal.address, id, t.seal.id)
		if name == "snapshot" {
			recipient, head.Caller, head.Root = keys.own[0].name, t.seal.agent, t.sealedRoot
		} else if name == "result" && body["state"] != "completed" {
			head.Kind = "reason"
		}
		if name == "result" {
			head.Object, head.Files = headers[objectHeader] != "", headers[filesHeader] != ""
		}
		value, err := encodeJSON(body[name], name)
		if err != nil {
			return err
		}
		if body[name], err = keys.sealValue(recipient, head, value); err != nil {
			return err
		}
	}
	return nil
}

func (t *RunningTask) acknowledge(ctx context.Context, options AckOptions) error {
	return t.repeat(ctx, func(lease *lease) error {
		options.Fence = lease.fence
		return t.client.sendAck(
			ctx,
			lease.mailAddress,
			lease.groupName,
			[]int64{t.current.MsgID},
			options,
		)
	})
}

// command sends a command about the task, with the fencing token of its current message.
func (t *RunningTask) command(
	ctx context.Context,
	wait time.Duration,
	headers map[string]string,
	body fields,
	into any,
	name string,
) error {
	waitsForSpace := body["steps"] != nil // the work in a step is finished, as that in a result is
	return t.repeatWith(ctx, waitsForSpace, func(lease *lease) error {
		body["fence"] = lease.fence
		if name == "TASK.UPDATE" {
			body["ack_wait_ms"] = lease.length.Milliseconds()
		}
		return t.client.callWith(ctx, wait, headers, body, into, name, lease.mailAddress, t.name())
	})
}

// read sends a command that needs no fencing token, about a task of this mailbox.
func (t *RunningTask) read(ctx context.Context, name, task string, body fields, into any) error {
	waitMs, _ := body["max_wait_ms"].(int64)
	return t.repeat(ctx, func(lease *lease) error {
		return t.client.call(
			ctx,
			time.Duration(waitMs)*time.Millisecond,
			"",
			body,
			into,
			name,
			lease.mailAddress,
			task,
		)
	})
}

// queueState: with Backlog, other tasks wait for a worker. With Blocked, the subtasks of this task will not end soon.
type queueState struct {
	Backlog, Blocked bool
	Successor        bool // another worker can continue the task
}

func (t *RunningTask) readQueue() (queue queueState, err error) {
	err = t.read(t.ctx, "TASK.GET", t.name(), fields{"limit": 0, "queue": true}, &queue)
	return queue, err
}

func (t *RunningTask) hasBacklog() bool {
	queue, _ := t.readQueue() // the end of the run reports the error
	return queue.Backlog
}

// repeat sends a request, and repeats it until the broker has replied or the lease has ended. After the end of the function,
// it also waits for a broker whose disk or mailbox is full, for up to spaceLimit. It always waits
// for a rate limit, because the broker reports one only for a request that can pass later.
func (t *RunningTask) repeat(ctx context.Context, request func(*lease) error) error {
	return t.repeatWith(ctx, false, request)
}

func (t *RunningTask) repeatWith(
	ctx context.Context,
	waitsForSpace bool,
	request func(*lease) error,
) error {
	start := time.Now()
	for pauses := newBackoff(); ; {
		lease := t.lease()
		if lease == nil {
			if reason := context.Cause(t.ctx); reason != nil {
				return reason
			}
			return &Error{
				Kind: ErrDeliveryLost,
				Code: "DELIVERY_LOST",
				Text: "the lease of this message has ended",
			}
		}
		err := t.stopIfCutOff(request(lease))
		if errors.Is(err, ErrDeliveryLost) || errors.Is(err, ErrTaskEnded) {
			t.stop(err)
		}
		failure := (*Error)(nil)
		canWait := (waitsForSpace || t.hasEnded.Load()) && time.Since(start) < spaceLimit
		hasNoSpace := canWait && errors.As(err, &failure) && !errors.Is(err, ErrRequest)
		isTemporary := errors.Is(err, ErrUnavailable) || hasNoSpace
		pause := pauses.next()
		if errors.As(err, &failure) && failure.RetryAfter > 0 {
			isTemporary, pause = true, max(pause, failure.RetryAfter)
		}
		if !isTemporary || errors.Is(err, errClosed) || ctx.Err() != nil {
			return err
		}
		if err := pauseFor(ctx, pause); err != nil {
			return err
		}
	}
}
