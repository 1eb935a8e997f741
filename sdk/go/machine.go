package mq9

// The state machine of one run: calls and outcomes in, "execute" and "deliver" out. No IO, no clock
// and no lock. All clients share it, and sdk/conformance/vectors/replay.json has its scenarios.
//
// A call is held until it has a record. It takes an equal one at once, one at its position when the
// function has settled, and any other only at a stall. Or it passes the gate, and gets a new one.
//
//	run_call.go, journal.go       the calls of this run, and those of earlier runs
//	matching.go                   the four rules
//	index.go, peers.go, lockstep.go   what the rules ask
//	decisions.go                  what an operator has decided about a pause
//	void_errors.go                which errors run again in the next attempt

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
	unplaced   []*runCall // held, and their position is not tried yet
	unstarted  []*runCall // with a record, but without an outcome
	undropped  []*runCall // the first run has canceled them
	outcomes   []*runCall // by position
	calls      []*runCall // all, in their order
	callCount  int        // also of those before a snapshot
	errors     []seenError
	expected   []*callRecord
	lastAfter  int64
	hasStalled bool
	patches    map[string]bool
	decisions  decisions

	// By topic: the calls that were dropped while they were held.
	canceled map[recordKey][]*runCall

	firstReplacedID int64 // of the records in whose place an operator has let a call run

	// The finished records whose equal calls were canceled while they were held.
	withheld []*callRecord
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
		matcher:  newMatcher(journal),
		patches:  map[string]bool{},
		canceled: map[recordKey][]*runCall{},
	}
	m.decisions, m.firstReplacedID = newDecisions(journal.repairs), journal.last+1
	if version != journal.version {
		m.mark()
	}
	for _, record := range journal.records {
		m.lastAfter = max(m.lastAfter, record.began.After)
		if replaced := record.began.Replaces; replaced != 0 {
			m.firstReplacedID = min(m.firstReplacedID, replaced)
		}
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
	} else if m.paused == nil {
		m.warnings = append(m.warnings, difference)
	}
}

func (m *machine) note(event orderEvent) *orderEvent {
	m.events = append(m.events, &event)
	return &event
}

// --- From the function ----------------------------------------------------------------------------------------------

func (m *machine) call(call *runCall) {
	m.callCount++
	call.number = m.callCount
	m.matcher.onCall(call)
	m.open, m.held, m.calls = append(m.open, call), append(m.held, call), append(m.calls, call)
	if record := m.matcher.equal(call); record != nil {
		m.takeEqual(call, record)
		return
	}
	m.checkNotTaken(m.matcher.usurper(call))
	if m.takeDisplaced(call) {
		return
	}
	if m.matcher.index.unclaimedCount > 0 {
		m.unplaced = append(m.unplaced, call)
	}
	if call.Twin && call.Timed && len(call.args()) == 0 && len(m.journal.records) == 0 {
		m.warn(mismatch{code: mismatchAmbiguous, actual: call}) // a replay of this run would pause
	}
}

// onTiming ends lockstep, because the scheduler can decide the order of calls.
func (m *machine) onTiming() { m.matcher.lockstep.leave() }

// drop: the function leaves an open call without an outcome. lateMs is not 0 if no outcome has caused this.
func (m *machine) drop(call *runCall, lateMs int64) {
	for _, calls := range []*[]*runCall{&m.open, &m.held, &m.unstarted, &m.undropped, &m.outcomes} {
		*calls = without(*calls, call)
	}
	m.unplaced = without(m.unplaced, call)
	record := call.record
	if record == nil {
		equal := m.matcher.index.identical(call)
		if equal != nil && equal.ended != nil && equal.dropped == nil {
			m.withheld = append(m.withheld, equal)
		}
		if !call.Keyed {
			m.rememberCanceled(call)
		}
		return
	}
	if m.errors = append(m.errors, seenError{call, len(m.calls)}); record.dropped != nil {
		return
	}
	recurs := record.repeatsVoidDrop(m.position, m.journal.last)
	if record.isRequired && record.ended != nil && record.ended.At <= m.lastAfter && !recurs {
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

// checkWithheld pauses if the function goes on without an outcome that this replay has withheld.
//
// The wait for a twin has let a timeout win, whose fallback would follow a finished step.
// The cancellation alone is no reason to pause: an error of a sibling causes one too.
func (m *machine) checkWithheld() {
	for _, record := range m.withheld {
		if record.isRequired && !record.isClaimed {
			m.pause(mismatch{code: mismatchCanceled, expected: record})
		}
	}
}

// rememberCanceled keeps the canceled calls of a topic in the order in which they were made.
func (m *machine) rememberCanceled(call *runCall) {
	calls := m.canceled[topicOf(call)]
	byNumber := func(one, other *runCall) int { return cmp.Compare(one.number, other.number) }
	index, _ := slices.BinarySearchFunc(calls, call, byNumber)
	m.canceled[topicOf(call)] = slices.Insert(calls, index, call)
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
		isSkipped := record.isSaved && m.matcher.index.hasReadSnapshot
		if !record.isClaimed && !isSkipped && record.began.After >= m.position {
			return true
		}
	}
	return false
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
	if !isError {
		m.matcher.onSucceeded(call.record)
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
		awaitsPosition := slices.Contains(m.unplaced, call) && m.matcher.index.hasName(call)
		if !awaitsPosition && m.matcher.isNew(call) {
			m.begin(call, nil)
		}
	}
	if m.paused != nil { // one of these calls can own a displaced record
		return nil
	}
	calls, m.unstarted = m.unstarted, nil
	return calls
}

// toDeliver returns the call that gets its outcome now, or nil. The function must have reacted to the previous one.
func (m *machine) toDeliver() *runCall {
	m.takePositions()
	call := firstOf(m.outcomes)
	if m.paused != nil || call == nil || call.isUnstored || m.isBlocked(m.nextOutcome()) {
		return nil
	}
	m.position = max(m.position, m.nextOutcome())
	m.matcher.onDelivered(call, m.nextOutcome())
	m.outcomes, m.open, call.isDelivered = m.outcomes[1:], without(m.open, call), true
	if call.record.hasError() {
		m.errors = append(m.errors, seenError{call, len(m.calls)})
	}
	return call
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

// stall takes the least doubtful way forward when the expected call does not come, or pauses.
// isQueued says that a goroutine may wait for a semaphore or a lock.
func (m *machine) stall(isQueued bool) {
	m.hasStalled, m.unplaced = true, nil
	m.matcher.lockstep.hasLimiter = m.matcher.lockstep.hasLimiter || isQueued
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
	if m.takeAtStall(position, isQueued) {
		return
	}
	hasSkipped := m.skipExpected(orDefault(position, m.last+1), isQueued)
	// The skip can have made a record a blocker, about which an operator has decided.
	if position == 0 && !m.obeyDecisions(isQueued) {
		m.passGate(isQueued)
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

// --- Matching ------------------------------------------------------------------------------------

func (m *machine) takePositions() {
	calls := m.unplaced
	m.unplaced = nil
	for _, call := range calls {
		if call.Main {
			m.take(call, m.matcher.index.atPlace(call))
		}
	}
	stillHeld := filter(calls, func(call *runCall) bool { return call.record == nil })
	m.takePairs(m.matcher.byPosition(stillHeld, m.position, noStall))
}

func (m *machine) awaitsTwins() bool {
	return slices.ContainsFunc(m.held, func(call *runCall) bool { return call.awaitsTwins })
}

// onSettled gives the calls that wait for twins their records, unless a twin has come. It saves
// them the time until the stall. isQueued is that of stall. isLocked says that a goroutine
// visibly waits for a semaphore or a lock.
func (m *machine) onSettled(isQueued, isLocked bool) {
	for _, call := range filter(m.held, func(call *runCall) bool { return call.awaitsTwins }) {
		if call.awaitsTwins = false; isLocked {
			m.matcher.onHiddenBranch(call)
		}
		if m.take(call, m.matcher.equalWithCause(call, isQueued)); call.record != nil && isQueued {
			m.matcher.doubtful[call.identity()] = call
		}
	}
}

// takeAtStall gives records to held calls, by the first rule that finds any. It reports whether
// one has.
func (m *machine) takeAtStall(position int64, isQueued bool) bool {
	matcher, stall := m.matcher, stallFree
	if isQueued {
		stall = stallQueued
	}
	withCause := func(call *runCall) *callRecord { return matcher.equalWithCause(call, isQueued) }
	hasTaken := m.takeEach(withCause) ||
		m.takeEach(matcher.index.atPlace) ||
		m.takePairs(matcher.byPosition(m.held, m.position, stall)) ||
		m.obeyDecisions(isQueued) ||
		m.takeEach(matcher.withFewerFields)
	if hasTaken {
		return true
	}

	// Out of lockstep, the other branches first get their outcomes, and claim their own records.
	if position != 0 && m.isBlocked(position) && matcher.lockstep.isTimed {
		return false
	}
	contested := matcher.contested(m.held)
	inOrder, waits := matcher.claimedInOrder(m.held), matcher.newestWaits(m.open)
	return m.takeEach(func(call *runCall) *callRecord {
		return matcher.equalElsewhere(call, inOrder, waits, isQueued, contested[call])
	})
}

func (m *machine) takeEach(find func(*runCall) *callRecord) bool {
	count := len(m.held)
	for _, call := range slices.Clone(m.held) {
		m.take(call, find(call))
	}
	return len(m.held) < count
}

func (m *machine) takePairs(pairs []pair) bool {
	count := len(m.held)
	for _, each := range pairs {
		m.take(each.call, each.record)
	}
	return len(m.held) < count
}

func (m *machine) takeEqual(call *runCall, record *callRecord) {
	if call.Unseen != nil && !call.Keyed && m.decisions.find(call, record, true) == decisionRun {
		m.runInstead(call, record)
	} else {
		m.claim(call, record)
	}
}

// take gives a call a record that is not equal in everything, unless that is nil or claimed.
func (m *machine) take(call *runCall, record *callRecord) {
	if record == nil || record.isClaimed {
		return
	}
	decision := m.decisions.find(call, record, true)
	if decision == decisionRun {
		m.runInstead(call, record)
		return
	}
	hasOtherInput := record.input() != call.Input && !(call.Keyed && record.isKeyed())
	if hasOtherInput && decision != decisionAccept && len(differingArguments(call, record)) > 0 {
		m.warn(decidable(mismatchChanged, call, record))
	}
	m.claim(call, record)
}

// takeDisplaced pauses for a call that can own a displaced record. It reports whether the call has
// got that record.
//
// `run` has said that another call does not own the record, and not that nobody does. A call is
// checked again before it begins, because a sibling can displace its record meanwhile.
func (m *machine) takeDisplaced(call *runCall) bool {
	m.checkNotTaken(m.matcher.worseBorrower(call))
	record := m.matcher.retiredForAnother(call)
	if record == nil {
		return false
	}
	decision := m.decisions.find(call, record, true)
	switch decision {
	case "":
		m.pause(pair{call, record}.mismatch())
	case decisionAccept:
		m.claim(call, record)
	}
	return decision == decisionAccept
}

// checkNotTaken pauses for a call with a foreign record, unless an operator has accepted that.
func (m *machine) checkNotTaken(usurper *runCall) {
	if usurper != nil && m.decisions.find(usurper, usurper.record, true) != decisionAccept {
		m.pause(decidable(mismatchTaken, usurper, usurper.record))
	}
}

// obeyDecisions applies what an operator has decided about the calls that would pause the task.
func (m *machine) obeyDecisions(isQueued bool) bool {
	if len(m.decisions) == 0 {
		return false
	}
	count := len(m.held)
	for _, call := range slices.Clone(m.held) {
		record := m.matcher.blocker(call)
		if record == nil {
			continue
		}
		switch m.decisions.find(call, record, m.isOnlyClaimant(call, record, isQueued)) {
		case decisionAccept:
			m.claim(call, record)
		case decisionRun:
			m.runInstead(call, record)
		}
	}
	return len(m.held) < count
}

// isOnlyClaimant reports whether nothing suggests that the blocker of a call belongs to a queued
// branch.
func (m *machine) isOnlyClaimant(call *runCall, record *callRecord, isQueued bool) bool {
	isSingledOut := slices.Contains(m.matcher.index.peers(call).singledOut(call), record)
	return call.inSequence() || isSingledOut || !isQueued
}

// wouldOvertake reports whether a skip would pass over the outcome of this call, which a release
// has changed. Later outcomes would then win the races that this call has won in the first run.
// The record of a renamed step could also go to a later call that still has the old name.
func (m *machine) wouldOvertake(blocked pair, position int64, isQueued bool) bool {
	call, record := blocked.call, blocked.record
	if record.ended == nil || record.isAfterVoid || record.began.After >= position {
		return false
	}
	isOnlyClaimant := m.isOnlyClaimant(call, record, isQueued)
	if record.began.Name != call.Name {
		// Out of lockstep, a semaphore can have admitted another item with a name of its own.
		return isOnlyClaimant || m.matcher.lockstep.holdsFor(call, record)
	}
	return isOnlyClaimant && len(differingArguments(call, record)) > 0
}

// skipExpected stops waiting for the calls before this position. Their records stay available.
func (m *machine) skipExpected(position int64, isQueued bool) bool {
	first := m.missing()
	if first == nil || first.began.After >= position {
		return false
	}
	m.checkWithheld()
	blocked := m.blocked()
	overtakes := slices.ContainsFunc(blocked, func(each pair) bool {
		return m.wouldOvertake(each, position, isQueued)
	})
	if len(blocked) > 0 && (m.isStrict || overtakes) {
		m.pause(blocked[0].mismatch()) // an operator can decide this one
	}
	switch {
	case first.began.After >= m.firstReplacedID:
		// A call that has run in place of a record cannot give its outcome in the recorded order.
	case len(m.held) > 0:
		m.warn(mismatch{code: mismatchAdded, expected: first, actual: m.held[0]})
	default:
		m.warn(mismatch{code: mismatchMissing, expected: first, actual: firstOf(m.open)})
	}
	m.matcher.lockstep.onDiverged()
	m.matcher.hasAbandonedRecords = m.matcher.hasAbandonedRecords || !isQueued
	if isQueued && !first.began.Main {
		m.matcher.lockstep.onReordered()
	}
	for m.missing() != nil && m.missing().began.After < position {
		m.checkNotTaken(m.matcher.misplacedTwin(m.missing()))
		m.missing().isSkipped = true
		m.missing().isRequired = false
	}
	return true
}

// blocked returns the held calls that an unclaimed record blocks, each with that record.
func (m *machine) blocked() (pairs []pair) {
	for _, call := range m.held {
		if record := m.matcher.blocker(call); record != nil {
			pairs = append(pairs, pair{call, record})
		}
	}
	return pairs
}

// passGate begins the new calls when no outcome is left to deliver, or pauses.
//
// The owner of a blocking record may wait for a step that holds a semaphore, or runs again. Then
// the other calls go first, and the task pauses only if that does not help.
func (m *machine) passGate(isQueued bool) {
	blocked := m.blocked()
	if blocked == nil || isQueued || blocked[0].record.isAfterVoid {
		for _, call := range slices.Clone(m.held) {
			if m.matcher.blocker(call) == nil {
				m.begin(call, nil)
			}
		}
		if blocked == nil || len(m.unstarted) > 0 || slices.ContainsFunc(m.open, isRunningStep) {
			return
		}
	}
	m.pause(blocked[0].mismatch())
}

// isRunningStep is false for the decision of a form, which waits for other calls.
func isRunningStep(call *runCall) bool {
	record := call.record
	isRunning := record != nil && record.ended == nil && record.dropped == nil
	return isRunning && call.Kind == kindStep && !call.isDecision
}

func (m *machine) claim(call *runCall, record *callRecord) {
	m.matcher.onClaimed(call, record)
	m.release(call, record)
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

func (m *machine) runInstead(call *runCall, record *callRecord) {
	if m.takeDisplaced(call) {
		return
	}
	m.matcher.onReplaced(call, record)
	m.firstReplacedID = min(m.firstReplacedID, record.began.ID)
	m.begin(call, record)
}

// begin gives a new call its record. replaced is nil unless an operator has decided this.
func (m *machine) begin(call *runCall, replaced *callRecord) {
	if replaced == nil && m.takeDisplaced(call) {
		return
	}
	if m.paused != nil { // the row of a step that still runs must not store this call
		return
	}
	m.recordCanceledBefore(call)
	began := m.announce(call)
	if replaced != nil {
		began.Replaces, began.Repair = replaced.began.ID, tokenFor(call, replaced)
	}
	m.release(call, &callRecord{began: *began, isClaimed: true})
	m.unstarted = append(m.unstarted, call)
}

// recordCanceledBefore gives records to the earlier calls with this name that were dropped without
// one.
//
// A replay makes them again, and they would take the record of this call. Their own records are
// optional, because no stored outcome has depended on them.
func (m *machine) recordCanceledBefore(call *runCall) {
	topic := topicOf(call)
	for len(m.canceled[topic]) > 0 && m.canceled[topic][0].number < call.number {
		earlier := m.canceled[topic][0]
		m.canceled[topic] = m.canceled[topic][1:]
		if m.matcher.isNew(earlier) {
			m.announce(earlier).Optional = true
		}
	}
}

// announce adds the event of a new call to the next row.
func (m *machine) announce(call *runCall) *orderEvent {
	m.matcher.keys.makeUnique(call)
	m.last++
	began := orderEvent{Is: eventCall, ID: m.last, callTraits: call.callTraits, After: m.position}
	began.Args = orDefault(call.Args, &arguments{})
	began.Timed = call.Timed || m.matcher.lockstep.isTimed && !call.Main
	if call.Scope == 0 {
		began.Hint, began.Captured = call.Captured, ""
	}
	if call.Handles && call.follows != nil {
		began.Handles = call.follows.record.began.ID
	}
	return m.note(began)
}

func (m *machine) release(call *runCall, record *callRecord) {
	call.record, m.held, m.unplaced = record, without(m.held, call), without(m.unplaced, call)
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
		func(record *callRecord) bool {
			return !record.isClaimed && !m.matcher.index.hasReadSnapshot
		},
	)
	for _, record := range ahead {
		record.isSaved, record.isRequired, record.cause = true, false, 0
	}
	m.journal = &journal{records: ahead, lastSaved: m.last}
	m.matcher = newMatcher(m.journal)
	for name, isNew := range m.patches {
		if !isNew {
			delete(m.patches, name)
		}
	}
	clear(m.canceled)
	m.expected, m.errors, m.calls = nil, nil, slices.Clone(m.open)
	for _, call := range m.open {
		if call.record != nil {
			m.matcher.keys.reserve(call.record)
			began := m.note(call.record.began)
			began.After, began.Cause, began.Optional = 0, 0, true
		}
	}
}

// complete: the function has returned a result.
func (m *machine) complete() {
	m.checkWithheld()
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

// fail voids the errors that have ended this attempt, and returns the calls that run again.
//
// The error of the function comes from those of causes. With defers, the function itself has
// returned a RetryLater, and named has the causes that it repeats. void_errors.go has the rules.
func (m *machine) fail(causes, named []*runCall, defers bool) (again []*runCall) {
	if m.missing() != nil { // the function has failed before it had replayed the whole journal
		return nil
	}
	void := unhandledFailures(m.errors, m.calls, callSet(causes), defers)
	if defers {
		void = append(void, deferredFailures(m.errors, named)...)
	}
	void = append(void, canceledSiblings(m.errors, void)...)
	unreceived := filter(m.open, func(call *runCall) bool { return call.record.hasError() })

	isListed := map[*runCall]bool{}
	for _, call := range append(void, unreceived...) {
		if !isListed[call] {
			isListed[call], again = true, append(again, call)
			isFinal := call.record.hasError() && call.record.ended.Final
			m.note(orderEvent{Is: eventVoid, ID: call.record.began.ID, Final: isFinal})
		}
	}
	return again
}
