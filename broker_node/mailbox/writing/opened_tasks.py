"""Remembers which task a removed message has opened.

A repeated SEND must get the same task as the original. Its idempotency id leads only to the msg_id,
and the id of the task is in the header of that message. So if the broker removes the message within
the deduplication window, it keeps the id of the task here. Neighboring messages share one row.

    table   key                                     value
    STEP    mailbox, OPENED, msg_id // _BLOCK_IDS   `Block`
    EXPIRY  `Block.until_ms`                        none; the reclaimer calls `expire_block`

These rows count towards no limit.
"""

from typing import Final

import msgspec

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.staged_rows import read_row, stage_rows
from broker_node.storage.interface import Table
from broker_node.storage.layout import ExpiryKind, StepRow, step_key
from broker_node.storage.records import verified_payload, with_checksum
from mq9.common.config.limits import TASK_DEDUP_WINDOW_S
from mq9.protocol.headers import task_in, without_idempotency_id

_BLOCK_IDS: Final = 32  # message ids that share a row
# A row stays this much longer than necessary, so that its next messages need no new EXPIRY row.
_EXPIRY_STEP_MS: Final = 60_000


class Block(msgspec.Struct, array_like=True):
    """The tasks of one block of ids. Stored as a msgpack array: append fields with defaults."""

    until_ms: int = 0  # all deduplication windows have ended at this time
    tasks: dict[int, bytes] = {}  # by message id


_blocks: Final = msgspec.msgpack.Decoder(Block)


def _key(mailbox: Mailbox, msg_id: int) -> bytes:
    return step_key(mailbox.id, StepRow.OPENED, 0, msg_id // _BLOCK_IDS)


def _read(mailbox: Mailbox, key: bytes) -> Block:
    row = read_row(mailbox, Table.STEP, key)
    return Block() if row is None else _blocks.decode(verified_payload(key, row))


def remember_task(
    mailboxes: Mailboxes, mailbox: Mailbox, msg_id: int, header: bytes, create_ms: int
) -> None:
    """Keep the task of a message that is about to be removed, if its SEND can still be repeated."""
    task = task_in(header)
    until_ms = create_ms + TASK_DEDUP_WINDOW_S * 1000
    if not task or until_ms <= mailboxes.clock.wall_ms():
        return
    has_idempotency_id = without_idempotency_id(header) != header
    if not has_idempotency_id:
        return

    key = _key(mailbox, msg_id)
    block = _read(mailbox, key)
    block.tasks[msg_id] = task
    if until_ms > block.until_ms:
        block.until_ms = until_ms + _EXPIRY_STEP_MS
        mailbox.backend.put_expiry(block.until_ms, ExpiryKind.OPENED, key)
    stage_rows(mailbox, {(Table.STEP, key): with_checksum(key, msgspec.msgpack.encode(block))})


def remembered_task(mailbox: Mailbox, msg_id: int) -> bytes:
    """Return the id of the task that a removed message has opened, or empty."""
    return _read(mailbox, _key(mailbox, msg_id)).tasks.get(msg_id, b"")


def expire_block(mailbox: Mailbox, key: bytes, now_ms: int) -> None:
    """Delete a row, unless it has newer entries, which have another EXPIRY row."""
    if _read(mailbox, key).until_ms <= now_ms:
        stage_rows(mailbox, {(Table.STEP, key): None})
