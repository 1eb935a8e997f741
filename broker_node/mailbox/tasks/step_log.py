"""What a task knows about its lists of steps and signals, and the deletion of their rows.

    STEP    mailbox, STEP, list, number        a step as JSON (steps.py), or a pack that ends
                                               with this step (packs.py)
            mailbox, SIGNAL, list, number      a signal (signals.py)
            mailbox, SIGNAL_ID, list, digest   the number of the signal with this idempotency id
    EXPIRY  the next rows that no task needs

The numbers of steps only grow, and `StepLog.ranges` says which of them are valid. Dropping steps
changes only these ranges, and the reclaimer deletes the rows later. So one commit can drop any
number of steps.

A list has a random id, because a new task can get the id of a deleted one while the reclaimer still
deletes its rows.
"""

from typing import Final

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.files import ROWS_PER_LINK
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.staged_rows import read_row, stage_rows
from broker_node.mailbox.state.task_record import StepLog
from broker_node.storage.interface import Table
from broker_node.storage.layout import ExpiryKind, StepRow, pack_u64, step_key, unpack_u64
from broker_node.storage.object_rows import step_link_key
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import RECLAIM_PER_TICK, STEP_PAGE_BYTES

JOURNAL_FORMAT: Final = 2  # The newest format: see docs/design/replay.md#journal.
NUMBER_MAX: Final = (1 << 63) - 1  # The highest number of a row.
# Deleting so many rows takes about 2 ms.
_DELETED_TOGETHER: Final = internal_bound(
    "mailbox.step_log.deleted_together", 500, least=ROWS_PER_LINK
)
_BYTES_PER_ROW: Final = 16 * 1024  # Reading so many bytes takes as long as deleting a row.
_SAMPLE_ROWS: Final = 16


def drop_steps(mailbox: Mailbox, log: StepLog, number: int, now_ms: int) -> None:
    """Drop the step with this number and all later ones, which begins a new round.

    The caller has an atomic block, and then stages the task.
    """
    # Each range is planned separately. The rows between two ranges may already wait for their
    # deletion, and must not count twice.
    for first, last in log.ranges:
        if last >= number:
            start = step_key(mailbox.id, StepRow.STEP, log.id, max(first, number))
            _plan(mailbox, start, last, now_ms)
    log.ranges = [(first, min(last, number - 1)) for first, last in log.ranges if first < number]
    log.round += 1
    if log.cleanup >= number:
        log.cleanup = 0
    if log.saved_at >= number:
        log.saved_at = 0
    if not (log.ranges or log.saved_at):
        log.journal = 0


def free_steps(mailbox: Mailbox, log: StepLog, freed: list[tuple[int, int]], now_ms: int) -> None:
    """Drop the steps in these ascending ranges, because a snapshot replaces them.

    The caller has an atomic block, and then stages the task with its snapshot.
    """
    count_before = log.count
    kept: list[tuple[int, int]] = []
    pending = log.ranges[::-1]  # A stack, with the lowest range on top.
    for low, high in freed:
        # Cut each range into its parts before, inside and after the freed one.
        while pending and pending[-1][0] <= high:
            first, last = pending.pop()
            if first < low:
                kept.append((first, min(last, low - 1)))
            if last >= low:
                start = step_key(mailbox.id, StepRow.STEP, log.id, max(first, low))
                _plan(mailbox, start, min(last, high), now_ms)
            if last > high:
                pending.append((high + 1, last))
    log.ranges = kept + pending[::-1]
    log.saved_at = log.last
    # The size shrinks in proportion, but not to 0, which marks a log of release 0.6.
    log.size_bytes = max(log.size_bytes * log.count // max(count_before, 1), 1)


def expire_signal_id(mailbox: Mailbox, log: StepLog, digest: int, end_ms: int) -> None:
    """Forget the idempotency id of a freed signal at this time."""
    _plan(mailbox, step_key(mailbox.id, StepRow.SIGNAL_ID, log.id, digest), digest, end_ms)


def drop_log(mailbox: Mailbox, log: StepLog, now_ms: int) -> None:
    """Drop all rows, in the atomic block that deletes their task."""
    drop_steps(mailbox, log, 1, now_ms)
    if log.signals:
        for kind in (StepRow.SIGNAL, StepRow.SIGNAL_ID):
            _plan(mailbox, step_key(mailbox.id, kind, log.id, 0), NUMBER_MAX, now_ms)


def _plan(mailbox: Mailbox, start: bytes, last: int, now_ms: int) -> None:
    """Let the reclaimer delete the rows from the key `start` up to the number `last`.

    The rows may not be durable yet, but they are when the reclaimer finds the EXPIRY row.
    """
    mailbox.backend.put_expiry(now_ms + 1, ExpiryKind.STEPS, start + pack_u64(last))


def delete_dropped(mailboxes: Mailboxes, mailbox: Mailbox, target: bytes) -> int:
    """Delete the next rows that an EXPIRY row names, and return the work in rows."""
    start, last = target[:-8], unpack_u64(target[-8:])
    with mailbox.backend.commit.atomic():
        count, reached = _delete_page(mailboxes, mailbox, start, last)
        if reached < last:
            _plan(mailbox, start[:-8] + pack_u64(reached + 1), last, mailboxes.clock.wall_ms())
    return RECLAIM_PER_TICK if reached < last else count


def trim_log(mailboxes: Mailboxes, mailbox: Mailbox, log: StepLog) -> int:
    """Delete the first durable steps or signals now, and return the work in rows.

    The caller has an atomic block, and then stages the task.
    """
    size_before = mailbox.size_bytes
    if log.ranges:
        first, last = log.ranges[0]
        start = step_key(mailbox.id, StepRow.STEP, log.id, first)
        count, reached = _delete_page(mailboxes, mailbox, start, last)
        log.ranges[:1] = [(reached + 1, last)] if reached < last else []
    else:
        start = step_key(mailbox.id, StepRow.SIGNAL, log.id, log.trimmed_signals + 1)
        count, log.trimmed_signals = _delete_page(mailboxes, mailbox, start, log.signals)
    freed = size_before - mailbox.size_bytes
    log.is_trimmed, log.size_bytes = True, max(log.size_bytes - freed, 0)
    return count + min(freed, STEP_PAGE_BYTES) // _BYTES_PER_ROW


def _delete_page(
    mailboxes: Mailboxes, mailbox: Mailbox, start: bytes, last: int
) -> tuple[int, int]:
    """Delete one page of the rows from the key `start` up to the number `last`.

    Returns how many rows it has deleted, and the number up to which none is left.
    """
    backend, objects = mailbox.backend, mailboxes.large_objects
    limit = _DELETED_TOGETHER // ROWS_PER_LINK if objects.has_links(mailbox) else _DELETED_TOGETHER
    rows = backend.store.scan(
        Table.STEP, start, start[:-8] + pack_u64(last + 1), limit, STEP_PAGE_BYTES
    )
    keys = [key for key, _ in rows]
    size_bytes = sum([len(row) for _, row in rows])
    # `expire_signal_id` and `drop_log` can name the same row in one commit. Staged rows keep its
    # bytes from being subtracted twice.
    if start[8] == StepRow.SIGNAL_ID:
        size_bytes = sum([len(read_row(mailbox, Table.STEP, key) or b"") for key in keys])
        stage_rows(mailbox, {(Table.STEP, key): None for key in keys})
    else:
        backend.commit.batch.update({Table.STEP: dict.fromkeys(keys)})
    if objects.has_links(mailbox):
        for key in keys:
            objects.release(mailbox, step_link_key(key))
    mailbox.resize(-size_bytes)
    # This makes the mailbox return to its stored size if the commit fails.
    mailbox.after_ack_commit(ignore_result)
    has_more = len(rows) == limit or size_bytes >= STEP_PAGE_BYTES
    return len(rows), unpack_u64(keys[-1][-8:]) if has_more else last


def estimate_older_log(mailboxes: Mailboxes, mailbox: Mailbox, log: StepLog) -> None:
    """Complete a log of release 0.6, which has neither a size nor `has_checkpoint`.

    The first rows stand for the others, and the log is assumed to have a checkpoint.
    """
    if log.size_bytes or not log.ranges:
        return
    start = step_key(mailbox.id, StepRow.STEP, log.id, log.ranges[0][0])
    stop = step_key(mailbox.id, StepRow.STEP, log.id, log.last + 1)
    rows = mailbox.backend.store.scan(Table.STEP, start, stop, _SAMPLE_ROWS, STEP_PAGE_BYTES)
    links = [mailboxes.large_objects.link(mailbox, step_link_key(key)) for key, _ in rows]
    row_bytes = sum(len(row) for _, row in rows)
    object_bytes = sum(link.size for link in links if link is not None)
    log.size_bytes = (row_bytes + object_bytes) * log.count // max(len(rows), 1)
    log.has_checkpoint = True
