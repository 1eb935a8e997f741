package mq9

// Who has answered a question, and who may. docs/design/approvals.md has the reasons.

import (
	"encoding/json"
	"slices"
	"time"
)

const (
	answeredHeader   = "mq9-answered"
	onBehalfOfHeader = "mq9-on-behalf-of"
	upgradeDelay     = 30 * time.Second // An upgraded cluster gets its questions within this time.
)

// ApproverList names who may answer a question. Approvers makes one.
type ApproverList struct{ names []string }

// Approvers lists users, and groups as "group:NAME". The broker refuses the answers of all others.
func Approvers(names ...string) *ApproverList { return &ApproverList{slices.Clone(names)} }

// Answered is what the broker has recorded about an answer.
type Answered struct {
	// User is the authenticated user, or "".
	User string
	// Time is zero for an answer that was stored without a record.
	Time time.Time
	// OnBehalfOf is the person for whom User claims to have answered, or "".
	OnBehalfOf string
	// IsDefault is true if the deadline of the question has given the answer.
	IsDefault bool
}

// wireAnswered is the record in a header, a row, a snapshot and a reply.
type wireAnswered struct {
	User       string `json:"user,omitempty"`
	TimeMs     int64  `json:"time_ms,omitempty"`
	OnBehalfOf string `json:"on_behalf_of,omitempty"`
	IsDefault  bool   `json:"default,omitempty"`
}

func (w wireAnswered) answered() Answered {
	return Answered{w.User, momentMs(w.TimeMs), w.OnBehalfOf, w.IsDefault}
}

// answered returns the record in the value of an answer.
func (v rowValue) answered() Answered {
	var record wireAnswered
	_ = json.Unmarshal(v.Answered, &record) // Without a record, its fields stay empty.
	record.IsDefault = record.IsDefault || v.IsDefault
	return record.answered()
}

// recordOfAnswer returns the JSON that the broker has added to an answer, or nil.
func recordOfAnswer(message *Message) json.RawMessage {
	if text, _ := header(message.Headers, answeredHeader); json.Valid([]byte(text)) {
		return json.RawMessage(text)
	}
	return nil
}

// --- For the function ----------------------------------------------------------------------------

// LastAnswer returns the record of the latest answer that Ask or Approve has returned in this run,
// or nil. A name other than "" selects the question with this name. Each replay gets the same
// record, and Save clears it.
func (t *RunningTask) LastAnswer(name string) *Answered {
	if t.taskState == nil { // The test of a program can make a task without a state.
		return nil
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if record, isKnown := t.lastAnswers[name]; isKnown {
		return &record
	}
	return nil
}

func (t *RunningTask) onAnswered(name string, record Answered) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.lastAnswers == nil {
		t.lastAnswers = map[string]Answered{}
	}
	t.lastAnswers[""], t.lastAnswers[name] = record, record
}

// releaseUnlessEnforced reports whether the worker must give the task back instead of asking. An
// older broker would ignore the approvers, and let anybody answer.
func (r *taskRun) releaseUnlessEnforced(asking *branchWait) (isReleased bool, err error) {
	if asking == nil || !asking.question.hasApprovers {
		return false, nil
	}
	var reply struct {
		Answers json.RawMessage `json:"answers"` // only if all brokers keep records of answers
	}
	probe := fields{"limit": 0, "answers": true}
	err = r.task.read(r.task.ctx, "TASK.GET", r.task.name(), probe, &reply)
	if err != nil || reply.Answers != nil {
		return false, err
	}
	const reason = "questions with approvers need the newest release on all brokers"
	r.task.client.logger.Warn("mq9: "+reason, "msg_id", r.task.current.MsgID)
	r.locked(func() { r.isReleased, r.release = true, &RetryLater{upgradeDelay, reason} })
	return true, nil
}

// --- For the caller ------------------------------------------------------------------------------

// AnswerOptions are the options of Task.AnswerWith.
type AnswerOptions struct {
	// QuestionID selects a question, as in AnswerQuestion.
	QuestionID string
	// OnBehalfOf is the person for whom this program answers. The broker stores it as a claim of
	// this user, and it grants nothing.
	OnBehalfOf string
}
