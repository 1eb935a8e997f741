"""A *sweep* searches a mailbox for the messages of a deleted task, and for their copies.

    STEP    mailbox, SWEEP, random number   CopySweep
    EXPIRY  the next step of the sweep

The reclaimer runs a sweep in steps, from a durable position. With `are_subtasks`, the sweep instead
erases the children that a snapshot of the task has freed, which it finds by their tag.
Without a task, it deletes the own dead letters of deleted messages (operations/own_letters.py).
"""

import secrets
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.tasks.labels import TAG_TIME_BYTES, freed_tag, tag_prefix
from broker_node.mailbox.tasks.notes import DropCopies, Erase
from broker_node.mailbox.writing.writer import MessageWriter
from broker_node.storage.interface import Table
from broker_node.storage.layout import TIERS, ExpiryKind, StepRow, step_key
from broker_node.storage.records import verified_payload, with_checksum
from mq9.common.config.limits import RECLAIM_PER_TICK, SCAN_ROW_BYTES
from mq9.errors import NotFound, NotLoaded
from mq9.protocol.headers import lines, value, values
from mq9.protocol.message import StoredMessage

OF_TASK_LINE: Final = b"mq9-of-task: %b\r\n"
_ROWS_PER_REMOVAL: Final = 10
_ORIGINAL_IDS: Final = lines("mq9-dead-letter-original-id")


class CopySweep(msgspec.Struct, array_like=True):
    """The order and the progress of a sweep.

    Stored as a msgpack array: append fields with defaults.
    """

    order: DropCopies
    last_id: int  # The last message of the mailbox when the sweep began.
    tier: int = 0  # TIERS means that the sweep is complete.
    after_id: int | None = None  # None until the search of this tier has begun.
    position: bytes = b""  # The position among the freed children.
    until_id: int = 0  # Own dead letters of later messages stay; 0: no limit.


_decode: Final = msgspec.msgpack.Decoder(CopySweep).decode


def begin_sweep(mailbox: Mailbox, order: DropCopies, now_ms: int, until_id: int = 0) -> None:
    """Plan a sweep, in an atomic block. The mailbox of a stream has none."""
    if mailbox.definition.stream:
        return
    key = step_key(mailbox.id, StepRow.SWEEP, 0, secrets.randbits(63))
    _plan(mailbox, key, CopySweep(order, mailbox.last_id, until_id=until_id), now_ms)
    mailbox.after_ack_commit(ignore_result)


def _plan(mailbox: Mailbox, key: bytes, sweep: CopySweep, now_ms: int) -> None:
    mailbox.backend.commit.batch.put(
        Table.STEP, key, with_checksum(key, msgspec.msgpack.encode(sweep))
    )
    mailbox.backend.put_expiry(now_ms + 1, ExpiryKind.SWEEP, key)


def continue_sweep(
    writer: MessageWriter, mailbox: Mailbox, key: bytes, erase: Callable[[Mailbox, Erase], None]
) -> int:
    """Take the next step of a sweep, and return the work for the reclaimer, in rows."""
    row = mailbox.backend.store.get(Table.STEP, key)
    if row is None:
        return 0
    sweep, work = _decode(verified_payload(key, row)), 0
    with mailbox.backend.commit.atomic():
        try:
            while sweep.tier < TIERS and work < RECLAIM_PER_TICK:
                if sweep.order.are_subtasks:
                    work += _sweep_subtasks(mailbox, sweep, erase)
                else:
                    work += _sweep_tier(writer, mailbox, sweep)
        except NotLoaded as missing:
            missing.load(ignore_result, mailbox.definition.account)
        if sweep.tier < TIERS:
            _plan(mailbox, key, sweep, writer.mailboxes.clock.wall_ms())
        else:
            mailbox.backend.commit.batch.delete(Table.STEP, key)
    return work


def _sweep_subtasks(
    mailbox: Mailbox, sweep: CopySweep, erase: Callable[[Mailbox, Erase], None]
) -> int:
    """Erase the next freed child, and return the work in rows."""
    prefix = tag_prefix(mailbox, freed_tag(sweep.order.task))
    keys = mailbox.backend.store.keys(
        Table.STEP, prefix + sweep.position + b"\0", prefix + b"\xff" * (TAG_TIME_BYTES + 1), 1
    )
    if keys:
        sweep.position = keys[0].removeprefix(prefix)
        erase(mailbox, Erase(sweep.position[TAG_TIME_BYTES:]))
    else:
        sweep.tier = TIERS
    return _ROWS_PER_REMOVAL


def _sweep_tier(writer: MessageWriter, mailbox: Mailbox, sweep: CopySweep) -> int:
    """Delete the next matching messages of the current tier, and return the work in rows."""
    reader, order, work = writer.fetcher.reader, sweep.order, 0
    if sweep.after_id is None:
        sweep.after_id = (
            reader.first_id_at(mailbox, order.since_ms) - 1 if mailbox.counts[sweep.tier] else 0
        )
    for msg_id, _, message, size in reader.tier(mailbox, sweep.tier, sweep.after_id):
        if isinstance(message, NotLoaded):
            raise message
        is_too_new = message is not None and 0 < order.until_ms < message.create_ms
        if msg_id > sweep.last_id or is_too_new:
            break
        if message is not None and _belongs(message, sweep):
            with suppress(NotFound):  # Its removal is already staged.
                writer.deleter.delete(mailbox, msg_id, ignore_result)
            work += _ROWS_PER_REMOVAL
        sweep.after_id = msg_id
        work += 1 + size // SCAN_ROW_BYTES
        if work >= RECLAIM_PER_TICK:
            return work
    sweep.tier, sweep.after_id = sweep.tier + 1, None
    return work


def _is_letter_of(letter: StoredMessage, sweep: CopySweep) -> bool:
    """Whether an own dead letter is a copy of a message of the sweep. No ids mean all messages."""
    # If the message was itself a dead letter, its own line comes first.
    _, original_id = _ORIGINAL_IDS.findall(letter.header)[-1]
    if 0 < sweep.until_id < int(original_id):
        return False
    return not sweep.order.original_ids or int(original_id) in sweep.order.original_ids


def _belongs(message: StoredMessage, sweep: CopySweep) -> bool:
    """Whether a message belongs to the deleted task.

    Most messages name their task in a header. A copy from an earlier release names only its
    original, and the copy of an event names its task in the payload.
    """
    order = sweep.order
    if not order.task:
        return _is_letter_of(message, sweep)
    named = values(message.header, "mq9-task", "mq9-of-task", "mq9-dead-letter-task")
    if b"mq9-task" in named:
        return named[b"mq9-task"] == order.task
    if named:
        return order.task in named.values()
    if not order.source or value(message.header, "mq9-to") != order.source:
        return False
    if original := value(message.header, "mq9-original-id"):
        return original.isdigit() and int(original) in order.original_ids
    if order.msg_id and value(message.header, "mq9-msg-id") == order.msg_id:
        return True
    return (
        message.payload.startswith(b'{"mail_address":')
        and b',"task":"%b","generation":' % order.task in message.payload
    )
