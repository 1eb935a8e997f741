"""A message as the broker stores and delivers it.

The types are the same for every dialect and for every store.
"""

from typing import NamedTuple


class StoredMessage(NamedTuple):
    """A stored message. The key of its row contains the mailbox, the tier and the message id.

    `header` is the whole NATS header block of the sender, or empty. The broker copies `key` and
    `tags` (joined with commas) from it. `reply` is the reply subject of the SEND. `expires_ms` is 0
    if the message has no TTL of its own.
    """

    create_ms: int
    expires_ms: int
    header: bytes
    key: bytes
    tags: bytes
    reply: bytes
    payload: bytes


class Fetched(NamedTuple):
    """One message of a reply."""

    tier: int
    msg_id: int
    message: StoredMessage
    deliveries: int  # to the group, with this one; 0 without a group


def shifted(messages: list[Fetched], shift_ms: int) -> list[Fetched]:
    """The messages with the times that clients see.

    `shift_ms` is real time minus broker time, see mq9/common/base/clock.py.
    """
    if not shift_ms:
        return messages
    return [each._replace(message=_shift(each.message, shift_ms)) for each in messages]


def _shift(message: StoredMessage, shift_ms: int) -> StoredMessage:
    expires_ms = message.expires_ms + shift_ms if message.expires_ms else 0
    return message._replace(create_ms=message.create_ms + shift_ms, expires_ms=expires_ms)
