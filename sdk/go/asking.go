package mq9

// A question of a function: it gets a stored answer, or ends the run. snapshots.go says how the answer reaches the next run.
//
// The first run that reads an answer judges it. If the answer does not fit, the caller gets the
// question again. Later runs follow this verdict, even if their code would judge differently: the
// task may have acted on an accepted answer, and has ignored a rejected one.

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"reflect"
	"time"
)

const (
	refMax      = 1 << 48          // JSON keeps such a number exactly in every language
	branchStart = time.Millisecond // a goroutine beside a question has this time to begin the first step
)

// Ask asks the caller, and stores the answer in `answer`, a pointer.
//
// The first call returns ErrSuspended, which the function must return: the run ends here. When the answer has arrived, the
// function starts again, and this call succeeds. The question must be the same in each run. If an answer does not fit
// the variable, or has a mistyped key, the caller gets the question again, with the reason.
func (t *RunningTask) Ask(ctx context.Context, question, answer any) error {
	return t.AskWith(ctx, question, answer, AskOptions{})
}

// AskWith is like Ask, with choices or a type, a deadline, and approvers.
func (t *RunningTask) AskWith(ctx context.Context, question, answer any, options AskOptions) error {
	return t.ask(ctx, asking{question: question, answer: answer, options: options})
}

// AskNamed is like AskWith, but a later run finds the answer although the wording of the question has changed.
func (t *RunningTask) AskNamed(
	ctx context.Context,
	name string,
	question, answer any,
	options AskOptions,
) error {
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
	isExact          bool // its name gets no answer that was given to other words
}

func (t *RunningTask) ask(ctx context.Context, a asking) error {
	if t.ID == "" {
		return taskFailed("nobody can answer, because the message was not sent with Submit")
	}
	text, err := encodeJSON(a.question, "question")
	if err != nil {
		return t.noted(err)
	}
	if _, err := a.options.field(t.seal != nil, ""); err != nil {
		return t.noted(err)
	}
	run, err := t.beginWait(ctx, "Ask")
	if err != nil {
		return err
	}
	for {
		call := run.newCall(ctx, kindAnswer, orDefault(a.name, "question"), sortedJSON(text))
		call.givenName = a.name
		call.addArgument("question", text)
		if call.Placed, call.Exact = a.name != "", a.isExact || a.name == ""; call.Placed {
			run.waits.becomeDurable()
		}
		value, err := call.perform(func() error { return call.ask(text, a) })
		if err != nil {
			return err
		}
		if value.Fits != nil && !*value.Fits { // other clients store rows for rejected answers
			continue
		}
		if err := a.store(value, a.answer); err != nil { // another run would get the same answer
			return call.doesNotFit(fmt.Errorf("the answer to %s has the wrong type: %w", text, err))
		}
		run.asFirstSeen(a.answer)
		t.onAnswered(a.name, value.answered())
		return nil
	}
}

// ask gives the call an answer from the snapshot, or else asks.
func (c *durableCall) ask(text json.RawMessage, a asking) error {
	run, refusal := c.run, ""
	for answered := c.takeAnswer(text); answered != nil; answered = c.takeAnswer(text) {
		fits := a.judge(answered)
		c.isRepeated = !answered.isUnread && !run.isDurable()
		if run.locked(func() { answered.isUnread, answered.isUnfit = false, !fits }); !fits {
			refusal = orDefault(a.refusal(*answered.row.own), unfitAnswer)
			continue
		}
		if err := c.inTurn(run.task.current.CreateTime.UnixMilli()); err != nil {
			return err
		}
		run.locked(
			func() { answered.row.callID, answered.row.own.Fits = c.record.began.callID, &fits },
		)
		return c.end(answered.row, rowExtras{})
	}
	c.stopLooking()
	time.Sleep(branchStart)
	if err := c.prepareQuestion(); err != nil {
		return err
	}
	if err := c.beginNewWork(); err != nil {
		return err
	}
	asked := c.newQuestion(text, a.options, refusal)
	return run.waits.wait(c.ctx, &branchWait{question: asked}, untilEnd)
}

// judge reports whether an answer from the snapshot counts.
func (a asking) judge(answered *askedQuestion) bool {
	value := *answered.row.own
	switch {
	case answered.isUnfit:
		return false
	case answered.isUnread:
		return a.refusal(value) == ""
	case answered.isRepeated: // release 0.7 has marked no rejection
		return a.options.accepts(value)
	}

	// An earlier run has accepted it. No row depends on it, so if it cannot become a value of the
	// present type, a new answer is better than a pause.
	trial := a.newVariable()
	return trial == nil || a.store(value, trial) == nil
}

// newVariable returns a pointer like that of the program, or nil if the program has given none.
func (a asking) newVariable() any {
	if kind := reflect.TypeOf(a.answer); kind != nil && kind.Kind() == reflect.Pointer {
		return reflect.New(kind.Elem()).Interface()
	}
	return nil
}

// refusal returns why a new answer does not count, or "".
func (a asking) refusal(value rowValue) string {
	trial := a.newVariable()
	switch {
	case value.IsDefault: // The question would reopen for ever.
		return ""
	case a.options.Approvers != nil && value.Answered == nil:
		return "the broker has not compared the sender of the answer with the approvers"
	case !a.options.accepts(value):
		return unfitAnswer
	case trial == nil:
		return ""
	}
	if err := a.store(value, trial); err != nil {
		return err.Error()
	}
	data := value.Result
	if value.decode(trial) != nil { // Only the JSON in the text fits.
		data, _ = textIn(value)
	}
	if err := problemOfNewAnswer(data, reflect.TypeOf(trial).Elem()); err != nil {
		return err.Error()
	}
	return ""
}

// problemOfNewAnswer returns what encoding/json would change in silence.
func problemOfNewAnswer(data []byte, kind reflect.Type) error {
	if !json.Valid(data) { // It is a word such as yes.
		return nil
	}
	if nullable(bytes.TrimSpace(data)) == nil && !decodesItself(kind) {
		return problemOfNull(kind)
	}
	for _, rule := range []partRule{refuseTypingError, refuseResizing} {
		if _, err := rewriteParts(data, kind, "answer", rule); err != nil {
			return err
		}
	}
	return nil
}

// prepareQuestion decides whether a question needs a journal, and pauses if no answer can ever fit.
func (c *durableCall) prepareQuestion() error {
	run, hasBranches, unusedCount := c.run, false, 0
	run.locked(func() {
		hasBranches = !c.Main || len(run.calls) > 1
		if stored := &run.task.stored; stored.value == nil && len(run.branches.all) == 1 {
			isUnused := func(each *askedQuestion) bool { return !each.isUsed && !each.isSaved }
			unusedCount = len(filter(stored.answered, isUnused))
		}
	})
	if hasBranches { // only a journal keeps it open while they continue, and records who was first
		run.waits.becomeDurable()
	}
	if run.isDurable() || unusedCount < 2 {
		return nil
	}
	detail := "its text differs in each run: make it in a step"
	return run.pauseInCall(mismatch{code: mismatchChanged, actual: &c.runCall, detail: detail})
}

// takeAnswer returns the next answer to this call that has no row, or nil.
func (c *durableCall) takeAnswer(text json.RawMessage) (found *askedQuestion) {
	take := func(belongs func(*askedQuestion) bool) {
		c.run.locked(func() { found = c.run.task.stored.take(belongs) })
	}
	if take(func(q *askedQuestion) bool { return c.hasAsked(q, text) }); found != nil || c.Exact {
		return found
	}
	if !c.Main {
		time.Sleep(settleTime) // a branch with the same wording goes first
	}
	take(func(q *askedQuestion) bool {
		return q.call == 0 && !q.isSaved && q.row.Name == c.Name && q.row.Place == c.Place
	})
	return found
}

// hasAsked: a question from a run without a journal is found by its text.
func (c *durableCall) hasAsked(q *askedQuestion, text json.RawMessage) bool {
	began := &c.record.began
	switch {
	case q.row.Name != began.Name:
		return false
	case q.call != 0:
		return q.call == began.ID
	case q.row.Place != 0:
		return q.row.Key == began.Key
	}
	return q.row.callID == unnamedQuestion(c.run.secret, text)
}

// newQuestion: a question that another wait has interrupted keeps its deadline.
func (c *durableCall) newQuestion(
	text json.RawMessage,
	options AskOptions,
	refusal string,
) *askedQuestion {
	r, stored := c.run, &c.run.task.stored
	asked := &askedQuestion{
		text:  text,
		row:   &row{Kind: kindAnswer, callID: c.record.began.callID, Ref: 1},
		asker: c.record,

		hasApprovers: options.Approvers != nil,
	}
	asked.isOpen = stored.interrupted != nil && c.hasAsked(stored.interrupted, text)
	if asked.isOpen && sameJSON(stored.interrupted.text, text) {
		asked.sealedID = stored.sealedID
	}
	for _, earlier := range stored.answered { // the record of a run that is not durable has no marks unless it needs them
		asked.row.Ref = max(asked.row.Ref, earlier.row.Ref+1)
	}
	if r.isDurable() {
		asked.row.Ref = 1 + rand.Int64N(refMax)
	}
	if nowMs, earlier := r.store.nowMs(), stored.interrupted; r.isDurable() && options.Timeout > 0 {
		asked.untilMs = nowMs + wholeMs(options.Timeout).Milliseconds()
		if asked.isOpen && earlier.untilMs != 0 {
			asked.untilMs = min(asked.untilMs, earlier.untilMs)
			options.Timeout = time.Duration(max(1, asked.untilMs-nowMs)) * time.Millisecond
		}
	}
	asked.ask, _ = options.field(r.task.seal != nil, refusal) // RunningTask.ask has checked the options
	return asked
}

// store converts an accepted answer to the type that the question has today.
func (a asking) store(value rowValue, into any) error {
	if _, isBoolean := into.(*bool); isBoolean || a.options.Type == "boolean" {
		value = asBoolean(value)
	}
	if !value.IsDefault && !(AskOptions{Type: a.options.Type}).accepts(value) {
		return fmt.Errorf("it is no %s", a.options.Type)
	}
	return storeAnswer(value, into)
}

// storeAnswer stores an answer in the variable of the program.
func storeAnswer(value rowValue, into any) error {
	err := value.decode(into)
	if typed, isText := textIn(value); err != nil && isText && json.Valid(typed) {
		return unmarshal(typed, into) // A person can only type text, such as `true` or `5`.
	}
	return err
}

// textIn returns the content of an answer that is text.
func textIn(value rowValue) (content []byte, isText bool) {
	var text string
	isText = json.Unmarshal(value.Result, &text) == nil
	return []byte(text), isText
}
