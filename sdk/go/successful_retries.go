package mq9

// Finds the outcomes that are older than the successful retry of an earlier call. No IO.
//
// Such an outcome can belong to a fallback that no run enters again. A newer one cannot, even if
// its call has taken the record of a fallback that had failed.

// successfulRetries are the calls that have succeeded after a void error. Each counts in its scope,
// and in scope 0.
type successfulRetries struct {
	lastRecorded int64
	isOutdated   map[*callRecord]bool // by the retries of earlier runs
	firstIDs     map[int64]int64      // for each scope, among the retries of this run
}

func newSuccessfulRetries(journal *journal) *successfulRetries {
	s := &successfulRetries{
		lastRecorded: journal.last,
		isOutdated:   map[*callRecord]bool{},
		firstIDs:     map[int64]int64{},
	}
	latestEnds := map[int64]int64{}
	for _, record := range journal.records {
		if record.ended == nil {
			continue
		}
		if record.ended.At < latestEnds[record.scope()] {
			s.isOutdated[record] = true
		}
		if record.wasVoided && record.hasSucceeded() {
			// A canceled call can have an outcome from before its void.
			end := max(record.ended.At, record.voidedAt)
			for _, scope := range []int64{record.scope(), 0} {
				latestEnds[scope] = max(latestEnds[scope], end)
			}
		}
	}
	return s
}

// onSucceeded notes a success of this run. One of an earlier run changes nothing.
func (s *successfulRetries) onSucceeded(record *callRecord) {
	if !record.wasVoided || record.ended == nil || record.ended.At <= s.lastRecorded {
		return
	}
	for _, scope := range []int64{record.scope(), 0} {
		s.firstIDs[scope] = min(orDefault(s.firstIDs[scope], record.began.ID), record.began.ID)
	}
}

// hasEndedBeforeRetry reports whether a retry of an earlier call has succeeded after the outcome of
// this unclaimed record.
func (s *successfulRetries) hasEndedBeforeRetry(record *callRecord) bool {
	firstID := orDefault(s.firstIDs[record.scope()], record.began.ID)
	return s.isOutdated[record] || record.ended != nil && firstID < record.began.ID
}
