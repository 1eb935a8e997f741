package mq9

// The snapshot of a task as the broker stores it: that of the function, or a record that contains it.
//
// A durable run moves the answers of a record into rows. Clients of earlier releases know neither its marks nor its steps.

import (
	"context"
	"encoding/json"
	"slices"
	"strings"
)

const (
	recordField     = "$mq9"          // the key that distinguishes a record from the snapshot of a function
	isBase64        = `"base64"`      // marks an answer that is bytes in a record
	isDefault       = `"default"`     // marks an answer that the broker has given at the deadline
	continuedHeader = "mq9-continued" // of the first message, if the task has waited
)

type taskRecord struct {
	// Message is the first message, if the next run gets an answer in its place.
	Message *wireMessage `json:"message,omitempty"`
	// Questions: each has its text, its answer if there is one, and perhaps isBase64 or isDefault.
	Questions [][]json.RawMessage `json:"questions"`
	Snapshot  json.RawMessage     `json:"snapshot"`
	Marks     []questionMarks     `json:"marks,omitempty"`
	// Steps: the snapshot replaces the rows up to this number.
	Steps int64 `json:"steps,omitempty"`
}

// questionMarks are what a record knows of a question beside its text. Only a question with a name has a callID.
type questionMarks struct {
	callID
	Ref      int64 `json:"ref,omitempty"`      // that of its row; by default its position in the record, from 1
	UntilMs  int64 `json:"until_ms,omitempty"` // its deadline
	Call     int64 `json:"call,omitempty"`     // its id in the journal
	IsSaved  bool  `json:"saved,omitempty"`
	IsUnread bool  `json:"unread,omitempty"` // no run has judged its answer
	IsUnfit  bool  `json:"unfit,omitempty"`  // a run has rejected its answer

	Answered *json.RawMessage `json:"answered,omitempty"` // a pointer keeps the marks comparable
}

// askedQuestion is a question of the task. Its row has a value if it has an answer.
type askedQuestion struct {
	text    json.RawMessage
	row     *row
	untilMs int64
	call    int64 // its id in the journal, or 0
	isSaved bool  // a run has used the answer before it saved the snapshot
	isUsed  bool  // by this run

	isUnread   bool   // no run has judged its answer
	isUnfit    bool   // a run has rejected its answer
	isRepeated bool   // the record has the same question directly after it
	sealedID   string // of its envelopes, if a sealed task has asked it in the previous run too

	// If this run asks it:
	ask          any // the field of the TASK.UPDATE
	hasApprovers bool
	asker        *callRecord
	isOpen       bool // the previous run has asked it too
}

// entry returns its element of Questions.
func (q *askedQuestion) entry() []json.RawMessage {
	switch value := q.row.own; {
	case value == nil:
		return []json.RawMessage{q.text}
	case value.IsBytes:
		return []json.RawMessage{q.text, value.Result, json.RawMessage(isBase64)}
	case value.IsDefault:
		return []json.RawMessage{q.text, value.Result, json.RawMessage(isDefault)}
	}
	return []json.RawMessage{q.text, q.row.own.Result}
}

func (q *askedQuestion) marks(position int, isSaving bool) questionMarks {
	marks := questionMarks{
		Call:     q.call,
		UntilMs:  q.untilMs,
		IsSaved:  q.isSaved || isSaving && q.isUsed,
		IsUnread: q.isUnread,
		IsUnfit:  q.isUnfit,
	}
	if answer := q.row.own; answer != nil && answer.Answered != nil {
		marks.Answered = &answer.Answered
	}
	if q.row.Place != 0 {
		marks.callID = q.row.callID
	}
	if q.row.Ref != int64(position) {
		marks.Ref = q.row.Ref
	}
	return marks
}

// storedSnapshot is what the broker has for a task. The lock of the run protects it.
type storedSnapshot struct {
	value       json.RawMessage // of the function
	usesSaved   bool            // see mayStartFromTop
	floor       int64
	answered    []*askedQuestion
	interrupted *askedQuestion // another wait has ended before the answer has come
	isRecord    bool           // at the start of the run
	sealedID    string         // of the envelope of the snapshot
	stepCount   int
	sharesKeys  bool // an earlier release has begun the task: see storedTry
}

// snapshotChange says why a run stores a snapshot.
type snapshotChange struct {
	first    *Message
	asked    *askedQuestion
	isSaving bool
	floor    int64 // if the function saves
}

// next returns the next snapshot for the broker.
func (s *storedSnapshot) next(value json.RawMessage, change snapshotChange) any {
	// An answer is not needed if it has a row in the broker, or the function has skipped its question.
	kept := slices.DeleteFunc(slices.Clone(s.answered), func(q *askedQuestion) bool {
		return q.row.Number != 0 || q.isSaved && !q.isUsed
	})
	if change.asked != nil {
		kept = append(kept, change.asked)
	}
	saved := taskRecord{
		Questions: [][]json.RawMessage{},
		Snapshot:  value,
		Steps:     max(s.floor, change.floor),
	}
	if len(kept) == 0 && saved.Steps == 0 && change.first == nil {
		return orNull(value)
	}
	for index, question := range kept {
		saved.Questions = append(saved.Questions, question.entry())
		saved.Marks = append(saved.Marks, question.marks(index+1, change.isSaving))
	}
	if !slices.ContainsFunc(
		saved.Marks,
		func(marks questionMarks) bool { return marks != questionMarks{} },
	) {
		saved.Marks = nil
	}
	if change.first != nil {
		saved.Message = Ptr(change.first.item())
	}
	return map[string]taskRecord{recordField: saved}
}

// onSaved: the broker has the result of next for this floor.
func (s *storedSnapshot) onSaved(value json.RawMessage, floor int64) {
	s.value, s.floor = value, max(s.floor, floor)
	for _, question := range s.answered {
		question.isSaved = question.isSaved || question.isUsed
	}
}

// take returns the first unused answer that belongs to a call, or nil.
func (s *storedSnapshot) take(belongs func(*askedQuestion) bool) *askedQuestion {
	for _, q := range s.answered {
		if !q.isUsed && (s.usesSaved || !q.isSaved) && belongs(q) {
			q.isUsed, s.usesSaved = true, s.usesSaved && q.isSaved
			return q
		}
	}
	return nil
}

// newAnswers returns, as records, those that no journal knows.
func (s *storedSnapshot) newAnswers() (records []*callRecord) {
	for _, q := range s.answered {
		if q.call == 0 {
			records = append(
				records,
				&callRecord{
					began: orderEvent{
						callTraits: callTraits{Kind: kindAnswer, callID: q.row.callID},
					},
					isSaved: q.isSaved,
				},
			)
		}
	}
	return records
}

// loadSnapshot also sets the seal and the first message. The error has the code NOT_SEALED if the message and the snapshot do not
// belong together.
func (t *RunningTask) loadSnapshot(ctx context.Context) error {
	if t.ID != "" && t.current.Attempt != 1 {
		get := func(into any) error {
			return t.command(ctx, 0, nil, fields{"limit": 0, "objects": true}, into, "TASK.GET")
		}
		if err := t.readSnapshot(ctx, get); err != nil {
			return err
		}
	}
	_, isContinued := header(t.current.Headers, continuedHeader)
	if isContinued {
		deleteHeaders(t.current.Headers, continuedHeader)
	}
	return t.useSnapshot(isContinued)
}

// loadForCheck does the same without a lease, for the first message.
func (t *RunningTask) loadForCheck(ctx context.Context) error {
	get := func(into any) error {
		var reply map[string]json.RawMessage
		err := t.read(ctx, "TASK.STEPS", t.name(), fields{"snapshot": true}, &reply)
		delete(reply, "steps")
		data, _ := json.Marshal(reply) // it comes from JSON
		return orDefault(err, json.Unmarshal(data, into))
	}
	if err := t.readSnapshot(ctx, get); err != nil {
		return err
	}
	return t.useSnapshot(true)
}

func (t *RunningTask) useSnapshot(isContinued bool) error {
	defer func() { t.stored.value = t.Snapshot }()
	if t.current.head != nil {
		if err := t.openSnapshot(t.current.head, isContinued); err != nil {
			return err
		}
	} else if _, isSealed := sealedText(t.Snapshot); isSealed {
		return notSealed("a message of a sealed task is plain")
	}
	t.isLoaded = true
	if saved := recordIn(t.Snapshot); saved != nil {
		return t.restore(saved, isContinued)
	}
	return nil
}

func (t *RunningTask) readSnapshot(ctx context.Context, get func(into any) error) (err error) {
	var reply struct {
		Snapshot json.RawMessage `json:"snapshot"`
		IsObject bool            `json:"snapshot_object"`
		Steps    int             `json:"steps"`
		IsShared bool            `json:"shared_keys"`
	}
	if err = get(&reply); err == nil && reply.IsObject {
		reply.Snapshot, err = t.downloadJSON(ctx, reply.Snapshot)
	}
	t.Snapshot, t.stored.stepCount = nullable(reply.Snapshot), reply.Steps
	t.stored.sharesKeys = reply.IsShared
	return err
}

// openSnapshot: a first message needs its own snapshot or none; an answer needs its question.
func (t *RunningTask) openSnapshot(head *sealedHead, isContinued bool) error {
	keys, isAnswer := t.client.keys, head.Kind == "answer"
	t.seal = &taskSeal{head.To, head.ID, t.current.Sender}
	t.sealedRoot = head.Root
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
	expectsAnswer := saved != nil && saved.Message != nil && !isContinued
	isWaiting := expectsAnswer && saved.isAsking()
	_, rootCaller, _ := strings.Cut(snapshot.head.Root, " ")
	isFromRoot := isAnswer && t.current.Sender == rootCaller
	if snapshot.head.Caller != t.current.Sender && !isFromRoot || expectsAnswer != isAnswer ||
		isWaiting && head.Re != snapshot.head.ID {
		return notSealed("the message and the snapshot do not belong together")
	}
	t.Snapshot, t.seal.id = nullable(snapshot.body), snapshot.head.Re
	if isAnswer { // The task keeps its caller and its root, whoever has answered.
		t.seal.agent, t.sealedRoot = snapshot.head.Caller, snapshot.head.Root
	}
	t.stored.sealedID = snapshot.head.ID
	return nil
}

// recordIn returns the record in a snapshot, or nil.
func recordIn(snapshot json.RawMessage) *taskRecord {
	var saved map[string]*taskRecord
	if snapshot == nil || json.Unmarshal(snapshot, &saved) != nil || saved[recordField] == nil {
		return nil
	}
	if questions := saved[recordField].Questions; questions == nil ||
		slices.ContainsFunc(questions, isEmptyEntry) {
		return nil
	}
	return saved[recordField]
}

func isEmptyEntry(entry []json.RawMessage) bool { return len(entry) == 0 }

// isAsking reports whether the last question has no answer.
func (r *taskRecord) isAsking() bool {
	return len(r.Questions) > 0 && len(r.Questions[len(r.Questions)-1]) == 1
}

// questions returns the questions of a record. secret is the secret of the run.
func (r *taskRecord) questions(secret string) (all []*askedQuestion) {
	for index, entry := range r.Questions {
		var marks questionMarks
		if index < len(r.Marks) {
			marks = r.Marks[index]
		}
		if marks.Name == "" {
			marks.callID = unnamedQuestion(secret, entry[0])
		}
		answer := &row{
			Kind:   kindAnswer,
			callID: marks.callID,
			Ref:    orDefault(marks.Ref, int64(index+1)),
		}
		if len(entry) > 1 {
			answer.own = &rowValue{Result: entry[1]}
			if marks.Answered != nil {
				answer.own.Answered = *marks.Answered
			}
		}
		if len(entry) > 2 {
			answer.own.IsBytes, answer.own.IsDefault = string(
				entry[2],
			) == isBase64, string(
				entry[2],
			) == isDefault
		}
		all = append(
			all,
			&askedQuestion{
				text:    entry[0],
				row:     answer,
				untilMs: marks.UntilMs,
				call:    marks.Call,
				isSaved: marks.IsSaved,
				// A durable run moves each answer that it has accepted into a row.
				isUnread: marks.IsUnread || marks.Call != 0 && !marks.IsSaved,
				isUnfit:  marks.IsUnfit,
				isRepeated: index+1 < len(r.Questions) &&
					sameJSON(entry[0], r.Questions[index+1][0]),
			},
		)
	}
	return all
}

// restore continues from a record. If it asks, the delivered message is the answer, unless another wait has ended.
func (t *RunningTask) restore(saved *taskRecord, isContinued bool) error {
	if saved.Message != nil && !isContinued {
		first, err := saved.Message.message()
		if err != nil {
			return err
		}
		t.loadOnUse(first)
		if t.Message = first; t.seal != nil {
			first.Sender, first.SealedID = t.seal.agent, t.seal.id
		}
	}
	stored := &t.stored
	t.Snapshot, stored.floor, stored.isRecord = nullable(saved.Snapshot), saved.Steps, true
	if stored.answered = saved.questions(t.Message.SealedID); !saved.isAsking() {
		return nil
	}
	latest := len(stored.answered) - 1
	if isContinued {
		stored.answered, stored.interrupted = stored.answered[:latest], stored.answered[latest]
		return nil
	}
	value, err := valueWith(t.current.Value(), "answer")
	_, isLate := header(t.current.Headers, "mq9-default")
	value.IsDefault, value.Answered = isLate && t.seal == nil, recordOfAnswer(t.current)
	stored.answered[latest].row.own, stored.answered[latest].untilMs = &value, 0
	stored.answered[latest].isUnread = true
	return orDefault(t.loadError(), err)
}
