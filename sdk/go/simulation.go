package mq9

// Runs the function of a worker in a unit test: without a broker, with scripted answers, subtasks and signals.

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

const (
	simulationAddress = "simulation"
	simulatedRunsMax  = 1000
)

// Outcome is what a simulated task has done. Values have the types of Message.Value.
type Outcome struct {
	// State is "completed", "failed", "rejected" or "canceled".
	State  string
	Result any
	Reason string
	// Steps are the names of the stored steps, and then those of the clean-up.
	Steps            []string
	Questions        []any
	Subtasks, Sent   []SimulatedMessage
	Output, Progress []any
	Runs             int
	// Elapsed is how long the task has waited. This time passes at once.
	Elapsed time.Duration
	// Warnings say where a replay has differed from the first run, or can differ.
	Warnings []string
}

// Decode stores Result in `into`, a pointer.
func (o *Outcome) Decode(into any) error {
	data, err := encodeJSON(withAllDigits(o.Result), "result")
	if err != nil {
		return err
	}
	return decodeInto(data, into)
}

// SimulatedMessage is a message or a subtask of a simulated function.
type SimulatedMessage struct {
	Address string
	Value   any
}

// Simulate runs a function for one task until it has ended, without a broker.
//
// It returns an ordinary error of the function, and an error for a question, a subtask or a wait that the script does not end. If a
// replay would pause the task, the error is a *ReplayDifference.
func Simulate(
	ctx context.Context,
	function WorkFunc,
	payload any,
	script Script,
) (*Outcome, error) {
	return newSimulation(function, payload, script).run(ctx)
}

func (s *simulation) run(ctx context.Context) (*Outcome, error) {
	signals, err := s.script.signalsFrom(s.broker.nowMs())
	if err != nil {
		return nil, err
	}
	task := &standInTask{signals: signals}
	end, err := s.runTask(ctx, "task", task)
	if err != nil {
		return nil, err
	}
	if s.script.CancelAt != "" && s.phase != phaseCanceled {
		return nil, fmt.Errorf(
			"the task has not reached CancelAt %q: %s",
			s.script.CancelAt,
			orDefault(end.Reason, "it is "+end.State),
		)
	}
	s.locked(func() { s.phase = phaseCleanup })
	outcome, cleanup := &s.outcome, &standInTask{}
	outcome.State, outcome.Reason, outcome.Result = end.State, end.Reason, simulatedValues(end.Result)[0]
	outcome.Output = simulatedValues(s.broker.parts...)
	if end.State != "completed" &&
		slices.ContainsFunc(task.rows, func(each row) bool { return each.Kind == kindCleanup }) {
		if _, err := s.runTask(ctx, "cleanup", cleanup); err != nil {
			return nil, err
		}
	}
	for _, each := range slices.Concat(task.rows, cleanup.rows) {
		if each.Kind == kindStep {
			outcome.Steps = append(outcome.Steps, each.Name)
			s.noteFanOut(each)
		} else if each.Kind == kindWarning {
			outcome.Warnings = append(outcome.Warnings, each.Error)
		}
	}
	for _, item := range s.broker.sends {
		outcome.Sent = append(outcome.Sent, simulatedMessage(item))
	}
	outcome.Progress, outcome.Elapsed = simulatedValues(
		s.broker.events...), time.Duration(
		s.broker.elapsedMs,
	)*time.Millisecond
	return outcome, nil
}

type simulation struct {
	doneRows []string // the names under which fan-outs record their completions

	function    WorkFunc
	payload     any
	script      Script
	broker      *standIn
	client      *commands
	outcome     Outcome
	scriptError error // the function must not be able to hide it

	answers, children scriptedValues
	// lateAnswers has those of open questions, by key. A task asks again if another wait ends first.
	lateAnswers map[string]dueAnswer
	lastAnswers map[string]any              // by their keys in the script
	task        atomic.Pointer[RunningTask] // of the latest run
	phase       simulationPhase

	// The worker crashes once after crashNumber steps, or else after the last line. 0 means never.
	crashNumber, stepCount int
	crashPoint             string
	lostResult             []byte // what the function has returned just before the crash
}

type simulationPhase int

const (
	phaseTask simulationPhase = iota
	phaseCanceled
	phaseCleanup
)

type dueAnswer struct {
	AnswerBy
	dueMs int64
}

// delivery is the message for the next run.
type delivery struct {
	value  any
	header string        // of the broker, if there is one
	record *wireAnswered // if it is an answer
}

func newSimulation(function WorkFunc, payload any, script Script) *simulation {
	s := &simulation{function: function, payload: payload, script: script}
	s.answers = scriptedValues{script.Answers, map[string]int{}}
	s.children = scriptedValues{script.Subtasks, map[string]int{}}
	s.lateAnswers, s.lastAnswers = map[string]dueAnswer{}, map[string]any{}
	s.broker = &standIn{
		world:       s,
		tasks:       map[string]*standInTask{},
		children:    map[string]*standInChild{},
		childIDs:    map[[2]string]string{},
		objectParts: map[string][]byte{},
	}
	s.client = &commands{
		standIn:    s.broker,
		congestion: &congestion{},
		timeout:    time.Minute,
		ids:        newIDSource(),
		logger:     slog.Default(),
		own:        &ownAgents{},
		keys:       &keyring{},
		partTurns:  make(chan struct{}, clientPartsInFlight),
	}
	return s
}

// runTask returns the TASK.UPDATE with which the task ends.
func (s *simulation) runTask(
	ctx context.Context,
	name string,
	task *standInTask,
) (end standInRequest, err error) {
	s.broker.tasks[name] = task
	next := &delivery{value: s.payload}
	for attempt := 1; attempt <= simulatedRunsMax; attempt++ {
		message := &Message{
			MsgID:   int64(attempt),
			Task:    simulationAddress + "/" + name,
			Attempt: attempt,
			Headers: map[string]string{},
		}
		if next.header != "" {
			message.Headers[next.header] = "true"
		}
		if next.record != nil {
			record, _ := json.Marshal(next.record) // It has only texts and numbers.
			message.Headers[answeredHeader] = string(record)
		}
		if name == "cleanup" {
			message.Headers[cleanupHeader] = "task"
		}
		if message.Payload, err = encodeMessage(next.value, message.Headers); err == nil {
			err = s.runOnce(ctx, message)
		}
		switch end, err = s.broker.lastUpdate, orDefault(s.scriptError, err); {
		case err != nil || hasEnded(end.State):
			return end, err
		case s.isCanceled(end):
			return standInRequest{State: "canceled", Reason: "the test has canceled the task"}, nil
		case end.State == "input-required":
			next, err = s.answer(task, end)
		case end.Wait != nil:
			next, err = s.continuation(task, end.Wait)
		}
		if next == nil {
			return standInRequest{
				State:  "failed",
				Reason: "nobody has answered before the deadline",
			}, err
		}
	}
	return end, fmt.Errorf("the task has not ended after %d runs", simulatedRunsMax)
}

func (s *simulation) runOnce(ctx context.Context, message *Message) error {
	broker, held := s.broker, &lease{mailAddress: simulationAddress, fence: "simulated"}
	broker.mu.Lock()
	broker.lastUpdate, broker.parts, broker.isCrashDue = standInRequest{}, nil, false
	broker.attempt = int64(message.Attempt)
	broker.mu.Unlock()
	s.outcome.Runs++
	worker := taskWorker{
		client:      s.client,
		mailAddress: simulationAddress,
		lease:       func() *lease { return held },
		giveUpPlace: func() {},
	}
	task := newRunningTask(worker, message)
	s.task.Store(task)
	defer task.stop(nil)
	defer context.AfterFunc(ctx, func() { task.stop(ctx.Err()) })()
	if err := task.load(ctx); err != nil {
		return err
	}
	result, err := task.execute(s.function)
	task.output.flush(ctx)
	if reason := task.openRun().pauseReason(); reason != nil {
		return reason
	}
	if err == nil && !task.isSuspended() {
		s.locked(func() { s.onReturned(result) })
	}
	if task.isSuspended() || broker.crashes() {
		return ctx.Err()
	}
	if err == nil {
		_, err = task.complete(ctx, result)
	}
	if failed := (*TaskFailed)(nil); errors.As(task.withFinalFailure(err), &failed) {
		return task.fail(ctx, failed, "")
	}
	if release, isLater := releaseOptions(task, err); isLater {
		broker.advance(max(release.At.UnixMilli(), broker.nowMs()+release.Delay.Milliseconds()))
		return nil
	}
	return err
}

// locked is for the fields that the requests of a function reach.
func (s *simulation) locked(function func()) {
	s.broker.mu.Lock()
	defer s.broker.mu.Unlock()
	function()
}

func (s *simulation) onStored(added row) {
	if slices.Contains([]string{kindStep, kindSleep, kindWait, kindSignal}, added.Kind) {
		s.cancelsAt(added.Name)
	}
	if added.Kind != kindStep {
		return
	}
	if s.script.CrashAfterEachStep {
		s.broker.isCrashDue = true
	}
	if s.stepCount++; s.stepCount == s.crashNumber {
		s.crash(fmt.Sprintf("step %d, %q", s.stepCount, added.Name))
	}
}

// onReturned: the function has returned, and its result is not stored yet.
func (s *simulation) onReturned(result any) {
	if s.crashNumber == 0 || s.phase != phaseTask || s.broker.isCrashDue {
		return
	}
	data, _ := inputJSON(result, "result") // the task gets the error
	if s.crashPoint == "" {
		s.lostResult = data
		s.crash("the last line")
	} else if s.lostResult != nil && !slices.Equal(s.lostResult, data) {
		s.outcome.Warnings = append(
			s.outcome.Warnings,
			"a replay has returned another result than the first run",
		)
	}
}

func (s *simulation) crash(point string) { s.crashPoint, s.broker.isCrashDue = point, true }

// cancelsAt cancels the task if the script has one of these names. Its run then ends as in a crash.
func (s *simulation) cancelsAt(names ...string) bool {
	if s.phase != phaseTask || s.script.CancelAt == "" ||
		!slices.Contains(names, s.script.CancelAt) {
		return false
	}
	s.phase, s.broker.isCrashDue = phaseCanceled, true
	return true
}

// isCanceled reports whether the script has canceled the task in this run, or does at its question.
func (s *simulation) isCanceled(end standInRequest) bool {
	s.broker.mu.Lock()
	defer s.broker.mu.Unlock()
	if end.State == "input-required" && s.cancelsAt(namesOfQuestion(end)...) {
		s.outcome.Questions = append(s.outcome.Questions, simulatedValues(end.Event)...)
	}
	return s.phase == phaseCanceled
}

// namesOfQuestion returns its name, which only the snapshot has, and its text.
func namesOfQuestion(asked standInRequest) (names []string) {
	if saved := recordIn(asked.Snapshot); saved != nil && len(saved.Marks) > 0 {
		names = append(names, saved.Marks[len(saved.Marks)-1].Name)
	}
	text, _ := simulatedValues(asked.Event)[0].(string)
	return append(names, text)
}

// answer returns nil if the question has no answer and no default.
func (s *simulation) answer(task *standInTask, asked standInRequest) (*delivery, error) {
	nowMs, deadlineMs := s.broker.nowMs(), neverMs
	answer, err := s.scriptedAnswer(asked, nowMs)
	if err != nil {
		return nil, err
	}
	if asked.Ask.TimeoutMs != 0 {
		deadlineMs = nowMs + asked.Ask.TimeoutMs
	}
	endMs := min(answer.dueMs, deadlineMs)
	if endMs > nowMs && s.broker.wakeMs(task, asked.Wait) < endMs {
		if answer.dueMs != neverMs {
			s.lateAnswers[asked.QuestionKey] = answer
		}
		return s.continuation(task, asked.Wait)
	}
	if endMs == neverMs {
		return nil, fmt.Errorf("the script has no answer to %s", asked.Event)
	}
	delete(s.lateAnswers, asked.QuestionKey)
	s.locked(func() { s.broker.elapsedMs += max(0, endMs-nowMs) })
	switch {
	case answer.dueMs <= deadlineMs:
		record := &wireAnswered{User: answer.User, TimeMs: endMs, OnBehalfOf: answer.OnBehalfOf}
		return &delivery{value: answer.Value, record: record}, nil
	case asked.Ask.Default == nil:
		return nil, nil
	}
	record := &wireAnswered{TimeMs: endMs, IsDefault: true}
	return &delivery{simulatedValues(asked.Ask.Default)[0], "mq9-default", record}, nil
}

func (s *simulation) scriptedAnswer(asked standInRequest, nowMs int64) (dueAnswer, error) {
	if answer, isOpen := s.lateAnswers[asked.QuestionKey]; isOpen {
		return answer, nil
	}
	question, keys := simulatedValues(asked.Event)[0], filter(namesOfQuestion(asked), s.answers.has)
	s.outcome.Questions = append(s.outcome.Questions, question)
	if len(keys) == 0 {
		return dueAnswer{dueMs: neverMs}, nil
	}
	given, err := s.answers.next(keys[0], question)
	if err != nil {
		return dueAnswer{}, err
	}
	answer, hasSender := given.Value.(AnswerBy)
	if !hasSender {
		answer.Value = given.Value
	}
	if problem := problemOfAnswer(asked, answer, s.lastAnswers[keys[0]]); problem != "" {
		return dueAnswer{}, fmt.Errorf(
			"the answer in the script does not fit the question %s: %s",
			asked.Event,
			problem,
		)
	}
	s.lastAnswers[keys[0]] = answer.Value
	return dueAnswer{answer, nowMs + given.Delay.Milliseconds()}, nil
}

// problemOfAnswer returns why the broker would refuse an answer, or the function would again.
func problemOfAnswer(asked standInRequest, answer AnswerBy, previous any) string {
	rules := AskOptions{Choices: simulatedValues(asked.Ask.Choices...), Type: asked.Ask.Type}
	admits := func(name string) bool {
		if group, isGroup := strings.CutPrefix(name, "group:"); isGroup {
			return slices.Contains(answer.Groups, group)
		}
		return name == answer.User
	}
	isRestricted := answer.User != "" && asked.Ask.Approvers != nil
	switch value, err := valueWith(answer.Value, "answer"); {
	case err != nil || !rules.accepts(value):
		return "it has another type, or is none of the choices"
	case isRestricted && !slices.ContainsFunc(asked.Ask.Approvers, admits):
		return answer.User + " is none of the approvers"
	case reflect.DeepEqual(answer.Value, previous):
		return asked.Ask.Refusal
	}
	return ""
}

func (s *simulation) continuation(task *standInTask, wait *wireWait) (*delivery, error) {
	wakeMs := s.broker.wakeMs(task, wait)
	if wakeMs == neverMs {
		return nil, fmt.Errorf("the script has no further signal for %q", wait.Signals)
	}
	s.broker.advance(wakeMs)
	return &delivery{value: s.payload, header: continuedHeader}, nil
}

func (s *simulation) maySuspendFor(child string) bool {
	return s.task.Load().openRun().waits.maySuspendFor(child)
}

func (s *simulation) runChild(item SendItem, name string) *standInChild {
	sent := simulatedMessage(item)
	s.outcome.Subtasks = append(s.outcome.Subtasks, sent)
	if s.cancelsAt(sent.Address, name) {
		return nil
	}
	child, err := s.scriptedChild(sent)
	if err != nil {
		s.scriptError = err
		return &standInChild{end: fields{"state": "failed", "reason": err.Error()}}
	}
	return child
}

func (s *simulation) scriptedChild(sent SimulatedMessage) (*standInChild, error) {
	if !s.children.has(sent.Address) {
		return nil, fmt.Errorf("the script has no subtask for %s", sent.Address)
	}
	given, err := s.children.next(sent.Address, sent.Value)
	if err != nil {
		return nil, err
	}
	child := &standInChild{}
	if given.Delay > 0 {
		child.endMs = s.broker.nowMs() + given.Delay.Milliseconds()
	}
	if failed, isFailure := given.Value.(*TaskFailed); isFailure {
		child.end = fields{"state": orDefault(failed.State, "failed"), "reason": failed.Reason}
		return child, nil
	}
	data, err := encodeJSON(given.Value, "the result of a subtask")
	child.end = fields{"state": "completed", "result": data}
	return child, err
}

func simulatedMessage(item SendItem) SimulatedMessage {
	send := pendingSend{item: item}
	return SimulatedMessage{item.recipient(), decodePayload(send.input(), item.Headers)}
}

func simulatedValues(texts ...json.RawMessage) (values []any) {
	for _, text := range texts {
		value, _ := decodeJSON(text) // an absent one becomes nil
		values = append(values, value)
	}
	return values
}

// noteFanOut adds a name to doneRows if the row is the first one of a fan-out.
func (s *simulation) noteFanOut(step row) {
	name, isStart := strings.CutSuffix(step.Name, startSuffix)
	if !isStart {
		return
	}
	// The name of a timeout's row, or of a step of the program, can have this suffix too.
	var value struct{ Result fanOutStart }
	err := json.Unmarshal(step.Value, &value)
	if hasPlan := value.Result.Limit > 0 && len(value.Result.Keys) > 0; err == nil && hasPlan {
		s.doneRows = append(s.doneRows, name+doneSuffix)
	}
}
