package mq9

import (
	"context"
	"encoding/json"
	"errors"
	"iter"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
	"unicode"
)

const (
	taskWait      = 30 * time.Second // one TASK.GET waits this long
	generationMax = 1 << 53          // no task has so many events: a TASK.GET for later ones waits for the end of the task
	eventsMax     = 1000
	whyWait       = time.Second // at its deadline, Result waits this long for the reason
)

// sealedTaskID matches the end of the id of a sealed task: the task, the key of its agent, and its first message.
var sealedTaskID = regexp.MustCompile(`^([^.]+)\.([0-9a-f]{16})\.([0-9a-f]{32})$`)

// TaskEvent is something that happened to a task.
type TaskEvent struct {
	// Generation is the number of the event: 1, 2, 3 ...
	Generation int64
	// State is the state of the task afterwards.
	State string
	Time  time.Time
	// Value is what the worker reported or asked, or what the caller sent. It is nil for a large file or a sealed message,
	// which only the worker opens.
	Value  any
	Reason string
}

// TaskStatus is the state of a task, and its result if it is completed.
type TaskStatus struct {
	ID string
	// State is "submitted", "working", "input-required" or "auth-required", or for a task that has ended "completed",
	// "failed", "rejected" or "canceled".
	State string
	// HasEnded: only Task.Retry can change the task.
	HasEnded bool
	// Generation is the number of the latest event.
	Generation int64
	Attempt    int
	Created    time.Time
	Updated    time.Time
	Deadline   time.Time
	Reason     string
	Session    string
	Result     json.RawMessage
	// Due is when a delayed task becomes due.
	Due time.Time
	// ResultObject: the result is large or a file, and Result only says where it is. Use Task.Result or Task.OpenResult.
	ResultObject bool
	// Waiting says why the task waits, and WaitingCode is for example "no_worker". Both are empty if it runs or has ended.
	Waiting, WaitingCode string
	// Routing says why this agent has the task. It is nil unless the task was sent to a Capability.
	Routing *Routing
	// MsgID and Tags are those of Submit.
	MsgID string
	Tags  []string
	// Running has the names of the steps that have been running for more than a second.
	Running []string
	// InputPreview is the start of the input. Only TaskList sets it.
	InputPreview string
	// FailedAttempts counts failures, while Attempt also counts the runs after a wait.
	FailedAttempts int
	// UnreadSignals were accepted, but the task has ended without reading them.
	UnreadSignals []UnreadSignal
	// Warnings is the number of replay warnings. Task.Steps has their texts.
	Warnings int
	// Pause has the calls that differ. It is nil unless a replay has paused the task.
	Pause *Pause
	// Answers says who has answered the questions of the task, the oldest answer first.
	Answers []Answered

	hasFiles bool // the references in the result are files
}

// UnreadSignal is a signal that no WaitFor has returned.
type UnreadSignal struct {
	Number int64
	Name   string
	Time   time.Time
}

// TaskPage contains tasks, the latest change first. Pass Next as After to get the next page.
type TaskPage struct {
	Tasks []TaskStatus
	Next  string
}

// wireTask is the state of a task in a reply.
type wireTask struct {
	Task         string          `json:"task"`
	State        string          `json:"state"`
	Generation   int64           `json:"generation"`
	Attempt      int             `json:"attempt"`
	CreatedMs    int64           `json:"created_ms"`
	UpdatedMs    int64           `json:"updated_ms"`
	DeadlineMs   int64           `json:"deadline_ms"`
	DueMs        int64           `json:"due_ms"`
	Reason       string          `json:"reason"`
	Raised       bool            `json:"raised"`
	Session      string          `json:"session"`
	Result       json.RawMessage `json:"result"`
	ResultObject bool            `json:"result_object"`
	MovedTo      string          `json:"moved_to"`
	Events       []wireEvent     `json:"events"`
	ResultFiles  bool            `json:"result_files"`
	Input        *wireMessage    `json:"input"`
	Attempts     []wireAttempt   `json:"attempts"`
	Routing      *Routing        `json:"routing"`

	MsgID          string       `json:"msg_id"`
	Tags           []string     `json:"tags"`
	Running        []string     `json:"running"`
	InputPreview   string       `json:"input_preview"`
	FailedAttempts int          `json:"failed_attempts"`
	UnreadSignals  []taskSignal `json:"unread_signals"`
	QuestionID     int64        `json:"question_id"` // the generation at which the open question was first asked

	Waiting  wireWaiting `json:"waiting"`
	Warnings int         `json:"warnings"`

	Answers []wireAnswered `json:"answers"`
}

type wireEvent struct {
	Generation int64           `json:"generation"`
	State      string          `json:"state"`
	TimeMs     int64           `json:"time_ms"`
	Reason     string          `json:"reason"`
	Event      json.RawMessage `json:"event"`
	Message    *wireMessage    `json:"message"`
}

func hasEnded(state string) bool {
	return state == "completed" || state == "failed" || state == "rejected" || state == "canceled"
}

func (w *wireTask) status(id string) TaskStatus {
	var unread []UnreadSignal
	for _, signal := range w.UnreadSignals {
		unread = append(unread, UnreadSignal{signal.Number, signal.Name, momentMs(signal.TimeMs)})
	}
	var answers []Answered
	for _, record := range w.Answers {
		answers = append(answers, record.answered())
	}
	return TaskStatus{
		ID:         id,
		State:      w.State,
		HasEnded:   hasEnded(w.State),
		Generation: w.Generation,
		Attempt:    w.Attempt,
		Created:    time.UnixMilli(w.CreatedMs),
		Updated: time.UnixMilli(
			w.UpdatedMs,
		),
		Reason:         w.Reason,
		Session:        w.Session,
		Result:         nullable(w.Result),
		Deadline:       momentMs(w.DeadlineMs),
		Due:            momentMs(w.DueMs),
		ResultObject:   w.ResultObject,
		Waiting:        w.Waiting.Text,
		WaitingCode:    w.Waiting.Code,
		Routing:        w.Routing,
		hasFiles:       w.ResultFiles,
		MsgID:          w.MsgID,
		Tags:           w.Tags,
		Running:        w.Running,
		InputPreview:   w.InputPreview,
		FailedAttempts: w.FailedAttempts,
		UnreadSignals:  unread,
		Warnings:       w.Warnings,
		Pause:          w.Waiting.pause(),
		Answers:        answers,
	}
}

// Task is a task as its caller sees it. The caller can disconnect, and any client can continue with the ID.
//
// The ID is a secret: who knows it can read the task, answer its questions, and cancel it.
//
// The ID of a sealed task also names its agent and its first message. The client then accepts only values that this agent has
// sealed for this task. For all others, the error has the code NOT_SEALED.
type Task struct {
	ID string
	// Index is the position of the task in its group, if a TaskGroup has returned the task. Otherwise it is -1.
	Index int
	// Question is what the task or one of its subtasks asks, as in TaskEvent.Value, if TaskGroup.Questions has returned it.
	Question any

	client           *commands
	givenAddress     string // it can have the owner token, which the ID lacks
	firstAddress     string
	address          string // changes when the broker moves the task to another agent
	task             string
	seal             *taskSeal // nil for a plain task
	lastEvent        int64
	question         string    // the value of this event, as the broker has it
	shownQuestion    string    // the ID of the last one in the live output
	knowsOwnQuestion bool      // then Answer is never for a subtask
	subtaskQuestion  string    // its id, if TaskGroup.Questions has returned the task
	child            *subtask  // if a running task has submitted it
	askers           *sync.Map // a taskSeal for the id of each sealed question of a subtask
}

func newTask(client *commands, id string) (*Task, error) {
	parts, err := splitID(id, "a task: ADDRESS/TASK", client.keys)
	if err != nil {
		return nil, err
	}
	return parts.task(client), nil
}

// idParts are the parts of the id of a task or a task group.
type idParts struct {
	address string
	name    string // for the broker
	// If it is sealed: the key of the agent, the id of the envelope, and the name of the agent.
	keyID, sealedID, agent string
}

// splitID: form is what an error says about a correct id.
func splitID(id, form string, keys *keyring) (idParts, error) {
	address, name, _ := strings.CutLast(id, "/")
	sealed := sealedTaskID.FindStringSubmatch(name)
	if address == "" || name == "" || sealed == nil && strings.Contains(name, ".") {
		return idParts{}, invalidRequest("%q is not the id of %s", id, form)
	}
	if sealed == nil {
		return idParts{address: address, name: name}, nil
	}
	agent, err := keys.nameOf(sealed[2])
	return idParts{address, sealed[1], sealed[2], sealed[3], agent}, err
}

// String is the inverse of splitID.
func (p idParts) String() string {
	if p.keyID == "" {
		return p.address + "/" + p.name
	}
	return p.address + "/" + p.name + "." + p.keyID + "." + p.sealedID
}

func (p idParts) task(client *commands) *Task {
	task := &Task{
		askers:       &sync.Map{},
		ID:           p.String(),
		Index:        -1,
		client:       client,
		firstAddress: p.address,
		address:      p.address,
		task:         p.name,
	}
	if p.keyID != "" {
		task.seal = &taskSeal{p.address, p.sealedID, p.agent}
	}
	return task
}

// Status returns the state of the task now.
func (t *Task) Status(ctx context.Context) (*TaskStatus, error) {
	body := fields{"limit": 0, "why": true}
	reply, err := t.get(ctx, 0, body)
	if err == nil && reply.Waiting.Code == "paused" && reply.Waiting.pause() == nil {
		// Of a private mailbox, only the owner gets the details of a pause.
		t.client.openWithKey(ctx, t.client.names.known(t.address))
		reply, err = t.getAt(ctx, t.ownerAddress(), 0, body)
	}
	if err != nil {
		return nil, err
	}
	return t.status(reply)
}

// status opens the field result of a sealed task, which contains the result, or the reason for a failure.
func (t *Task) status(reply *wireTask) (*TaskStatus, error) {
	status := reply.status(t.ID)
	status.ResultObject = status.ResultObject && t.seal == nil // only the signed head counts
	switch {
	case t.seal == nil:
		if status.ResultObject { // without the complete ID, a sealed result stays as it is stored
			_, isSealed := sealedText(status.Result)
			status.ResultObject = !isSealed
		}
	case status.State == "completed":
		result, err := t.client.keys.openValue(status.Result, "result", *t.seal)
		if err != nil {
			return nil, err
		}
		status.Result, status.ResultObject, status.hasFiles = nullable(
			result.body,
		), result.head.Object, result.head.Files
	case status.Result != nil:
		reason, err := t.client.keys.openValue(status.Result, "reason", *t.seal)
		if err != nil {
			return nil, err
		}
		if status.Result = nil; json.Unmarshal(reason.body, &status.Reason) != nil {
			status.Reason = string(reason.body)
		}
	}
	if status.hasFiles || status.ResultObject {
		status.Result = withCluster(status.Result, clusterOf(t.ID))
	}
	if status.hasFiles && !status.ResultObject && fileIn(status.Result) != nil {
		status.ResultObject, status.hasFiles = true, false
	}
	return &status, nil
}

// eventValue returns the value of an event for the program.
func (t *Task) eventValue(event wireEvent) (any, error) {
	if event.Message != nil {
		_, isReference := header(event.Message.Headers, objectHeader)
		if _, isSealed := header(
			event.Message.Headers,
			sealedHeader,
		); isSealed || isReference ||
			t.seal != nil {
			return nil, nil
		}
		payload, err := event.Message.payload()
		return decodePayload(payload, event.Message.Headers), err
	}
	if nullable(event.Event) == nil {
		return nil, nil
	}
	if t.seal == nil {
		return decodeJSON(event.Event)
	}
	content, err := t.client.keys.openValue(event.Event, "event", *t.seal)
	if err != nil {
		return nil, err
	}
	return decodeJSON(content.body)
}

// Result waits until the task has ended, and stores its result in `into`, a pointer, or nil to ignore it.
//
// The error is a *TaskFailed if there is no result, and ErrTimeout at the deadline of the context. The task continues
// in this case. A large result is loaded, up to 256 MiB; OpenResult has no such limit. Into a *File, it is not loaded.
func (t *Task) Result(ctx context.Context, into any) error {
	if into == nil {
		_, err := t.waitForResult(ctx)
		return err
	}
	decode, err := t.loadResult(ctx)
	if err != nil {
		return err
	}
	return t.child.onDecoded(decode(into))
}

func (t *Task) waitForResult(ctx context.Context) (*TaskStatus, error) {
	if t.child != nil {
		return t.child.completed(ctx, t)
	}
	return t.followToResult(ctx)
}

// resultNow is like followToResult for a child, but returns nil if the child is open.
func (t *Task) resultNow(ctx context.Context) (*TaskStatus, error) {
	ctx, cancel := withoutDeadline(ctx)
	defer cancel()
	reply, err := t.get(ctx, 0, fields{"limit": 0})
	if err != nil || !hasEnded(reply.State) {
		return nil, err
	}
	return t.outcome(reply)
}

// outcome returns the status of a task that has ended, with a *TaskFailed unless it is completed.
func (t *Task) outcome(reply *wireTask) (*TaskStatus, error) {
	status, err := t.status(reply)
	if err == nil && status.State != "completed" {
		// The broker cannot redact the reason of a sealed task.
		failed := &TaskFailed{status.Reason, status.State}
		return status, failed.raisedIf(reply.Raised || t.seal != nil)
	}
	return status, err
}

func (t *Task) followToResult(ctx context.Context) (*TaskStatus, error) {
	start := time.Now()
	for isQuestionLogged := false; ; {
		wait, isLast := taskWait, false
		if deadline, ok := ctx.Deadline(); ok {
			// The reply must arrive before the deadline.
			wait, isLast = max(
				0,
				min(wait, time.Until(deadline)*9/10),
			), time.Until(
				deadline,
			) < taskWait
		}
		reply, err := follow(ctx, t.client, t.address, func() (*wireTask, error) {
			return t.get(
				ctx,
				wait,
				fields{"after": generationMax, "limit": 0, "max_wait_ms": wait.Milliseconds()},
			)
		})
		if errors.Is(err, ErrTimeout) {
			return nil, t.timeout(ctx)
		}
		if t.child == nil { // Only the broker can say that a child is late.
			err = t.client.errorAtLimit(ctx, err, start)
		}
		if err != nil {
			return nil, err
		}
		switch {
		case hasEnded(reply.State):
			return t.outcome(reply)
		case isLast:
			return nil, t.timeout(ctx)
		case reply.State == "input-required" && !isQuestionLogged:
			t.client.logger.Warn(
				"mq9: a task waits for an answer: use Events and Answer, or `mq9 task answer`",
				"mailbox",
				t.address,
			)
			isQuestionLogged = true
		}
	}
}

// timeout returns the error of Result at its deadline, with the reason why the task waits.
func (t *Task) timeout(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), whyWait)
	defer cancel()
	text := "the task has not ended before the deadline"
	if status, err := t.Status(ctx); err == nil && status.Waiting != "" {
		text += "; " + status.Waiting
	}
	return &Error{Kind: ErrTimeout, Code: "TIMEOUT", Text: text, Cause: context.DeadlineExceeded}
}

// Events returns what has happened to the task, and then new events until it has ended. To continue later, pass the
// Generation of the last event as after.
func (t *Task) Events(ctx context.Context, after int64) iter.Seq2[*TaskEvent, error] {
	return t.events(ctx, after, taskWait)
}

// History is like Events, but returns only what has happened. It does not wait for new events.
func (t *Task) History(ctx context.Context, after int64) iter.Seq2[*TaskEvent, error] {
	return t.events(ctx, after, 0)
}

// events waits for new events, unless wait is 0.
func (t *Task) events(
	ctx context.Context,
	after int64,
	wait time.Duration,
) iter.Seq2[*TaskEvent, error] {
	return func(yield func(*TaskEvent, error) bool) {
		for address := t.firstAddress; ; {
			body := fields{"after": after, "limit": eventsMax, "max_wait_ms": wait.Milliseconds()}
			get := func() (*wireTask, error) { return t.getAt(ctx, address, wait, body) }
			var reply *wireTask
			var err error
			if wait == 0 {
				reply, err = get()
			} else {
				reply, err = follow(ctx, t.client, address, get)
			}
			if err != nil {
				yield(nil, err)
				return
			}
			for _, each := range reply.Events {
				after = each.Generation
				if after == reply.Generation && reply.MovedTo != "" {
					continue // the last event before a move is only a reference
				}
				value, err := t.eventValue(each)
				if err != nil {
					yield(nil, err)
					return
				}
				t.lastEvent, t.question = after, string(each.Event)
				if isAsking(each.State) {
					t.knowsOwnQuestion, t.shownQuestion = true, ""
				}
				if !yield(
					&TaskEvent{after, each.State, time.UnixMilli(each.TimeMs), value, each.Reason},
					nil,
				) {
					return
				}
			}
			if after < reply.Generation {
				continue
			}
			if reply.MovedTo != "" {
				address, t.address = reply.MovedTo, reply.MovedTo
			} else if wait == 0 || hasEnded(reply.State) {
				return
			}
		}
	}
}

// readQuestion sets Question to the value of this event. False: the task does not wait for its answer any more.
func (t *Task) readQuestion(ctx context.Context, generation int64) (bool, error) {
	reply, err := follow(ctx, t.client, t.address, func() (*wireTask, error) {
		return t.get(ctx, 0, fields{"after": generation - 1, "limit": 1})
	})
	if errors.Is(err, ErrNotFound) {
		return false, nil
	}
	if err != nil || reply.Generation != generation || len(reply.Events) == 0 {
		return false, err
	}
	t.lastEvent, t.question, t.knowsOwnQuestion = generation, string(reply.Events[0].Event), true
	t.Question, err = t.eventValue(reply.Events[0])
	return err == nil, err
}

// setQuestion sets Question to that of a subtask. False: only its parent can answer it.
func (t *Task) setQuestion(data json.RawMessage) (bool, error) {
	question, err := t.openQuestion(data)
	if question != nil {
		t.Question, t.subtaskQuestion = question.Value, question.ID
	}
	return question != nil, err
}

// Answer answers the question that Events or StreamWith has shown last, or else the open one. Use AnswerQuestion if several
// subtasks ask, and for an approval that this Task has not shown, unless it is the first question of the task.
//
// It returns false if the task does not wait for this answer any more, for example because somebody else has answered.
func (t *Task) Answer(ctx context.Context, payload any) (bool, error) {
	return t.AnswerQuestion(ctx, "", payload)
}

// AnswerQuestion is like Answer, for the Question with this ID, which can belong to a subtask.
func (t *Task) AnswerQuestion(ctx context.Context, questionID string, payload any) (bool, error) {
	return t.AnswerWith(ctx, payload, AnswerOptions{QuestionID: questionID})
}

// AnswerWith is like Answer, with options.
func (t *Task) AnswerWith(ctx context.Context, payload any, options AnswerOptions) (bool, error) {
	if strings.ContainsFunc(options.OnBehalfOf, unicode.IsControl) {
		return false, invalidRequest("OnBehalfOf cannot contain control characters")
	}
	questionID := orDefault(options.QuestionID, t.subtaskQuestion)
	if generation := ownGeneration(questionID); generation != 0 || questionID == "" {
		return t.answer(ctx, generation, payload, options.OnBehalfOf)
	}
	return t.answerSubtask(ctx, questionID, true, payload, options.OnBehalfOf)
}

// answerSubtask sends the ID only if the program has read the question, because it tells the broker so.
func (t *Task) answerSubtask(
	ctx context.Context,
	questionID string,
	isSeen bool,
	payload any,
	onBehalfOf string,
) (bool, error) {
	plain, err := encodeJSON(payload, "answer")
	if err != nil {
		return false, err
	}
	var answer any = plain
	if t.seal != nil {
		if answer, err = t.sealForSubtask(ctx, questionID, plain); err != nil || answer == nil {
			return false, err
		}
	}
	body := fields{"answer": answer, "on_behalf_of": optional(onBehalfOf)}
	if isSeen {
		body["id"] = questionID
	}
	return isAccepted(t.command(ctx, t.client.ids.next(), body, &struct{}{}, "TASK.ANSWER"))
}

// answer answers the question in the event with this generation; with 0, as Answer says.
func (t *Task) answer(
	ctx context.Context,
	generation int64,
	payload any,
	onBehalfOf string,
) (bool, error) {
	status, err := t.get(ctx, 0, fields{"limit": 0})
	if err != nil {
		return false, err
	}
	if generation == 0 && status.State == "working" && status.QuestionID == 0 &&
		!t.knowsOwnQuestion {
		return t.answerOnlySubtask(ctx, payload, onBehalfOf)
	}
	if generation == 0 && t.shownQuestion != "" {
		if generation = ownGeneration(t.shownQuestion); generation == 0 {
			return t.answerSubtask(ctx, t.shownQuestion, true, payload, onBehalfOf)
		}
	}
	generation = orDefault(generation, t.lastEvent)
	if status.QuestionID != 0 &&
		(generation == 0 || generation >= status.QuestionID) { // it stays open while other branches run
		status.Generation = status.QuestionID
	} else if !isAsking(status.State) ||
		(generation != 0 && generation != status.Generation) {
		return false, nil
	}
	question, err := t.currentQuestion(ctx, status.Generation)
	if err != nil {
		return false, err
	}
	var options SendOptions
	extra := postOptions{
		headers: map[string]string{
			"mq9-task":          t.task,
			"mq9-if-generation": strconv.FormatInt(status.Generation, 10),
		},
	}
	if generation == 0 {
		extra.headers["mq9-unseen"] = "true" // the program has not read the question
	}
	if onBehalfOf != "" {
		extra.headers[onBehalfOfHeader] = onBehalfOf
	}
	if t.seal != nil { // the answer names its question, so that the broker cannot use it for another one
		asked, err := t.client.keys.openValue(question, "event", *t.seal)
		if err != nil {
			return false, err
		}
		head := newHead("answer", t.seal.address, envelopeID(""), asked.head.ID)
		options.SealFor, extra.head = t.seal.agent, &head
	} else if _, isSealed := sealedText(
		question,
	); isSealed {
		return false, noKey(
			"the task is sealed: an answer needs the complete ID that Submit has returned",
		)
	}
	_, err = t.client.post(t.child.patient(ctx), t.address, payload, options, extra)
	return isAccepted(err)
}

func (t *Task) answerOnlySubtask(ctx context.Context, payload any, person string) (bool, error) {
	nodes, err := t.Tree(ctx)
	nodes = slices.DeleteFunc(
		nodes,
		func(node TaskNode) bool { return node.Node == "" || node.Question == nil },
	)
	switch len(nodes) {
	case 0:
		return false, err
	case 1:
		questionID := orDefault(t.shownQuestion, nodes[0].Question.ID)
		return t.answerSubtask(ctx, questionID, t.shownQuestion != "", payload, person)
	}
	return false, invalidRequest(
		"%d subtasks ask: use AnswerQuestion, with a question from StreamWith or Tree",
		len(nodes),
	)
}

func isAsking(state string) bool { return state == "input-required" || state == "auth-required" }

func isAccepted(err error) (bool, error) {
	if errors.Is(err, ErrTaskChanged) || errors.Is(err, ErrTaskEnded) {
		return false, nil
	}
	return err == nil, err
}

// currentQuestion returns the value of the event with this generation.
func (t *Task) currentQuestion(ctx context.Context, generation int64) (json.RawMessage, error) {
	if t.lastEvent == generation {
		return json.RawMessage(t.question), nil
	}
	reply, err := t.get(ctx, 0, fields{"after": generation - 1, "limit": 1})
	if err != nil || len(reply.Events) == 0 {
		return nil, err
	}
	return reply.Events[0].Event, nil
}

// Cancel cancels the task. Its worker stops within a second. The error is ErrTaskEnded if the task has ended otherwise.
func (t *Task) Cancel(ctx context.Context, reason string) error {
	return t.command(
		ctx,
		"",
		fields{"reason": optional(shortReason(reason))},
		&struct{}{},
		"TASK.CANCEL",
	)
}

// Retry runs a task again under its ID, if it has ended without a result. The error is ErrTaskChanged if it is open, and
// ErrTaskEnded if it is completed. The task keeps its steps.
func (t *Task) Retry(ctx context.Context) error { return t.retry(ctx, nil) }

// RetryFrom is like Retry, but the task forgets the first step with this name and all later ones; with "", all.
func (t *Task) RetryFrom(ctx context.Context, step string) error {
	if step != "" {
		step = t.storedName(step)
	}
	return t.retry(ctx, fields{"from_step": step})
}

// RetryFromNumber is like RetryFrom, with the Number of a StoredStep.
func (t *Task) RetryFromNumber(ctx context.Context, number int64) error {
	return t.retry(ctx, fields{"from_step": number})
}

// Resume lets all worker versions try a paused task again. It returns false if the task is not paused.
func (t *Task) Resume(ctx context.Context) (bool, error) {
	var reply struct{ Resumed bool }
	err := t.command(ctx, "", nil, &reply, "TASK.RESUME")
	return reply.Resumed, err
}

// Delete deletes a task that has ended, with its subtasks, steps, files, dead letters and copies in its session.
func (t *Task) Delete(ctx context.Context) error {
	if _, err := t.get(ctx, 0, fields{"limit": 0, "why": true}); err != nil {
		return err
	}
	return t.client.call(
		t.child.patient(ctx),
		0,
		t.client.ids.next(),
		nil,
		&struct{}{},
		"TASK.DELETE",
		t.ownerAddress(),
		t.task,
	)
}

func (t *Task) storedName(name string) string {
	if t.seal == nil {
		return name
	}
	return storedName(t.seal.id, name)
}

func (t *Task) retry(ctx context.Context, body fields) error {
	err := t.command(ctx, t.client.ids.next(), body, &struct{}{}, "TASK.RETRY")
	if err == nil {
		t.lastEvent, t.shownQuestion = 0, ""
	}
	return err
}

// Token returns a text with which a web page can read this task on the HTTP port, and with mayAnswer also answer its questions.
// Unlike the id, it permits nothing else, and it expires after ttl.
func (t *Task) Token(ctx context.Context, ttl time.Duration, mayAnswer bool) (string, error) {
	if t.seal != nil {
		return "", invalidRequest("a sealed task has no token, because a page could not decrypt it")
	}
	var reply struct {
		Token string `json:"token"`
	}
	err := t.command(
		ctx,
		"",
		fields{"ttl_ms": ttl.Milliseconds(), "may_answer": mayAnswer},
		&reply,
		"TASK.TOKEN",
	)
	return reply.Token, err
}

// command finds the current address of the task, and sends a command there.
func (t *Task) command(
	ctx context.Context,
	msgID string,
	body fields,
	into any,
	name string,
) error {
	if _, err := t.get(ctx, 0, fields{"limit": 0, "why": true}); err != nil {
		return err
	}
	return t.client.call(t.child.patient(ctx), 0, msgID, body, into, name, t.address, t.task)
}

// follow repeats a request while no broker is available, for example because it restarts, until the deadline of the context.
func follow[T any](
	ctx context.Context,
	client *commands,
	address string,
	get func() (*T, error),
) (*T, error) {
	for pauses := newBackoff(); ; {
		reply, err := get()
		if !errors.Is(err, ErrUnavailable) || errors.Is(err, errClosed) || ctx.Err() != nil {
			return reply, err
		}
		client.logger.Warn(
			"mq9: cannot follow a task; retrying",
			"mailbox",
			publicAddress(address),
			"error",
			err,
		)
		select {
		case <-time.After(pauses.next()):
		case <-ctx.Done():
			return nil, err
		}
	}
}

func (t *Task) get(ctx context.Context, wait time.Duration, body fields) (*wireTask, error) {
	for {
		reply, err := t.getAt(ctx, t.address, wait, body)
		if err != nil || reply.MovedTo == "" {
			return reply, err
		}
		t.address = reply.MovedTo
	}
}

func (t *Task) getAt(
	ctx context.Context,
	address string,
	wait time.Duration,
	body fields,
) (*wireTask, error) {
	if publicAddress(t.givenAddress) == address {
		address = t.givenAddress // with the owner token, the reply has the text of an error
	}
	reply, ctx := &wireTask{}, t.child.patient(ctx)
	return reply, t.client.call(ctx, wait, "", body, reply, "TASK.GET", address, t.task)
}
