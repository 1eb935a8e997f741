package mq9

// What a question permits as its answer, and how a caller sees it.

import (
	"encoding/json"
	"math"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"
)

const unfitAnswer = "the answer does not fit the question"

var answerTypes = []string{"boolean", "integer", "number", "string", "object", "array"}

// AskOptions are the options of RunningTask.AskWith.
type AskOptions struct {
	// Choices: the answer must be one of these values.
	Choices []any
	// Type is "boolean", "integer", "number", "string", "object" or "array".
	Type string
	// Timeout: after this time, the answer is Default. If that is nil, the task fails; json.RawMessage("null") is the value null.
	Timeout time.Duration
	Default any
	// Approvers are the only ones who may answer: mq9.Approvers("ana", "group:finance").
	Approvers *ApproverList
}

// field returns `ask` of a TASK.UPDATE, or nil. refusal says why the previous answer does not count.
// The broker learns nothing about the content of a sealed question or its answer.
func (o AskOptions) field(isSealed bool, refusal string) (any, error) {
	switch {
	case o.Approvers != nil && len(o.Approvers.names) == 0:
		return nil, invalidRequest("Approvers is empty, so nobody could answer")
	case o.Type != "" && !slices.Contains(answerTypes, o.Type):
		return nil, invalidRequest("Type must be one of %s", strings.Join(answerTypes, ", "))
	case o.Default != nil && o.Timeout == 0:
		return nil, invalidRequest("a default needs a Timeout")
	case o.Default != nil && isSealed:
		return nil, invalidRequest("a sealed task has no default: the broker cannot sign an answer")
	case isSealed:
		if o.Choices, o.Type = nil, ""; refusal != "" {
			refusal = unfitAnswer
		}
	}
	data, err := fields{
		"choices":    optionalList(o.Choices),
		"type":       optional(o.Type),
		"timeout_ms": inMs(o.Timeout),
		"default":    o.Default,
		"approvers":  optionalList(orDefault(o.Approvers, &ApproverList{}).names),
		"refusal":    optional(shortReason(refusal)),
	}.body()
	if err != nil || string(data) == "{}" {
		return nil, err
	}
	return json.RawMessage(data), nil
}

// accepts checks a stored answer. The broker checks it too, unless the task is sealed.
func (o AskOptions) accepts(stored rowValue) bool {
	if stored.IsDefault || stored.IsBytes {
		return stored.IsDefault || o.Type == "" && len(o.Choices) == 0
	}
	answer, _ := decodeJSON(stored.Result) // it is a part of valid JSON
	isChosen := slices.ContainsFunc(o.Choices, func(choice any) bool {
		data, _ := json.Marshal(choice) // after an error, the next line has one too
		value, err := decodeJSON(data)
		return err == nil && reflect.DeepEqual(value, answer)
	})
	return (isChosen || len(o.Choices) == 0) && (o.Type == "" || hasType(answer, o.Type))
}

func hasType(value any, name string) bool {
	switch value := value.(type) {
	case bool:
		return name == "boolean"
	case float64:
		return name == "number" || name == "integer" && value == math.Trunc(value)
	case json.Number:
		return name == "number" || name == "integer" && isInteger(value)
	case string:
		return name == "string"
	case []any:
		return name == "array"
	}
	return value != nil && name == "object"
}

// consentWords are the words with which people say yes and no.
var consentWords = map[bool][]string{
	true:  strings.Fields("yes y true approve approved accept accepted allow"),
	false: strings.Fields("no n false deny denied reject rejected refuse refused decline declined"),
}

// asBoolean returns an answer that is a clear yes or no as true or false, and any other unchanged.
func asBoolean(answer rowValue) rowValue {
	var text string
	if answer.IsBytes || json.Unmarshal(answer.Result, &text) != nil {
		return answer
	}
	text = strings.TrimRight(strings.TrimSpace(strings.TrimPrefix(text, "\ufeff")), ".!")
	for meaning, words := range consentWords {
		if slices.Contains(words, strings.ToLower(text)) {
			answer.Result = json.RawMessage(strconv.FormatBool(meaning))
		}
	}
	return answer
}

// Question is an open question of a task or one of its subtasks.
type Question struct {
	// ID is for Task.AnswerQuestion.
	ID       string
	Value    any
	Agent    string
	Choices  []any
	Type     string
	Default  any
	Deadline time.Time
	// Approvers are the users and groups who may answer. Without them, everybody may.
	Approvers []string
	// Refusal says why the function has not accepted the previous answer, or is "".
	Refusal string
}

// ownGeneration returns the event of a question of the task itself, and 0 for other ids. The id of
// such a question is `.N` or, beside another wait, 16 zeros and `.N`.
func ownGeneration(questionID string) int64 {
	digits, isOwn := strings.CutPrefix(strings.TrimPrefix(questionID, "0000000000000000"), ".")
	if generation, err := strconv.ParseInt(digits, 10, 64); isOwn && err == nil {
		return generation
	}
	return 0
}

// openQuestion decodes a question in a reply. Of a sealed task, it keeps only signed content.
func (t *Task) openQuestion(data json.RawMessage) (*Question, error) {
	var item struct {
		ID, Agent, Type, Refusal   string
		Approvers                  []string
		Question, Choices, Default json.RawMessage
		Sealed                     json.RawMessage
		DeadlineMs                 int64 `json:"deadline_ms"`
	}
	if err := decodeInto(data, &item); err != nil || item.ID == "" {
		return nil, err
	}
	if t.seal != nil && ownGeneration(item.ID) == 0 {
		question := t.questionOfSubtask(item.ID, item.Sealed, item.DeadlineMs)
		if question != nil {
			question.Approvers, question.Refusal = item.Approvers, item.Refusal
		}
		return question, nil
	}
	value, err := t.eventValue(wireEvent{Event: item.Question})
	if err != nil {
		return nil, err
	}
	question := &Question{
		ID:        item.ID,
		Value:     value,
		Agent:     item.Agent,
		Deadline:  momentMs(item.DeadlineMs),
		Approvers: item.Approvers,
		Refusal:   item.Refusal,
	}
	if t.seal == nil { // an absent field cannot be decoded, and stays nil
		choices, _ := decodeJSON(item.Choices)
		question.Choices, _ = choices.([]any)
		question.Default, _ = decodeJSON(item.Default)
		question.Type = item.Type
	}
	return question, nil
}
