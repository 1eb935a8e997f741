"""Journals that a broker without journal format 2 has stored, in whole or in part. No IO.

Such a broker is of release 0.6, or shares a cluster with one. A worker learns this only from the
reply to its first write, which therefore has an `order`. Some brokers keep that field, although
the worker omits it from all later rows. docs/design/replay.md#older-brokers has the rules.
"""

from typing import Final

from mq9.client.replay.journal import (
    ANSWER,
    CALLS,
    CLEANUP,
    FAILURE,
    RESULT,
    SIGNAL,
    SLEEP,
    STEP,
    SUBTASK,
    WAIT,
    Patched,
    Row,
)

# The key of a `step` row that stands for a patch marker. No call has it: theirs are digests.
_MARKER_KEY: Final = "patch"
# In format 2, a row of these kinds always has an `order`, which names its call.
_KINDS_OF_CALLS: Final = (STEP, FAILURE, SLEEP, WAIT, SIGNAL, ANSWER, SUBTASK, RESULT, CLEANUP)


def discard_incomplete_order(rows: list[Row], *, is_broker_unordered: bool) -> None:
    """Remove `order` from the rows whose later events the broker may not have stored.

    Events describe a run only if none is missing. A replay of an incomplete list would repeat a
    finished step whose end is not in it, or raise an error again whose `void` is not in it.
    Without `order`, a row is matched by its name and key, as in release 0.6.
    """
    is_incomplete = is_broker_unordered
    for row in reversed(rows):
        if not row.order and row.kind in _KINDS_OF_CALLS:
            is_incomplete = True
        if is_incomplete:
            row.order = []


def take_marker_rows(row: Row) -> list[Row]:
    """Move the patch markers out of the `order` of a row, into rows that every broker stores."""
    markers = [event for event in row.order if isinstance(event, Patched)]
    row.order = [event for event in row.order if not isinstance(event, Patched)]
    return [Row(STEP, marker.name, _MARKER_KEY, is_own=True) for marker in markers]


def restore_markers(rows: list[Row]) -> None:
    """Turn the rows from `take_marker_rows` into the events that they stand for."""
    for row in rows:
        if (row.kind, row.key) == (STEP, _MARKER_KEY):
            row.kind, row.order = CALLS, [Patched(row.name, after=row.number)]
