package mq9

// The journal of a task: the events in the field `order` of its rows, and the calls that they describe. No IO.
//
// journal.go, matching.go and machine.go are the state machine that all clients share. docs/design/replay.md has its rules.

import (
	"slices"
	"strings"
)

const journalFormat = 2

// Kinds of events.
const (
	eventCall  = "call"  // the function has made a call
	eventRow   = "row"   // this row belongs to the call
	eventEnd   = "end"   // the call has an outcome, which its last row describes
	eventDrop  = "drop"  // the function has canceled the call, and has not received an outcome
	eventVoid  = "void"  // its error or cancellation has ended an attempt, so it runs again
	eventPatch = "patch" // the function has taken the new path at a patch marker
	eventMark  = "mark"  // the counter, and the version of the worker
)

// callTraits are what the journal stores of a call.
type callTraits struct {
	Kind string `json:"kind,omitempty"`
	callID
	Cause    int64  `json:"cause,omitempty"`    // names the last outcome that its branch has received
	Shape    string `json:"shape,omitempty"`    // a digest of the field names in the input
	Hint     string `json:"hint,omitempty"`     // a digest of what else tells it from equal calls
	LateMs   int64  `json:"late_ms,omitempty"`  // not 0: something other than an outcome has woken its branch, after this time
	Main     bool   `json:"main,omitempty"`     // the function itself makes it, and no branch
	Optional bool   `json:"optional,omitempty"` // a replay may skip it
}

// orderEvent has the fields of all kinds of events. One counter gives calls their ID, and outcomes their position.
type orderEvent struct {
	Is string `json:"is"`
	ID int64  `json:"id,omitempty"`
	callTraits
	After   int64  `json:"after,omitempty"` // the highest position that the function had received
	At      int64  `json:"at,omitempty"`
	Error   bool   `json:"error,omitempty"`
	Final   bool   `json:"final,omitempty"` // only a retry of the task repeats the call
	Last    *int64 `json:"last,omitempty"`
	Version string `json:"version,omitempty"`
}

// callRecord is what the journal knows of one call.
type callRecord struct {
	began          orderEvent
	ended, dropped *orderEvent
	rows           []*row
	isRequired     bool // later outcomes wait for this call
	isByName       bool // it is found by key and place alone
	isSaved        bool // the snapshot replaces it
	isClaimed      bool // by a call of this run
	isAfterVoid    bool // it has followed an error whose call runs again
}

func (r *callRecord) input() string {
	if r.began.Kind == kindResult {
		return r.began.Key
	}
	input, _, _ := strings.Cut(r.began.Key, ".")
	return input
}

func (r *callRecord) hasError() bool {
	return r != nil && r.dropped == nil && r.ended != nil && r.ended.Error
}

// lastRow returns nil if the call has none.
func (r *callRecord) lastRow() *row {
	if len(r.rows) == 0 {
		return nil
	}
	return r.rows[len(r.rows)-1]
}

type journal struct {
	records   []*callRecord
	patches   map[string]int64 // After of each
	last      int64            // of the counter
	lastSaved int64            // the same at the snapshot
	version   string
	isTimed   bool          // more than the outcomes has decided the order of calls
	unwritten []*orderEvent // for the next row

	retriedAt int64
	byID      map[int64]*callRecord
	openByKey map[unorderedCall]*callRecord
}

type unorderedCall struct {
	kind, name, key string
	isSaved         bool
}

var callOfRow = map[string]string{
	kindFailure: kindStep,
	kindWait:    kindSignal,
	kindStep:    kindStep,
	kindSleep:   kindSleep,
	kindSignal:  kindSignal,
	kindAnswer:  kindAnswer,
	kindSubtask: kindSubtask,
	kindResult:  kindResult,
	kindCleanup: kindCleanup,
}

// newJournal: the snapshot replaces the rows up to the number floor. retriedAt is the last row before the latest retry.
func newJournal(rows []*row, floor, retriedAt int64) *journal {
	j := &journal{
		patches:   map[string]int64{},
		retriedAt: retriedAt,
		byID:      map[int64]*callRecord{},
		openByKey: map[unorderedCall]*callRecord{},
	}
	for _, each := range rows {
		isSaved := each.Number <= floor
		if len(each.Order) == 0 && callOfRow[each.Kind] != "" {
			j.addUnordered(each, isSaved)
		}
		for _, event := range each.Order {
			j.add(event, each, isSaved)
		}
		if isSaved {
			j.lastSaved = j.last
		}
	}
	if len(rows) > 0 &&
		rows[len(rows)-1].Number != retriedAt { // a run after the retry has written them
		j.unwritten = nil
	}
	return j
}

func (j *journal) record(id int64) *callRecord {
	if j.byID[id] == nil {
		j.byID[id] = &callRecord{}
		j.records = append(j.records, j.byID[id])
	}
	return j.byID[id]
}

func (j *journal) add(event *orderEvent, in *row, isSaved bool) {
	switch record := j.byID[event.ID]; {
	case event.Is == eventCall:
		record = j.record(event.ID)
		record.began, record.isSaved, record.isRequired = *event, isSaved, !event.Optional &&
			!isSaved
		j.last = max(j.last, event.ID)
		j.isTimed = j.isTimed || event.LateMs != 0 && !event.Main
	case event.Is == eventPatch:
		j.patches[event.Name] = event.After
	case event.Is == eventMark && event.Last != nil:
		j.last, j.version = max(j.last, *event.Last), event.Version
	case record == nil: // a snapshot has freed the call
	case event.Is == eventRow:
		record.rows = append(record.rows, in)
	case event.Is == eventEnd:
		record.ended, j.last = event, max(j.last, event.At)
	case event.Is == eventDrop:
		record.dropped = event
	case event.Is == eventVoid && !event.Final:
		j.void(record)
	case event.Is == eventVoid && in.Number == j.retriedAt:
		j.void(record)
		j.unwritten = append(j.unwritten, &orderEvent{Is: eventVoid, ID: event.ID})
	}
}

// void: later calls may have depended on the error, for example for a semaphore. So no outcome waits for them.
func (j *journal) void(record *callRecord) {
	position := j.last + 1
	if record.dropped != nil {
		position = record.dropped.After
	} else if record.ended != nil {
		position = record.ended.At
	}
	for _, later := range slices.Backward(j.records) {
		if later == record {
			break
		}
		if later.began.After >= position {
			later.isRequired, later.isAfterVoid, j.isTimed = false, true, true
		}
	}
	if record.dropped = nil; record.hasError() {
		record.ended = nil
	}
}

// addUnordered adds a row of format 1. Its number serves as id and as position.
func (j *journal) addUnordered(in *row, isSaved bool) {
	identity := unorderedCall{callOfRow[in.Kind], in.Name, in.Key, isSaved}
	record := j.openByKey[identity]
	if record == nil {
		record = j.record(in.Number)
		traits := callTraits{Kind: identity.kind, callID: in.callID}
		record.began = orderEvent{
			Is:         eventCall,
			ID:         in.Number,
			callTraits: traits,
			After:      in.Number - 1,
		}
		record.isByName, record.isSaved, j.openByKey[identity] = true, isSaved, record
	}
	record.rows, j.last = append(record.rows, in), max(j.last, in.Number)
	isError := in.Error != ""
	if in.Kind == kindFailure {
		isError = in.Ref == lastTry
	}
	isOutcome := in.Kind != kindFailure && in.Kind != kindWait && in.Kind != kindSleep
	if isError {
		isOutcome = in.Number > j.retriedAt
	}
	if isOutcome {
		record.ended = &orderEvent{
			Is:    eventEnd,
			ID:    record.began.ID,
			At:    in.Number,
			Error: isError,
			Final: isError,
		}
		delete(j.openByKey, identity)
	}
}
