package mq9

// Submits the children of one run, and waits for them. The broker knows a child by its address and a key, so a later run finds it:
//
//	the call has    the key is
//	a name          the name, and a number that a row reserves for this call before the child starts
//	MsgID           this text
//	neither         a hash of the payload, with a count of equal calls
//
// The description of a Capability stands for the address. NO_AGENT is stored like a failure, so a replay takes the same branch.

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

const (
	firstBlockedCheck = 50 * time.Millisecond // most parents have ended before they would ask whether their children are blocked
	blockedCheckMax   = time.Second
)

// runSubtasks is what one run knows of all its children.
type runSubtasks struct {
	keys       sync.Map // see freeKey
	lastNumber atomic.Int64
	watcher    sync.Once
}

// Submit starts a subtask. The end of this task cancels it. Any goroutine can call it.
//
// In a later run, the same call returns the same subtask. If the payload can differ between runs, use SubmitNamed.
func (t *RunningTask) Submit(ctx context.Context, mailAddress string, payload any, options SendOptions) (*Task, error) {
	return t.submit(ctx, &submission{to: mailAddress, payload: payload, options: options})
}

// SubmitNamed is like Submit, but a later run finds the subtask although the payload has changed.
func (t *RunningTask) SubmitNamed(ctx context.Context, name, mailAddress string, payload any, options SendOptions) (*Task, error) {
	if err := checkName(name, "a named subtask"); err != nil {
		return nil, t.noted(err)
	}
	return t.submit(ctx, &submission{name: name, to: mailAddress, payload: payload, options: options})
}

// Call starts a subtask as Submit does, waits for its result, and stores it in `into`, as Task.Result does.
//
// After a step, the task waits without a worker, unless the context has a deadline: the error is ErrSuspended, and in the next run
// this call succeeds.
//
// The state of a *TaskFailed is always "failed": if the function returned "rejected", its own task could move to another agent.
func (t *RunningTask) Call(ctx context.Context, mailAddress string, payload, into any, options SendOptions) error {
	return t.call(ctx, mailAddress, into, func(ctx context.Context) (*Task, error) {
		return t.Submit(ctx, mailAddress, payload, options)
	})
}

// CallNamed is like Call, with a name as in SubmitNamed. The task waits without a worker, also before its first step.
func (t *RunningTask) CallNamed(ctx context.Context, name, mailAddress string, payload, into any, options SendOptions) error {
	return t.call(ctx, mailAddress, into, func(ctx context.Context) (*Task, error) {
		return t.SubmitNamed(ctx, name, mailAddress, payload, options)
	})
}

func (t *RunningTask) call(ctx context.Context, mailAddress string, into any, submit func(context.Context) (*Task, error)) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(t.ctx, cancel)()
	child, err := submit(ctx)
	if err != nil {
		return err
	}
	return failureOfChild(mailAddress, child.Result(ctx, into))
}

func failureOfChild(mailAddress string, err error) error {
	if failed := (*TaskFailed)(nil); errors.As(err, &failed) {
		return taskFailed("subtask of %s is %s: %s", recipientName(mailAddress), failed.State, failed.Reason)
	}
	return err
}

// submission is one call of Submit.
type submission struct {
	name, to string
	payload  any
	options  SendOptions

	run   *taskRun
	step  *stepScope
	named callID // for the result of a child with a name. Its key is the number of the child
	// These name the payload in the key of the child, and in the row of its result.
	digest, rowDigest string
}

func (t *RunningTask) submit(ctx context.Context, s *submission) (child *Task, err error) {
	if err = t.checkSubtask(s); err != nil {
		return nil, t.noted(err)
	}
	if s.step, err = t.stepOf(ctx, "a subtask"); err != nil {
		return nil, err
	}
	if s.run = t.openRun(); s.name != "" && s.step == nil {
		if err := s.reserve(ctx); err != nil {
			return nil, t.noted(err)
		}
	}
	err = s.run.waits.work(func() error {
		if err := s.storeFiles(ctx); err != nil {
			return err
		}
		if s.run.isCollecting && t.client.names.isUnknown(s.to) { // no request would tell this run that the text is a name
			if _, err := t.client.lookUp(ctx, s.to); err != nil {
				return err
			}
		}
		return t.client.atAddresses(ctx, s.to, s.options.Session, func(address, session string) (err error) {
			child, err = s.findOrStart(ctx, address, session)
			return err
		})
	})
	return child, t.noted(err)
}

// checkSubtask returns the errors that need no broker, so that they cost no upload.
func (t *RunningTask) checkSubtask(s *submission) error {
	switch {
	case t.ID == "":
		return taskFailed("there can be no subtask, because the message was not sent with Submit")
	case s.name != "" && s.options.MsgID != "":
		return invalidRequest("a subtask has either a name or a MsgID")
	case s.options.SealFor != "" && s.name == "" && s.options.MsgID == "":
		return invalidRequest("a subtask with SealFor needs a name or a MsgID: a hash would tell the broker about its content")
	}
	if _, err := sendItem(s.to, "", s.options, t.client.keys); err != nil {
		return err
	}
	return t.loadError()
}

// reserve finds or stores the number of a child with a name.
func (s *submission) reserve(ctx context.Context) error {
	run, payload := s.run, s.payload
	if s.options.SealFor != "" { // a hash would let the broker guess a sealed payload
		payload = nil
	}
	address, _ := encodeJSON(recipientName(s.to)+selectionOf(s.to), "address") // a text always has a form in JSON
	input, err := inputJSON(payload, "payload")
	if err != nil {
		return err
	}
	run.waits.becomeDurable()
	call := run.history.callWithPlace(kindSubtask, s.name, slices.Concat(address, []byte(","), input))
	stored, err := run.find(ctx, kindSubtask, call)
	if err != nil {
		return err
	}
	if stored != nil {
		_, err = run.value(ctx, stored) // checks the seal
	} else {
		stored = call.newRow(kindSubtask, rowValue{})
		stored.Ref = run.subtasks.lastNumber.Add(1)
		err = run.recordNew(ctx, stored, rowExtras{})
	}
	s.named = callID{Name: call.Name, Key: strconv.FormatInt(stored.Ref, 10)}
	return err
}

// storeFiles uploads the files of the payload, and sets the digests.
func (s *submission) storeFiles(ctx context.Context) error {
	task, isSealed := s.run.task, s.options.SealFor != ""
	stored := storedValue{value: s.payload, headers: map[string]string{}}
	data, kind, err := encodePayload(s.payload)
	if errors.Is(err, errFileInValue) {
		upload := task.uploader(ctx, task.holderFor(s.to), isSealed)
		if stored, err = task.client.storePayload(ctx, s.payload, true, isSealed, upload); err == nil {
			data, kind, err = encodePayload(stored.value)
		}
	}
	if err != nil {
		return err
	}
	if stored.identity != "" {
		data = []byte(stored.identity)
	}
	s.digest, s.rowDigest = hashOf("", data)[:32], hashOf(kind+"\n", data)[:32]
	maps.Copy(stored.headers, s.options.Headers)
	s.payload, s.options.Headers = stored.value, stored.headers
	return nil
}

// holderFor returns the mailbox for the files of a child. That of a Capability is not known before the child starts.
func (t *RunningTask) holderFor(to string) string {
	if isCapability(to) {
		return t.mailAddress
	}
	return to
}

func (s *submission) findOrStart(ctx context.Context, address, session string) (*Task, error) {
	run, child := s.run, &subtask{run: s.run}
	used, key := &run.subtasks.keys, s.options.MsgID
	recipient := address
	if isCapability(address) {
		recipient = recipientName(address)
	}
	switch {
	case s.step != nil:
		used = &s.step.subtaskKeys
	case s.name != "":
		child.call, key = s.named, s.named.Name+"."+s.named.Key
	default:
		child.call = run.history.call(kindResult, recipientName(address), []byte(orDefault(key, s.rowDigest)+selectionOf(address)))
	}
	if key == "" {
		key = s.freeKey(used, recipient)
	}
	task, err := child.stored(ctx)
	if task == nil && err == nil {
		options := s.options
		options.Session = session
		task, err = child.start(ctx, address, key, s.payload, options)
	}
	if err != nil {
		used.Delete([2]string{recipient, key}) // the same call must have the same key
		return nil, err
	}
	task.child = child
	return task, nil
}

// freeKey counts the calls that have the same address and payload. A step that is skipped must not change the counts of other
// calls. Neither must a snapshot.
func (s *submission) freeKey(used *sync.Map, address string) string {
	stem := orDefault(s.name, s.digest) + selectionOf(s.to)
	if floor := s.run.history.currentFloor(); s.step != nil {
		stem = s.step.key + "." + stem
	} else if floor != 0 {
		stem = fmt.Sprintf("%s.%d", stem, floor)
	}
	for number := 1; ; number++ {
		key := fmt.Sprintf("%s.%d", stem, number)
		if _, isUsed := used.LoadOrStore([2]string{address, key}, true); !isUsed {
			return key
		}
	}
}

// giveUpPlaceWhenBlocked: a run that cannot end while it waits must not stop its agent, for example while a child waits for a person.
func (r *taskRun) giveUpPlaceWhenBlocked() {
	task := r.task
	for pause := firstBlockedCheck; pauseFor(task.ctx, pause) == nil; pause = min(2*pause, blockedCheckMax) {
		if r.waits.canEnd() {
			continue
		}
		queue, err := task.readQueue()
		if queue.Blocked {
			task.giveUpPlace()
		}
		if queue.Blocked || err != nil { // after an error, the run ends too
			return
		}
	}
}
