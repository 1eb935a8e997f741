package mq9

// Decides which errors and cancellations run again after an attempt has failed. No IO.
//
// A recorded error normally replays, so that the function takes the same path in each run. An error
// that has ended the attempt must not, or each retry would fail in the same way. So an error is
// final only if a later call has succeeded: the function may have refunded the order. All others
// are void.

import (
	"math"
	"slices"
)

// hasFailed reports whether the call has an error that is no cancellation.
func (c *runCall) hasFailed() bool { return c.record.hasError() && !c.isCanceled }

// unhandledFailures returns the failed and canceled calls after which nothing has succeeded.
func unhandledFailures(
	failures []seenError,
	calls []*runCall,
	isCause map[*runCall]bool,
	defers bool,
) (void []*runCall) {
	// A fallback that submits a subtask has failed if the subtask has.
	failedSubtasks := map[string]bool{}
	for _, each := range failures {
		if each.call.Kind == kindResult && each.call.hasFailed() {
			failedSubtasks[each.call.Name] = true
		}
	}
	lastSuccess, lastJoin, isFollowed := -1, -1, map[*runCall]bool{}
	lastOrphan := -1 // the last success of a branch that is not known to follow any call
	for number, call := range slices.Backward(calls) {
		isInVain := call.Kind == kindSubtask && failedSubtasks[call.Name]
		// Before RetryLater, a sleep, a recorded value or a clean-up is no fallback.
		isBackoff := defers && (call.Kind == kindSleep || call.Kind == kindCleanup || call.isValue)
		hasSucceeded := call.isDelivered && !call.record.hasError() && !isInVain && !isBackoff
		if hasSucceeded {
			lastSuccess = max(lastSuccess, number)
			if call.follows == nil && !call.Main && !call.isDecision {
				lastOrphan = max(lastOrphan, number)
			}
		}
		if hasSucceeded || isFollowed[call] {
			if isFollowed[call.follows] = true; call.Joins {
				lastJoin = max(lastJoin, number)
			}
		} else if call.hasActed() && !isCause[call.follows] {
			// Another branch has ended the attempt before this fallback got its outcome.
			isFollowed[call.follows] = true
		}
	}
	for _, each := range failures {
		isHandled := isFollowed[each.call] || each.callsBefore <= lastJoin
		switch {
		case !isCause[each.call] && !each.call.hasFailed():
			isHandled = each.callsBefore < len(calls) // the function has continued
		case !isCause[each.call] && len(isCause) > 0:
			isHandled = isFollowed[each.call] || each.callsBefore <= lastSuccess
		case len(isCause) == 0 && each.call.Main:
			// A new goroutine follows no call, and can still be a fallback of the function.
			isHandled = isHandled || each.callsBefore <= lastOrphan
		}
		if !isHandled {
			void = append(void, each.call)
		}
	}
	return void
}

// hasActed reports whether a step has a result or a subtask runs, even if the function has
// received nothing.
func (c *runCall) hasActed() bool {
	if c.Kind == kindResult {
		return c.record != nil && !c.hasFailed()
	}
	hasResult := c.record != nil && c.record.ended != nil && !c.record.ended.Error
	return hasResult && c.Kind == kindStep && !c.isDecision
}

// deferredFailures returns the calls that RetryLater repeats, whatever has followed them: those
// that it names. Repeating the others could pay by card after a fallback has paid by wallet.
func deferredFailures(failures []seenError, named []*runCall) (void []*runCall) {
	isNamed := callSet(named)
	for _, each := range failures {
		if isNamed[each.call] {
			void = append(void, each.call)
		}
	}
	return void
}

func callSet(calls []*runCall) map[*runCall]bool {
	set := map[*runCall]bool{}
	for _, call := range calls {
		set[call] = true
	}
	return set
}

// canceledSiblings returns the calls that a void error may have canceled. They run again with it.
func canceledSiblings(failures []seenError, void []*runCall) (siblings []*runCall) {
	first := int64(math.MaxInt64)
	for _, call := range filter(void, (*runCall).hasFailed) {
		first = min(first, call.record.ended.At)
	}
	for _, each := range failures {
		record := each.call.record
		isDroppedLater := record.dropped != nil && record.dropped.After >= first
		if isDroppedLater || each.call.isCanceled && record.ended.At >= first {
			siblings = append(siblings, each.call)
		}
	}
	return siblings
}
