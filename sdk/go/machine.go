package mq9

// The state machine of one run: calls and outcomes in, "execute" and "deliver" out. No IO, no clock and no lock.
//
// sdk/conformance/vectors/replay.json has the scenarios of all clients.

import (
	"cmp"
	"slices"
)

const (
	firstStallMs = 1000 // for code outside steps that was quick in the first run
	nextStallMs  = 20   // the order is lost already
)

type machine struct {
	journal  *journal
	matcher  *matcher
	paused   *mismatch  // any method can set it. Then nothing is executed or delivered any more
	warnings []mismatch // the client takes them
	position int64      // the highest one that the function has received
	open     []*runCall // neither delivered nor dropped

	isStrict   bool // each warning pauses
	version    string
	events     []*orderEvent
	last       int64
	held       []*runCall // without a record
	unstarted  []*runCall // with a record, but without an outcome
	undropped  []*runCall // the first run has canceled them
	outcomes   []*runCall // by position
	calls      []*runCall // all, in their order
	errors     []seenError
	expected   []*callRecord
	lastAfter  int64
	hasStalled bool
	blind      map[recordKey]*runCall
	patches    map[string]bool
}

// seenError is an error or a cancellation that the function has seen.
type seenError struct {
	call        *runCall
	callsBefore int
}

func newMachine(journal *journal, isStrict bool, version string) *machine {
	m := &machine{
		journal:  journal,
		isStrict: isStrict,
		version:  version,
		events:   journal.unwritten,
		last:     journal.last,
		blind:    map[recordKey]*runCall{},
		patches:  map[string]bool{},
	}
	m.matcher = newMatcher(journal, m.pause)
	if version != journal.version {
		m.mark()
	}
	for _, record := range journal.records {
		m.lastAfter = max(m.lastAfter, record.began.After)
	}
	m.expected = filter(journal.records, func(record *callRecord) bool { return record.isRequired })
	slices.SortStableFunc(
		m.expected,
		func(one, other *callRecord) int { return cmp.Compare(one.began.After, other.began.After) },
	)
	return m
}

func (m *machine) pause(reason mismatch) { m.paused = orDefault(m.paused, &reason) }

func (m *machine) warn(difference mismatch) {
	if m.isStrict {
		m.pause(difference)
	} else {
		m.warnings = append(m.warnings, difference)
	}
}

func (m *machine) note(event orderEvent) *orderEvent {
	m.events = append(m.events, &event)
	return &event
}

// --- From the function ----------------------------------------------------------------------------------------------

func (m *machine) call(call *runCall) {
	m.matcher.count(call)
	m.open, m.held, m.calls = append(m.open, call), append(m.held, call), append(m.calls, call)
	m.claim(call, m.matcher.exact(call))
	if !call.Blind || call.Kind == kindSleep {
		return
	}
	if identity := m.matcher.identity(call); m.blind[identity] == nil {
		m.blind[identity] = call
	} else if call.LateMs != 0 && !call.Main {
		m.onTwins(m.blind[identity], call)
	}
}

func (m *machine) onTwins(first, second *runCall) {
	if record := first.record; record != nil && record.began.ID <= m.journal.last &&
		!record.isByName {
		m.pause(mismatch{code: mismatchAmbiguous, expected: record, actual: second})
	} else {
		m.warn(mismatch{code: mismatchAmbiguous, actual: second})
	}
}

// drop: the function leaves an open call without an outcome. lateMs is not 0 if no outcome has caused this.
func (m *machine) drop(call *runCall, lateMs int64) {
	for _, calls := range []*[]*runCall{&m.open, &m.held, &m.unstarted, &m.undropped, &m.outcomes} {
		*calls = without(*calls, call)
	}
	record := call.record
	if record == nil {
		return
	}
	if m.errors = append(m.errors, seenError{call, len(m.calls)}); record.dropped != nil {
		return
	}
	if record.isRequired && record.ended != nil && record.ended.At <= m.lastAfter {
		m.pause(mismatch{code: mismatchCanceled, expected: record, actual: call})
	}
	record.dropped = m.note(
		orderEvent{
			Is:         eventDrop,
			ID:         record.began.ID,
			After:      m.position,
			callTraits: callTraits{LateMs: lateMs},
		},
	)
}

// patched returns false if the task has passed this point without the marker.
func (m *machine) patched(name string) bool {
	if _, isDecided := m.patches[name]; !isDecided {
		_, isRecorded := m.journal.patches[name]
		if m.patches[name] = isRecorded || !m.isBehind(); m.patches[name] && !isRecorded {
			m.note(orderEvent{Is: eventPatch, After: m.position}).Name = name
		}
	}
	return m.patches[name]
}

// isBehind reports whether an earlier run has come further.
func (m *machine) isBehind() bool {
	if m.position > m.journal.last {
		return false
	}
	for _, record := range slices.Backward(m.journal.records) {
		isSkipped := record.isSaved && m.matcher.hasReadSnapshot
		if !record.isClaimed && !isSkipped && record.began.After >= m.position {
			return true
		}
	}
	return false
}

// ignoreOrder is for a framework that continues from its own checkpoint, and skips calls.
func (m *machine) ignoreOrder() {
	for _, record := range m.journal.records {
		if record.isRequired = false; !record.isClaimed && !record.isSaved {
			record.isByName, m.matcher.startsFromTop = true, false
		}
	}
	m.matcher.index()
}

// --- From the work of a call ----------------------------------------------------------------------------------------

// wrote: this row, which is the next one, belongs to the call.
func (m *machine) wrote(call *runCall, added *row) {
	call.record.rows = append(call.record.rows, added)
	m.note(orderEvent{Is: eventRow, ID: call.record.began.ID})
}

// end: a call has its outcome. This one and all later ones wait for stored.
func (m *machine) end(call *runCall, isError, isFinal bool) {
	m.last++
	call.record.ended = m.note(
		orderEvent{
			Is:    eventEnd,
			ID:    call.record.began.ID,
			At:    m.last,
			Error: isError,
			Final: isFinal,
		},
	)
	if call.isUnstored = true; call.record.dropped == nil {
		m.outcomes = append(m.outcomes, call)
	}
}

func (m *machine) stored(call *runCall) { call.isUnstored = false }

// takeEvents returns the field `order` of the next row. The client stores rows in the order of these calls.
func (m *machine) takeEvents() (events []*orderEvent) {
	events, m.events = m.events, nil
	return events
}

// --- Decisions ------------------------------------------------------------------------------------------------------

// toExecute returns the calls whose work begins now. Nothing begins before the journal is used up.
func (m *machine) toExecute() (calls []*runCall) {
	isReplaying := len(m.outcomes) > 0 && m.nextOutcome() <= m.journal.last
	if m.paused != nil || isReplaying || m.missing() != nil || len(m.undropped) > 0 {
		return nil
	}
	for _, call := range slices.Clone(m.held) {
		if !m.matcher.hasRivals(call) {
			m.begin(call)
		}
	}
	calls, m.unstarted = m.unstarted, nil
	return calls
}

// toDeliver returns the call that gets its outcome now, or nil. The function must have reacted to the previous one.
func (m *machine) toDeliver() *runCall {
	m.claimInSequence()
	call := firstOf(m.outcomes)
	if m.paused != nil || call == nil || call.isUnstored || m.isBlocked(m.nextOutcome()) {
		return nil
	}
	m.position = max(m.position, m.nextOutcome())
	m.outcomes, m.open, call.isDelivered = m.outcomes[1:], without(m.open, call), true
	if call.record.hasError() {
		m.errors = append(m.errors, seenError{call, len(m.calls)})
	}
	return call
}

func (m *machine) claimInSequence() {
	for _, call := range filter(m.held, func(call *runCall) bool { return call.Main }) {
		m.claim(call, m.matcher.inSequence(call))
	}
}

// patienceMs returns the silence after which the client calls stall, if there is nothing to execute or deliver. 0 means never.
func (m *machine) patienceMs() int64 {
	isStuck := len(m.held)+len(m.unstarted)+len(m.undropped) > 0 ||
		len(m.outcomes) > 0 && m.missing() != nil
	switch {
	case !isStuck:
		return 0
	case m.hasStalled:
		return nextStallMs + 2*m.lateMs()
	}
	return firstStallMs + 2*m.lateMs()
}

// lateMs returns how long the first run has needed for the calls and cancellations that are due.
func (m *machine) lateMs() (longest int64) {
	for _, call := range m.undropped {
		if dropped := call.record.dropped; dropped.After <= m.position {
			longest = max(longest, dropped.LateMs)
		}
	}
	for _, record := range m.expected {
		if record.began.After > m.position {
			break
		}
		if record.isRequired && !record.isClaimed {
			longest = max(longest, record.began.LateMs)
		}
	}
	return longest
}

// stall: the expected call does not come. hidden says whether a branch waits for a lock or a queue; nil if that is unknown.
func (m *machine) stall(hidden *bool) {
	m.hasStalled = true
	for name, after := range m.journal.patches {
		if _, isDecided := m.patches[name]; !isDecided && after == m.position {
			m.pause(
				mismatch{
					code:     mismatchPatch,
					expected: m.missing(),
					actual:   firstOf(m.held),
					detail:   name,
				},
			)
		}
	}
	position := m.nextOutcome()
	// Where timing counts, the other branches first get their outcomes, and claim their own records.
	isOthersTurn := position != 0 && m.journal.isTimed && m.isBlocked(position)
	if !isOthersTurn && m.claimSimilar(hidden) {
		return
	}
	hasSkipped := m.skipExpected(orDefault(position, m.last+1))
	for position == 0 && len(m.held) > 0 {
		m.matcher.onNew(m.held[0])
		m.begin(m.held[0])
	}
	if len(m.undropped) > 0 && !hasSkipped {
		m.pause(mismatch{code: mismatchCanceled, expected: m.undropped[0].record})
	}
}

// missing returns the first call that the function must still make, or nil.
func (m *machine) missing() *callRecord {
	for len(m.expected) > 0 && (m.expected[0].isClaimed || !m.expected[0].isRequired) {
		m.expected = m.expected[1:]
	}
	return firstOf(m.expected)
}

// nextOutcome returns its position, or 0.
func (m *machine) nextOutcome() int64 {
	if len(m.outcomes) == 0 {
		return 0
	}
	return m.outcomes[0].record.ended.At
}

// isBlocked reports whether a call or a cancellation that has preceded this outcome is missing.
func (m *machine) isBlocked(position int64) bool {
	if position <= m.journal.lastSaved {
		return false
	}
	lacksCall := m.missing() != nil && m.missing().began.After < position
	return lacksCall ||
		slices.ContainsFunc(
			m.undropped,
			func(call *runCall) bool { return call.record.dropped.After < position },
		)
}

func (m *machine) claimSimilar(hidden *bool) bool {
	held := slices.Clone(m.held)
	for _, call := range held {
		m.claim(call, m.matcher.sameInput(call, hidden))
	}
	if len(m.held) == len(held) {
		for _, call := range held {
			m.claim(call, m.matcher.similar(call, m.held, m.position, hidden))
		}
	}
	return len(m.held) < len(held)
}

func (m *machine) skipExpected(position int64) bool {
	first := m.missing()
	if first == nil || first.began.After >= position {
		return false
	}
	if len(m.held) > 0 {
		m.warn(mismatch{code: mismatchAdded, expected: first, actual: m.held[0]})
	} else {
		m.warn(mismatch{code: mismatchMissing, expected: first, actual: firstOf(m.open)})
	}
	for m.missing() != nil && m.missing().began.After < position {
		m.missing().isRequired = false
	}
	return true
}

// claim does nothing without a record.
func (m *machine) claim(call *runCall, record *callRecord) {
	if record == nil {
		return
	}
	if record.input() != call.Input && !call.Keyed {
		m.warn(mismatch{code: mismatchChanged, expected: record, actual: call})
		m.matcher.onChanged(record)
	}
	m.matcher.remove(record)
	call.record, m.held = record, without(m.held, call)
	switch {
	case record.dropped != nil && !record.isByName && !record.began.Optional:
		m.undropped = append(m.undropped, call)
	case record.ended != nil:
		byPosition := func(each *runCall, at int64) int { return cmp.Compare(each.record.ended.At, at) }
		index, _ := slices.BinarySearchFunc(m.outcomes, record.ended.At, byPosition)
		m.outcomes = slices.Insert(m.outcomes, index, call)
	default:
		record.dropped, m.unstarted = nil, append(m.unstarted, call)
	}
}

func (m *machine) begin(call *runCall) {
	m.matcher.makeUnique(call)
	m.last++
	began := m.note(
		orderEvent{Is: eventCall, ID: m.last, callTraits: call.callTraits, After: m.position},
	)
	call.record = &callRecord{began: *began, isClaimed: true}
	m.held, m.unstarted = without(m.held, call), append(m.unstarted, call)
}

// --- Snapshots, and the end of the function -------------------------------------------------------------------------

// mark: the next row has what must outlast the earlier ones.
func (m *machine) mark() {
	m.note(orderEvent{Is: eventMark, Last: Ptr(m.last), Version: m.version})
	for name, isNew := range m.patches {
		if isNew {
			m.note(orderEvent{Is: eventPatch}).Name = name
		}
	}
}

// saved continues like a run that starts from the snapshot, directly after the row of mark is made.
func (m *machine) saved() {
	// After an added step, a function that ignores its snapshot has not passed all recorded calls yet.
	ahead := filter(
		m.journal.records,
		func(record *callRecord) bool { return !record.isClaimed && !m.matcher.hasReadSnapshot },
	)
	for _, record := range ahead {
		record.isSaved, record.isRequired = true, false
	}
	m.journal = &journal{records: ahead, lastSaved: m.last}
	m.matcher = newMatcher(m.journal, m.pause)
	for name, isNew := range m.patches {
		if !isNew {
			delete(m.patches, name)
		}
	}
	m.expected, m.errors, m.calls = nil, nil, slices.Clone(m.open)
	clear(m.blind)
	for _, call := range m.open {
		if call.record != nil {
			m.matcher.reserve(call.record)
			began := m.note(call.record.began)
			began.After, began.Cause, began.Optional = 0, 0, true
		}
	}
}

// complete: the function has returned a result.
func (m *machine) complete() {
	for _, record := range m.matcher.passedOver {
		if !record.isClaimed && record.ended != nil {
			m.pause(mismatch{code: mismatchAmbiguous, expected: record})
		}
	}
	if missing := orDefault(
		m.missing(),
		firstOf(filter(m.journal.records, isLostReaction)),
	); missing != nil {
		m.warn(mismatch{code: mismatchMissing, expected: missing})
	}
}

// isLostReaction finds a step that only an error has caused, such as a refund, although the failed call has run again.
func isLostReaction(record *callRecord) bool {
	isLost := record.isAfterVoid && !record.isClaimed && !record.isSaved
	return isLost && record.began.Kind == kindStep && record.ended != nil && !record.began.Optional
}

// fail: the function has returned an error, which comes from the errors of causes. It returns the calls that run again.
func (m *machine) fail(causes []*runCall) (again []*runCall) {
	if m.missing() != nil {
		return nil
	}
	first := m.last + 1
	for _, seen := range m.errors {
		if m.isHandled(seen, causes) {
			continue
		}
		if again = append(again, seen.call); seen.call.record.hasError() {
			first = min(first, seen.call.record.ended.At)
		}
	}
	for _, seen := range m.errors { // an error cancels the other branches of its group. If it runs again, so do they
		if dropped := seen.call.record.dropped; dropped != nil && dropped.After >= first &&
			!slices.Contains(again, seen.call) {
			again = append(again, seen.call)
		}
	}
	again = append(
		again,
		filter(m.open, func(call *runCall) bool { return call.record.hasError() })...)
	for _, call := range again {
		m.note(
			orderEvent{
				Is:    eventVoid,
				ID:    call.record.began.ID,
				Final: call.record.hasError() && call.record.ended.Final,
			},
		)
	}
	return again
}

func (m *machine) isHandled(seen seenError, causes []*runCall) bool {
	later := m.calls[seen.callsBefore:]
	if len(causes) > 0 && !slices.Contains(causes, seen.call) {
		return len(later) > 0
	}
	return slices.ContainsFunc(later, func(each *runCall) bool {
		return (each.Joins || each.follows == seen.call) && (each.isDelivered || len(causes) == 0)
	})
}
