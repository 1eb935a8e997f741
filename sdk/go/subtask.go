package mq9

// A child as its parent has it: the run can end while it waits for the result, and later runs find the result in a row.

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
)

// subtask is what a run knows of a child.
type subtask struct {
	run        *taskRun
	call       callID    // for the row of its result; empty inside a step
	node       string    // empty: this run has not submitted the child
	isKnown    bool      // an earlier run has started the child
	outcome    *rowValue // the value of that row
	isRecorded atomic.Bool
}

// stored returns the child if an earlier run has seen its end. After a retry, one without a result runs again.
func (s *subtask) stored(ctx context.Context) (*Task, error) {
	run := s.run
	for found := run.history.takeEqual(kindResult, s.call); found != nil; found = run.history.takeEqual(kindResult, s.call) {
		if found.Error != "" && found.Number <= run.store.retriedAt {
			continue
		}
		outcome, err := run.value(ctx, found)
		if err != nil {
			return nil, err
		}
		if outcome.Reason != nil && found.Error == noAgent {
			return nil, s.refusal(outcome)
		}
		s.outcome = &outcome
		return newTask(run.task.client, *orDefault(outcome.ID, new(string)))
	}
	return nil, nil
}

// roundOf: after a retry from a step, a child is new unless the task has kept the row of its submission.
func (s *subtask) roundOf(key string) int64 {
	round := s.run.store.round
	if round == 0 {
		return 0
	}
	s.run.history.locked(func() {
		for _, each := range s.run.history.rows {
			if each.Round != nil && key == fmt.Sprintf("%s.%d", each.Name, each.Ref) {
				round = *each.Round
			}
		}
	})
	return round
}

func (s *subtask) start(ctx context.Context, address, key string, payload any, options SendOptions) (*Task, error) {
	run, parent := s.run, s.run.task
	if run.isCollecting { // the function may need nothing but the object
		return newTask(parent.client, publicAddress(parent.holderFor(address))+"/unknown")
	}
	if round := s.roundOf(key); round != 0 {
		key = fmt.Sprintf("%s.r%d", key, round)
	}
	if len(key) > keyBytesMax && key != options.MsgID {
		key = hashOf(key, nil)
	}
	isOwn := parent.address() == publicAddress(address)
	if isOwn { // begun work ends before new work begins
		options.Priority = orDefault(options.Priority, Urgent)
	}
	options.MsgID = parent.current.Task + "/" + key // only for the id of an envelope
	item, err := sendItem(address, payload, options, parent.client.keys)
	if err != nil {
		return nil, err
	}
	delete(item.Headers, "mq9-msg-id")
	reply := &sentReply{sentTo: address, sealedID: envelopeID(options.MsgID)}
	if err := parent.command(ctx, 0, nil, fields{"key": key, "sends": []SendItem{item}}, reply, "TASK.SUBMIT"); err != nil {
		return nil, s.recordRefusal(err)
	}
	if isOwn || reply.MailAddress == parent.address() {
		parent.giveUpPlace()
	} else if parent.yieldsPlace {
		run.subtasks.watcher.Do(func() { go run.giveUpPlaceWhenBlocked() })
	}
	s.node, s.isKnown = reply.Node, reply.Duplicate
	return parent.client.submitted(reply, options.SealFor)
}

// recordRefusal stores NO_AGENT outside a step. It returns the error for the function.
func (s *subtask) recordRefusal(err error) error {
	failure := withCode(err, noAgent)
	if failure == nil || s.call.Name == "" {
		return err
	}
	outcome := rowValue{ID: Ptr(""), State: "failed", Reason: &failure.Text, Candidates: failure.Candidates()}
	added := s.call.newRow(kindResult, outcome)
	added.Error = noAgent
	return orDefault(s.run.record(added, rowExtras{}), s.refusal(outcome))
}

func (s *subtask) refusal(outcome rowValue) error {
	failure := errorFromReply(noAgent, *outcome.Reason)
	failure.candidates = &outcome.Candidates
	s.run.task.makeFinal(failure)
	return failure
}

// completed is Task.waitForResult for a child.
func (s *subtask) completed(ctx context.Context, task *Task) (*TaskStatus, error) {
	if s.outcome != nil && (s.outcome.Result != nil || s.outcome.Reason != nil) {
		return &TaskStatus{Result: nullable(s.outcome.Result)}, s.outcome.failure()
	}
	if s.run.task.hasEnded.Load() {
		return task.followToResult(ctx)
	}
	status, err := s.waitForEnd(ctx, task)
	var value rowValue
	switch failed := (*TaskFailed)(nil); {
	case errors.Is(err, ErrSuspended) && !s.run.isDurable() && !s.run.waits.isSuspended.Load():
		return task.followToResult(ctx) // a function without steps can follow its child beyond its own end
	case errors.As(err, &failed):
		value = failureValue(failed)
	case err != nil:
		return nil, err
	case !status.hasFiles && !status.ResultObject: // others stay with the child
		value.Result = orNull(status.Result)
	}
	return status, orDefault(s.record(task, value), err)
}

func (s *subtask) waitForEnd(ctx context.Context, task *Task) (status *TaskStatus, err error) {
	run := s.run
	if s.outcome == nil && run.isCollecting {
		return nil, run.halt(ctx)
	}
	step, err := run.task.stepOf(ctx, "the result of a subtask")
	if err != nil {
		return nil, err
	}
	follow := func(ctx context.Context) (err error) {
		status, err = task.followToResult(ctx)
		return err
	}
	_, hasDeadline := ctx.Deadline()
	err = run.waits.work(func() (err error) {
		if hasDeadline || step != nil || s.call.Name == "" || s.node == "" {
			return follow(ctx)
		}
		if s.isKnown && run.isDurable() { // on a slow connection, each run would otherwise end before it has the reply
			status, err = task.resultNow(ctx)
		}
		return err
	})
	if status == nil && err == nil {
		err = run.waits.wait(ctx, &branchWait{child: s.node}, follow)
	}
	return status, err
}

func (s *subtask) record(task *Task, value rowValue) error {
	if s.outcome != nil || s.call.Name == "" || s.isRecorded.Swap(true) {
		return nil
	}
	state := value.State
	if task.seal != nil && s.run.task.seal == nil { // the rows of a plain parent are plain
		value = rowValue{}
	}
	value.ID = &task.ID
	added := s.call.newRow(kindResult, value)
	added.Error = state
	return s.run.record(added, rowExtras{})
}

// asWork calls a function that reads from a task. If this is a child, the run of its parent does not end meanwhile.
func (s *subtask) asWork(function func() error) error {
	if s == nil || s.run.task.hasEnded.Load() {
		return function()
	}
	return s.run.waits.work(function)
}
