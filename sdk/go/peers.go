package mq9

// Compares the arguments of a call with those of its peers: the records with one name. No IO.
//
// An argument can differ for two reasons. It names another item, or it varies between runs, as a
// token or a timestamp does. One record cannot show which reason applies, but several can: the item
// is what tells them apart. Each question takes constant time, after one pass over the records.

import (
	"slices"
	"strings"
)

type argumentValue struct{ name, digest string }

// origin is what the items of one fan-out have in common: their cause and their parameters.
type origin struct {
	inSequence bool
	cause      int64
	names      string
}

// projection is the origin of a record, and its digests for some of the arguments.
type projection struct {
	origin
	digests string
	isTwin  bool
}

// peers are records with one name or one function. remove must learn of each that is claimed.
type peers struct {
	records       []*callRecord
	unclaimed     map[*callRecord]bool
	firmCount     int // of the unclaimed records that have followed no void error
	fallbackCount int // of the unclaimed records that may be failed fallbacks
	hasOldRecords bool

	remaining       []*callRecord // from the first unclaimed record to the last
	owners          map[argumentValue][]*callRecord
	telling         map[string]bool // the arguments that tell the records of one run apart
	originSizes     map[origin]int
	unclaimedValues map[argumentValue]int
	unclaimedNames  map[string]int
	unclaimedCauses map[int64]int
	variants        map[string]map[projection]map[string]bool // see agreesInItem
}

func newPeers(records []*callRecord) *peers {
	isOld := func(record *callRecord) bool { return record.began.Args == nil }
	p := &peers{
		records:         records,
		remaining:       records,
		hasOldRecords:   slices.ContainsFunc(records, isOld),
		unclaimed:       map[*callRecord]bool{},
		owners:          map[argumentValue][]*callRecord{},
		telling:         map[string]bool{},
		originSizes:     map[origin]int{},
		unclaimedValues: map[argumentValue]int{},
		unclaimedNames:  map[string]int{},
		unclaimedCauses: map[int64]int{},
		variants:        map[string]map[projection]map[string]bool{},
	}
	firstDigests := map[int64]arguments{} // by attempt
	for _, record := range records {
		p.originSizes[p.originOf(record)]++
		if firstDigests[record.attempt] == nil {
			firstDigests[record.attempt] = arguments{}
		}
		first := firstDigests[record.attempt]
		for name, digest := range p.recorded(record) {
			value := argumentValue{name, digest}
			p.owners[value] = append(p.owners[value], record)
			first[name] = orDefault(first[name], digest)
			p.telling[name] = p.telling[name] || first[name] != digest
		}
		if !record.isClaimed {
			p.unclaimed[record] = true
			p.count(record, 1)
		}
	}
	p.trim()
	return p
}

func (p *peers) remove(record *callRecord) {
	if p.unclaimed[record] {
		delete(p.unclaimed, record)
		p.count(record, -1)
		p.trim()
	}
}

func (p *peers) trim() {
	for len(p.remaining) > 0 && !p.unclaimed[p.remaining[0]] {
		p.remaining = p.remaining[1:]
	}
	for len(p.remaining) > 0 && !p.unclaimed[lastOf(p.remaining)] {
		p.remaining = p.remaining[:len(p.remaining)-1]
	}
}

func (p *peers) count(record *callRecord, change int) {
	for name, digest := range p.recorded(record) {
		p.unclaimedValues[argumentValue{name, digest}] += change
		p.unclaimedNames[name] += change
	}
	p.unclaimedCauses[record.cause] += change
	if !record.isAfterVoid {
		p.firmCount += change
	}
	if record.mayBeFailedFallback() {
		p.fallbackCount += change
	}
}

// --- Arguments -----------------------------------------------------------------------------------

func (p *peers) given(call *runCall) arguments {
	if p.hasOldRecords {
		return asOldArguments(call.Input, call.Captured)
	}
	return call.args()
}

func (p *peers) recorded(record *callRecord) arguments {
	if p.hasOldRecords {
		return asOldArguments(record.input(), record.captured())
	}
	return record.began.args()
}

func asOldArguments(input, captured string) arguments {
	if captured == "" {
		return arguments{wholeInput: input}
	}
	return arguments{wholeInput: input, allCaptured: captured}
}

func (p *peers) originOf(record *callRecord) origin {
	return origin{record.inSequence(), record.cause, strings.Join(p.recorded(record).names(), "\n")}
}

// project returns the digests of a record for these arguments.
func (p *peers) project(record *callRecord, names []string) projection {
	recorded, digests := p.recorded(record), ""
	for _, name := range names {
		digests += name + "=" + recorded[name] + "\n"
	}
	return projection{p.originOf(record), digests, record.began.Twin}
}

// --- Questions -----------------------------------------------------------------------------------

// isSingledOutOnlyBy reports whether some arguments single out this record, and all of them have
// one of these names.
func (p *peers) isSingledOutOnlyBy(names map[string]bool, call *runCall, record *callRecord) bool {
	for name, digest := range p.given(call) {
		owners := p.owners[argumentValue{name, digest}]
		if !names[name] && len(owners) == 1 && owners[0] == record {
			return false
		}
	}
	return slices.Contains(p.singledOut(call), record)
}

// singledOut returns the records that share a value with the call which no other record has.
func (p *peers) singledOut(call *runCall) (records []*callRecord) {
	if len(p.records) < 2 {
		return nil
	}
	given := p.given(call)
	for _, name := range given.names() {
		if owners := p.owners[argumentValue{name, given[name]}]; len(owners) == 1 {
			records = append(records, owners[0])
		}
	}
	return records
}

func (p *peers) unclaimedSingledOut(call *runCall) *callRecord {
	return firstOf(
		filter(p.singledOut(call), func(each *callRecord) bool { return p.unclaimed[each] }),
	)
}

// isAlone reports whether no other record has the origin of this one.
func (p *peers) isAlone(record *callRecord) bool { return p.originSizes[p.originOf(record)] == 1 }

func (p *peers) hasParametersOf(call *runCall, record *callRecord) bool {
	return slices.Equal(p.given(call).names(), p.recorded(record).names())
}

// agreesInItem reports whether the agreeing arguments together exclude each other item: all records
// with this origin and these values are equal in the arguments that tell records apart.
func (p *peers) agreesInItem(call *runCall, record *callRecord) bool {
	given, recorded := p.given(call), p.recorded(record)
	agreeing := filter(
		given.names(),
		func(name string) bool { return given[name] == recorded[name] },
	)
	key := strings.Join(agreeing, "\n")
	if p.variants[key] == nil {
		p.variants[key] = p.variantsBy(agreeing)
	}

	// A twin was equal to an earlier call of its run, so it is no further item.
	variants, group := p.variants[key], p.project(record, agreeing)
	if group.isTwin = false; len(variants[group]) == 0 {
		group.isTwin = true
	}
	return len(variants[group]) == 1
}

func (p *peers) variantsBy(names []string) map[projection]map[string]bool {
	variants := map[projection]map[string]bool{}
	for _, record := range p.records {
		projected := p.project(record, names)
		if variants[projected] == nil {
			variants[projected] = map[string]bool{}
		}
		telling := filter(
			p.recorded(record).names(),
			func(name string) bool { return p.telling[name] },
		)
		variants[projected][p.project(record, telling).digests] = true
	}
	return variants
}

// differsInItem reports whether the call differs in an argument that tells the records apart.
func (p *peers) differsInItem(call *runCall, record *callRecord) bool {
	recorded := p.recorded(record)
	for name, digest := range p.given(call) {
		if p.telling[name] && recorded[name] != digest {
			return true
		}
	}
	return false
}

// isShared reports whether another record has the value that this one has for an argument.
func (p *peers) isShared(record *callRecord, name string) bool {
	return len(p.owners[argumentValue{name, p.recorded(record)[name]}]) > 1
}

// showsSameItem reports whether some arguments tell the records apart, and the call agrees with
// this record in all of them. A single record shows nothing.
func (p *peers) showsSameItem(call *runCall, record *callRecord) bool {
	isTelling := func(name string) bool { return p.telling[name] }
	return slices.ContainsFunc(p.given(call).names(), isTelling) && !p.differsInItem(call, record)
}

// sharesValue reports whether an unclaimed record has one of the call's values.
func (p *peers) sharesValue(call *runCall) bool {
	for name, digest := range p.given(call) {
		if p.unclaimedValues[argumentValue{name, digest}] > 0 {
			return true
		}
	}
	return false
}

// differsFromUnclaimed reports whether the call shares only constants with the unclaimed records.
func (p *peers) differsFromUnclaimed(call *runCall) (differs bool) {
	for name, digest := range p.given(call) {
		value := argumentValue{name, digest}
		isConstant := len(p.records) > 1 && len(p.owners[value]) == len(p.records)
		if p.unclaimedValues[value] > 0 && !isConstant {
			return false
		}
		// A record that lacks an argument could belong to any item.
		isInEach := p.unclaimedNames[name] == len(p.unclaimed)
		differs = differs || isInEach && p.unclaimedValues[value] == 0
	}
	return differs
}
