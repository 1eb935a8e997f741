package mq9

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"reflect"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	record    = "$mq9"      // the key that distinguishes a record from the snapshot of a function
	isBase64  = `"base64"`  // marks an answer that is bytes in a record
	isDefault = `"default"` // marks an answer that the broker has given at the deadline
	roomLimit = time.Hour   // how long a finished function waits for a broker that cannot store its result

	referenceBytes = 1024 // a smaller snapshot gains nothing as an object
)

// errSuspended ends the run of a function that has asked a question.
var errSuspended = errors.New("mq9: the function runs again when the answer arrives")

// RunningTask is what a function can do while it processes a message: save its state, report progress, emit output, ask, and
// pass work on.
//
// If the message belongs to no task, no caller can see Progress and Emit or answer Ask, and Save has no effect.
//
// A sealed task has a sealed first message. Its events, parts and result are sealed for the caller, its snapshot for this agent.
type RunningTask struct {
	// ID is the id of the task, or "".
	ID string
	// Message is the first message of the task.
	Message *Message
	// Snapshot is what an earlier run has saved, as JSON, or nil.
	Snapshot json.RawMessage

	consumer    *Consumer
	current     *Message // the message that the broker has delivered: the first one, or an answer
	cancel      context.CancelCauseFunc
	ctx         context.Context // of the run
	seal        *taskSeal       // nil for a plain task
	limitEnd    time.Time       // of the time limit of the attempt; zero without one
	output      partSender
	isLoaded    bool
	isSuspended bool
	isReplaced  bool                  // see replaceLoop
	subtaskKeys sync.Map              // see freeKey
	loadFailure atomic.Pointer[error] // see loadOnUse
	hasEnded    atomic.Bool           // the function
	questions   [][]json.RawMessage   // the question, its answer if there is one, and isBase64 or isDefault
	answered    map[int]bool          // the questions that this run has asked again
	mu          sync.Mutex
	sends       []SendItem
}

// taskRecord is what Ask stores as the snapshot of the task, for the next run, also in another language.
type taskRecord struct {
	Message   wireMessage         `json:"message"`
	Questions [][]json.RawMessage `json:"questions"`
	Snapshot  json.RawMessage     `json:"snapshot"`
}

func newRunningTask(consumer *Consumer, message *Message, ctx context.Context, cancel context.CancelCauseFunc) *RunningTask {
	task := &RunningTask{
		ID: message.Task, Message: message, consumer: consumer, current: message, ctx: ctx, cancel: cancel, answered: map[int]bool{},
	}
	task.output.task = task
	task.loadOnUse(message)
	return task
}

// Save stores the state of the work, which JSON can represent. After a crash, the next run gets it as Snapshot.
func (t *RunningTask) Save(ctx context.Context, snapshot any) error {
	data, err := json.Marshal(snapshot) // only this program reads it, so it may contain bytes
	if err != nil {
		return invalidRequest("JSON cannot represent %s: %v", failingPart(reflect.ValueOf(snapshot), "snapshot", 0), err)
	}
	t.Snapshot = nullable(data)
	if t.ID == "" {
		return nil
	}
	if len(t.questions) > 0 {
		return t.update(ctx, fields{"snapshot": t.record(t.questions), "sends": t.takeSends()})
	}
	return t.update(ctx, fields{"snapshot": json.RawMessage(data), "sends": t.takeSends()})
}

// Progress tells everyone who watches the task how far it is. The value is anything that JSON can represent.
func (t *RunningTask) Progress(ctx context.Context, value any) error {
	event, err := encodeJSON(value, "progress")
	if err != nil || t.ID == "" {
		return err
	}
	return t.update(ctx, fields{"event": event})
}

// Ask asks the caller, and stores the answer in `answer`, a pointer.
//
// The first call returns an error, which the function must return: the run ends here. When the answer has arrived, the
// function starts again, and this call succeeds. To continue and not repeat its work, the function calls Save before it
// asks. The question must be the same in each run. An answer of another type than the variable ends the task.
func (t *RunningTask) Ask(ctx context.Context, question, answer any) error {
	return t.AskWith(ctx, question, answer, AskOptions{})
}

// AskWith is like Ask, with choices or a type, and a deadline.
func (t *RunningTask) AskWith(ctx context.Context, question, answer any, options AskOptions) error {
	if t.ID == "" {
		return &TaskFailed{Reason: "nobody can answer, because the message was not sent with Submit", State: "failed"}
	}
	text, err := encodeJSON(question, "question")
	if err != nil {
		return err
	}
	ask, err := options.field(t.seal != nil)
	if err != nil {
		return err
	}
	for index, entry := range t.questions {
		if len(entry) > 1 && sameJSON(entry[0], text) && !t.answered[index] {
			if t.answered[index] = true; options.accepts(entry) {
				return storeAnswer(entry, answer)
			}
		}
	}
	questions := append(slices.Clone(t.questions), []json.RawMessage{text})
	t.output.flush(ctx)
	body := fields{"state": "input-required", "event": text, "ask": ask, "snapshot": t.record(questions), "sends": t.takeSends()}
	if err := t.update(ctx, body); err != nil {
		return err
	}
	t.isSuspended = true
	return errSuspended
}

// storeAnswer stores the answer of a question in the variable of the program. Another run would get the same answer, so an
// answer of the wrong type ends the task.
func storeAnswer(entry []json.RawMessage, into any) error {
	var data []byte
	var text string
	if len(entry) > 2 && string(entry[2]) == isBase64 && json.Unmarshal(entry[1], &data) == nil {
		switch into := into.(type) {
		case *any:
			*into = data
			return nil
		case *[]byte:
			*into = data
			return nil
		case *string:
			*into = string(data)
			return nil
		}
	}
	err := decodeInto(entry[1], into)
	if err != nil && json.Unmarshal(entry[1], &text) == nil && json.Unmarshal([]byte(text), into) == nil {
		return nil // a person has typed `true` or `5`
	}
	if err != nil {
		return &TaskFailed{Reason: fmt.Sprintf("the answer to %s has the wrong type: %v", entry[0], err), State: "failed"}
	}
	return nil
}

// Send sends a message together with the result, or with the next Save. The broker stores both or nothing. So the
// message arrives exactly once, even if this program crashes.
func (t *RunningTask) Send(mailAddress string, payload any, options SendOptions) error {
	client := t.consumer.client
	for _, text := range []string{mailAddress, options.Session} {
		if client.names.isUnknown(text) {
			if err := t.repeat(t.ctx, func(*lease) error { _, err := client.lookUp(t.ctx, text); return err }); err != nil {
				return err
			}
		}
	}
	options.Session = client.names.known(options.Session)
	item, err := sendItem(client.names.known(mailAddress), payload, options, client.keys)
	if err == nil {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.sends = append(t.sends, item)
	}
	return err
}

// --- For the worker -------------------------------------------------------------------------------------------------

func (t *RunningTask) stop(reason error) { t.cancel(reason) }

func (t *RunningTask) isStopped() bool { return t.ctx.Err() != nil }

// lease returns nil if the lease of the current message has ended.
func (t *RunningTask) lease() *lease { return t.consumer.leaseOf(t.current) }

// name returns the id without the address.
func (t *RunningTask) name() string { return t.ID[strings.LastIndex(t.ID, "/")+1:] }

// load gets what an earlier run has saved. The error has the code NOT_SEALED if the message and the snapshot do not belong
// together.
func (t *RunningTask) load(ctx context.Context) error {
	if t.ID != "" && t.current.Attempt != 1 {
		stored, err := t.storedSnapshot(ctx)
		if err != nil {
			return err
		}
		t.Snapshot = nullable(stored)
	}
	if t.current.head != nil {
		if err := t.openSnapshot(t.current.head); err != nil {
			return err
		}
	} else if _, isSealed := sealedText(t.Snapshot); isSealed {
		return notSealed("a message of a sealed task is plain")
	}
	t.isLoaded = true
	if saved := recordIn(t.Snapshot); saved != nil {
		return t.restore(saved)
	}
	return nil
}

func (t *RunningTask) storedSnapshot(ctx context.Context) (json.RawMessage, error) {
	var reply struct {
		Snapshot json.RawMessage `json:"snapshot"`
		IsObject bool            `json:"snapshot_object"`
	}
	if err := t.command(ctx, 0, nil, fields{"limit": 0, "objects": true}, &reply, "TASK.GET"); err != nil || !reply.IsObject {
		return reply.Snapshot, err
	}
	object, err := parseReference(reply.Snapshot)
	if err != nil {
		return nil, err
	}
	var content []byte
	err = t.repeat(ctx, func(*lease) (err error) {
		content, err = load(object.Size, "OBJECT.GET", func() (io.ReadCloser, error) { return t.consumer.client.openObject(ctx, object) })
		return err
	})
	return content, err
}

// openSnapshot also sets the seal of the task. A first message needs its own snapshot or none; an answer needs its question.
func (t *RunningTask) openSnapshot(head *sealedHead) error {
	keys, isAnswer := t.consumer.client.keys, head.Kind == "answer"
	t.seal = &taskSeal{head.To, head.ID, t.current.Sender}
	if t.Snapshot == nil && !isAnswer {
		return nil
	}
	expected := taskSeal{head.To, head.ID, keys.own[0].name}
	if isAnswer {
		expected.id = ""
	}
	snapshot, err := keys.openValue(t.Snapshot, "snapshot", expected)
	if err != nil {
		return err
	}
	saved := recordIn(snapshot.body)
	isWaiting := saved != nil && len(saved.Questions[len(saved.Questions)-1]) == 1
	if snapshot.head.Caller != t.current.Sender || (saved != nil) != isAnswer || isWaiting && head.Re != snapshot.head.ID {
		return notSealed("the message and the snapshot do not belong together")
	}
	t.Snapshot, t.seal.id = nullable(snapshot.body), snapshot.head.Re
	return nil
}

// recordIn returns the record in a snapshot, which has at least one question, or nil.
func recordIn(snapshot json.RawMessage) *taskRecord {
	var saved map[string]*taskRecord
	if json.Unmarshal(snapshot, &saved) != nil || saved[record] == nil || len(saved[record].Questions) == 0 {
		return nil
	}
	return saved[record]
}

// restore continues after a question. The delivered message is its answer, unless the record has one.
func (t *RunningTask) restore(saved *taskRecord) error {
	first, err := saved.Message.message()
	if err != nil {
		return err
	}
	t.loadOnUse(first)
	if t.seal != nil {
		first.Sender, first.SealedID = t.seal.agent, t.seal.id
	}
	t.Message, t.questions, t.Snapshot = first, saved.Questions, nullable(saved.Snapshot)
	if latest := len(t.questions) - 1; len(t.questions[latest]) == 1 {
		value := t.current.Value()
		if err := t.loadError(); err != nil {
			return err
		}
		answer, err := json.Marshal(value) // bytes become base64
		if err != nil {
			return err
		}
		t.questions[latest] = append(t.questions[latest], answer)
		if _, isBytes := value.([]byte); isBytes {
			t.questions[latest] = append(t.questions[latest], json.RawMessage(isBase64))
		} else if _, isLate := header(t.current.Headers, "mq9-default"); isLate && t.seal == nil {
			t.questions[latest] = append(t.questions[latest], json.RawMessage(isDefault))
		}
	}
	return nil
}

// complete reports the result. It returns false if the message still needs an ordinary acknowledgement.
//
// The work is done, so this waits while the broker has no room. If the broker can never accept the result, another run would
// not help: the error is a *TaskFailed.
func (t *RunningTask) complete(ctx context.Context, result any) (bool, error) {
	sends := t.takeSends()
	if t.ID == "" && sends == nil {
		return false, nil
	}
	var err error
	if t.ID == "" {
		err = t.acknowledge(ctx, AckOptions{Outcome: "done", Sends: sends.([]SendItem)})
	} else {
		err = t.storeResult(ctx, result, sends)
	}
	isLost := errors.Is(err, ErrDeliveryLost) || errors.Is(err, ErrTaskEnded) || errors.Is(err, errClosed)
	if err == nil || isLost || ctx.Err() != nil {
		return true, err
	}
	text := err.Error() // for example of a file that cannot be read
	if failure := (*Error)(nil); errors.As(err, &failure) {
		text = failure.Text
	}
	if withCode(err, "PAYLOAD_TOO_LARGE") != nil && sends != nil {
		text += "; the setting max_payload of the broker is the limit for the messages of Send"
	}
	return true, &TaskFailed{Reason: "the function has ended, but its result cannot be stored: " + text, State: "failed"}
}

// fail reports that another attempt would fail too.
func (t *RunningTask) fail(ctx context.Context, failure *TaskFailed, traceback string) error {
	state := failure.State
	if !slices.Contains([]string{"failed", "rejected", "canceled"}, state) {
		state = "failed"
	}
	end := func(reason string, result any) error {
		if t.ID == "" {
			return t.acknowledge(ctx, AckOptions{Outcome: "dead", Reason: reason})
		}
		body := fields{"state": state, "reason": optional(shortReason(reason)), "result": result, "traceback": optional(traceback)}
		return t.update(ctx, body)
	}
	reason, result := failure.Reason, any(nil)
	if t.seal != nil { // only the caller can open a result
		reason, result = "TaskFailed", shortReason(failure.Reason)
	}
	err := end(reason, result)
	if violation := withCode(err, "POLICY_VIOLATION"); violation != nil {
		traceback = "" // it contains the reason
		return end(violation.Text, nil)
	}
	return err
}

// waitForEnd stops the function when somebody cancels the task, or its deadline passes.
func (t *RunningTask) waitForEnd() {
	body := fields{"after": generationMax, "limit": 0, "max_wait_ms": taskWait.Milliseconds(), "objects": true}
	for t.ID != "" && t.command(t.ctx, taskWait, nil, body, &struct{}{}, "TASK.GET") == nil {
	}
}

// --- Requests -------------------------------------------------------------------------------------------------------

func (t *RunningTask) record(questions [][]json.RawMessage) any {
	return map[string]taskRecord{record: {t.Message.item(), questions, t.Snapshot}}
}

func (t *RunningTask) takeSends() any {
	t.mu.Lock()
	defer t.mu.Unlock()
	sends := t.sends
	t.sends = nil
	return optionalList(sends)
}

func (t *RunningTask) update(ctx context.Context, body fields) error {
	return t.updateWith(ctx, body, map[string]string{})
}

// updateWith sends a TASK.UPDATE with these headers, to which it adds an idempotency id.
func (t *RunningTask) updateWith(ctx context.Context, body fields, headers map[string]string) error {
	if err := t.loadError(); err != nil {
		return err
	}
	if t.seal != nil {
		if err := t.sealValues(body, headers); err != nil {
			return err
		}
	}
	err := t.sendUpdate(ctx, body, headers)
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
	object, err := t.upload(ctx, bytes.NewReader(snapshot), "json", false) // its value is sealed already
	if err != nil {
		return err
	}
	body["snapshot"] = object.value()
	if err = t.sendUpdate(ctx, body, object.headers()); withCode(err, "INVALID_REQUEST") != nil {
		return tooLarge // an older broker accepts an object only for a result
	}
	return err
}

func (t *RunningTask) sendUpdate(ctx context.Context, body fields, headers map[string]string) error {
	headers["mq9-msg-id"] = t.consumer.client.ids.next()
	return t.command(ctx, 0, headers, body, &struct{}{}, "TASK.UPDATE")
}

// sealValues replaces the values of one TASK.UPDATE. They have the same id: so an answer that names its question also names the
// record.
func (t *RunningTask) sealValues(body fields, headers map[string]string) error {
	keys, id := t.consumer.client.keys, envelopeID("")
	for _, name := range []string{"event", "result", "snapshot"} {
		if body[name] == nil {
			continue
		}
		recipient, head := t.seal.agent, newHead(name, t.seal.address, id, t.seal.id)
		if name == "snapshot" {
			recipient, head.Caller = keys.own[0].name, t.seal.agent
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
		return t.consumer.client.Ack(ctx, lease.mailAddress, lease.groupName, []int64{t.current.MsgID}, options)
	})
}

// command sends a command about the task, with the fencing token of its current message.
func (t *RunningTask) command(
	ctx context.Context, wait time.Duration, headers map[string]string, body fields, into any, name string,
) error {
	return t.repeat(ctx, func(lease *lease) error {
		body["fence"] = lease.fence
		if name == "TASK.UPDATE" {
			body["ack_wait_ms"] = lease.length.Milliseconds()
		}
		return t.consumer.client.callWith(ctx, wait, headers, body, into, name, lease.mailAddress, t.name())
	})
}

// repeat sends a request, and repeats it until the broker has replied or the lease has ended. After the end of the function,
// it also waits for a broker whose disk or mailbox is full, for up to roomLimit.
func (t *RunningTask) repeat(ctx context.Context, request func(*lease) error) error {
	start := time.Now()
	for pauses := newBackoff(); ; {
		lease := t.lease()
		if lease == nil {
			if reason := context.Cause(t.ctx); reason != nil {
				return reason
			}
			return &Error{Kind: ErrDeliveryLost, Code: "DELIVERY_LOST", Text: "the lease of this message has ended"}
		}
		err := request(lease)
		if errors.Is(err, ErrDeliveryLost) || errors.Is(err, ErrTaskEnded) {
			t.stop(err)
		}
		failure := (*Error)(nil)
		hasNoRoom := t.hasEnded.Load() && time.Since(start) < roomLimit && errors.As(err, &failure) && !errors.Is(err, ErrRequest)
		isTemporary := errors.Is(err, ErrUnavailable) || hasNoRoom
		if !isTemporary || errors.Is(err, errClosed) || ctx.Err() != nil {
			return err
		}
		select {
		case <-time.After(pauses.next()):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
