"""Rows that a change must read while their last change is not durable: those of task groups and of delayed messages."""

from __future__ import annotations

from broker_node.mailbox.model import Mailbox
from broker_node.storage.interface import Table
from mq9.errors import Mq9Error

Rows = dict[tuple[Table, bytes], bytes | None]  # sealed values; None deletes the row


def read_row(mailbox: Mailbox, table: Table, key: bytes) -> bytes | None:
    """The latest value of a row, also if it is not durable."""
    staged = mailbox.staged.rows.get((table, key))
    return mailbox.backend.store.get(table, key) if staged is None else staged[table, key]


def is_staged(mailbox: Mailbox, table: Table, key: bytes) -> bool:
    """Whether the commit of a change of this row has not returned."""
    return (table, key) in mailbox.staged.rows


def stage_rows(mailbox: Mailbox, rows: Rows) -> None:
    """Put rows into the open batch. If more belongs to the change, the caller needs an atomic block."""
    batch = mailbox.backend.commit.batch
    for (table, key), value in rows.items():
        if value is None:
            batch.delete(table, key)
        else:
            batch.put(table, key, value)
        mailbox.staged.rows[table, key] = rows
    mailbox.after_ack_commit(_on_committed, mailbox, rows)


def _on_committed(_: Mq9Error | None, mailbox: Mailbox, rows: Rows) -> None:
    for place in rows:
        if mailbox.staged.rows.get(place) is rows:
            del mailbox.staged.rows[place]
