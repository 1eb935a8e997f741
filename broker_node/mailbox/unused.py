"""Counts each user's unused uploads and empty task groups in a mailbox.

These fill a mailbox although no reader sees them, so each user gets only a share of the space for
them (`Retention.check_share`). Each user has a row in TASK_GROUP, under the empty group id, which
changes in the commit of what it counts. See docs/design/mailboxes.md#files.

MAILBOX.PURGE removes such uploads and groups by kind, because their ids are secret.
"""

from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.staged_rows import read_row, stage_rows
from broker_node.storage.interface import Table
from broker_node.storage.layout import TaskGroupRow, task_key, task_range
from broker_node.storage.records import verified_payload, with_checksum
from mq9.errors import StorageError


class UnusedCounts(msgspec.Struct, array_like=True, frozen=True):
    """One user's unused data in a mailbox. Stored as a msgpack array: append with defaults."""

    size: int = 0
    uploads: int = 0
    task_groups: int = 0


_rows: Final = msgspec.msgpack.Decoder(UnusedCounts)


def unused_of(mailbox: Mailbox, account: str) -> UnusedCounts:
    """Return the unused data of an account, with changes that are not durable yet."""
    key = _key(mailbox, account)
    return _decode(key, read_row(mailbox, Table.TASK_GROUP, key))


def count_unused(
    mailbox: Mailbox, account: str | None, size: int, *, uploads: int = 0, task_groups: int = 0
) -> None:
    """Add these amounts to the row of an account. Call this in an atomic block.

    `account` is None for data that is not counted, because an earlier release has stored it.
    """
    if account is None or mailbox.is_removed:
        return
    key, old = _key(mailbox, account), unused_of(mailbox, account)
    new = UnusedCounts(old.size + size, old.uploads + uploads, old.task_groups + task_groups)
    row = with_checksum(key, msgspec.msgpack.encode(new)) if new.size > 0 else None
    stage_rows(mailbox, {(Table.TASK_GROUP, key): row})


def read_unused(mailbox: Mailbox, limit: int) -> dict[str, UnusedCounts]:
    """Return the durable counts of the first `limit` accounts."""
    start = _key(mailbox, "")
    rows = mailbox.backend.store.scan(
        Table.TASK_GROUP, start, task_range(mailbox.id, b"")[1], limit
    )
    return {key[len(start) :].decode(errors="replace"): _decode(key, row) for key, row in rows}


def _key(mailbox: Mailbox, account: str) -> bytes:
    return task_key(mailbox.id, b"", TaskGroupRow.UNUSED) + account.encode()


def _decode(key: bytes, row: bytes | None) -> UnusedCounts:
    try:
        return UnusedCounts() if row is None else _rows.decode(verified_payload(key, row))
    except StorageError:
        # Corruption must not fail a change in its middle. The user may merely store more.
        return UnusedCounts()
