"""Which task a removed message has opened. A repeated SEND finds only the id of the message, and must get the same task.

STEP    mailbox, OPENED, block of message ids   Block
EXPIRY  the end of its last deduplication window
"""

from __future__ import annotations

from typing import Final

import msgspec

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.writing.staged_rows import read_row, stage_rows
from broker_node.storage.interface import Table
from broker_node.storage.layout import ExpiryKind, StepRow, step_key
from broker_node.storage.records import seal, unseal
from mq9.features import EVICTED_TASKS
from mq9.limits import TASK_DEDUP_WINDOW_S
from mq9.protocol.headers import task_in, without_idempotency_id

_BLOCK_IDS: Final = 32
# a row stays so much longer, so that its next messages need no other EXPIRY row
_EXPIRY_STEP_MS: Final = 60_000


class Block(msgspec.Struct, array_like=True):
    """Stored as a msgpack array: append fields with defaults."""

    until_ms: int = 0
    tasks: dict[int, bytes] = {}  # by message id


_blocks: Final = msgspec.msgpack.Decoder(Block)


def _key(mailbox: Mailbox, msg_id: int) -> bytes:
    return step_key(mailbox.id, StepRow.OPENED, 0, msg_id // _BLOCK_IDS)


def _read(mailbox: Mailbox, key: bytes) -> Block:
    row = read_row(mailbox, Table.STEP, key)
    return Block() if row is None else _blocks.decode(unseal(key, row))


def remember_task(
    mailboxes: Mailboxes, mailbox: Mailbox, msg_id: int, header: bytes, create_ms: int
) -> None:
    """The broker is about to remove this message."""
    until_ms, task = create_ms + TASK_DEDUP_WINDOW_S * 1000, task_in(header)
    can_repeat = until_ms > mailboxes.clock.wall_ms() and without_idempotency_id(header) != header
    if not (task and can_repeat) or mailboxes.owner.feature_level < EVICTED_TASKS:
        return
    key = _key(mailbox, msg_id)
    block = _read(mailbox, key)
    block.tasks[msg_id] = task
    if until_ms > block.until_ms:
        block.until_ms = until_ms + _EXPIRY_STEP_MS
        mailbox.backend.put_expiry(block.until_ms, ExpiryKind.OPENED, key)
    stage_rows(mailbox, {(Table.STEP, key): seal(key, msgspec.msgpack.encode(block))})


def remembered_task(mailbox: Mailbox, msg_id: int) -> bytes:
    """Empty if the message had no task."""
    return _read(mailbox, _key(mailbox, msg_id)).tasks.get(msg_id, b"")


def expire_block(mailbox: Mailbox, key: bytes, now_ms: int) -> None:
    """Delete a row, unless it has newer entries, which have another EXPIRY row."""
    if _read(mailbox, key).until_ms <= now_ms:
        stage_rows(mailbox, {(Table.STEP, key): None})
