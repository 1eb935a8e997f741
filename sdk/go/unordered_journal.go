package mq9

// Reads stored journals of format 1, whose rows have no order. No IO.
//
// The first rows of such a journal can have an order, because their worker learned of the format
// only from the broker's reply. Its patch markers are rows of their own.
// docs/design/replay.md#format-1 has the rules.

import "slices"

const markerKey = "patch" // of a step row that stands for a patch marker. Other keys are digests

// discardIncompleteOrder removes the order from rows whose later events the broker may lack.
//
// A replay of an incomplete list would repeat a finished step whose end is not in it, or return an
// error again whose void is not in it. Without an order, a row is matched by its name and key.
func discardIncompleteOrder(rows []*row) {
	isIncomplete := false
	for _, each := range slices.Backward(rows) {
		isIncomplete = isIncomplete || len(each.Order) == 0 && callOfRow[each.Kind] != ""
		if isIncomplete {
			each.Order = nil
		}
	}
}

// restoreMarkers turns the rows for patch markers into the events that they stand for.
func restoreMarkers(rows []*row) {
	for _, each := range rows {
		if each.Kind == kindStep && each.Key == markerKey {
			event := &orderEvent{Is: eventPatch, After: each.Number}
			event.Name = each.Name
			each.Kind, each.Order = kindCalls, []*orderEvent{event}
		}
	}
}
