package mq9

// Runs the function of a worker in a unit test: without a broker, with scripted answers, subtasks and signals.

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"time"
)

const (
	simulationAddress = "simulation"
	simulatedRunsMax  = 1000
)

// Script says what the world around a simulated function does.
type Script struct {
	// Answers: by the name of the question, or else by its text. Without an answer, the deadline of the question passes.
	Answers map[string]any
	// Subtasks: by address or by the description of a Capability, the result or a *TaskFailed.
	Subtasks map[string]any
	// Signals: by name, the values in their order. They have arrived before the task begins.
	Signals map[string][]any
	// CrashAfterEachStep: the worker crashes after each step, before its next new work. So the function repeats what it does
	// outside its steps.
	CrashAfterEachStep bool
}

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
	s := newSimulation(function, payload, script)
	task := &standInTask{}
	for _, name := range slices.Sorted(maps.Keys(script.Signals)) {
		for _, value := range script.Signals[name] {
			data, err := encodeJSON(value, "signal")
			if err != nil {
				return nil, err
			}
			task.signals = append(
				task.signals,
				taskSignal{
					signalBody: signalBody{name, data},
					Number:     int64(len(task.signals) + 1),
					TimeMs:     s.broker.nowMs(),
				},
			)
		}
	}
	end, err := s.runTask(ctx, "task", task)
	if err != nil {
		return nil, err
	}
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
	function    WorkFunc
	payload     any
	script      Script
	broker      *standIn
	client      *commands
	outcome     Outcome
	scriptError error // the function must not be able to hide it
}

// delivery is the message for the next run.
type delivery struct {
	value  any
	header string // of the broker, if there is one
}

func newSimulation(function WorkFunc, payload any, script Script) *simulation {
	s := &simulation{function: function, payload: payload, script: script}
	s.broker = &standIn{
		crashesAfterSteps: script.CrashAfterEachStep,
		runChild:          s.runChild,
		tasks:             map[string]*standInTask{},
		children:          map[string]fields{},
		childIDs:          map[[2]string]string{},
		objectParts:       map[string][]byte{},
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
		if name == "cleanup" {
			message.Headers[cleanupHeader] = "task"
		}
		if message.Payload, err = encodeMessage(next.value, message.Headers); err == nil {
			err = s.runOnce(ctx, message)
		}
		switch end, err = s.broker.lastUpdate, orDefault(s.scriptError, err); {
		case err != nil || hasEnded(end.State):
			return end, err
		case end.State == "input-required":
			next, err = s.answer(end)
		case end.Wait != nil:
			next, err = s.continuation(end.Wait)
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
		s.advance(max(release.At.UnixMilli(), broker.nowMs()+release.Delay.Milliseconds()))
		return nil
	}
	return err
}

// answer returns nil if the question has no answer and no default.
func (s *simulation) answer(asked standInRequest) (*delivery, error) {
	question, ask := simulatedValues(asked.Event)[0], asked.Ask
	s.outcome.Questions = append(s.outcome.Questions, question)
	key, _ := question.(string)
	if saved := recordIn(asked.Snapshot); saved != nil && len(saved.Marks) > 0 {
		name := saved.Marks[len(saved.Marks)-1].Name
		if _, hasName := s.script.Answers[name]; hasName {
			key = name
		}
	}
	if answer, isScripted := s.script.Answers[key]; isScripted {
		if value, err := valueWith(
			answer,
			"answer",
		); err != nil ||
			!(AskOptions{Choices: ask.Choices, Type: ask.Type}).accepts(value) {
			return nil, fmt.Errorf(
				"the answer in the script does not fit the question %s",
				asked.Event,
			)
		}
		return &delivery{value: answer}, nil
	}
	deadlineMs := s.broker.nowMs() + ask.TimeoutMs
	if wait := asked.Wait; wait != nil && wait.UntilMs != 0 &&
		(ask.TimeoutMs == 0 || wait.UntilMs < deadlineMs) {
		return s.continuation(wait)
	}
	if ask.TimeoutMs == 0 {
		return nil, fmt.Errorf("the script has no answer to %s", asked.Event)
	}
	if s.advance(deadlineMs); ask.Default == nil {
		return nil, nil
	}
	return &delivery{simulatedValues(ask.Default)[0], "mq9-default"}, nil
}

func (s *simulation) continuation(wait *wireWait) (*delivery, error) {
	if wait.UntilMs == 0 {
		return nil, fmt.Errorf("the script has no further signal for %q", wait.Signals)
	}
	s.advance(wait.UntilMs)
	return &delivery{s.payload, continuedHeader}, nil
}

func (s *simulation) advance(untilMs int64) {
	s.broker.mu.Lock()
	defer s.broker.mu.Unlock()
	s.broker.elapsedMs += max(0, untilMs-s.broker.nowMs())
}

func (s *simulation) runChild(item SendItem) fields {
	s.outcome.Subtasks = append(s.outcome.Subtasks, simulatedMessage(item))
	result, isScripted := s.script.Subtasks[item.recipient()]
	if failed, isFailure := result.(*TaskFailed); isFailure {
		return fields{
			"ended":  true,
			"state":  orDefault(failed.State, "failed"),
			"reason": failed.Reason,
		}
	}
	data, err := encodeJSON(result, "the result of a subtask")
	if !isScripted {
		err = fmt.Errorf("the script has no subtask for %s", item.recipient())
	}
	if err != nil {
		s.scriptError = err
		return fields{"ended": true, "state": "failed", "reason": err.Error()}
	}
	return fields{"ended": true, "state": "completed", "result": data}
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
