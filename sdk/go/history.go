package mq9

// What earlier runs of a task have done, and which of it belongs to a call of this run. No IO.
//
// docs/decisions/0094 has the kinds of rows, and the reasons for these rules.

import (
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync"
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

	keyBytesMax = 256 // the limit of the broker for names and keys
)

// callID names one call of a function in all its runs.
type callID struct {
	Name  string `json:"name,omitempty"`
	Key   string `json:"key,omitempty"`
	Place int    `json:"place,omitempty"` // 0: only a row with the same key belongs to the call
}

// row is one row of a task. The lock of its history protects Number, isSaved and isUsed.
type row struct {
	Kind string `json:"kind"`
	callID
	Ref      int64           `json:"ref,omitempty"`
	Value    json.RawMessage `json:"value,omitempty"`
	Error    string          `json:"error,omitempty"`
	Number   int64           `json:"number,omitempty"` // 0 while the broker does not have the row
	DueMs    int64           `json:"due_ms,omitempty"`
	IsObject bool            `json:"object,omitempty"` // Value is a reference
	Round    *int64          `json:"round,omitempty"`  // in which a subtask was submitted

	own     *rowValue // the value, if this run has made the row
	isSaved bool      // a run has used the row before it saved the snapshot
	isUsed  bool      // by this run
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
	Row       json.RawMessage   `json:"row,omitempty"` // of a sealed task: the fields of the row

	Candidates []RoutingCandidate `json:"candidates,omitempty"` // of a subtask with an empty ID: no agent fits

	HasNestedKeys bool `json:"nested_keys,omitempty"` // of a failure: see storedTry.sharesKey
}

// newRow returns a row for this call.
func (c callID) newRow(kind string, value rowValue) *row {
	return &row{Kind: kind, callID: c, own: &value, isUsed: true}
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
	return rowValue{Reason: Ptr(shortReason(failure.Reason)), State: orDefault(failure.State, "failed")}
}

// failure is the inverse of failureValue. It returns nil for other values.
func (v rowValue) failure() error {
	if v.Reason == nil {
		return nil
	}
	return &TaskFailed{Reason: *v.Reason, State: v.State}
}

// rowIndex has either a key or a place.
type rowIndex struct {
	kind string
	callID
}

func byKey(kind string, call callID) rowIndex {
	return rowIndex{kind, callID{Name: call.Name, Key: call.Key}}
}

func byPlace(kind string, call callID) rowIndex {
	return rowIndex{kind, callID{Name: call.Name, Place: call.Place}}
}

// history contains the rows of a task, for one run. Any goroutine can use it.
type history struct {
	secret string // hides the names and inputs of a sealed task

	mu          sync.Mutex
	rows        []*row
	unstored    []*row // those that only the snapshot or the memory has
	floor       int64  // the snapshot replaces the rows up to this number
	isReplaying bool   // the run has not reached the point where the previous one has ended
	usesSaved   bool
	last        *row
	counts      map[rowIndex]int
	index       map[rowIndex][]*row
}

func newHistory(rows []*row, floor int64, secret string) *history {
	h := &history{rows: rows, floor: floor, secret: secret, counts: map[rowIndex]int{}, index: map[rowIndex][]*row{}}
	add := func(index rowIndex, each *row) { h.index[index] = append(h.index[index], each) }
	for _, each := range rows {
		each.isSaved = each.isSaved || 0 < each.Number && each.Number <= floor
		add(byKey(each.Kind, each.callID), each)
		if each.Place != 0 {
			add(byPlace(each.Kind, each.callID), each)
		}
		if each.Number == 0 && !each.isSaved {
			h.unstored = append(h.unstored, each)
		}
		h.last, h.isReplaying = each, true
	}
	h.usesSaved = mayStartFromTheTop(rows)
	return h
}

// call counts a call with this input.
func (h *history) call(kind, name string, input []byte) callID {
	call := callID{Name: storedName(h.secret, name), Key: hashOf(h.secret, input)[:16]}
	call.Key = fmt.Sprintf("%s.%d", call.Key, h.count(byKey(kind, call)))
	return call
}

// callWithPlace does the same for a call whose input can differ between runs.
func (h *history) callWithPlace(kind, name string, input []byte) callID {
	call := h.call(kind, name, input)
	call.Place = h.count(byPlace(kind, call))
	return call
}

func (h *history) count(index rowIndex) int {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.counts[index]++
	return h.counts[index]
}

// take returns the next row of this kind for a call, or nil.
func (h *history) take(kind string, call callID) *row {
	if found := h.takeEqual(kind, call); found != nil {
		return found
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.use(h.atPlace(kind, call))
}

// takeEqual does the same, but only for an equal input.
func (h *history) takeEqual(kind string, call callID) *row {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.use(firstRow(h.index[byKey(kind, call)], h.isFree))
}

// takeAll returns the rows with which a call has begun, such as failed tries. Those behind its outcome belong to a later call.
func (h *history) takeAll(kind string, call callID, outcome *row) (rows []*row) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, each := range h.index[byKey(kind, call)] {
		if h.isFree(each) && (outcome == nil || each.Number < outcome.Number) {
			rows = append(rows, h.use(each))
		}
	}
	return rows
}

// hasRowAtPlace reports whether a call gets a row although its input has changed.
func (h *history) hasRowAtPlace(kind string, call callID) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.atPlace(kind, call) != nil
}

// atPlace: the caller holds the lock, as for isFree and use.
func (h *history) atPlace(kind string, call callID) *row {
	return firstRow(h.index[byPlace(kind, call)], func(each *row) bool { return !each.isUsed && !each.isSaved })
}

func (h *history) isFree(each *row) bool { return !each.isUsed && (h.usesSaved || !each.isSaved) }

func (h *history) use(found *row) *row {
	if found != nil {
		found.isUsed = true
		h.usesSaved = h.usesSaved && found.isSaved
		h.isReplaying = h.isReplaying && found != h.last
	}
	return found
}

func firstRow(rows []*row, matches func(*row) bool) *row {
	if position := slices.IndexFunc(rows, matches); position >= 0 {
		return rows[position]
	}
	return nil
}

// locked calls a function that reads or changes the fields of the history or of its rows.
func (h *history) locked(function func()) {
	h.mu.Lock()
	defer h.mu.Unlock()
	function()
}

func (h *history) currentFloor() int64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.floor
}

// floorForSnapshot returns the floor if the function saves now. The caller holds the lock, as for onSaved.
func (h *history) floorForSnapshot() int64 {
	for _, each := range slices.Backward(h.rows) {
		if each.isUsed && each.Number != 0 {
			return max(h.floor, each.Number)
		}
	}
	return h.floor
}

// onSaved: a run that starts with the new snapshot counts its calls from 1, so this run does too.
func (h *history) onSaved(floor int64) {
	h.floor = floor
	h.unstored = slices.DeleteFunc(h.unstored, func(each *row) bool { return each.isUsed })
	clear(h.counts)
}

// nextUnstored removes the oldest row from those that the broker does not have. It returns nil if there is none.
func (h *history) nextUnstored() (oldest *row) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if len(h.unstored) > 0 {
		oldest, h.unstored = h.unstored[0], h.unstored[1:]
	}
	return oldest
}

// unused returns the names of the rows of this kind that no call of this run has taken, and that no snapshot has replaced.
func (h *history) unused(kind string) (names []string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, each := range h.rows {
		if each.Kind == kind && !each.isUsed && !each.isSaved {
			names = append(names, each.Name)
		}
	}
	return names
}

// mayStartFromTheTop reports whether a call can belong to a saved row. If a newer row has the same name, the function is a loop,
// which skips those.
func mayStartFromTheTop(rows []*row) (hasNewer bool) {
	saved := map[callID]bool{}
	for _, each := range rows {
		if each.isSaved {
			saved[each.topic()] = true
		}
	}
	for _, each := range rows {
		if !each.isSaved && saved[each.topic()] {
			return false
		}
		hasNewer = hasNewer || !each.isSaved
	}
	return hasNewer && len(saved) > 0
}

// topic: all questions without a name have the same one, so their text counts too.
func (r *row) topic() callID {
	if r.Kind == kindAnswer && r.Place == 0 {
		return r.callID
	}
	return callID{Name: r.Name}
}

// unnamedQuestion returns the call for a question without a name. Equal questions get their answers in order, so it has no count.
func unnamedQuestion(secret string, question json.RawMessage) callID {
	return callID{Name: storedName(secret, "question"), Key: hashOf(secret, sortedJSON(question))[:16] + ".0"}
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
		return invalidRequest("%s needs a name: a text of 1 to %d bytes, and not %.60q", call, keyBytesMax, name)
	}
	return nil
}

// inputJSON returns bytes that are equal for equal values, also in another process. A value with files counts only as such.
func inputJSON(input any, name string) ([]byte, error) {
	value, err := valueWith(input, name)
	if errors.Is(err, errFileInValue) {
		return []byte(`"File"`), nil
	}
	return sortedJSON(value.Result), err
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
