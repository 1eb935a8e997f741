package mq9

// A question of a function: it gets a stored answer, or ends the run. snapshots.go says how the answer reaches the next run.

import (
	"context"
	"encoding/json"
	"math/rand/v2"
	"time"
)

const (
	refMax      = 1 << 48          // JSON keeps such a number exactly in every language
	branchStart = time.Millisecond // a goroutine beside a question has this time to begin the first step
)

// Ask asks the caller, and stores the answer in `answer`, a pointer.
//
// The first call returns ErrSuspended, which the function must return: the run ends here. When the answer has arrived, the
// function starts again, and this call succeeds. The question must be the same in each run. An answer of another type than the
// variable ends the task.
func (t *RunningTask) Ask(ctx context.Context, question, answer any) error {
	return t.AskWith(ctx, question, answer, AskOptions{})
}

// AskWith is like Ask, with choices or a type, and a deadline.
func (t *RunningTask) AskWith(ctx context.Context, question, answer any, options AskOptions) error {
	return t.ask(ctx, asking{question: question, answer: answer, options: options})
}

// AskNamed is like AskWith, but a later run finds the answer although the wording of the question has changed.
func (t *RunningTask) AskNamed(ctx context.Context, name string, question, answer any, options AskOptions) error {
	if err := checkName(name, "AskNamed"); err != nil {
		return t.noted(err)
	}
	return t.ask(ctx, asking{name: name, question: question, answer: answer, options: options})
}

// asking is one call of Ask.
type asking struct {
	name             string
	question, answer any
	options          AskOptions
}

func (t *RunningTask) ask(ctx context.Context, a asking) error {
	if t.ID == "" {
		return taskFailed("nobody can answer, because the message was not sent with Submit")
	}
	text, err := encodeJSON(a.question, "question")
	if err != nil {
		return t.noted(err)
	}
	if _, err := a.options.field(t.seal != nil); err != nil {
		return t.noted(err)
	}
	run, err := t.beginWait(ctx, "Ask")
	if err != nil {
		return err
	}
	call := unnamedQuestion(run.history.secret, text)
	if a.name != "" {
		run.waits.becomeDurable()
		call = run.history.callWithPlace(kindAnswer, a.name, sortedJSON(text))
	}
	value, err := run.storedAnswer(ctx, call, a.options)
	if err != nil {
		return err
	}
	if value != nil {
		return storeAnswer(text, *value, a.answer)
	}
	time.Sleep(branchStart)
	if err := run.beginNewWork(ctx); err != nil {
		return err
	}
	return run.waits.wait(ctx, &branchWait{question: run.newQuestion(text, call, a.options)}, untilEnd)
}

// storedAnswer returns the next answer that fits, or nil.
func (r *taskRun) storedAnswer(ctx context.Context, call callID, options AskOptions) (*rowValue, error) {
	for {
		stored, err := r.find(ctx, kindAnswer, call)
		if stored == nil {
			return nil, err
		}
		value, err := r.value(ctx, stored)
		if err = orDefault(err, r.flush()); err != nil || options.accepts(value) {
			return &value, err
		}
	}
}

// newQuestion: a question that another wait has interrupted keeps its deadline.
func (r *taskRun) newQuestion(text json.RawMessage, call callID, options AskOptions) *askedQuestion {
	stored := &r.task.stored
	asked := &askedQuestion{text: text, row: &row{Kind: kindAnswer, callID: call, Ref: 1, isUsed: true}}
	for _, earlier := range stored.answered { // the record of a run that is not durable has no marks unless it needs them
		asked.row.Ref = max(asked.row.Ref, earlier.row.Ref+1)
	}
	if r.isDurable() {
		asked.row.Ref = 1 + rand.Int64N(refMax)
	}
	if nowMs, earlier := r.store.nowMs(), stored.interrupted; r.isDurable() && options.Timeout > 0 {
		asked.untilMs = nowMs + wholeMs(options.Timeout).Milliseconds()
		if earlier != nil && earlier.untilMs != 0 && earlier.row.Name == call.Name {
			asked.untilMs = min(asked.untilMs, earlier.untilMs)
			options.Timeout = time.Duration(max(1, asked.untilMs-nowMs)) * time.Millisecond
		}
	}
	asked.ask, _ = options.field(r.task.seal != nil) // ask has checked the options
	return asked
}

// storeAnswer stores an answer in the variable of the program. Another run would get the same answer, so an answer of the wrong
// type ends the task.
func storeAnswer(question json.RawMessage, value rowValue, into any) error {
	err := value.decode(into)
	var text string
	if err != nil && json.Unmarshal(value.Result, &text) == nil && json.Unmarshal([]byte(text), into) == nil {
		return nil // a person has typed `true` or `5`
	}
	if err != nil {
		return taskFailed("the answer to %s has the wrong type: %v", question, err)
	}
	return nil
}
