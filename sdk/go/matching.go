package mq9

// Decides which recorded call a call of this run is. No IO.

import (
	"fmt"
	"slices"
)

// How a replay can differ from the journal.
const (
	mismatchAdded     = "added"
	mismatchMissing   = "missing"
	mismatchChanged   = "changed"
	mismatchAmbiguous = "ambiguous"
	mismatchTaken     = "taken"
	mismatchCanceled  = "canceled"
	mismatchPatch     = "patch"
	mismatchType      = "type"
	mismatchRaised    = "raised"
)

// runCall is a call of this run, as the client describes it.
type runCall struct {
	callTraits
	Input  string // a digest, which includes the branch scope
	Blind  bool   // nothing but its name describes it
	Exact  bool   // with another input, it is another call
	Keyed  bool   // Input is an explicit key, and the cause does not count
	Joins  bool   // its branch has waited for other branches, and may have seen their errors
	Placed bool   // it gets a Place: its number among the calls with this name

	follows     *runCall // whose outcome its branch has received last
	record      *callRecord
	isUnstored  bool // its outcome
	isDelivered bool
}

func (c *runCall) mayChange() bool { return !c.Exact && !c.Keyed }

// mismatch is a difference between the replay and the journal.
type mismatch struct {
	code     string
	expected *callRecord
	actual   *runCall
	detail   string
}

// recordKey names a list of records with one kind and name.
type recordKey struct {
	by, kind, name, text, hint string
	number                     int64
}

func (c *callTraits) by(by, text string, number int64) recordKey {
	return recordKey{by: by, kind: c.Kind, name: c.Name, text: text, number: number}
}

func (c *callTraits) byName() recordKey              { return c.by("name", "", 0) }
func (c *callTraits) byKey() recordKey               { return c.by("key", c.Key, 0) }
func (c *callTraits) byPlace() recordKey             { return c.by("place", "", int64(c.Place)) }
func (c *callTraits) byInput(input string) recordKey { return c.by("input", input, 0) }

func (k recordKey) withHint(hint string) recordKey {
	k.by, k.hint = "hint", hint
	return k
}

// matcher has the recorded calls that no call of this run has claimed.
type matcher struct {
	hasReadSnapshot bool
	passedOver      []*callRecord // a call like each of them has run as a new one

	journal       *journal
	pause         func(mismatch)
	free          map[recordKey][]*callRecord // claimed ones leave when they are first
	counts        map[recordKey]int
	used          map[recordKey]bool        // keys and places
	sizes         map[recordKey]int         // of the records with each kind and name
	guessed       map[recordKey]*callRecord // by what their own call would look like
	startsFromTop bool
}

func newMatcher(journal *journal, pause func(mismatch)) *matcher {
	m := &matcher{
		journal:       journal,
		pause:         pause,
		counts:        map[recordKey]int{},
		used:          map[recordKey]bool{},
		sizes:         map[recordKey]int{},
		guessed:       map[recordKey]*callRecord{},
		startsFromTop: mayStartFromTop(journal.records),
	}
	m.index()
	for _, record := range journal.records {
		if !record.isSaved {
			m.sizes[record.began.byName()]++
			m.reserve(record)
		}
	}
	return m
}

// --- Keys -----------------------------------------------------------------------------------------------------------

// count gives a call its key and its place.
func (m *matcher) count(call *runCall) {
	if call.Key = call.Input; !call.Keyed {
		call.Key = m.nextKey(call)
	}
	if call.Placed {
		call.Place = m.next(call.byName())
	}
}

// makeUnique: a new call must not get the idempotency key of a recorded one.
func (m *matcher) makeUnique(call *runCall) {
	for !call.Keyed && m.used[call.byKey()] {
		call.Key = m.nextKey(call)
	}
	for call.Placed && m.used[call.byPlace()] {
		call.Place = m.next(call.byName())
	}
}

func (m *matcher) reserve(record *callRecord) {
	m.used[record.began.byKey()], m.used[record.began.byPlace()] = true, true
}

func (m *matcher) nextKey(call *runCall) string {
	return fmt.Sprintf("%s.%d", call.Input, m.next(call.byInput(call.Input)))
}

func (m *matcher) next(key recordKey) int {
	m.counts[key]++
	return m.counts[key]
}

// --- The index ------------------------------------------------------------------------------------------------------

func (m *matcher) identity(call *runCall) recordKey {
	return call.by("cause", call.Input, m.cause(call.Cause))
}

func (m *matcher) identityOf(record *callRecord) recordKey {
	return record.began.by("cause", record.input(), m.cause(record.began.Cause))
}

// cause: a run that starts from the snapshot has not received the outcomes before it.
func (m *matcher) cause(cause int64) int64 {
	if cause > m.journal.lastSaved {
		return cause
	}
	return 0
}

func (m *matcher) keysOf(record *callRecord) []recordKey {
	began, input := &record.began, record.input()
	isByKey := record.isByName || began.Key == input
	switch {
	case record.isSaved:
		return []recordKey{began.by("saved", input, 0), began.by("saved cause", input, began.Cause)}
	case isByKey && began.Place != 0:
		return []recordKey{began.byKey(), began.byPlace()}
	case isByKey:
		return []recordKey{began.byKey()}
	}
	identity := m.identityOf(record)
	return []recordKey{
		identity,
		identity.withHint(began.Hint),
		began.byInput(input),
		began.byName(),
	}
}

func (m *matcher) index() {
	m.free = map[recordKey][]*callRecord{}
	for _, record := range m.journal.records {
		for _, key := range m.keysOf(record) {
			m.free[key] = append(m.free[key], record)
		}
	}
}

func (m *matcher) remove(record *callRecord) {
	record.isClaimed, m.startsFromTop = true, m.startsFromTop && record.isSaved
}

func (m *matcher) all(key recordKey) []*callRecord {
	return filter(m.free[key], func(record *callRecord) bool { return !record.isClaimed })
}

// first returns the oldest record of the first key that has one, or nil.
func (m *matcher) first(keys ...recordKey) *callRecord {
	for _, key := range keys {
		for len(m.free[key]) > 0 {
			if record := m.free[key][0]; !record.isClaimed {
				return record
			}
			m.free[key] = m.free[key][1:]
		}
	}
	return nil
}

// --- Matches --------------------------------------------------------------------------------------------------------

// exact returns the record that belongs to a call without doubt. It pauses if another call has taken it.
func (m *matcher) exact(call *runCall) (record *callRecord) {
	identity := m.identity(call)
	if m.startsFromTop || !m.hasReadSnapshot {
		record = m.first(
			call.by("saved cause", call.Input, call.Cause),
			call.by("saved", call.Input, 0),
		)
	}
	record = orDefault(
		record,
		m.first(call.byKey(), call.by("key", call.Input+".0", 0), identity.withHint(call.Hint)),
	)
	if record == nil && (call.Main || !m.journal.isTimed) {
		record = m.first(identity)
	}
	taken := orDefault(m.guessed[identity.withHint(call.Hint)], m.guessed[call.byInput(call.Input)])
	if record == nil && taken != nil {
		m.pause(mismatch{code: mismatchTaken, expected: taken, actual: call})
	}
	return record
}

// hasRivals reports whether similar could find a record.
func (m *matcher) hasRivals(call *runCall) bool {
	return m.first(call.byPlace(), call.byInput(call.Input)) != nil ||
		call.mayChange() && m.first(call.byName()) != nil
}

// sameInput returns a record that differs only in its cause or its hint. hidden: see machine.stall.
func (m *matcher) sameInput(call *runCall, hidden *bool) *callRecord {
	equal := m.all(call.byInput(call.Input))
	records := filter(
		equal,
		func(record *callRecord) bool { return record.began.Hint == call.Hint },
	)
	switch {
	case len(equal) == 0, isTrue(hidden) && m.journal.isTimed && (call.Blind || len(records) == 0):
		return nil
	case len(records) > 0 && !call.Blind:
		return records[0]
	case len(records) == 0:
		records = equal
	}
	if record := m.first(m.identity(call)); record != nil {
		return m.guess(record)
	}
	if len(records) > 1 && call.Kind != kindSleep && areConcurrent(records[0], records[1]) {
		m.pause(mismatch{code: mismatchAmbiguous, expected: records[0], actual: call})
	}
	return m.guess(records[0])
}

func (m *matcher) guess(record *callRecord) *callRecord {
	if record.began.Kind != kindSleep {
		m.guessed[m.identityOf(record).withHint(record.began.Hint)] = record
	}
	return record
}

// inSequence is for a call of the function itself, whose calls have one order.
func (m *matcher) inSequence(call *runCall) *callRecord {
	record := m.first(call.byInput(call.Input))
	if record == nil && call.mayChange() {
		record = m.first(call.byName())
	}
	if record != nil && record.began.Main {
		return record
	}
	return m.first(call.byPlace())
}

// similar returns the only record that a call with a changed input can be. It pauses if there are several.
func (m *matcher) similar(
	call *runCall,
	held []*runCall,
	position int64,
	hidden *bool,
) *callRecord {
	if record := m.first(call.byPlace()); record != nil || !call.mayChange() {
		return record
	}
	cause := m.cause(call.Cause)
	due := filter(
		m.all(call.byName()),
		func(each *callRecord) bool { return each.began.After <= position && each.input() != call.Input },
	)
	records := filter(
		due,
		func(each *callRecord) bool { return m.cause(each.began.Cause) == cause },
	)
	peers := filter(held, func(each *runCall) bool {
		return each.byName() == call.byName() && (len(records) == 0 || m.cause(each.Cause) == cause)
	})
	if len(records) == 0 {
		records = due
	}
	if len(records) == 0 || m.isOtherItem(call, records, hidden) {
		return nil
	}
	keepsOrder := call.Kind != kindStep && !m.journal.isTimed && len(peers) == len(records)
	if len(records)+len(peers) > 2 && !keepsOrder {
		m.pause(mismatch{code: mismatchAmbiguous, expected: records[0], actual: call})
	}
	return records[0]
}

// isOtherItem reports whether a semaphore may have admitted another branch than in the first run.
func (m *matcher) isOtherItem(call *runCall, records []*callRecord, hidden *bool) bool {
	hasShape := func(record *callRecord) bool { return record.began.Shape == call.Shape }
	if !m.journal.isTimed || !slices.ContainsFunc(records, hasShape) {
		return false
	}
	hasStableInputs := len(m.all(call.byName())) < m.sizes[call.byName()]
	return isTrue(hidden) || call.Kind == kindStep && (hidden == nil || hasStableInputs)
}

// onChanged: a call with another input has taken the record.
func (m *matcher) onChanged(record *callRecord) {
	if !record.isByName {
		m.guessed[record.began.byInput(record.input())] = record
	}
}

// onNew: the call runs, although hasRivals may be true.
func (m *matcher) onNew(call *runCall) {
	if record := m.first(call.byName()); record != nil && call.mayChange() {
		m.passedOver = append(m.passedOver, record)
	}
}

// areConcurrent: calls that one outcome has caused keep their order.
func areConcurrent(first, second *callRecord) bool {
	overlap := first.ended == nil || second.began.After < first.ended.At
	return overlap && first.began.Cause != second.began.Cause
}

// mayStartFromTop reports whether a call can belong to a saved record. If a newer one has the same name, the function is a loop,
// and skips those.
func mayStartFromTop(records []*callRecord) (hasNewer bool) {
	topics := map[[2]string]bool{} // whether they are saved
	for _, record := range records {
		topic := [2]string{record.began.Name}
		if record.began.Kind == kindAnswer &&
			record.began.Place == 0 { // all questions without a name have the same one
			topic[1] = record.input()
		}
		if isSaved, isKnown := topics[topic]; isKnown && isSaved != record.isSaved {
			return false
		}
		topics[topic], hasNewer = record.isSaved, hasNewer || !record.isSaved
	}
	return hasNewer
}

func isTrue(value *bool) bool { return value != nil && *value }

func filter[T any](items []T, keeps func(T) bool) (kept []T) {
	for _, item := range items {
		if keeps(item) {
			kept = append(kept, item)
		}
	}
	return kept
}

// without removes an item in place.
func without[T comparable](items []T, item T) []T {
	if position := slices.Index(items, item); position >= 0 {
		return slices.Delete(items, position, position+1)
	}
	return items
}

// firstOf returns the zero value if there is no item.
func firstOf[T any](items []T) (first T) {
	if len(items) > 0 {
		return items[0]
	}
	return first
}
