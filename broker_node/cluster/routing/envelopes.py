"""Requests of clients and their replies, as brokers send them to each other: rows of msgpack.

A request of a client whose mailbox is on another broker becomes one row there and one row back.
Consecutive SENDs share a row, and so do the messages of a FETCH. All rows of a batch are one field
of that batch, so they are encoded and decoded together. This takes a tenth of the time that
protobuf messages take.

The order of the fields is the format. A newer release can send longer rows, because the decoder
ignores fields that it does not know. So append new fields, with a default.
"""

from collections.abc import Callable
from itertools import repeat
from typing import Final

import msgspec

from broker_node.access.rules.principal import NO_ACCOUNT, Actor, Author, Principal
from mq9.nats.frames import Publish
from mq9.protocol.message import Fetched

ROW_BYTES: Final = 96  # an upper bound for a row without the fields whose length is counted
# The size of the messages in one row. The last message or burst may exceed it.
BURST_BYTES_MAX: Final = 256 * 1024


class Forward(msgspec.Struct, array_like=True, gc=False):
    """A forwarded request, or a notice about a client or a slot.

    `client` is 0 for a request of the broker itself, and for a `SendRow`.
    """

    request: int  # a number that is unique on the link; 0: a notice, which gets no reply
    slot: int
    epoch: int  # of the slot, as far as the sender knows
    client: int  # its id on the broker that it is connected to
    dialect: int
    subject: bytes
    reply: bytes
    header: bytes
    payload: bytes
    client_name: str
    # The client needs no owner token, because a grant permits the request.
    is_permitted: bool = False
    account: Principal = NO_ACCOUNT  # of a request that may create a mailbox
    actor: Actor | None = None  # the client for the audit log; None: the sender has none
    # The reply subject, header and payload of further SENDs, which have the next numbers.
    following: tuple[tuple[bytes, bytes, bytes], ...] = ()
    author: Author | None = None  # the client, if there is access control
    # The subjects of `following`, if they can differ. All mailboxes are in the shard of `slot`.
    subjects: tuple[bytes, ...] = ()


# The outcome of a request, in its reply.
ANSWER: Final = 0  # processed; more replies can follow
NOT_LEADER: Final = 1  # not processed; `epoch` is what the sender knows
DONE: Final = 2  # processed, and the client gets no reply
MOVED: Final = 3  # the slot moved to another broker before the outcome was known
# Not a reply: `request` is the id of a client. When the client shows a sign of life, its broker
# sends the notice ALIVE.
PROBE: Final = 4
PUSHED: Final = 5  # messages of a window, whose request stays in flight

# Notices about a client.
ALIVE: Final = b"$mq9.IN.ALIVE"  # the answer to PROBE
# The client holds leases: see lease_holders.py. The payload is the incarnation in their rows.
CONNECTED: Final = b"$mq9.IN.CONNECTED"
SENT_AWAY: Final = b"$mq9.IN.SENT_AWAY"  # the last row of a client: see `Presence.is_sent_away`
# The client takes no more messages for this reply subject: see relayed_windows.py.
STOP_WINDOW: Final = b"$mq9.IN.STOP_WINDOW"

# Notices about a slot, which keep its requests in order: see forwarder.py.
RETURNING: Final = b"$mq9.IN.RETURNING"
RETURNED: Final = b"$mq9.IN.RETURNED"


class Reply(msgspec.Struct, array_like=True, gc=False):
    """A reply to a `Forward`, or a notice.

    The parts of a stream are replies with the same number, without other replies in between.
    """

    request: int  # the number of the request; 0: a notice
    outcome: int = ANSWER
    subject: bytes = b""  # the kind of a notice
    header: bytes = b""
    payload: bytes = b""
    dialect: int = 0  # of the client after the command; 0: unchanged
    epoch: int = 0
    messages: list[Fetched] = []  # a part of a streamed FETCH
    fence: str = ""  # their fencing token
    # If not 0, this many SENDs are stored, beginning with `request`. For one mailbox, their ids
    # are consecutive, and `payload` is the first one. For a mixed row, they are in `msg_ids`.
    stored: int = 0
    msg_ids: list[int] = []

    @property
    def size(self) -> int:
        """An upper bound for the size on the wire, without `messages` and `msg_ids`."""
        return ROW_BYTES + len(self.subject) + len(self.header) + len(self.payload)


def sends_in(row: Forward) -> list[Publish]:
    """Return all messages of a row that has `following`."""
    # The `zip` turns `following` into three columns: reply subjects, headers and payloads.
    others = map(Publish, row.subjects or repeat(row.subject), *zip(*row.following, strict=True))
    return [Publish(row.subject, row.reply, row.header, row.payload), *others]


def split_burst(row: Forward, slot_of: Callable[[bytes], int]) -> list[Forward]:
    """Return one row for each request in `row`. `slot_of` returns the slot for a subject."""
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
