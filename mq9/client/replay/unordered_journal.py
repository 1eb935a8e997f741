"""Reads journals that are stored in format 1, in whole or in part. No IO.

The rows of release 0.6 have no `order`. A later worker has omitted it too while a broker of 0.6 was
in the cluster, except from its first row, and has stored its patch markers as rows.
See docs/design/replay.md#format-1.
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


def discard_incomplete_order(rows: list[Row]) -> None:
    """Remove `order` from the rows whose later events may not be stored.

    Events describe a run only if none is missing. A replay of an incomplete list would repeat a
    finished step whose end is not in it, or raise an error again whose `void` is not in it.
    Without `order`, a row is matched by its name and key, as in release 0.6.
    """
    is_incomplete = False
    for row in reversed(rows):
        if not row.order and row.kind in _KINDS_OF_CALLS:
            is_incomplete = True
        if is_incomplete:
            row.order = []


def restore_markers(rows: list[Row]) -> None:
    """Turn the rows that stand for patch markers into these events."""
    for row in rows:
        if (row.kind, row.key) == (STEP, _MARKER_KEY):
            row.kind, row.order = CALLS, [Patched(row.name, after=row.number)]
