package mq9

// The journal of a task: the events in the field `order` of its rows, and the calls that they describe. No IO.
//
// It is a part of the state machine that all clients share: see machine.go.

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

// callTraits are what the journal stores of a call. docs/design/replay.md#matching has the terms.
type callTraits struct {
	Kind string `json:"kind,omitempty"`
	callID

	// What the call is given. Everything is a digest.
	Args     *arguments `json:"args,omitempty"`     // nil in a record of release 0.7
	Captured string     `json:"captured,omitempty"` // what its input lacks: the end of a sleep
	Work     string     `json:"work,omitempty"`     // the name of a step's function
	Shape    string     `json:"shape,omitempty"`    // the field names in the input
	Child    string     `json:"child,omitempty"`    // begins the key of a subtask without a name

	// Where the call comes from.
	Cause   int64 `json:"cause,omitempty"`   // the last outcome that its branch has received
	Scope   int64 `json:"scope,omitempty"`   // identifies the Branch around it
	Main    bool  `json:"main,omitempty"`    // the goroutine of the function makes it
	Ordered bool  `json:"ordered,omitempty"` // the goroutine that owns the scope makes it
	LateMs  int64 `json:"late_ms,omitempty"` // the time since the previous outcome
	Timed   bool  `json:"timed,omitempty"`   // it was made out of lockstep
	Twin    bool  `json:"twin,omitempty"`    // an earlier call is equal, but does other work

	Optional bool `json:"optional,omitempty"` // a replay may skip it
}

// arguments has a digest for each argument, by its name.
type arguments map[string]string

func (c *callTraits) args() arguments {
	if c.Args == nil {
		return nil
	}
	return *c.Args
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

	Hint     string `json:"hint,omitempty"`     // Captured of a call without a scope
	Handles  int64  `json:"handles,omitempty"`  // the call in whose error handler it was made
	Replaces int64  `json:"replaces,omitempty"` // the record in whose place an operator let it run
	Repair   string `json:"repair,omitempty"`   // the token of that decision
}

// callRecord is what the journal knows of one call.
type callRecord struct {
	began          orderEvent
	ended, dropped *orderEvent
	rows           []*row
	isRequired     bool // later outcomes wait for this call
	isByName       bool // it is found by key and place alone
	isSaved        bool // the snapshot replaces it
	isCarried      bool // it has begun before the snapshot, and was open at the Save
	isClaimed      bool // by a call of this run
	isSkipped      bool // a stall has stopped waiting for its call
	isAfterVoid    bool // it has followed an error whose call runs again
	wasVoided      bool // it has failed, and has run again or will
	isRetired      bool // only an equal call can claim it, and it holds up no other
	isSuperseded   bool // an equal record replaces it, so no call can claim it

	handlers []*callRecord // made in the handler of its error
	cause    int64         // that of began, or 0 if the snapshot replaces that outcome
	phase    int64         // see lockstep.go
	attempt  int64         // that has stored the call
	voidedAt int64         // the first position after its latest void

	voidedDrop *orderEvent // the cancellation that its latest void has taken back
	voidedEnd  *orderEvent // the outcome that it had at its latest void
}

// repeatsVoidDrop reports whether a cancellation repeats a void one, after which no run has come
// further. A retry keeps the expiry of a timeout, which then cancels the same calls again.
func (r *callRecord) repeatsVoidDrop(position, last int64) bool {
	return r.voidedDrop != nil && r.voidedDrop.After == position && last < r.voidedAt
}

func (r *callRecord) isKeyed() bool { return r.began.Key == r.input() }

func (r *callRecord) captured() string { return orDefault(r.began.Captured, r.began.Hint) }

func (r *callRecord) scope() int64 {
	if r.hasScopeAsCause() {
		return r.began.Cause
	}
	return r.began.Scope
}

func (r *callRecord) inSequence() bool {
	return r.began.Main || r.began.Ordered || r.hasScopeAsCause()
}

// hasScopeAsCause is true for some records of release 0.7. A real cause precedes its call.
func (r *callRecord) hasScopeAsCause() bool {
	return r.began.Args == nil && r.began.Cause > r.began.ID
}

func (r *callRecord) hasSucceeded() bool {
	return r.dropped == nil && r.ended != nil && !r.ended.Error
}

// mayBeFailedFallback reports whether this step of a sequence has followed a void error, and is
// void itself.
func (r *callRecord) mayBeFailedFallback() bool {
	isStepOfSequence := r.began.Kind == kindStep && r.inSequence()
	return isStepOfSequence && r.isAfterVoid && r.wasVoided && r.ended == nil
}

// input returns the key without its count. That of a result names its subtask.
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
	repairs   []*row
	unwritten []*orderEvent // for the next row

	retriedAt   int64
	correctedAt int64
	lastMain    *callRecord
	// The latest void has covered the records up to this id that follow this position.
	voidedID, voidedPosition int64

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

// newJournal: the snapshot replaces the rows up to the number floor. retriedAt is the last row
// before the latest retry, and correctedAt that before the latest corrected input.
func newJournal(rows []*row, floor, retriedAt, correctedAt int64) *journal {
	j := &journal{
		patches:     map[string]int64{},
		retriedAt:   retriedAt,
		correctedAt: correctedAt,
		byID:        map[int64]*callRecord{},
		openByKey:   map[unorderedCall]*callRecord{},
	}
	j.repairs = filter(rows, isRepair)
	rows = filter(rows, func(each *row) bool { return !isRepair(each) })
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
	for _, record := range j.records {
		record.cause = j.causeAfterSnapshot(record.began.Cause)
	}
	return j
}

// restoreErrorsBeforeCleanup undoes the pending voids before the last OnAbort, for the replay of a
// clean-up. That replay executes no step, so it would stop at a void one, and miss the compensation.
func (j *journal) restoreErrorsBeforeCleanup() {
	var last *callRecord
	for _, record := range j.records {
		if record.began.Kind == kindCleanup {
			last = record
		}
	}
	if last == nil || !last.isAfterVoid {
		return
	}
	for _, record := range j.records {
		isPending := record.began.Kind == kindStep && record.ended == nil && record.dropped == nil
		isInTheWay := record.began.ID < last.began.ID && last.began.ID < record.voidedAt
		if isPending && isInTheWay && record.voidedEnd != nil && !record.voidedEnd.Final {
			record.ended = record.voidedEnd
		}
	}
}

func isRepair(stored *row) bool { return stored.Kind == kindRepair }

// hasResultForOldInput reports whether the call has succeeded before the input of its task was
// corrected.
func (j *journal) hasResultForOldInput(record *callRecord) bool {
	last := record.lastRow()
	return record.hasSucceeded() && last != nil && last.Number <= j.correctedAt
}

// causeAfterSnapshot returns 0 for an outcome that a run from the snapshot does not receive.
func (j *journal) causeAfterSnapshot(cause int64) int64 {
	if cause > j.lastSaved {
		return cause
	}
	return 0
}

// addCall adds a call. One that stays open across a snapshot has a second event.
func (j *journal) addCall(began *orderEvent, in *row, isSaved bool) {
	isNew := j.byID[began.ID] == nil
	record := j.record(began.ID)
	record.began, record.isSaved = *began, isSaved
	record.isCarried = !isSaved && began.ID <= j.lastSaved
	record.isRequired = !began.Optional && !isSaved
	j.last = max(j.last, began.ID)
	if !isNew {
		return
	}
	record.attempt = in.Attempt
	j.assignPhase(record)
	if handled := j.byID[began.Handles]; handled != nil {
		handled.handlers = append(handled.handlers, record)
	}
	if replaced := j.byID[began.Replaces]; replaced != nil {
		replaced.isRetired, replaced.isRequired = true, false
		replaced.isSuperseded = replaced.began.Name == began.Name &&
			replaced.began.Cause == began.Cause &&
			replaced.input() == record.input() &&
			replaced.captured() == record.captured()
	}
}

// assignPhase begins a phase at a call of the function itself, unless it continues a fan-out.
func (j *journal) assignPhase(record *callRecord) {
	began, previous := &record.began, j.lastMain
	if previous != nil {
		record.phase = previous.phase
	}
	if !began.Main {
		return
	}
	continuesFanOut := previous != nil && previous.began.by("") == began.by("") &&
		(previous.began.Cause == began.Cause || began.Kind == kindSubtask)
	if !continuesFanOut {
		record.phase = began.ID
	}
	j.lastMain = record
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
		j.addCall(event, in, isSaved)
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
	// A fan-out can void thousands of errors at once, so no record is visited twice.
	var coveredID int64
	if position >= j.voidedPosition {
		coveredID = j.voidedID
	}
	for _, later := range slices.Backward(j.records) {
		if later == record || later.began.ID <= coveredID {
			break
		}
		if later.began.After >= position {
			later.isRequired, later.isAfterVoid = false, true
		}
	}
	j.voidedID, j.voidedPosition = lastOf(j.records).began.ID, position
	record.wasVoided, record.voidedAt = true, j.last+1
	record.voidedDrop, record.voidedEnd = record.dropped, record.ended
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
