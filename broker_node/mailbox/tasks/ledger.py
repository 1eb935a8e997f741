"""The ledger: the finished tasks of a mailbox, in the order in which eviction.py removes them.

    STEP    mailbox, LEDGER                      Ledger
            mailbox, RANKED, rank, time, task    empty; a task of the rank NEEDED has no row
            mailbox, LATEST_TURN, conversation   the task with the history of the conversation
            mailbox, TOMBSTONE, task             when the tombstone expires

A mailbox gets a ledger when it first needs space, and loses it with its last finished task. So most
mailboxes pay nothing for it. An evicted task leaves a *tombstone*, so that its caller gets
TASK_EVICTED instead of TASK_NOT_FOUND.

All changes need an atomic block. docs/design/tasks.md#eviction has the reasons.

A scan builds the ledger, so old data needs no migration.
"""

from collections.abc import Iterator
from hashlib import blake2b
from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox, TaskOpening
from broker_node.mailbox.staged_rows import Rows, read_row, stage_rows
from broker_node.mailbox.state.task_record import Entry, Rank
from broker_node.storage.interface import Table
from broker_node.storage.layout import ExpiryKind, StepRow, pack_u64, unpack_u64
from broker_node.storage.records import verified_payload, with_checksum
from mq9.common.config.bounds import internal_bound
from mq9.errors import Mq9Error, error

TOMBSTONE_BYTES: Final = 128  # The estimated size of the three rows of a tombstone.
_PAGE: Final = internal_bound("mailbox.ledger.page", 64)  # So many keys are read together.


class Ledger(msgspec.Struct, array_like=True):
    """The sums of the entries. Stored as a msgpack array: append fields with defaults."""

    # The number and the bytes of the tasks, by rank.
    tasks: list[int] = msgspec.field(default_factory=lambda: [0] * len(Rank))
    sizes: list[int] = msgspec.field(default_factory=lambda: [0] * len(Rank))
    # How far the scan for older tasks has come: a TASK_ORDER key without the mailbox. None means
    # that the scan is complete.
    position: bytes | None = b"\xff" * 9
    has_lost_tombstones: bool = False


_ledgers: Final = msgspec.msgpack.Decoder(Ledger)


def _key(mailbox: Mailbox, kind: StepRow, rest: bytes = b"") -> bytes:
    return pack_u64(mailbox.id) + bytes((kind,)) + rest


def _read(mailbox: Mailbox, key: bytes) -> bytes:
    row = read_row(mailbox, Table.STEP, key)
    return b"" if row is None else verified_payload(key, row)


def _row(key: bytes, value: bytes | None) -> Rows:
    return {(Table.STEP, key): None if value is None else with_checksum(key, value)}


# --- Entries --------------------------------------------------------------------------------------


def find_ledger(mailbox: Mailbox) -> Ledger | None:
    """Return a copy of the ledger with its latest changes, if the mailbox has one.

    Most mailboxes have none, which a hint remembers after one read.
    """
    if mailbox.hints.has_ledger is False:
        return None
    row = _read(mailbox, _key(mailbox, StepRow.LEDGER))
    if mailbox.hints.has_ledger is None:
        mailbox.hints.has_ledger = bool(row)
    return _ledgers.decode(row) if row else None


def ledger_of(mailbox: Mailbox) -> Ledger:
    """Return the ledger of a mailbox, or an empty one."""
    return find_ledger(mailbox) or Ledger(position=None)


def update_ledger(mailbox: Mailbox, **changes: object) -> None:
    """Change fields of the ledger, which is new if the mailbox has none."""
    ledger = msgspec.structs.replace(find_ledger(mailbox) or Ledger(), **changes)
    mailbox.hints.has_ledger = True
    stage_rows(mailbox, _row(_key(mailbox, StepRow.LEDGER), msgspec.msgpack.encode(ledger)))


def replace_entry(mailbox: Mailbox, task: bytes, old: Entry | None, new: Entry | None) -> None:
    """Replace the entry of a task, where None means no entry. An empty ledger is deleted."""
    ledger = find_ledger(mailbox)
    if ledger is None or old == new:
        return
    rows: Rows = {}
    for entry, sign in ((old, -1), (new, 1)):
        if entry is None:
            continue
        ledger.tasks[entry.rank] += sign
        ledger.sizes[entry.rank] += sign * entry.size_bytes
        if entry.rank is not Rank.NEEDED:
            order = bytes((entry.rank,)) + pack_u64(entry.time_ms) + task
            rows |= _row(_key(mailbox, StepRow.RANKED, order), b"" if sign > 0 else None)
    value = msgspec.msgpack.encode(ledger) if any(ledger.tasks) else None
    stage_rows(mailbox, rows | _row(_key(mailbox, StepRow.LEDGER), value))


def oldest_first(mailbox: Mailbox, rank: Rank) -> Iterator[bytes]:
    """Yield the ids of the tasks of a rank, durable or not.

    The caller may change the tasks between two ids, but must not wait for a commit.
    """
    prefix = _key(mailbox, StepRow.RANKED, bytes((rank,)))
    stop = _key(mailbox, StepRow.RANKED, bytes((rank + 1,)))
    start = prefix
    while start != stop:
        stored = mailbox.backend.store.keys(Table.STEP, start, stop, _PAGE)
        end = stored[-1] + b"\0" if len(stored) == _PAGE else stop
        staged = [
            key for table, key in mailbox.staged.rows if start <= key < end and table is Table.STEP
        ]
        for key in sorted({*stored, *staged}):
            if read_row(mailbox, Table.STEP, key) is not None:
                yield key[len(prefix) + 8 :]  # The task id follows the time.
        start = end


# --- Conversations --------------------------------------------------------------------------------


def _turn_key(mailbox: Mailbox, opening: TaskOpening) -> bytes:
    """Return the key of the latest turn of a conversation.

    Each user has its own, because it cannot continue the sealed history of another user.
    """
    user = opening.author.name if opening.author is not None else ""
    digest = blake2b(opening.session + b" " + user.encode(), digest_size=16).digest()
    return _key(mailbox, StepRow.LATEST_TURN, digest)


def latest_turn(mailbox: Mailbox, opening: TaskOpening) -> bytes:
    """Return the task with the history of this conversation; empty if there is none."""
    return _read(mailbox, _turn_key(mailbox, opening))


def set_latest_turn(mailbox: Mailbox, opening: TaskOpening, task: bytes | None) -> None:
    """Record the task with the history of this conversation, or that there is none."""
    stage_rows(mailbox, _row(_turn_key(mailbox, opening), task))


# --- Tombstones -----------------------------------------------------------------------------------


def tombstone_end_ms(mailbox: Mailbox, task: bytes) -> int:
    """Return when the tombstone of a task expires, or 0 if it has none."""
    if find_ledger(mailbox) is None:
        return 0
    row = _read(mailbox, _key(mailbox, StepRow.TOMBSTONE, task))
    return unpack_u64(row) if row else 0


def set_tombstone(mailbox: Mailbox, task: bytes, end_ms: int) -> None:
    """Remember until this time that a task is evicted; 0 removes the tombstone."""
    target, old_ms = pack_u64(mailbox.id) + task, tombstone_end_ms(mailbox, task)
    if old_ms:
        mailbox.backend.delete_expiry(old_ms, ExpiryKind.TOMBSTONE, target)
        mailbox.resize(-TOMBSTONE_BYTES)
    if end_ms:
        mailbox.backend.put_expiry(end_ms, ExpiryKind.TOMBSTONE, target)
        mailbox.resize(TOMBSTONE_BYTES)
    old = Entry(Rank.TOMBSTONE, old_ms, TOMBSTONE_BYTES) if old_ms else None
    new = Entry(Rank.TOMBSTONE, end_ms, TOMBSTONE_BYTES) if end_ms else None
    replace_entry(mailbox, task, old, new)
    stage_rows(
        mailbox, _row(_key(mailbox, StepRow.TOMBSTONE, task), pack_u64(end_ms) if end_ms else None)
    )


def evicted(task: bytes, what: str) -> Mq9Error:
    """Return the error for a request that needs an evicted part of a task."""
    return error("TASK_EVICTED", task=task.decode("utf-8", "replace"), what=what)


def missing_task(mailbox: Mailbox, task: bytes) -> Mq9Error:
    """Return the error for a task that does not exist: TASK_EVICTED or TASK_NOT_FOUND."""
    ledger = None if mailbox.is_removed else find_ledger(mailbox)
    if ledger is not None and tombstone_end_ms(mailbox, task):
        return evicted(task, "record and result")
    failure = error("TASK_NOT_FOUND", task=task.decode("utf-8", "replace"))
    if ledger is not None and ledger.has_lost_tombstones:
        failure.text += (
            ", or it has finished and was evicted: "
            "this mailbox has evicted more tasks than it remembers"
        )
    return failure
