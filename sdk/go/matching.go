package mq9

// The four rules that decide which record belongs to a call. No IO.
//
//  1. equal: a call takes the record with its key, or with its name, arguments and cause.
//  2. byPosition: a call with other arguments takes the record at its position, if that is certain.
//  3. blocker: no call runs as a new one while an unclaimed record could be its own.
//  4. mismatch: otherwise the task pauses.
//
// Together they keep one invariant: a record goes only to the call that has made it, and that call
// never runs again. docs/design/replay.md#matching has the reasons, and the limits.

import (
	"math"
	"slices"
)

var kindsOfWaits = []string{kindSleep, kindSignal, kindAnswer, kindResult}

// stallKind says whether the function has made all calls that it can make without an outcome.
type stallKind int

const (
	noStall stallKind = iota
	stallFree
	stallQueued // a branch waits for a semaphore or a lock
)

type pair struct {
	call   *runCall
	record *callRecord
}

// matcher answers the questions of one run. Only its `on` methods change its state.
type matcher struct {
	index    *recordIndex
	lockstep *lockstep
	keys     callKeys
	// The replay has skipped records although no branch was queued, so the code has changed.
	hasAbandonedRecords bool

	journal        *journal
	highestClaimed map[recordKey]int64    // by kind, name and scope
	isStable       map[recordKey]bool     // by name: a call has had the recorded arguments
	hasVaried      map[[3]string]bool     // by kind, name and argument: a call has differed in it
	firstEqual     map[recordKey]*runCall // by identity and cause
	twins          map[recordKey]bool     // by identity and cause
	timed          map[recordKey]bool     // the same: one such call or record was out of lockstep
	scopeTwins     map[int64]*runCall     // by scope: its latest twin
	scopePositions map[int64]int64        // by scope: the highest one that its calls have received
	borrowers      map[recordKey]*runCall // by the identity of the record that each has taken
	doubtful       map[recordKey]*runCall // by identity: a twin may have waited behind a semaphore
	settledForks   map[int64]bool         // the causes whose branches have matched by position
	oldInputCounts map[recordKey]int      // by topic: the results from before a corrected input
	displaced      displacedRecords
	retries        *successfulRetries
	lastPhase      int64
}

func newMatcher(journal *journal) *matcher {
	m := &matcher{
		index:          newRecordIndex(journal),
		lockstep:       newLockstep(journal),
		keys:           callKeys{counts: map[recordKey]int{}, used: map[recordKey]bool{}},
		journal:        journal,
		highestClaimed: map[recordKey]int64{},
		isStable:       map[recordKey]bool{},
		hasVaried:      map[[3]string]bool{},
		firstEqual:     map[recordKey]*runCall{},
		twins:          map[recordKey]bool{},
		timed:          map[recordKey]bool{},
		scopeTwins:     map[int64]*runCall{},
		scopePositions: map[int64]int64{},
		borrowers:      map[recordKey]*runCall{},
		doubtful:       map[recordKey]*runCall{},
		settledForks:   map[int64]bool{},
		oldInputCounts: map[recordKey]int{},
		displaced:      displacedRecords{},
		retries:        newSuccessfulRetries(journal),
	}
	for _, record := range journal.records {
		if m.lastPhase = record.phase; !record.isSaved {
			m.keys.reserve(record)
		}
		if record.began.Timed {
			m.timed[recordedTwinKey(record)] = true
		}
		if record.began.Twin {
			m.twins[recordedTwinKey(record)] = true
		}
		if record.hasSucceeded() {
			m.onSucceeded(record)
		}
		if journal.hasResultForOldInput(record) {
			m.oldInputCounts[recordedTopic(record)]++
		}
	}
	return m
}

// --- Rule 1: equal -------------------------------------------------------------------------------

// equal returns the record with the key of a call, or with its name, arguments and cause.
func (m *matcher) equal(call *runCall) *callRecord {
	index := m.index
	if index.unclaimedCount == 0 {
		return nil
	}
	oldQuestion := index.equal.first(call.byKey().withText(call.Input + ".0")) // of release 0.6
	if byKey := orDefault(
		index.saved(call),
		orDefault(index.withKey(call), oldQuestion),
	); byKey != nil {
		return byKey
	}
	record := index.identical(call)
	if record == nil && call.inSequence() {
		record = index.identicalInSequence(call)
	}
	if record == nil || index.hasOlderForm(call, record) || m.isOfOtherGoroutine(call, record) {
		return nil
	}
	if m.mayBeOfBranch(call) {
		return nil
	}
	if call.inSequence() {
		return record
	}
	call.awaitsTwins = m.mayGetTwin(call, record)
	if call.awaitsTwins || m.isAmbiguous(call, record) {
		return nil
	}
	return record
}

// mayBeOfBranch reports whether a call of the function, without arguments, also fits an older
// record of a branch.
//
// In some clients, a branch that is alone counts as the function itself. So if a release has
// changed the cause of the call, the record of the branch and a later one fit equally well.
func (m *matcher) mayBeOfBranch(call *runCall) bool {
	if len(call.args()) > 0 || !call.Main || m.index.identical(call) != nil {
		return false
	}
	own := m.index.identicalInSequence(call)
	if own == nil {
		return false
	}
	oldest := orDefault(firstOf(m.index.withArguments(call, 1)), own)
	return oldest.began.ID < own.began.ID && !oldest.inSequence() && oldest.scope() == 0
}

// isOfOtherGoroutine reports whether the function itself makes the call and another goroutine has
// made the record, or the reverse.
//
// Both have the cause 0 until they receive an outcome. Without arguments their calls then look
// equal, and whichever came first would take the record.
func (m *matcher) isOfOtherGoroutine(call *runCall, record *callRecord) bool {
	isBare := len(call.args()) == 0 && call.Kind != kindSleep
	return isBare && call.Main != record.began.Main && !m.lockstep.holdsFor(call, record)
}

// isAmbiguous reports whether the call has twins, which are equal calls that do different work.
// Only lockstep tells them apart.
//
// It is enough that both runs have made all of them before lockstep ended, because later IO cannot
// change their order. If a further twin comes, usurper finds it.
func (m *matcher) isAmbiguous(call *runCall, record *callRecord) bool {
	key := m.twinKey(call)
	if !m.twins[key] || m.lockstep.holdsFor(call, record) {
		return false
	}
	hasTimedTwin := m.timed[key] || m.timed[recordedTwinKey(record)]
	return hasTimedTwin || record.cause != m.index.causeOf(call)
}

// isDelayedTwin reports whether a twin in a scope comes behind a call that a release has added to
// that scope.
//
// All calls in a scope have the scope as their cause, so its twins have only their order. If each
// of them waits for its own added call, the ends of those calls decide that order.
func (m *matcher) isDelayedTwin(call *runCall) bool {
	position := m.scopePositions[call.Scope]
	if position == 0 || !m.twins[m.twinKey(call)] {
		return false
	}
	record := m.index.identical(call)
	return record != nil && record.isSkipped && record.began.After < position
}

// mayGetTwin reports whether this record can have a twin that the journal does not mark, for
// example because the first run has ended before it. The call then waits for the stall. By that
// time, each branch has made its call.
func (m *matcher) mayGetTwin(call *runCall, record *callRecord) bool {
	isBare := call.Unseen != nil && len(call.args()) == 0
	isAtEnd := record.ended != nil && record.phase == m.lastPhase
	return isBare && call.Forked && (isAtEnd || call.isOrphan) && !m.lockstep.holdsFor(call, record)
}

// mayHaveLateTwin reports whether a twin can have begun after this record had ended. In the
// journal, it then looks like the next round of a loop that starts one goroutine after another.
func (m *matcher) mayHaveLateTwin(call *runCall, record *callRecord) bool {
	if !call.isOrphan || len(call.args()) > 0 || call.inSequence() {
		return false
	}
	successor := m.index.equal.first(record.identity().withNumber(record.began.ID))
	return successor != nil && successor.phase == record.phase
}

// equalWithCause returns, at a stall, the equal record that a call has not taken at once.
//
// It has waited for a twin, a release has renamed its function, or release 0.7 has recorded other
// captured arguments. A sleep is also equal with another duration.
func (m *matcher) equalWithCause(call *runCall, isQueued bool) *callRecord {
	records := m.index.withInputAndCause(call)
	record := firstOf(records)
	if record == nil || m.isAmbiguous(call, record) || !m.index.hasFunctionOf(call, record) {
		return nil
	}
	if m.index.hasOlderForm(call, record) || m.isOfOtherGoroutine(call, record) {
		return nil
	}
	if isQueued && m.mayHaveLateTwin(call, record) {
		return nil
	}
	if record.captured() == call.Captured {
		return record
	}
	isOld := record.began.Args == nil && (call.Captured == "" || record.captured() == "")
	canBeEqual := call.Kind == kindSleep || isOld
	isCertain := len(records) == 1 || m.lockstep.holdsFor(call, record)
	if canBeEqual && isCertain && !call.Shuffled {
		return record
	}
	return nil
}

// withFewerFields returns, at a stall, the record from before a release added fields to the Input.
func (m *matcher) withFewerFields(call *runCall) *callRecord {
	peers := m.index.peers(call)
	record := orDefault(peers.unclaimedSingledOut(call), firstOf(peers.remaining))
	if record == nil || record.began.Shape == call.Shape || len(record.began.args()) == 0 {
		return nil
	}
	for name, digest := range record.began.args() {
		if call.args()[name] != digest {
			return nil
		}
	}
	return record
}

// claimedInOrder returns the records that the order of the held calls can assign, whatever their
// cause.
//
// Equal calls start in their recorded order only if one outcome has caused all of them, and none is
// missing. If each branch waits for its own added step, those steps decide the order.
func (m *matcher) claimedInOrder(held []*runCall) map[*callRecord]bool {
	inOrder := map[*callRecord]bool{}
	for first, calls := range m.claimants(held) {
		causes := map[int64]bool{}
		for _, call := range calls {
			if call.Scope == 0 {
				causes[call.Cause] = true
			}
		}
		count := len(calls)
		records := m.index.withArguments(calls[0], count+1)
		lacksCall := len(records) > count && records[count].began.After == first.began.After
		if len(causes) > 1 || lacksCall {
			continue
		}
		for _, record := range records[:min(count, len(records))] {
			inOrder[record] = true
		}
	}
	return inOrder
}

// contested returns the held calls that compete with another one for a record, in any scope.
func (m *matcher) contested(held []*runCall) map[*runCall]bool {
	contested := map[*runCall]bool{}
	for _, calls := range m.claimants(held) {
		for _, call := range calls {
			contested[call] = len(calls) > 1
		}
	}
	return contested
}

// claimants groups the held calls by the first record that has their name and arguments.
func (m *matcher) claimants(held []*runCall) map[*callRecord][]*runCall {
	claimants := map[*callRecord][]*runCall{}
	for _, call := range held {
		if first := firstOf(m.index.withArguments(call, 1)); first != nil {
			claimants[first] = append(claimants[first], call)
		}
	}
	return claimants
}

// newestWaits returns, for each scope, the latest attempt that has begun a wait which is still
// open.
func (m *matcher) newestWaits(open []*runCall) map[int64]int64 {
	attempts := map[int64]int64{}
	for _, call := range open {
		if !slices.Contains(kindsOfWaits, call.Kind) || call.record == nil && !m.isNew(call) {
			continue
		}
		attempt := int64(math.MaxInt64)
		if call.record != nil && call.record.began.ID <= m.journal.last {
			attempt = call.record.attempt
		}
		attempts[call.Scope] = max(attempts[call.Scope], attempt)
	}
	return attempts
}

// equalElsewhere returns, at a stall, the record that differs only in its cause, scope or key.
//
// A release has changed the code around the call, or a pool has given its item to another worker.
// inOrder is the result of claimedInOrder, and waits that of newestWaits.
// isContested says that another waiting call competes for the same record.
func (m *matcher) equalElsewhere(
	call *runCall,
	inOrder map[*callRecord]bool,
	waits map[int64]int64,
	isQueued, isContested bool,
) *callRecord {
	records := m.index.withArguments(call, 2)
	record, hasSecond := firstOf(records), len(records) > 1
	if record == nil || m.isAmbiguous(call, record) || m.hasEqualTwin(record) ||
		m.mayBeOfBranch(call) {
		return nil
	}
	isDescribed := len(call.args()) > 0 && call.Kind != kindSleep
	if isDescribed && !(call.Unseen != nil && hasSecond) {
		return record
	}
	if m.ownerMayBeWaiting(call, record, waits) {
		return nil
	}

	// Without arguments, only the order can say that the record is not that of another branch.
	isInLockstep := m.lockstep.holdsFor(call, record)
	startsInOrder := call.Forked && !call.Shuffled && !record.isAfterVoid
	if startsInOrder && isInLockstep && inOrder[record] {
		if hasSecond && records[1].cause != record.cause {
			return nil
		}
		return record
	}
	ownerMayBeLate := call.Main && !record.inSequence() && !isInLockstep
	hasRival := isContested || hasSecond && overlap(record, records[1])
	if isQueued || ownerMayBeLate || hasRival {
		return nil
	}
	return record
}

// ownerMayBeWaiting reports whether a release may have put an open wait before the call that has
// made this record.
//
// A stall comes after the running steps, but not after waits, which can take days. Only a skip in
// lockstep shows a release: out of lockstep, unchanged code skips records too.
func (m *matcher) ownerMayBeWaiting(call *runCall, record *callRecord, waits map[int64]int64) bool {
	hasNewerWait := waits[record.scope()] > record.attempt
	return hasNewerWait && m.hasAbandonedRecords && m.lockstep.holdsFor(call, record)
}

// hasEqualTwin reports whether one of these twins has come unchanged. The others have then lost
// their order.
func (m *matcher) hasEqualTwin(record *callRecord) bool {
	key := recordedTwinKey(record)
	return m.twins[key] && m.firstEqual[key] != nil
}

// overlap reports whether the second call began before the first had ended.
func overlap(first, second *callRecord) bool {
	return first.ended == nil || second.began.After < first.ended.At
}

// --- Rule 2: position ----------------------------------------------------------------------------

// byPosition pairs calls that have no equal record with the records at their positions.
//
// The calls of a sequence take its records with their name in order. So do the calls that one
// outcome has caused in branches, but only if all of them fit. position is the highest one that the
// function has received.
func (m *matcher) byPosition(calls []*runCall, position int64, stall stallKind) (pairs []pair) {
	var keys []recordKey
	groups := map[recordKey][]*runCall{}
	for _, call := range filter(calls, func(call *runCall) bool { return !call.Exact }) {
		key := m.index.orderKey(call)
		if groups[key] = append(groups[key], call); len(groups[key]) == 1 {
			keys = append(keys, key)
		}
	}
	// In lockstep, the calls that one outcome causes are recorded together, or not at all.
	isCrowded := map[int64]bool{}
	for _, group := range groups {
		if len(m.index.nextInOrder(group[0], len(group))) < len(group) {
			isCrowded[group[0].Cause] = true
		}
	}
	for _, key := range keys {
		group := groups[key]
		found := m.groupByPosition(group, position, stall, isCrowded[group[0].Cause])
		pairs = append(pairs, found...)
	}
	return pairs
}

func (m *matcher) groupByPosition(
	calls []*runCall,
	position int64,
	stall stallKind,
	isCrowded bool,
) (pairs []pair) {
	for number, record := range m.index.nextInOrder(calls[0], len(calls)) {
		pairs = append(pairs, pair{calls[number], record})
	}
	isUnfit := func(each pair) bool { return !m.fits(each.call, each.record, stall, isCrowded) }
	allFit := len(pairs) > 0 && !slices.ContainsFunc(pairs, isUnfit)
	if allFit && !m.restsOnVarying(pairs) && !m.mayHaveShifted(calls, pairs, position) {
		return pairs
	}
	pairs = nil
	for _, call := range calls {
		if record := m.moved(call); record != nil {
			pairs = append(pairs, pair{call, record})
		}
	}
	return pairs
}

// restsOnVarying reports whether only arguments that differ in other pairs single out the record of
// a branch. They vary, so they can agree with a foreign record by chance.
func (m *matcher) restsOnVarying(pairs []pair) bool {
	if pairs[0].call.inSequence() {
		return false
	}
	peers, varying := m.index.peers(pairs[0].call), map[string]bool{}
	for _, each := range pairs {
		for _, name := range differingArguments(each.call, each.record) {
			varying[name] = true
		}
	}
	return slices.ContainsFunc(pairs, func(each pair) bool {
		return peers.isSingledOutOnlyBy(varying, each.call, each.record)
	})
}

// mayHaveShifted reports whether these calls can stand at the positions of others, which a release
// has removed.
//
// An argument that varies can single out a foreign record by chance. If the arguments of a call
// single out two records, its position chooses between them only if no call is missing.
func (m *matcher) mayHaveShifted(calls []*runCall, pairs []pair, position int64) bool {
	leftOver := firstOf(m.index.nextInOrder(calls[0], len(calls)+1)[len(pairs):])
	if leftOver == nil || leftOver.began.After > position || leftOver.isAfterVoid {
		return false
	}
	peers := m.index.peers(calls[0])
	for _, each := range pairs {
		for _, other := range peers.singledOut(each.call) {
			if other != each.record && peers.unclaimed[other] {
				return true
			}
		}
	}
	return false
}

func (m *matcher) fits(call *runCall, record *callRecord, stall stallKind, isCrowded bool) bool {
	if call.Optional { // an adapter gives each call its own name
		return true
	}
	peers := m.index.peers(call)
	isConfirmed := slices.Contains(peers.singledOut(call), record)
	isRefuted := !isConfirmed && peers.unclaimedSingledOut(call) != nil
	if isRefuted || m.index.hasOlderForm(call, record) || !m.hasCertainOrder(call, record) {
		return false
	}
	if m.mayBeCorrectedItem(call, record, peers) {
		return false
	}
	if call.inSequence() {
		if m.mayBeOfBranch(call) {
			return false
		}
		isPassed := record.began.ID < call.passed
		return !isPassed && (isConfirmed || !m.mayFollowOldError(record))
	}
	if isConfirmed {
		return !m.mayShareByChance(call, record)
	}
	if m.mayBeOvertaken(call, record) && m.mayBeNewItem(call, record) {
		return false
	}
	mayBeOfSibling := isCrowded && call.Forked && peers.isAlone(record)
	return !mayBeOfSibling && m.fitsInBranch(call, record, stall)
}

// mayShareByChance reports whether a new item can have come before the owner, and share a value
// with its record.
func (m *matcher) mayShareByChance(call *runCall, record *callRecord) bool {
	isOwnerLate := call.Forked && record.isSkipped || m.mayBeOvertaken(call, record)
	return isOwnerLate && m.isStable[call.by("name")] && m.mayBeNewItem(call, record)
}

func (m *matcher) hasCertainOrder(call *runCall, record *callRecord) bool {
	switch {
	case call.Shuffled:
		return false
	case call.Kind == kindAnswer && !m.lockstep.hasKeptOrder(record):
		return false // once the order is lost, an answer belongs only to the identical question
	case call.inSequence():
		isChanged := len(differingArguments(call, record)) > 0
		return !isChanged || !call.mayNameWinner && !m.lockstep.mayHaveOtherWinner(call, record)
	}
	return m.lockstep.holdsFor(call, record)
}

// mayBeCorrectedItem reports whether a corrected input can have put another item at the position of
// this record.
func (m *matcher) mayBeCorrectedItem(call *runCall, record *callRecord, peers *peers) bool {
	if !m.journal.hasResultForOldInput(record) {
		return false
	}
	hasSeveralItems := m.oldInputCounts[topicOf(call)] > 1
	return hasSeveralItems && peers.differsInItem(call, record)
}

// mayFollowOldError reports whether a finished call may belong to the path that an error has taken
// before a retry.
func (m *matcher) mayFollowOldError(record *callRecord) bool {
	// A clean-up directly after the retried call is on both paths, and can get its result.
	cause := m.journal.byID[record.cause]
	if record.began.Kind == kindCleanup && cause != nil && cause.wasVoided {
		return false
	}
	return record.isAfterVoid && m.retries.hasEndedBeforeRetry(record)
}

// mayBeOvertaken reports whether a retry can have let this branch start before the owner of the
// record.
//
// The void error may have started that owner, as a fallback or by freeing a semaphore.
func (m *matcher) mayBeOvertaken(call *runCall, record *callRecord) bool {
	if !call.Forked || !record.isAfterVoid {
		return false
	}
	cause := m.journal.byID[record.cause]
	return cause == nil || cause.ended == nil || cause.ended.At != record.began.After
}

// mayBeNewItem reports whether the call differs in an argument that nothing shows to be a token.
//
// A token has differed in an earlier call with this name. Or several records have its value,
// and no such call was equal.
func (m *matcher) mayBeNewItem(call *runCall, record *callRecord) bool {
	peers := m.index.peers(call)
	return slices.ContainsFunc(differingArguments(call, record), func(name string) bool {
		mayBeSharedToken := !m.isStable[call.by("name")] && peers.isShared(record, name)
		return !mayBeSharedToken && !m.hasVaried[[3]string{call.Kind, call.Name, name}]
	})
}

// fitsInBranch reports whether the position counts although no single argument confirms it.
//
// Branches can start in the order of a map, and a semaphore then admits other items than in the
// first run. Nothing but the arguments shows this.
func (m *matcher) fitsInBranch(call *runCall, record *callRecord, stall stallKind) bool {
	if !m.index.hasFunctionOf(call, record) {
		return false
	}
	lacksCaptured := call.Captured == "" || record.captured() == ""
	if record.input() == call.Input && (lacksCaptured || call.Kind == kindSleep) {
		return true // no argument contradicts the position
	}
	peers, isStable := m.index.peers(call), m.isStable[call.by("name")]
	if len(peers.records) > 1 && !peers.hasParametersOf(call, record) {
		return false
	}
	if !peers.isAlone(record) {
		isNamedSubtask := call.Kind == kindSubtask && stall == stallFree && !isStable
		return isNamedSubtask || peers.agreesInItem(call, record)
	}
	if isStable && peers.differsInItem(call, record) {
		return false
	}

	if !call.Forked || m.settledForks[record.cause] {
		return true
	}

	// The owner of the record can still be on its way, or wait for a lock that has admitted only
	// one branch. A stall excludes the first, and records of other branches the second.
	return stall == stallFree || stall == stallQueued && m.index.hasSiblings(record)
}

// moved returns the record of a call in a branch that a retry has moved to another position.
func (m *matcher) moved(call *runCall) *callRecord {
	if call.inSequence() || call.Keyed {
		return nil
	}
	record := m.index.peers(call).unclaimedSingledOut(call)
	if record == nil || !record.isAfterVoid || m.mayBeNewItem(call, record) {
		return nil
	}
	if !m.hasCertainOrder(call, record) {
		return nil
	}
	return record
}

// --- Rule 3: the gate ----------------------------------------------------------------------------

// blocker returns an unclaimed record that could belong to the call, or nil if the call is new.
func (m *matcher) blocker(call *runCall) *callRecord {
	index := m.index
	if call.Optional || index.unclaimedCount == 0 {
		return nil
	}
	if index.hasName(call) {
		for _, peers := range index.rivalsByName(call) {
			if len(peers.unclaimed) > 0 && !m.isOtherCall(call, peers) {
				return m.nearest(call, peers)
			}
		}
	}
	if index.hasFunction(call) {
		for _, peers := range index.rivalsByFunction(call) {
			if len(peers.unclaimed) == 0 || peers.differsFromUnclaimed(call) {
				continue
			}
			record := m.nearest(call, peers)
			if index.mayBeRenamed(call, record) && !m.isOtherPath(call, peers) {
				return record
			}
		}
	}
	return m.abandonedInOtherScope(call)
}

// abandonedInOtherScope returns a skipped record whose call a release may have moved.
//
// Two scopes or keys normally tell calls apart. But renaming a fan-out changes the scope of each
// item, and all of them would run again.
func (m *matcher) abandonedInOtherScope(call *runCall) *callRecord {
	if !m.hasAbandonedRecords || call.Kind != kindStep && call.Kind != kindSubtask {
		return nil
	}
	for _, peers := range m.index.rivalsInAnyScope(call) {
		if peers.firmCount > 0 && !peers.differsFromUnclaimed(call) {
			return m.nearest(call, peers)
		}
	}
	return nil
}

// isOtherCall has the exceptions of the gate. Each needs a reason why these records are unclaimed.
func (m *matcher) isOtherCall(call *runCall, peers *peers) bool {
	if call.Kind == kindAnswer && call.Exact {
		// A release can reword a question. If that happens again, its text varies in each run.
		// A named approval that the task may have acted on needs a decision instead.
		isUsedApproval := call.Placed && firstOf(peers.remaining).ended != nil
		return len(peers.unclaimed) == 1 && !isUsedApproval
	}

	if m.isOtherPath(call, peers) {
		return true
	}

	// Another item. Its arguments prove this only if they are known to be the same in each run.
	hasRecordedCause := peers.unclaimedCauses[m.index.causeOf(call)] > 0
	repeatsBranch := hasRecordedCause && !call.Forked // it has made another call here
	isBehindLimiter := m.lockstep.hasLimiter && !call.inSequence() && !repeatsBranch
	isAfterAll := lastOf(peers.remaining).began.ID < call.passed
	hasPassedAll := isAfterAll && (call.inSequence() || !repeatsBranch)
	isReordered := call.Shuffled && !m.mayCorrectUnclaimed(call, peers)
	hasOtherOrder := isBehindLimiter || hasPassedAll || isReordered
	isStable := m.isStable[call.by("name")] || call.isOtherItem
	isOtherItem := hasOtherOrder && isStable && peers.differsFromUnclaimed(call)
	if isOtherItem && !m.mayOwnOvertaken(call, peers) {
		return true
	}

	// Another branch, which continues after its retry, or sleeps while it holds the semaphore.
	isOtherBranch := isBehindLimiter && !hasRecordedCause && peers.unclaimedSingledOut(call) == nil
	return isOtherBranch && (peers.firmCount == 0 || call.Kind == kindSleep)
}

// isOtherPath reports whether these records are fallbacks that a retry can omit, and the call is
// another one.
//
// They have no outcomes, but a call that can be their owner must keep its idempotency key. They are
// in sequences, so their owners have a position, whatever their causes are.
func (m *matcher) isOtherPath(call *runCall, peers *peers) bool {
	if peers.fallbackCount < len(peers.unclaimed) {
		return false
	}
	hasPosition := len(m.index.nextInOrder(call, 1)) > 0
	if hasPosition || peers.unclaimedSingledOut(call) != nil {
		return false
	}
	first := peers.remaining[0]
	return first.began.Work != call.Work || len(differingArguments(call, first)) > 0
}

// mayOwnOvertaken reports whether only a retry, and no other item, keeps the call from the record
// at its position.
func (m *matcher) mayOwnOvertaken(call *runCall, peers *peers) bool {
	record := firstOf(m.index.nextInOrder(call, 1))
	if record == nil || !peers.unclaimed[record] {
		return false
	}
	return m.mayBeOvertaken(call, record) && !peers.differsInItem(call, record)
}

// mayCorrectUnclaimed reports whether the call can be a finished one with a corrected input. The
// client only assumes the order of a map, and a correction explains the same call.
func (m *matcher) mayCorrectUnclaimed(call *runCall, peers *peers) bool {
	if m.oldInputCounts[topicOf(call)] == 0 {
		return false
	}
	return slices.ContainsFunc(peers.remaining, func(record *callRecord) bool {
		return peers.unclaimed[record] && m.journal.hasResultForOldInput(record)
	})
}

// nearest returns the record that a pause shows, and that an operator's decision concerns.
func (m *matcher) nearest(call *runCall, peers *peers) *callRecord {
	if record := peers.unclaimedSingledOut(call); record != nil {
		return record
	}
	if inOrder := firstOf(m.index.nextInOrder(call, 1)); peers.unclaimed[inOrder] {
		return inOrder
	}
	return peers.remaining[0]
}

// isNew reports whether a call can begin without a stall, because no rule can give it a record.
func (m *matcher) isNew(call *runCall) bool {
	index := m.index
	if index.unclaimedCount == 0 {
		return true
	}
	mayBeEqual := index.hasName(call) &&
		(index.withInputAndCause(call) != nil || index.withArguments(call, 1) != nil)
	return index.atPlace(call) == nil && !mayBeEqual && m.blocker(call) == nil
}

// --- Rule 4: otherwise pause ---------------------------------------------------------------------

// mismatch describes why the call can neither take the record nor run.
func (p pair) mismatch() mismatch {
	code := mismatchAmbiguous
	switch {
	case p.record.began.Name != p.call.Name:
		code = mismatchRenamed
	case p.call.Shuffled:
		code = mismatchShuffled
	case len(differingArguments(p.call, p.record)) > 0:
		code = mismatchChanged
	}
	return decidable(code, p.call, p.record)
}

// usurper returns an earlier call that has taken the record of this one, which has no equal record.
func (m *matcher) usurper(call *runCall) *runCall {
	if call.Kind == kindSleep {
		return nil
	}
	key := m.twinKey(call)
	if borrower := orDefault(m.borrowers[call.identity()], m.borrowers[key]); borrower != nil {
		return borrower
	}
	if doubtful := m.doubtful[call.identity()]; doubtful != nil && call.mayBeLateTwin {
		return doubtful
	}
	first := m.firstEqual[key]
	if first == nil || first.record == nil || !call.Twin {
		return nil
	}
	isReplayed := first.record.began.ID <= m.journal.last && !first.record.isByName
	if isReplayed && !m.lockstep.holdsFor(call, first.record) {
		return first
	}
	return nil
}

// worseBorrower returns a call whose record fits this one better, and better than its own next
// record.
func (m *matcher) worseBorrower(call *runCall) *runCall {
	found := m.displaced.closerTo(call)
	if found == nil || !found.record.isClaimed {
		return nil
	}
	own := firstOf(m.index.nextInOrder(call, 1))
	distance := len(differingArguments(call, found.record))
	if own != nil && len(differingArguments(call, own)) <= distance {
		return nil
	}
	return found.call
}

// retiredForAnother returns a record that fits this call better than the one that has run in its
// place.
func (m *matcher) retiredForAnother(call *runCall) *callRecord {
	found := m.displaced.closerTo(call)
	if found == nil || found.record.isClaimed {
		return nil
	}
	return found.record
}

// misplacedTwin returns a twin that may have the wrong record, because this call does not come.
//
// The missing call is another twin, or has preceded the twins of its scope, and so may have decided
// their order.
func (m *matcher) misplacedTwin(skipped *callRecord) *runCall {
	key := recordedTwinKey(skipped)
	if first := m.firstEqual[key]; m.twins[key] && first != nil && first.record != nil {
		return first
	}
	twin := m.scopeTwins[skipped.scope()]
	if twin == nil || twin.record == nil || skipped.ended == nil {
		return nil
	}
	if skipped.ended.At <= twin.record.began.After {
		return twin
	}
	return nil
}

// --- Events --------------------------------------------------------------------------------------

func (m *matcher) onCall(call *runCall) {
	m.keys.assign(call)
	if m.isDelayedTwin(call) {
		m.lockstep.leave()
	}
	m.lockstep.onCall(call)
	call.passed = m.highestClaimed[topicOf(call)]
	if call.Timed {
		m.timed[m.twinKey(call)] = true
	}
	hasOneOrder := call.inSequence() && !call.isOrderAssumed
	if call.Unseen == nil || hasOneOrder || call.Keyed || call.Optional {
		return
	}
	key := m.twinKey(call)
	m.firstEqual[key] = orDefault(m.firstEqual[key], call)
	if call.Twin = m.firstEqual[key].Unseen != call.Unseen; call.Twin {
		m.twins[key] = true
	}
	if call.Twin && call.Scope != 0 {
		m.scopeTwins[call.Scope] = call
	}
	if m.twins[key] { // several goroutines share the scope, so it has no order
		call.Ordered = false
	}
}

// onDelivered notes that a call has received the outcome at this position.
func (m *matcher) onDelivered(call *runCall, position int64) {
	if call.Scope != 0 {
		m.scopePositions[call.Scope] = max(m.scopePositions[call.Scope], position)
	}
}

// topicOf returns what the calls have in common that can take each other's records.
func topicOf(call *runCall) recordKey {
	return call.by("name").withForm(callForm{scope: call.Scope})
}

func recordedTopic(record *callRecord) recordKey {
	return record.began.by("name").withForm(callForm{scope: record.scope()})
}

func (m *matcher) twinKey(call *runCall) recordKey {
	return call.identity().withNumber(m.index.causeOf(call))
}

func recordedTwinKey(record *callRecord) recordKey {
	return record.identity().withNumber(record.cause)
}

func (m *matcher) onClaimed(call *runCall, record *callRecord) {
	m.index.claim(record)
	if topic := topicOf(call); !record.isRetired {
		m.highestClaimed[topic] = max(m.highestClaimed[topic], record.began.ID)
	}
	identity := record.identity()
	isEqual := identity == call.identity()
	if call.Forked && !isEqual {
		m.settledForks[record.cause] = true
	}
	var differing []string
	if !isEqual {
		differing = differingArguments(call, record)
	}
	for _, name := range differing {
		m.hasVaried[[3]string{call.Kind, call.Name, name}] = true
	}
	if len(call.args()) > 0 && len(differing) == 0 {
		m.isStable[call.by("name")] = true
	}

	// If the call that fits this record better comes later, the task must pause.
	if replaced := m.journal.byID[record.began.Replaces]; replaced != nil {
		m.displaced.add(call, replaced)
	}
	if record.isByName || record.isKeyed() || record.isSaved {
		return
	}
	lacksCaptured := record.input() == call.Input && record.captured() == ""
	hasOnlyCause := len(call.args()) == 0 && !call.inSequence()
	if !isEqual && (record.began.Work != call.Work || !lacksCaptured) {
		m.borrowers[identity] = call
		m.displaced.add(call, record)
	} else if hasOnlyCause && record.cause != m.index.causeOf(call) {
		m.borrowers[identity.withNumber(record.cause)] = call
	}
}

// onReplaced notes that an operator has let a call run in place of a record.
func (m *matcher) onReplaced(call *runCall, record *callRecord) {
	m.index.retire(record)
	m.lockstep.onDiverged()
	m.displaced.add(call, record)
}

// onSucceeded notes a result. If the call had failed before, no run enters its handler again.
func (m *matcher) onSucceeded(record *callRecord) {
	for _, handler := range record.handlers {
		if !handler.isClaimed {
			m.index.retire(handler)
		}
	}
	m.retries.onSucceeded(record)
}

// onHiddenBranch notes that a goroutine behind a semaphore can be a twin of this call. The journal
// excludes this only if the first run has left the phase of the record.
func (m *matcher) onHiddenBranch(call *runCall) {
	record := m.index.identical(call)
	if record != nil && record.ended != nil && record.phase == m.lastPhase {
		m.twins[m.twinKey(call)] = true
	}
}

// onSavedAgain counts calls like a run that starts from the snapshot.
func (m *matcher) onSavedAgain() {
	clear(m.keys.counts)
	clear(m.firstEqual)
}
