"""One stream between two brokers. Everything sent in one turn of the event loop is one message (a batch).

The batch is written when the turn ends. While the other broker or the network does not accept it, further messages collect in
the next batches. When the stream ends, the link drops everything that is queued.

A link has two lanes, each of which keeps its order: one for replication, and one for everything else. If both have batches, they
take turns. So large requests or replies delay an entry or its acknowledgement by at most one batch, and the other way round.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from dataclasses import dataclass
from typing import Final, Protocol

import msgspec
from google.protobuf.message import Message

from broker_node.base.holdings import holds
from mq9 import limits
from mq9.errors import error
from mq9.v1.peer_pb2 import PeerBatch


@dataclass(frozen=True, slots=True, kw_only=True)
class Bounds:
    """Limits that tests reduce."""

    envelope_bytes: int = limits.PEER_MESSAGE_BYTES_MAX - 64  # room for tags and lengths
    backlog_bytes: int = limits.PEER_BACKLOG_BYTES_MAX
    hello_timeout_s: float = limits.PEER_HELLO_TIMEOUT_S
    hellos: int = limits.PEER_HELLOS_MAX


def _varint(number: int) -> bytes:
    if number < 0x80:
        return number.to_bytes()
    if number < 0x4000:  # most entries
        return (number << 8 & 0x7F00 | 0x8000 | number >> 7).to_bytes(2)
    out = bytearray()
    while number >= 0x80:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)


# A serialized PeerBatch is a sequence of its messages, each after the tag of its field and its length.
_TAGS: Final = {
    field.name: _varint(field.number << 3 | 2)
    for field in PeerBatch.DESCRIPTOR.fields
    if field.is_repeated
}
_REPLICATION: Final = frozenset(("appends", "acks", "copies", "releases", "promises"))
_encode: Final = msgspec.msgpack.Encoder().encode


class Stream(Protocol):
    """What a link needs of its stream (grpc_stream.py)."""

    @property
    def is_writable(self) -> bool: ...

    def write(self, message: bytes) -> None: ...


class _Lane:
    """Messages that keep their order."""

    __slots__ = ("_count", "_open_bytes", "_sealed", "parts", "queued_bytes", "rows")

    def __init__(self) -> None:
        self.queued_bytes = 0  # not given to the stream yet
        self.parts: list[bytes] = []  # the open batch: serialized messages
        # the open batch: rows, by field
        self.rows: defaultdict[str, list[msgspec.Struct]] = defaultdict(list)
        self._count = 0  # of messages and rows in the open batch
        self._open_bytes = 0
        self._sealed: deque[bytes] = deque()  # complete batches

    def add(self, size: int) -> None:
        """Make room for the next message or row in the open batch, and count it."""
        count = self._count
        if count >= limits.PEER_BATCH_ENVELOPES_MAX or (
            count and self._open_bytes + size > limits.PEER_BATCH_BYTES_MAX
        ):
            self._seal()
        self._count += 1
        self._open_bytes += size
        self.queued_bytes += size

    def _seal(self) -> None:
        for kind, rows in self.rows.items():
            body = _encode(rows)
            self.parts += (_TAGS[kind], _varint(len(body)), body)
        batch = b"".join(self.parts)
        self.queued_bytes += len(batch) - self._open_bytes
        self._sealed.append(batch)
        self.parts = []
        self.rows.clear()
        self._count = self._open_bytes = 0

    def pop(self) -> bytes:
        """Remove and return the oldest batch. The lane must not be empty."""
        if not self._sealed:
            self._seal()
        batch = self._sealed.popleft()
        self.queued_bytes -= len(batch)
        return batch


@holds(for_requests="queued_bytes")
class Link:
    """One end of a stream. `node` and `incarnation` are those of the broker at the other end."""

    __slots__ = (
        "__weakref__",
        "_bounds",
        "_is_flush_due",
        "_loop",
        "_others",
        "_replication",
        "_stream",
        "_written",
        "ended",
        "incarnation",
        "is_dialed",
        "is_up",
        "node",
        "reason",
    )

    def __init__(
        self, node: str, incarnation: int, bounds: Bounds, stream: Stream, *, is_dialed: bool
    ) -> None:
        self._bounds = bounds
        self.node = node
        self.incarnation = incarnation
        self.is_dialed = is_dialed  # this broker opened the stream
        self.is_up = True
        self.ended = asyncio.Event()
        self.reason = ""  # why it ended
        self._stream = stream
        self._loop = asyncio.get_running_loop()
        self._is_flush_due = False
        self._replication, self._others = _Lane(), _Lane()
        self._written = self._others  # the lane of the latest batch

    @property
    def queued_bytes(self) -> int:
        """What the stream has not got yet."""
        return self._replication.queued_bytes + self._others.queued_bytes

    @property
    def replication_bytes(self) -> int:
        """The part of it in the lane for replication."""
        return self._replication.queued_bytes

    @property
    def is_congested(self) -> bool:
        """Whether so much is queued in the other lane that callers should hold back everything that can wait."""
        return self._others.queued_bytes > limits.PEER_QUEUE_BYTES_MAX

    @property
    def is_half_full(self) -> bool:
        """Whether half of that is queued. Then the broker slows its clients down."""
        return 2 * self._others.queued_bytes > limits.PEER_QUEUE_BYTES_MAX

    def send(self, kind: str, message: Message) -> None:
        """Add a message to the batch of this turn; `kind` is its field in PeerBatch.

        On a closed link this does nothing. Raises PAYLOAD_TOO_LARGE if the message does not fit into a batch.
        """
        if self.is_up:
            body = message.SerializeToString()
            head = _TAGS[kind] + _varint(len(body))
            lane = self._replication if kind in _REPLICATION else self._others
            self._add(lane, len(head) + len(body))
            lane.parts += (head, body)

    def send_row(self, kind: str, row: msgspec.Struct, size: int) -> None:
        """The same for a row (routing/envelopes.py). This costs less, because rows are encoded together.

        `size` must not be smaller than the encoded row.
        """
        if self.is_up:
            lane = self._others
            self._add(lane, size)
            lane.rows[kind].append(row)

    def _add(self, lane: _Lane, size: int) -> None:
        if size > self._bounds.envelope_bytes:
            raise error("PAYLOAD_TOO_LARGE", size=size, limit=self._bounds.envelope_bytes)
        lane.add(size)
        if not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self.flush)
        if lane.queued_bytes > self._bounds.backlog_bytes:
            self.close(
                f"the other broker does not read: {self.queued_bytes} bytes are queued for it"
            )

    def flush(self) -> None:
        """Write what is queued. The stream calls this too, when it is writable again."""
        self._is_flush_due = False
        while (queued_bytes := self.queued_bytes) and self._stream.is_writable:
            replication, others = self._replication, self._others
            if not (replication.queued_bytes and others.queued_bytes):
                self._written = replication if replication.queued_bytes else others
                self._stream.write(self._written.pop())
            elif queued_bytes <= limits.PEER_BATCH_BYTES_MAX:
                self._stream.write(replication.pop() + others.pop())
            else:
                self._written = others if self._written is replication else replication
                self._stream.write(self._written.pop())

    def close(self, reason: str) -> None:
        """End the stream, and drop everything that is queued."""
        if not self.is_up:
            return
        self.is_up, self.reason = False, reason
        self.ended.set()
        self._replication = self._others = self._written = _Lane()
