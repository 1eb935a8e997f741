"""Requests of clients and their replies, as brokers send them to each other: rows of msgpack.

Every request of a client whose mailbox is on another broker becomes one row there and one row back. Consecutive SENDs, and the
messages of a FETCH, share a row. All rows of a batch are one field of the batch, so they are encoded and decoded together. This
takes a tenth of the time that protobuf messages take.

A newer release can send longer rows; the decoder ignores fields that it does not know. Append new fields,
with a default.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import repeat
from typing import Final

import msgspec

from mq9.access.principal import NO_ACCOUNT, Actor, Author, Principal
from mq9.nats.frames import Publish
from mq9.protocol.message import Fetched

ROW_BYTES: Final = 96  # more than a row takes besides the fields that are counted
BURST_BYTES_MAX: Final = 256 * 1024  # of the messages in one row, except the last message or burst


class Forward(msgspec.Struct, array_like=True, gc=False):
    """A request of a client. For one of the broker itself, and for a `SendRow`, `client` is 0."""

    request: int  # unique on the link; 0: a notice about the client, which gets no reply
    slot: int
    epoch: int  # of the slot, as far as the sender knows
    client: int  # its id on the broker that it is connected to
    dialect: int
    subject: bytes
    reply: bytes
    header: bytes
    payload: bytes
    client_name: str
    # the client needs no owner token, because a grant permits the request
    is_permitted: bool = False
    account: Principal = NO_ACCOUNT  # of a request that may create a mailbox
    actor: Actor | None = None  # the client for the audit log; None: the sender has none
    # reply, header and payload of more SENDs, with the next numbers
    following: tuple[tuple[bytes, bytes, bytes], ...] = ()
    author: Author | None = None  # the client, if there is access control
    # of `following`, if they differ. Their mailboxes are in the shard of `slot`
    subjects: tuple[bytes, ...] = ()


# The outcome of a request, in its reply.
ANSWER: Final = 0  # processed; more replies can follow
NOT_LEADER: Final = 1  # not processed; `epoch` is what the sender knows
DONE: Final = 2  # processed, and the client gets no reply
MOVED: Final = 3  # the slot moved to another broker before the outcome was known
# no reply: `request` is a client. When it shows a sign of life, its broker sends a row with the
# subject ALIVE
PROBE: Final = 4
PUSHED: Final = 5  # messages of a window, whose request stays in flight

ALIVE: Final = b"$mq9.IN.ALIVE"
# the subject of the last row of a client: see `Presence.is_sent_away`
SENT_AWAY: Final = b"$mq9.IN.SENT_AWAY"
# the client takes no messages for this reply subject: see relayed_windows.py
STOP_WINDOW: Final = b"$mq9.IN.STOP_WINDOW"
# Notices about a slot, which keep its requests in order: see forwarder.py.
RETURNING: Final = b"$mq9.IN.RETURNING"
RETURNED: Final = b"$mq9.IN.RETURNED"


class Reply(msgspec.Struct, array_like=True, gc=False):
    """A reply to a request. The parts of a stream are replies with the same number, without others in between."""

    request: int  # 0: a notice about public mailboxes, or a message of a consumer
    outcome: int = ANSWER
    subject: bytes = b""  # the kind of a notice
    header: bytes = b""
    payload: bytes = b""
    dialect: int = 0  # of the client after the command; 0: unchanged
    epoch: int = 0
    messages: list[Fetched] = []  # a part of a streamed FETCH
    fence: str = ""  # their fencing token
    # if set: so many SENDs with the next numbers are stored, with ascending ids; `payload` is the
    # first id
    stored: int = 0
    msg_ids: list[int] = []  # or these are their ids

    @property
    def size(self) -> int:
        """At least its size on the wire."""
        return ROW_BYTES + len(self.subject) + len(self.header) + len(self.payload)


def sends_in(row: Forward) -> list[Publish]:
    """The messages in a row with `following`."""
    others = map(Publish, row.subjects or repeat(row.subject), *zip(*row.following, strict=True))
    return [Publish(row.subject, row.reply, row.header, row.payload), *others]


def split_burst(row: Forward, slot_of: Callable[[bytes], int]) -> list[Forward]:
    """A row for each request in this one. `slot_of` gets a subject."""
    if not row.following:
        return [row]
    return [
        msgspec.structs.replace(
            row,
            request=number,
            slot=slot_of(each.subject),
            subject=each.subject,
            reply=each.reply,
            header=each.header,
            payload=each.payload,
            following=(),
            subjects=(),
        )
        for number, each in enumerate(sends_in(row), row.request)
    ]


read_forwards = msgspec.msgpack.Decoder(list[Forward]).decode
read_replies = msgspec.msgpack.Decoder(list[Reply]).decode
