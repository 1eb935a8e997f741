package mq9

// Finds the record that a call fits better than an earlier call has. No IO.
//
// A call with other arguments displaces a record if it takes it, or runs in its place. The owner of
// the record can still come, for example after a release has inserted a call before it. If one of
// its arguments is a token, it is not equal to its record either, and would run again.

import "slices"

// displacedRecords has each displaced record with its call, by each recorded value that the call
// lacks. A lookup tries only the oldest pair for a value, so it takes constant time.
type displacedRecords map[displacedValue][]*pair

type displacedValue struct {
	topic        recordKey
	name, digest string
}

func (d displacedRecords) add(call *runCall, record *callRecord) {
	for _, name := range differingArguments(call, record) {
		if digest, isRecorded := record.began.args()[name]; isRecorded {
			value := displacedValue{topicOf(call), name, digest}
			d[value] = append(d[value], &pair{call, record})
		}
	}
}

// closerTo returns a pair whose call differs in the same arguments as this one and more, or nil.
func (d displacedRecords) closerTo(call *runCall) *pair {
	if len(d) == 0 || call.Kind == kindSleep {
		return nil
	}
	for _, name := range call.args().names() {
		found := d.oldestOpen(displacedValue{topicOf(call), name, call.args()[name]})
		if found != nil && isCloser(call, found) {
			return found
		}
	}
	return nil
}

func (d displacedRecords) oldestOpen(value displacedValue) *pair {
	for len(d[value]) > 0 && hasFoundOwner(d[value][0]) {
		d[value] = d[value][1:]
	}
	return firstOf(d[value])
}

// hasFoundOwner reports whether another call has claimed the record since.
func hasFoundOwner(displaced *pair) bool {
	return displaced.record.isClaimed && displaced.call.record != displaced.record
}

func isCloser(call *runCall, earlier *pair) bool {
	names := differingArguments(call, earlier.record)
	earlierNames := differingArguments(earlier.call, earlier.record)
	isOther := func(name string) bool { return !slices.Contains(earlierNames, name) }
	return len(names) < len(earlierNames) && !slices.ContainsFunc(names, isOther)
}
