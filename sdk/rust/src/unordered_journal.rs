//! Reads journals that are stored in format 1, in whole or in part. No IO.
//!
//! The first row of a run can have an `order`, although all later rows lack it.
//! docs/design/replay.md#format-1 has the rules.

use crate::replay::journal::Event;
use crate::rows::{
    ANSWER, CALLS, CLEANUP, FAILURE, RESULT, Row, SIGNAL, SLEEP, STEP, SUBTASK, WAIT,
};

/// The key of a `step` row that stands for a patch marker. The keys of calls are digests.
const MARKER_KEY: &str = "patch";
/// In format 2, a row of these kinds always has an `order`, which names its call.
const KINDS_OF_CALLS: [&str; 9] = [
    STEP, FAILURE, SLEEP, WAIT, SIGNAL, ANSWER, SUBTASK, RESULT, CLEANUP,
];

/// Remove `order` from the rows whose later events the broker may not have stored.
///
/// Events describe a run only if none is missing. A replay of an incomplete list would repeat a
/// finished step whose end is not in it, or return an error again whose `void` is not in it.
pub(crate) fn discard_incomplete_order(rows: &mut [Row]) {
    let mut is_incomplete = false;
    for row in rows.iter_mut().rev() {
        is_incomplete |= row.order.is_empty() && KINDS_OF_CALLS.contains(&&*row.kind);
        if is_incomplete {
            row.order.clear();
        }
    }
}

pub(crate) fn is_marker(row: &Row) -> bool {
    row.kind == STEP && row.key == MARKER_KEY
}

/// Turn the rows of patch markers into the events that they stand for.
pub(crate) fn restore_markers(rows: &mut [Row]) {
    for row in rows.iter_mut().filter(|row| is_marker(row)) {
        row.kind = CALLS.into();
        row.order = vec![Event::Patch {
            name: row.name.clone(),
            after: row.number,
        }];
    }
}
