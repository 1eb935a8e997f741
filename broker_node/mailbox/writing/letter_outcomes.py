"""Remembers who has removed a dead letter or a quarantined message, and how.

A second person who acts on the letter can then learn why that has no effect. The row has the key
and the EXPIRY row of a recorded reply (recorded_replies.py), so that it follows its slot.
A *letter* is named by its id in its own mailbox. The mailbox of a held task names it by the task.
See docs/design/redrive.md#who-has-acted-first.
"""

from enum import StrEnum
from hashlib import blake2b
from typing import Final

import msgspec

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.storage.interface import Table
from broker_node.storage.layout import ExpiryKind, reply_key, slot_of
from broker_node.storage.records import verified_payload, with_checksum
from mq9.common.config.features import RETURNED_LETTERS
from mq9.common.config.limits import LETTER_OUTCOME_KEEP_S
from mq9.protocol.headers import value

_NAME_BYTES: Final = 16


class Removal(StrEnum):
    """How a letter has left its mailbox."""

    RELEASED = "released"
    REJECTED = "rejected"
    RETURNED = "returned"
    DELETED = "deleted"
    WITHDRAWN = "withdrawn"  # Its task has ended during the review.


class LetterOutcome(msgspec.Struct, array_like=True, frozen=True):
    """The end of a letter. Stored as a msgpack array: append fields with defaults."""

    removal: Removal
    user: str  # empty without access control
    time_ms: int


_decode: Final = msgspec.msgpack.Decoder(LetterOutcome).decode


def removal_of(header: bytes, *, is_sent_on: bool) -> Removal | None:
    """Return what people call the removal of this message, or None if it is no letter."""
    reason = value(header, "mq9-dead-letter-reason")
    if not reason:
        return None
    if reason == b"policy":
        return Removal.RELEASED if is_sent_on else Removal.REJECTED
    return Removal.RETURNED if is_sent_on else Removal.DELETED


def record_outcome(
    mailboxes: Mailboxes, mailbox: Mailbox, letter: int | bytes, removal: Removal | None, user: str
) -> None:
    """Stage the outcome of a letter, in the atomic block that deletes it.

    Without a `removal`, or on a full disk, the deletion goes ahead without the row.
    """
    if removal is None or mailboxes.owner.feature_level < RETURNED_LETTERS:
        return
    backend, now_ms = mailbox.backend, mailboxes.clock.wall_ms()
    row = msgspec.msgpack.encode(LetterOutcome(removal, user, now_ms))
    if mailboxes.capacity.has_storage_overdraft(backend, "", len(row)):
        key = _key(mailboxes, mailbox, letter)
        backend.commit.batch.put(Table.STEP, key, with_checksum(key, row))
        backend.put_expiry(now_ms + 1000 * LETTER_OUTCOME_KEEP_S, ExpiryKind.REPLY, key)


def find_outcome(
    mailboxes: Mailboxes, mailbox: Mailbox, letter: int | bytes
) -> LetterOutcome | None:
    """Return the stored outcome of a letter, if there is one."""
    key = _key(mailboxes, mailbox, letter)
    row = mailbox.backend.store.get(Table.STEP, key)
    return None if row is None else _decode(verified_payload(key, row))


def _key(mailboxes: Mailboxes, mailbox: Mailbox, letter: int | bytes) -> bytes:
    """Return the STEP key. The id of the mailbox keeps a later one at its address apart."""
    identity = msgspec.msgpack.encode(("letter", mailbox.address, mailbox.id, letter))
    slot_hash = slot_of(mailbox.address, 1 << 32).to_bytes(4)
    name = slot_hash + blake2b(identity, digest_size=_NAME_BYTES).digest()
    return reply_key(name, mailboxes.slots)
