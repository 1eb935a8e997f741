package mq9

// Submits the children of one run, and waits for them. The broker knows a child by its address and a key, so a later run finds it:
//
//	the call has    the key is
//	a name          the name, and a number that a row reserves for this call before the child starts
//	MsgID           this text
//	neither         a hash of the payload, with a count of equal calls
//
// The description of a Capability stands for the address. An error such as NO_AGENT is an outcome, so a replay takes the same branch.

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	firstBlockedCheck = 50 * time.Millisecond // most parents have ended before they would ask whether their children are blocked
	blockedCheckMax   = time.Second
)

// runSubtasks is what one run knows of all its children.
type runSubtasks struct {
	keys    sync.Map // see freeKey
	watcher sync.Once
	// The lock of the run protects these:
	lastNumber int64
	refusals   map[recordKey]int
}

func (s *runSubtasks) onSaved() {
	s.keys.Clear()
	clear(s.refusals)
}

// Submit starts a subtask. The end of this task cancels it. Any goroutine can call it.
//
// In a later run, the same call returns the same subtask. If the payload can differ between runs, use SubmitNamed.
func (t *RunningTask) Submit(
	ctx context.Context,
	mailAddress string,
	payload any,
	options SendOptions,
) (*Task, error) {
	return t.submit(ctx, &submission{to: mailAddress, payload: payload, options: options})
}

// SubmitNamed is like Submit, but a later run finds the subtask although the payload has changed.
func (t *RunningTask) SubmitNamed(
	ctx context.Context,
	name, mailAddress string,
	payload any,
	options SendOptions,
) (*Task, error) {
	if err := checkName(name, "a named subtask"); err != nil {
		return nil, t.noted(err)
	}
	return t.submit(
		ctx,
		&submission{name: name, to: mailAddress, payload: payload, options: options},
	)
}

// Call starts a subtask as Submit does, waits for its result, and stores it in `into`, as Task.Result does.
//
// After a step, the task waits without a worker, unless the context has a deadline: the error is ErrSuspended, and in the next run
// this call succeeds.
//
// The state of a *TaskFailed is always "failed": if the function returned "rejected", its own task could move to another agent.
func (t *RunningTask) Call(
	ctx context.Context,
	mailAddress string,
	payload, into any,
	options SendOptions,
) error {
	return t.call(ctx, mailAddress, into, func(ctx context.Context) (*Task, error) {
		return t.Submit(ctx, mailAddress, payload, options)
	})
}

// CallNamed is like Call, with a name as in SubmitNamed. The task waits without a worker, also before its first step.
func (t *RunningTask) CallNamed(
	ctx context.Context,
	name, mailAddress string,
	payload, into any,
	options SendOptions,
) error {
	return t.call(ctx, mailAddress, into, func(ctx context.Context) (*Task, error) {
		return t.SubmitNamed(ctx, name, mailAddress, payload, options)
	})
}

func (t *RunningTask) call(
	ctx context.Context,
	mailAddress string,
	into any,
	submit func(context.Context) (*Task, error),
) error {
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
		return taskFailed(
			"subtask of %s is %s: %s",
			recipientName(mailAddress),
			failed.State,
			failed.Reason,
		).raisedIf(failed.isRaised())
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
	call  *durableCall // nil inside a step
	child *Task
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
	t.output.sender.sendNow()
	s.run = t.openRun()
	err = s.run.waits.work(func() error { return s.describe(ctx) })
	switch {
	case err != nil:
	case s.call == nil:
		err = s.findOrStart(ctx)
	default:
		_, err = s.call.perform(s.execute)
		s.run.locked(func() {
			if err != nil {
				s.run.subtasks.refusals[s.call.byInput(s.call.Input)]++
			}
		})
	}
	if err != nil {
		return nil, t.noted(err)
	}
	return s.child, nil
}

// checkSubtask returns the errors that need no broker, so that they cost no upload.
func (t *RunningTask) checkSubtask(s *submission) error {
	switch {
	case t.ID == "":
		return taskFailed("there can be no subtask, because the message was not sent with Submit")
	case s.name != "" && s.options.MsgID != "":
		return invalidRequest("a subtask has either a name or a MsgID")
	case s.options.SealFor != "" && s.name == "" && s.options.MsgID == "":
		return invalidRequest(
			"a subtask with SealFor needs a name or a MsgID: a hash would tell the broker about its content",
		)
	}
	// The call itself handles a missing key.
	_, err := sendItem(s.to, "", s.options, t.client.keys)
	if err != nil && missingKeyIn(err) == nil {
		return err
	}
	return t.loadError()
}

// describe makes the call. Without a name, it needs the address and the digests of the files.
func (s *submission) describe(ctx context.Context) error {
	run, client, payload := s.run, s.run.task.client, s.payload
	if client.names.isUnknown(s.to) {
		if err := run.task.repeat(run.task.ctx, s.resolveName); err != nil {
			return err
		}
	}
	if err := s.storeFiles(ctx); err != nil || s.step != nil {
		return err
	}
	name, input := recipientName(
		client.names.known(s.to),
	), []byte(
		orDefault(s.options.MsgID, s.rowDigest)+selectionOf(s.to),
	)
	if s.name != "" {
		if s.options.SealFor != "" { // a hash would let the broker guess a sealed payload
			payload = nil
		}
		address, _ := encodeJSON(
			recipientName(s.to)+selectionOf(s.to),
			"address",
		) // a text always has a form in JSON
		value, err := inputJSON(payload, "payload")
		if err != nil {
			return err
		}
		name, input = s.name, slices.Concat(address, []byte(","), value)
		run.waits.becomeDurable()
	}
	s.call = run.newCall(ctx, kindSubtask, name, input)
	s.call.Placed, s.call.Exact = s.name != "", s.name == ""
	s.call.isBlind = s.name != "" &&
		(s.options.SealFor != "" || bytes.HasSuffix(input, []byte(fileInput)))
	s.describeArguments(payload)
	s.call.prepare = func(rowValue) error {
		return run.stopIfKeyIsMissing(s.findOrStart(run.task.ctx))
	}
	return nil
}

// resolveName returns ErrUnavailable while the broker cannot know a name in another cluster. A
// message can leave with the name during an outage, but the address of a subtask must never change.
func (s *submission) resolveName(*lease) error {
	ctx, client := s.run.task.ctx, s.run.task.client
	if clusterOf(s.to) != "" && !isUsualAddress(s.to) && client.standIn == nil {
		body := fields{"name": s.to, "wait": true}
		err := client.callOnce(ctx, 0, nil, body, &struct{}{}, "AGENT.RESOLVE")
		if err != nil &&
			!errors.Is(err, ErrRequest) { // otherwise the submission has the better error
			return err
		}
	}
	_, err := client.lookUp(ctx, s.to)
	return err
}

// describeArguments takes the payload as it was before the upload of its files.
func (s *submission) describeArguments(payload any) {
	call := s.call
	if s.options.MsgID != "" { // like a scope, it tells the subtask from all that have another one
		call.Scope, call.hasOwnScope = s.run.scopeNumber("msg_id\n"+s.options.MsgID), true
		return
	}
	if call.isBlind {
		return
	}
	address := selectionOf(s.to)
	if s.name == "" {
		call.Child = s.digest + selectionOf(s.to)
	} else {
		address = recipientName(s.to) + address
	}
	text, _ := encodeJSON(address, "address") // a text always has a form in JSON
	call.addArgument("address", text)
	value, err := inputJSON(payload, "payload")
	if err != nil || string(value) == fileInput {
		value = []byte(strconv.Quote(s.rowDigest))
	}
	call.addArgument("payload", value)
}

// execute starts the child. One with a name first gets its number.
func (s *submission) execute() error {
	run, call := s.run, s.call
	if s.name != "" && call.rowOf(kindSubtask) == nil {
		if err := call.beginNewWork(); err != nil {
			return err
		}
		added := call.newRow(kindSubtask, rowValue{})
		run.locked(func() {
			added.Ref = max(run.subtasks.lastNumber+1, call.record.began.ID)
			run.subtasks.lastNumber = added.Ref
		})
		if err := call.write(added, rowExtras{}); err != nil {
			return err
		}
	}
	err := run.stopIfKeyIsMissing(s.findOrStart(call.ctx))
	if failure := withCode(err, noAgent); failure != nil {
		added := s.resultID().
			newRow(kindResult, rowValue{ID: Ptr(""), State: "failed", Reason: &failure.Text, Candidates: failure.Candidates()})
		added.Error = noAgent
		run.task.makeFinal(failure)
		return call.endWithError(err, added, rowExtras{})
	}
	if err != nil {
		return err
	}
	return call.end(nil, rowExtras{})
}

// resultID names the call for the result.
func (s *submission) resultID() callID {
	if reserved := s.call.rowOf(kindSubtask); reserved != nil {
		return callID{Name: reserved.Name, Key: strconv.FormatInt(reserved.Ref, 10)}
	}
	return s.call.record.began.callID
}

// storeFiles uploads the files of the payload, and sets the digests.
func (s *submission) storeFiles(ctx context.Context) error {
	task, isSealed := s.run.task, s.options.SealFor != ""
	ctx, cancel := s.requestContext(ctx)
	defer cancel()
	stored := storedValue{value: s.payload, headers: map[string]string{}}
	data, kind, err := encodePayload(s.payload)
	if errors.Is(err, errFileInValue) {
		if task.wouldLeak(s.options) {
			return task.plainRefusal(s.step != nil)
		}
		upload := task.uploader(ctx, task.holderFor(s.to), isSealed)
		if stored, err = task.client.storePayload(
			ctx,
			s.payload,
			true,
			destination{task.holderFor(s.to), isSealed},
			upload,
		); err == nil {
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

// requestContext returns the context for the requests of the submission. A later run makes them too,
// to find a child that may have ended.
func (s *submission) requestContext(ctx context.Context) (context.Context, context.CancelFunc) {
	if ctx = s.run.task.patient(ctx); s.step != nil {
		return ctx, func() {}
	}
	return withoutDeadline(ctx)
}

// holderFor returns the mailbox for the files of a child. That of a Capability is not known before the child starts.
func (t *RunningTask) holderFor(to string) string {
	if isCapability(to) {
		return t.mailAddress
	}
	return to
}

// findOrStart sets child.
func (s *submission) findOrStart(ctx context.Context) (err error) {
	if s.child != nil {
		return nil
	}
	ctx, cancel := s.requestContext(ctx)
	defer cancel()
	run, child := s.run, &subtask{run: s.run, name: s.name, round: s.run.store.round}
	used, key, recipient := &run.subtasks.keys, s.options.MsgID, recipientName(
		run.task.client.names.known(s.to),
	)
	if s.step != nil {
		used = &s.step.subtaskKeys
	} else if child.call = s.resultID(); s.name != "" {
		key, child.round = child.call.Name+"."+child.call.Key, *orDefault(s.call.rowOf(kindSubtask).Round, &child.round)
	}
	if key == "" && s.hasLostKey() {
		reason := decidable(mismatchChanged, &s.call.runCall, s.call.record)
		reason.detail = "an earlier release has started this subtask, and only its payload finds it"
		return run.pauseInCall(reason)
	}
	if key == "" {
		key = s.freeKey(used, recipient)
	}
	if s.call != nil {
		s.child, err = child.stored(s.call.record)
		if withCode(err, "NO_KEY") != nil { // The id of a recorded child names its key.
			run.task.needsRecipients.Store(true)
		}
	}
	if s.child == nil && err == nil {
		err = run.task.client.atAddresses(
			ctx,
			s.to,
			s.options.Session,
			func(address, session string) (err error) {
				s.child, err = s.start(ctx, child, address, session, key)
				return err
			},
		)
	}
	if err != nil {
		used.Delete([2]string{recipient, key}) // the same call must have the same key
		return err
	}
	s.child.child = child
	return nil
}

// start sends the submission. A later run does so too, to find the child, but records no span.
func (s *submission) start(
	ctx context.Context,
	child *subtask,
	address, session, key string,
) (*Task, error) {
	parent, client := s.run.task, s.run.task.client
	if s.run.isDry { // the function may need nothing but the object
		return newTask(client, publicAddress(parent.holderFor(address))+"/unknown")
	}
	options, traced := s.options, parent.inTrace(ctx, s.step)
	options.Session = session
	if parent.wouldLeak(options) {
		// If the child exists, the broker has had this text before.
		exists, err := parent.hasChild(ctx, child.brokerKey(key, options))
		if err != nil {
			return nil, err
		}
		if !exists {
			return nil, parent.plainRefusal(s.step != nil)
		}
	}
	var span *activeSpan
	if isReplayed := s.call != nil && !s.call.isExecuted; isReplayed {
		options.Headers = client.passTrace(traced, options.Headers)
	} else {
		options.Headers, span = client.startSend(traced, s.to, options.Headers)
	}
	reply, err := child.start(ctx, address, key, s.payload, options)
	// In the first run, a duplicate is the repetition of a request whose reply was lost.
	isOfEarlierRun := err == nil && reply.Duplicate && parent.current.Attempt != 1
	if !isOfEarlierRun {
		span.endSend(reply, err)
	}
	if err != nil {
		return nil, err
	}
	return client.submitted(reply, options.SealFor)
}

// hasLostKey reports whether the call has a record of release 0.7 with another payload. Such a
// record does not contain the key of its child.
func (s *submission) hasLostKey() bool {
	if s.call == nil || s.call.record.began.Child != "" || s.call.record.isByName {
		return false
	}
	input := s.call.record.input()
	return input != s.call.Input && input != s.call.Plain
}

// freeKey counts the calls that have the same address and payload. A step that is skipped must not change the counts of other
// calls. Neither must a snapshot, a refusal, or the order of goroutines.
func (s *submission) freeKey(used *sync.Map, address string) string {
	stem, first := orDefault(s.name, s.digest)+selectionOf(s.to), 1
	if s.call != nil { // the payload or the scope can have changed
		stem = orDefault(s.call.record.began.Child, stem)
	}
	if floor := s.run.keyFloor.Load(); s.step != nil {
		stem = s.step.key + "." + stem
	} else if floor != 0 {
		stem = fmt.Sprintf("%s.%d", stem, floor)
	}
	if call := s.call; call != nil {
		_, count, _ := strings.Cut(call.record.began.Key, ".")
		s.run.locked(
			func() { first = max(1, int(integer(count))-s.run.subtasks.refusals[call.byInput(call.Input)]) },
		)
		record := call.record
		hadScope := record.began.Scope != 0
		if record.began.Args == nil {
			hadScope = call.Scope != 0 && record.input() == call.Input
		}
		if hadScope {
			stem += "." + record.input()
		}
	}
	for number := first; ; number++ {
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
