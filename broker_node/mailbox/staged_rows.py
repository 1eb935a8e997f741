"""Lets a change read rows whose latest value is staged, but not yet durable.

The store returns only what has been committed. So `stage_rows` also keeps each value in
`Mailbox.staged.rows` until its commit returns, and `read_row` looks there first. Task groups and
delayed messages use this, among others.
"""

from broker_node.mailbox.model import Mailbox
from broker_node.storage.interface import Table
from mq9.errors import Mq9Error

Rows = dict[tuple[Table, bytes], bytes | None]  # with checksums; None deletes the row


def read_row(mailbox: Mailbox, table: Table, key: bytes) -> bytes | None:
    """Return the latest value of a row, even if it is not durable yet."""
    staged = mailbox.staged.rows.get((table, key))
    return mailbox.backend.store.get(table, key) if staged is None else staged[table, key]


def is_staged(mailbox: Mailbox, table: Table, key: bytes) -> bool:
    """Return whether the row has a change whose commit has not returned."""
    return (table, key) in mailbox.staged.rows


def stage_rows(mailbox: Mailbox, rows: Rows) -> None:
    """Put rows into the open batch. If the change has more rows, call this in an atomic block."""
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
        # If a later change has staged the row again, its value must stay until its own commit.
        if mailbox.staged.rows.get(place) is rows:
            del mailbox.staged.rows[place]
