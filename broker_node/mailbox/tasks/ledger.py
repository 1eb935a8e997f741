"""The finished tasks of a mailbox, in the order in which eviction.py removes them. docs/design/tasks.md#eviction has the reasons.

    STEP    mailbox, LEDGER                      Ledger
            mailbox, RANKED, rank, time, task    empty; a task of the rank NEEDED has none
            mailbox, LATEST_TURN, conversation   the task with its history
            mailbox, TOMBSTONE, task             when it expires

A mailbox gets a ledger when it first needs space, and loses it with its last finished task. All changes need an atomic block.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import IntEnum
from hashlib import blake2b
from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox, TaskOpening
from broker_node.mailbox.writing.staged_rows import Rows, read_row, stage_rows
from broker_node.storage.interface import Table
from broker_node.storage.layout import ExpiryKind, StepRow, pack_u64, unpack_u64
from broker_node.storage.records import seal, unseal
from mq9.errors import Mq9Error, error

TOMBSTONE_BYTES: Final = 128  # its three rows, about
_PAGE: Final = 64  # keys that are read together


class Rank(IntEnum):
    """What a finished task loses next. The numbers are on disk: append, never renumber."""

    STEPS = 0  # it has completed, and has steps, signals or live output
    READ = 1  # its caller has read the result
    UNREAD = 2  # also a task that can be retried, and the latest turn of a conversation
    # by its parent, its clean-up or its conversation, or as the way to its next agent. It stays
    NEEDED = 3
    TOMBSTONE = 4  # it is evicted


class Entry(msgspec.Struct, array_like=True, frozen=True):
    """A task in the ledger. Stored as a msgpack array: append fields with defaults."""

    rank: Rank
    time_ms: int  # the order within its rank. For NEEDED: when to check that again; 0: never
    size_bytes: int


class Ledger(msgspec.Struct, array_like=True):
    """The sums of the entries. Stored as a msgpack array: append fields with defaults."""

    # this field and the next: by rank
    tasks: list[int] = msgspec.field(default_factory=lambda: [0] * len(Rank))
    sizes: list[int] = msgspec.field(default_factory=lambda: [0] * len(Rank))
    # of the scan for older tasks: a TASK_ORDER key without the mailbox; None: complete
    position: bytes | None = b"\xff" * 9
    has_lost_tombstones: bool = False


_ledgers: Final = msgspec.msgpack.Decoder(Ledger)


def _key(mailbox: Mailbox, kind: StepRow, rest: bytes = b"") -> bytes:
    return pack_u64(mailbox.id) + bytes((kind,)) + rest


def _read(mailbox: Mailbox, key: bytes) -> bytes:
    row = read_row(mailbox, Table.STEP, key)
    return b"" if row is None else unseal(key, row)


def _row(key: bytes, value: bytes | None) -> Rows:
    return {(Table.STEP, key): None if value is None else seal(key, value)}


# --- Entries ----------------------------------------------------------------------------------------------------------


def find_ledger(mailbox: Mailbox) -> Ledger | None:
    """A copy with the latest changes. Most mailboxes have none, which is known after one read."""
    if mailbox.hints.has_ledger is False:
        return None
    row = _read(mailbox, _key(mailbox, StepRow.LEDGER))
    if mailbox.hints.has_ledger is None:
        mailbox.hints.has_ledger = bool(row)
    return _ledgers.decode(row) if row else None


def ledger_of(mailbox: Mailbox) -> Ledger:
    """`find_ledger`, or an empty one."""
    return find_ledger(mailbox) or Ledger(position=None)


def update_ledger(mailbox: Mailbox, **changes: object) -> None:
    """Change fields of the ledger, which is new if the mailbox has none."""
    ledger = msgspec.structs.replace(find_ledger(mailbox) or Ledger(), **changes)
    mailbox.hints.has_ledger = True
    stage_rows(mailbox, _row(_key(mailbox, StepRow.LEDGER), msgspec.msgpack.encode(ledger)))


def replace_entry(mailbox: Mailbox, task: bytes, old: Entry | None, new: Entry | None) -> None:
    """None: the task has no entry."""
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
            key = _key(
                mailbox, StepRow.RANKED, bytes((entry.rank,)) + pack_u64(entry.time_ms) + task
            )
            rows |= _row(key, b"" if sign > 0 else None)
    value = msgspec.msgpack.encode(ledger) if any(ledger.tasks) else None
    stage_rows(mailbox, rows | _row(_key(mailbox, StepRow.LEDGER), value))


def oldest_first(mailbox: Mailbox, rank: Rank) -> Iterator[bytes]:
    """The tasks of a rank, also those that are not durable. The caller may change them, but must not wait for a commit."""
    prefix, stop = (_key(mailbox, StepRow.RANKED, bytes((each,))) for each in (rank, rank + 1))
    start = prefix
    while start != stop:
        stored = mailbox.backend.store.keys(Table.STEP, start, stop, _PAGE)
        end = stored[-1] + b"\0" if len(stored) == _PAGE else stop
        staged = [
            key for table, key in mailbox.staged.rows if start <= key < end and table is Table.STEP
        ]
        for key in sorted({*stored, *staged}):
            if read_row(mailbox, Table.STEP, key) is not None:
                yield key[len(prefix) + 8 :]
        start = end


# --- Conversations ----------------------------------------------------------------------------------------------------


def _turn_key(mailbox: Mailbox, opening: TaskOpening) -> bytes:
    """Each user has its own, because it cannot continue the sealed history of another one."""
    user = opening.author.name if opening.author is not None else ""
    return _key(
        mailbox,
        StepRow.LATEST_TURN,
        blake2b(opening.session + b" " + user.encode(), digest_size=16).digest(),
    )


def latest_turn(mailbox: Mailbox, opening: TaskOpening) -> bytes:
    """The task with the history of this conversation; empty if there is none."""
    return _read(mailbox, _turn_key(mailbox, opening))


def set_latest_turn(mailbox: Mailbox, opening: TaskOpening, task: bytes | None) -> None:
    """See `latest_turn`."""
    stage_rows(mailbox, _row(_turn_key(mailbox, opening), task))


# --- Tombstones -------------------------------------------------------------------------------------------------------


def tombstone_end_ms(mailbox: Mailbox, task: bytes) -> int:
    """When the tombstone of a task expires; 0: it has none."""
    row = (
        _read(mailbox, _key(mailbox, StepRow.TOMBSTONE, task))
        if find_ledger(mailbox) is not None
        else b""
    )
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
    old, new = (
        Entry(Rank.TOMBSTONE, each, TOMBSTONE_BYTES) if each else None for each in (old_ms, end_ms)
    )
    replace_entry(mailbox, task, old, new)
    stage_rows(
        mailbox, _row(_key(mailbox, StepRow.TOMBSTONE, task), pack_u64(end_ms) if end_ms else None)
    )


def evicted(task: bytes, what: str) -> Mq9Error:
    """The error for a request that needs this part of a task."""
    return error("TASK_EVICTED", task=task.decode("utf-8", "replace"), what=what)


def missing_task(mailbox: Mailbox, task: bytes) -> Mq9Error:
    """TASK_EVICTED or TASK_NOT_FOUND."""
    ledger = None if mailbox.is_removed else find_ledger(mailbox)
    if ledger is not None and tombstone_end_ms(mailbox, task):
        return evicted(task, "record and result")
    failure = error("TASK_NOT_FOUND", task=task.decode("utf-8", "replace"))
    if ledger is not None and ledger.has_lost_tombstones:
        failure.text += ", or it has finished and was evicted: this mailbox has evicted more tasks than it remembers"
    return failure
