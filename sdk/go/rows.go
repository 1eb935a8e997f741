package mq9

// The rows of a task, and the digests in them. docs/design/replay.md#journal has their kinds.

import (
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"errors"
	"reflect"
	"unicode/utf8"
)

const (
	kindStep    = "step"
	kindFailure = "failure"
	kindSleep   = "sleep"
	kindWait    = "wait"
	kindSignal  = "signal"
	kindAnswer  = "answer"
	kindSubtask = "subtask"
	kindResult  = "result"
	kindSend    = "send"
	kindCleanup = "cleanup"
	kindCalls   = "calls"
	kindWarning = "warning"
	kindRepair  = "repair"

	fileInput   = `"File"` // stands for an input with files
	keyBytesMax = 256      // the limit of the broker for names and keys
)

// callID names one call of a function in all its runs.
type callID struct {
	Name  string `json:"name,omitempty"`
	Key   string `json:"key,omitempty"`
	Place int    `json:"place,omitempty"` // 0: only a row with the same key belongs to the call
}

// row is one row of a task. The lock of its run protects Number and DueMs.
type row struct {
	Kind string `json:"kind"`
	callID
	Ref      int64           `json:"ref,omitempty"`
	Value    json.RawMessage `json:"value,omitempty"`
	Error    string          `json:"error,omitempty"`
	Order    []*orderEvent   `json:"order,omitempty"`
	Number   int64           `json:"number,omitempty"` // 0 while the broker does not have the row
	Attempt  int64           `json:"attempt,omitempty"`
	TimeMs   int64           `json:"time_ms,omitempty"` // only if an earlier run has stored it
	DueMs    int64           `json:"due_ms,omitempty"`
	IsObject bool            `json:"object,omitempty"` // Value is a reference
	Round    *int64          `json:"round,omitempty"`  // in which a subtask was submitted

	own *rowValue // the plain value, if this run has made or opened the row
}

// rowValue has the fields of the values of all kinds of rows.
type rowValue struct {
	Result    json.RawMessage   `json:"result,omitempty"`
	IsBytes   bool              `json:"bytes,omitempty"`
	IsDefault bool              `json:"default,omitempty"`
	Parts     []json.RawMessage `json:"parts,omitempty"`
	ID        *string           `json:"id,omitempty"`
	Reason    *string           `json:"reason,omitempty"`
	State     string            `json:"state,omitempty"`
	EndMs     int64             `json:"end_ms,omitempty"`
	Row       json.RawMessage   `json:"row,omitempty"`   // of a sealed task: the fields of the row
	Order     []*orderEvent     `json:"order,omitempty"` // the same
	Node      string            `json:"node,omitempty"`  // of a child
	Exception *storedError      `json:"exception,omitempty"`
	Base      *taskRecord       `json:"base,omitempty"` // of a clean-up: the snapshot from which a replay reaches it

	Subclasses json.RawMessage `json:"subclasses,omitempty"` // of a step: see isLost
	Fits       *bool           `json:"fits,omitempty"`       // of an answer: see asking.go
	Item       json.RawMessage `json:"item,omitempty"`       // of the failure of a fan-out

	// Answered is the record of an answer. A caller of release 0.10 shows the whole value as the step's
	// result if it has an unknown key. It knows this one, and ignores it in an answer. In a step, only
	// clients with union types write it.
	Answered json.RawMessage `json:"types,omitempty"`

	Candidates []RoutingCandidate `json:"candidates,omitempty"` // of a subtask with an empty ID: no agent fits

	HasNestedKeys bool `json:"nested_keys,omitempty"` // of a failure: see storedTry.sharesKey
}

// newRow returns a row for this call.
func (c callID) newRow(kind string, value rowValue) *row {
	return &row{Kind: kind, callID: c, own: &value}
}

// valueWith returns the value of a row with this result. name is what an error calls the result.
func valueWith(result any, name string) (value rowValue, err error) {
	if data, isBytes := result.([]byte); isBytes {
		result, value.IsBytes = base64.StdEncoding.EncodeToString(data), true
	}
	value.Result, err = encodeJSON(result, name)
	return value, err
}

// decode stores the result in the variable of the program.
func (v rowValue) decode(into any) error {
	var data []byte
	if v.IsBytes && json.Unmarshal(v.Result, &data) == nil {
		switch into.(type) {
		case *any, *[]byte, *string:
			return decodeContent(data, "bytes", into)
		}
	}
	return decodeInto(v.Result, into)
}

func failureValue(failure *TaskFailed) rowValue {
	return rowValue{
		Reason: Ptr(shortReason(failure.Reason)),
		State:  orDefault(failure.State, "failed"),
	}
}

// failure is the inverse of failureValue. It returns nil for other values.
func (v rowValue) failure(isRaised bool) error {
	if v.Reason == nil {
		return nil
	}
	return (&TaskFailed{Reason: *v.Reason, State: v.State}).raisedIf(isRaised)
}

// unnamedQuestion returns the call for a question without a name. Equal questions get their answers in order, so it has no count.
func unnamedQuestion(secret string, question json.RawMessage) callID {
	return callID{
		Name: storedName(secret, "question"),
		Key:  hashOf(secret, sortedJSON(question))[:16] + ".0",
	}
}

// storedName returns the name of a step or a signal as the broker gets it. sealedID is that of the first message, or empty.
func storedName(sealedID, name string) string {
	if sealedID == "" {
		return name
	}
	return hashOf(sealedID+"\n", []byte(name))[:32]
}

func hashOf(start string, data []byte) string {
	sum := sha256.Sum256(append([]byte(start), data...))
	return hex.EncodeToString(sum[:])
}

func checkName(name, call string) error {
	if name == "" || len(name) > keyBytesMax || !utf8.ValidString(name) {
		return invalidRequest(
			"%s needs a name: a text of 1 to %d bytes, and not %.60q",
			call,
			keyBytesMax,
			name,
		)
	}
	return nil
}

// inputJSON returns bytes that are equal for equal values, also in another process. A value with files counts only as such.
func inputJSON(input any, name string) ([]byte, error) {
	value, err := valueWith(input, name)
	if errors.Is(err, errFileInValue) {
		return []byte(fileInput), nil
	}
	return sortedJSON(value.Result), err
}

// fieldNames returns the names of the fields in a type, down to this depth. They change with the
// code, and not with the data.
func fieldNames(kind reflect.Type, depth int) (names []byte) {
	if kind == nil || depth == 0 {
		return nil
	}
	switch kind.Kind() {
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		return fieldNames(kind.Elem(), depth-1)
	case reflect.Struct:
		for index := range kind.NumField() {
			if field := kind.Field(index); field.IsExported() {
				names = append(append(names, field.Name+","...), fieldNames(field.Type, depth-1)...)
			}
		}
	}
	return names
}

// sortedJSON sorts the fields of objects, and removes spaces.
func sortedJSON(data json.RawMessage) []byte {
	var value any
	if decodeExact(data, &value) != nil {
		return data
	}
	sorted, _ := encodeJSON(value, "input") // it comes from JSON
	return sorted
}
