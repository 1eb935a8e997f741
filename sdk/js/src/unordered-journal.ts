/**
 * Reads stored journals of format 1, whose rows have no `order`. No IO.
 *
 * The first rows of such a journal can have an `order`, because their worker learned of the format
 * only from the broker's reply. Its patch markers are rows of their own.
 * docs/design/replay.md#format-1 has the rules.
 */

import { isRowOfCall, type Row } from "./replay/journal.js";

// The key of a `step` row that stands for a patch marker. No call has it: theirs are digests.
const MARKER_KEY = "patch";

/**
 * Remove `order` from the rows whose later events the broker may not have stored.
 *
 * Events describe a run only if none is missing. A replay of an incomplete list would repeat a
 * finished step whose end is not in it. Without `order`, a row is matched by its name and key.
 */
export function discardIncompleteOrder(rows: Row[]): void {
  let isIncomplete = false;
  for (const row of rows.toReversed()) {
    isIncomplete ||= !row.order?.length && isRowOfCall(row);
    if (isIncomplete) row.order = undefined;
  }
}

/** Turn the rows for patch markers into the events that they stand for. */
export function restoreMarkers(rows: Row[]): void {
  for (const row of rows) {
    if (row.kind !== "step" || row.key !== MARKER_KEY) continue;
    row.kind = "calls";
    row.order = [{ is: "patch", name: row.name, after: row.number }];
  }
}
