package mq9

// Finds the records that no call of this run has claimed, each in constant time. No IO.
//
// This file decides nothing: matching.go says which lookup counts when. Each table is built at its
// first use, so a first run builds none.

const (
	anyScope = -1
	anyCause = -1
	anyWork  = "*"
)

// recordKey names a list of records. `by` says which of its other fields count.
type recordKey struct {
	by, kind, name, text, captured, work string
	number                               int64 // a cause or a place
	callForm
}

// callForm is what a release can add to a call or remove from it: a scope and a key.
type callForm struct {
	scope   int64
	isKeyed bool
}

func (c *callTraits) by(
	by string,
) recordKey {
	return recordKey{by: by, kind: c.Kind, name: c.Name}
}

func (c *callTraits) byKey() recordKey   { return c.by("key").withText(c.Key) }
func (c *callTraits) byPlace() recordKey { return c.by("place").withNumber(int64(c.Place)) }

func (c *callTraits) byInput(input string) recordKey { return c.by("input").withText(input) }

func (c *callTraits) byFunction() recordKey {
	return recordKey{by: "function", kind: c.Kind, work: c.Work}
}

func (k recordKey) withText(text string) recordKey {
	k.text = text
	return k
}

func (k recordKey) withNumber(number int64) recordKey {
	k.number = number
	return k
}

func (k recordKey) withWork(work string) recordKey {
	k.work = work
	return k
}

func (k recordKey) withForm(form callForm) recordKey {
	k.callForm = form
	return k
}

// identity returns what equal calls have in common, apart from their cause.
func (c *runCall) identity() recordKey {
	key := c.by("identity").withText(c.Input).withWork(c.Work).withNumber(anyCause)
	key.captured = c.Captured
	return key
}

func (r *callRecord) identity() recordKey {
	key := r.began.by("identity").withText(r.input()).withWork(r.began.Work).withNumber(anyCause)
	key.captured = r.captured()
	return key
}

// recordTable has records by key, in the order of the journal. None becomes available again.
type recordTable struct {
	records     []*callRecord
	keysOf      func(*callRecord) []recordKey
	isAvailable func(*callRecord) bool
	queues      map[recordKey][]*callRecord
}

// some returns the oldest available records with this key, up to a limit.
func (t *recordTable) some(key recordKey, limit int) (records []*callRecord) {
	if t.queues == nil {
		t.queues = map[recordKey][]*callRecord{}
		for _, record := range t.records {
			for _, each := range t.keysOf(record) {
				t.queues[each] = append(t.queues[each], record)
			}
		}
	}
	for len(t.queues[key]) > 0 && !t.isAvailable(t.queues[key][0]) {
		t.queues[key] = t.queues[key][1:]
	}
	for _, record := range t.queues[key] {
		if len(records) == limit {
			break
		}
		if t.isAvailable(record) {
			records = append(records, record)
		}
	}
	return records
}

func (t *recordTable) first(key recordKey) *callRecord { return firstOf(t.some(key, 1)) }

func (t *recordTable) all(key recordKey) []*callRecord { return t.some(key, len(t.records)) }

// recordIndex has the records of a journal. A candidate is an unclaimed record that can also
// belong to a call that is not equal.
type recordIndex struct {
	hasReadSnapshot bool
	startsFromTop   bool
	unclaimedCount  int
	hasSeveralForms map[recordKey]bool // by name

	journal    *journal
	equal      *recordTable // the unclaimed records
	candidates *recordTable
	members    *recordTable // the peers, also claimed ones
	peersByKey map[peersKey]*peers
	peersOf    map[*callRecord][]*peers
}

type peersKey struct {
	recordKey
	hasReadSnapshot bool
}

func newRecordIndex(journal *journal) *recordIndex {
	x := &recordIndex{
		journal:         journal,
		unclaimedCount:  len(journal.records),
		startsFromTop:   mayStartFromTop(journal.records),
		hasSeveralForms: namesWithSeveralForms(journal.records),
	}
	x.makeTables()
	return x
}

func (x *recordIndex) makeTables() {
	records := x.journal.records
	isUnclaimed := func(record *callRecord) bool { return !record.isClaimed }
	isCandidate := func(record *callRecord) bool { return !record.isClaimed && x.isPeer(record) }
	x.equal = &recordTable{records: records, keysOf: equalKeys, isAvailable: isUnclaimed}
	x.candidates = &recordTable{records: records, keysOf: candidateKeys, isAvailable: isCandidate}
	x.members = &recordTable{records: records, keysOf: peerKeys, isAvailable: x.isPeer}
	x.peersByKey, x.peersOf = map[peersKey]*peers{}, map[*callRecord][]*peers{}
}

func (x *recordIndex) isPeer(record *callRecord) bool {
	return !record.isRetired && !(record.isSaved && x.hasReadSnapshot)
}

func (x *recordIndex) causeOf(call *runCall) int64 {
	return x.journal.causeAfterSnapshot(call.Cause)
}

// --- Changes -------------------------------------------------------------------------------------

func (x *recordIndex) claim(record *callRecord) {
	record.isClaimed = true
	x.unclaimedCount--
	x.startsFromTop = x.startsFromTop && record.isSaved
	for _, each := range x.peersOf[record] {
		each.remove(record)
	}
}

// retire lets only an equal call claim this record from now on. It holds up no call.
func (x *recordIndex) retire(record *callRecord) {
	record.isRetired, record.isRequired = true, false
	for _, each := range x.peersOf[record] {
		each.remove(record)
	}
}

// ignoreOrder finds all unclaimed records by key and place alone. It is for a framework that
// continues from its own checkpoint, and skips calls.
func (x *recordIndex) ignoreOrder() {
	for _, record := range x.journal.records {
		if record.isRequired = false; !record.isClaimed && !record.isSaved {
			record.isByName, record.isRetired = true, true
		}
	}
	x.makeTables()
}

// --- Equal records -------------------------------------------------------------------------------

// saved returns a record from before the snapshot, if the function may still pass these calls.
func (x *recordIndex) saved(call *runCall) *callRecord {
	if x.hasReadSnapshot && !x.startsFromTop {
		return nil
	}
	key := call.by("saved").withText(call.Input)
	return orDefault(
		x.equal.first(key.withNumber(call.Cause)),
		x.equal.first(key.withNumber(anyCause)),
	)
}

// withKey returns the record with this explicit key, or with this key of format 1.
func (x *recordIndex) withKey(call *runCall) *callRecord { return x.equal.first(call.byKey()) }

// atPlace returns the record of format 1 that has the place of the call.
func (x *recordIndex) atPlace(call *runCall) *callRecord { return x.equal.first(call.byPlace()) }

func (x *recordIndex) identical(call *runCall) *callRecord {
	return x.equal.first(call.identity().withNumber(x.causeOf(call)))
}

func (x *recordIndex) identicalInSequence(call *runCall) *callRecord {
	return x.equal.first(call.identity())
}

// --- Candidates ----------------------------------------------------------------------------------

func (x *recordIndex) hasName(call *runCall) bool {
	return x.candidates.first(call.by("name")) != nil
}

func (x *recordIndex) hasFunction(call *runCall) bool {
	return x.candidates.first(call.byFunction()) != nil
}

// withInputAndCause returns the first two.
func (x *recordIndex) withInputAndCause(call *runCall) []*callRecord {
	return x.candidates.some(call.byInput(call.Input).withNumber(x.causeOf(call)), 2)
}

// withArguments returns up to limit records with equal arguments and function, whatever their
// cause, scope or key.
func (x *recordIndex) withArguments(call *runCall, limit int) (oldest []*callRecord) {
	contents := []string{
		call.args().content(),
		oldContent(call.Input, call.Captured),
		oldContent(call.Plain, call.Captured),
	}
	for _, form := range rivalForms(call) {
		for _, content := range contents {
			for _, work := range []string{call.Work, anyWork} {
				key := call.by("arguments").withForm(form).withText(content).withWork(work)
				records := x.candidates.some(key, limit)
				isOlder := records != nil &&
					(oldest == nil || records[0].began.ID < oldest[0].began.ID)
				if isOlder && x.hasFunctionOf(call, records[0]) {
					oldest = records
				}
			}
		}
	}
	return oldest
}

// hasOlderForm reports whether an earlier release may have recorded the call before this record.
//
// That release had another function, key or scope for it. The given record would then belong to a
// later call, which only the new release has made.
func (x *recordIndex) hasOlderForm(call *runCall, record *callRecord) bool {
	if len(call.OuterScopes) > 0 && x.hasOlderInOuterScope(call) {
		return true
	}
	if !x.hasSeveralForms[call.by("name")] {
		return false
	}
	older := orDefault(firstOf(x.withArguments(call, 1)), x.oldestBeforeScopes(call))
	if older == nil || older.began.ID >= record.began.ID {
		return false
	}
	form := call.writtenForm(call.Scope, call.Keyed)
	return x.members.first(form.withNumber(older.attempt)) == nil
}

// hasOlderInOuterScope reports whether an outer scope has an unclaimed record with this name from
// an earlier attempt.
//
// If the scope of the call has got the name only later, a release may have added that scope.
func (x *recordIndex) hasOlderInOuterScope(call *runCall) bool {
	first := x.members.first(call.by("name").withForm(callForm{scope: call.Scope}))
	if first == nil {
		return false
	}
	for _, scope := range call.OuterScopes {
		older := firstOf(x.peersWith(call.by("name").withForm(callForm{scope: scope})).remaining)
		if older != nil && older.began.ID < first.began.ID && older.attempt != first.attempt {
			return true
		}
	}
	return false
}

// oldestBeforeScopes returns a record that can be the call's if a release has added scopes and the
// arguments vary.
func (x *recordIndex) oldestBeforeScopes(call *runCall) *callRecord {
	oldest := x.candidates.first(call.by("name"))
	if call.Scope == 0 || oldest == nil || oldest.scope() != 0 {
		return nil
	}
	return oldest
}

// nextInOrder returns the records with the name of the call in its sequence, or else with its
// cause.
func (x *recordIndex) nextInOrder(call *runCall, limit int) []*callRecord {
	return x.candidates.some(x.orderKey(call), limit)
}

func (x *recordIndex) orderKey(call *runCall) recordKey {
	key := call.by("order").withForm(callForm{scope: call.Scope})
	if call.inSequence() {
		return key.withNumber(anyCause)
	}
	return key.withNumber(x.causeOf(call))
}

// --- Peers, which include claimed records --------------------------------------------------------

// mayBeRenamed reports whether the record can be that of the call under an earlier name. If the
// attempt that has stored it has used both names, they are two steps.
func (x *recordIndex) mayBeRenamed(call *runCall, record *callRecord) bool {
	isNameUsed := x.members.first(call.by("named").withNumber(record.attempt)) != nil
	return record.began.Name != call.Name && !isNameUsed
}

// hasFunctionOf reports whether the function is the recorded one, or that one under a new name. If
// the attempt that has stored the record has used both names, they are two functions.
func (x *recordIndex) hasFunctionOf(call *runCall, record *callRecord) bool {
	if work := record.began.Work; work == "" || work == call.Work {
		return true
	}
	return x.members.first(call.by("used").withWork(call.Work).withNumber(record.attempt)) == nil
}

// hasSiblings reports whether the outcome that has caused this record has caused another one too.
func (x *recordIndex) hasSiblings(record *callRecord) bool {
	siblings := x.members.some(causeKey(record), 2)
	return len(without(siblings, record)) > 0
}

// peers returns the records that have the name and the scope of the call, and no key.
func (x *recordIndex) peers(call *runCall) *peers {
	return x.peersWith(call.by("name").withForm(callForm{scope: call.Scope}))
}

func (x *recordIndex) rivalsByName(call *runCall) (rivals []*peers) {
	for _, form := range rivalForms(call) {
		rivals = append(rivals, x.peersWith(call.by("name").withForm(form)))
	}
	return rivals
}

// rivalsInAnyScope returns the records with the name of the call that have a scope or a key.
func (x *recordIndex) rivalsInAnyScope(call *runCall) (rivals []*peers) {
	for _, form := range []callForm{{anyScope, false}, {anyScope, true}, {0, true}} {
		rivals = append(rivals, x.peersWith(call.by("name").withForm(form)))
	}
	return rivals
}

func (x *recordIndex) rivalsByFunction(call *runCall) (rivals []*peers) {
	for _, form := range rivalForms(call) {
		rivals = append(rivals, x.peersWith(call.byFunction().withForm(form)))
	}
	if call.Keyed {
		rivals = append(rivals, x.peersWith(call.byFunction().withText(call.Input)))
	}
	return rivals
}

func (x *recordIndex) peersWith(key recordKey) *peers {
	cached := peersKey{key, x.hasReadSnapshot}
	if x.peersByKey[cached] == nil {
		found := newPeers(x.members.all(key))
		x.peersByKey[cached] = found
		for _, record := range found.records {
			x.peersOf[record] = append(x.peersOf[record], found)
		}
	}
	return x.peersByKey[cached]
}

// --- The keys of a record ------------------------------------------------------------------------

// rivalForms returns the forms of the records that could belong to a call. Two keys or two scopes
// tell calls apart. But a release can add or remove a key or a scope, and add a scope inside
// another one.
func rivalForms(call *runCall) (forms []callForm) {
	scopes := []int64{0, anyScope}
	if call.Scope != 0 {
		scopes = append(append([]int64{call.Scope}, call.OuterScopes...), 0)
	}
	for _, scope := range scopes {
		if forms = append(forms, callForm{scope, false}); !call.Keyed {
			forms = append(forms, callForm{scope, true})
		}
	}
	return forms
}

func formsOf(record *callRecord) []callForm {
	if record.scope() == 0 {
		return []callForm{{0, record.isKeyed()}}
	}
	return []callForm{{record.scope(), record.isKeyed()}, {anyScope, record.isKeyed()}}
}

// writtenForm returns what a release can change in a call that keeps its name and its arguments.
func (c *callTraits) writtenForm(scope int64, isKeyed bool) recordKey {
	if scope != 0 {
		scope = anyScope
	}
	return c.by("form").withForm(callForm{scope, isKeyed}).withWork(c.Work)
}

func namesWithSeveralForms(records []*callRecord) map[recordKey]bool {
	firstForms, hasSeveral := map[recordKey]recordKey{}, map[recordKey]bool{}
	for _, record := range records {
		name := record.began.by("name")
		form := record.began.writtenForm(record.scope(), record.isKeyed())
		if firstForms[name] = orDefault(firstForms[name], form); firstForms[name] != form {
			hasSeveral[name] = true
		}
	}
	return hasSeveral
}

// oldContent stands for the arguments of a record of release 0.7.
func oldContent(input, captured string) string { return input + "\n" + captured }

func causeKey(record *callRecord) recordKey {
	return recordKey{by: "cause", number: record.cause, callForm: callForm{scope: record.scope()}}
}

func equalKeys(record *callRecord) []recordKey {
	began := &record.began
	isByKey := record.isByName || record.isKeyed()
	switch {
	case record.isSuperseded:
		return nil
	case record.isSaved:
		key := began.by("saved").withText(record.input())
		return []recordKey{key.withNumber(anyCause), key.withNumber(began.Cause)}
	case isByKey && began.Place != 0:
		return []recordKey{began.byKey(), began.byPlace()}
	case isByKey:
		return []recordKey{began.byKey()}
	case record.inSequence():
		return []recordKey{record.identity().withNumber(record.cause), record.identity()}
	}
	return []recordKey{record.identity().withNumber(record.cause)}
}

// canDiffer reports whether a call that is not equal to this record could still be its call.
func canDiffer(record *callRecord) bool {
	if record.isKeyed() {
		return !record.began.Optional && record.began.Kind != kindResult
	}
	// Format 1 has rows for failed tries too, and its replay never needs them.
	return !record.isByName || record.ended != nil
}

func candidateKeys(record *callRecord) []recordKey {
	if !canDiffer(record) {
		return nil
	}
	began := &record.began
	keys := []recordKey{began.by("name")}
	if began.Work != "" {
		keys = append(keys, began.byFunction())
	}
	content := began.args().content()
	if began.Args == nil {
		content = oldContent(record.input(), record.captured())
	}
	for _, form := range formsOf(record) {
		key := began.by("arguments").withForm(form).withText(content)
		keys = append(keys, key.withWork(began.Work), key.withWork(anyWork))
	}
	if record.isKeyed() || record.isByName {
		return keys
	}
	order := began.by("order").withForm(callForm{scope: record.scope()}).withNumber(record.cause)
	if record.inSequence() {
		order.number = anyCause
	}
	return append(keys, began.byInput(record.input()).withNumber(record.cause), order)
}

func peerKeys(record *callRecord) []recordKey {
	if !canDiffer(record) {
		return nil
	}
	began := &record.began
	keys := []recordKey{
		began.by("named").withNumber(record.attempt),
		began.by("used").withWork(began.Work).withNumber(record.attempt),
		began.writtenForm(record.scope(), record.isKeyed()).withNumber(record.attempt),
	}
	if !record.inSequence() {
		keys = append(keys, causeKey(record))
	}
	for _, form := range formsOf(record) {
		keys = append(keys, began.by("name").withForm(form), began.byFunction().withForm(form))
	}
	if record.isKeyed() {
		keys = append(keys, began.byFunction().withText(record.input()))
	}
	return keys
}

// mayStartFromTop reports whether a call can belong to a saved record. If a newer one has the same
// name, the function is a loop, and skips those. Only a call after the Save can show that it is no
// loop, so a carried record is not enough.
func mayStartFromTop(records []*callRecord) (hasCallAfterSave bool) {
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
		topics[topic] = record.isSaved
		if !record.isSaved && !record.isCarried {
			hasCallAfterSave = true
		}
	}
	return hasCallAfterSave
}
