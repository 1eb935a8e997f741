"""Queues the messages for one stream between two brokers, and writes them in batches.

Everything that is sent in one iteration of the event loop becomes one batch, which is written when
the iteration ends. While the other broker or the network does not accept it, further messages
collect in the next batches. When the stream ends, the link drops everything that is queued.

A link has two lanes, each of which keeps its order: one for replication, and one for everything
else. If both have batches, they alternate. So large requests or replies delay an entry or its
acknowledgement by at most one batch, and the other way round.

A batch is a serialized `PeerBatch`, but no such object is built. In protobuf, a message is only the
sequence of its fields, each after its tag and its length. So the link joins serialized parts, and
two joined batches are a valid batch too.
"""

import asyncio
from collections import defaultdict, deque
from dataclasses import dataclass
from typing import Final, Protocol

import msgspec
from google.protobuf.message import Message

from broker_node.base.holdings import holds
from meta_service.api.v1.peer_pb2 import PeerBatch
from mq9.common.config import limits
from mq9.errors import error


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkLimits:
    """The limits of links. They are a parameter so that tests can reduce them."""

    envelope_bytes: int = limits.PEER_MESSAGE_BYTES_MAX - 64  # space for tags and lengths
    backlog_bytes: int = limits.PEER_BACKLOG_BYTES_MAX
    hello_timeout_s: float = limits.PEER_HELLO_TIMEOUT_S
    hellos: int = limits.PEER_HELLOS_MAX


def _varint(number: int) -> bytes:
    """Encode a number for protobuf: 7 bits in each byte, the lowest first.

    The top bit of a byte says that another one follows.
    """
    if number < 0x80:
        return number.to_bytes()
    if number < 0x4000:  # The lengths of most entries need two bytes. This saves the loop.
        return (number << 8 & 0x7F00 | 0x8000 | number >> 7).to_bytes(2)
    out = bytearray()
    while number >= 0x80:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)


_LENGTH_DELIMITED: Final = 2  # the wire type of messages and bytes, in the low 3 bits of a tag
_TAGS: Final = {
    field.name: _varint(field.number << 3 | _LENGTH_DELIMITED)
    for field in PeerBatch.DESCRIPTOR.fields
    if field.is_repeated
}
_REPLICATION: Final = frozenset(("appends", "acks", "copies", "releases", "promises", "pings"))
_encode: Final = msgspec.msgpack.Encoder().encode


class Stream(Protocol):
    """What a link needs of its stream (grpc_stream.py)."""

    @property
    def is_writable(self) -> bool: ...

    def write(self, message: bytes) -> None: ...


class _Lane:
    """Messages that keep their order: the closed batches, and behind them one open batch."""

    __slots__ = ("_closed_batches", "_count", "_open_bytes", "parts", "queued_bytes", "rows")

    def __init__(self) -> None:
        self.queued_bytes = 0  # not given to the stream yet
        self.parts: list[bytes] = []  # the serialized messages of the open batch
        # The rows of the open batch, by field of PeerBatch. Each list is encoded at once.
        self.rows: defaultdict[str, list[msgspec.Struct]] = defaultdict(list)
        self._count = 0  # of messages and rows in the open batch
        self._open_bytes = 0
        self._closed_batches: deque[bytes] = deque()  # complete batches

    def add(self, size: int) -> None:
        """Make space for the next message or row in the open batch, and count it."""
        count = self._count
        if count >= limits.PEER_BATCH_ENVELOPES_MAX or (
            count and self._open_bytes + size > limits.PEER_BATCH_BYTES_MAX
        ):
            self._close_batch()
        self._count += 1
        self._open_bytes += size
        self.queued_bytes += size

    def _close_batch(self) -> None:
        """Queue the open batch behind the closed ones, and begin a new one."""
        batch = self._take_open_batch()
        # The size of a row was only an upper bound. From here on, the real size counts.
        self.queued_bytes += len(batch)
        self._closed_batches.append(batch)

    def _take_open_batch(self) -> bytes:
        """Remove the open batch from the lane, and return it serialized."""
        parts, self.parts = self.parts, []
        if self.rows:
            for kind, rows in self.rows.items():
                body = _encode(rows)
                parts += (_TAGS[kind], _varint(len(body)), body)
            self.rows.clear()
        self.queued_bytes -= self._open_bytes
        self._count = self._open_bytes = 0
        return b"".join(parts)

    def pop(self) -> bytes:
        """Remove and return the oldest batch. The lane must not be empty."""
        if not self._closed_batches:
            return self._take_open_batch()
        batch = self._closed_batches.popleft()
        self.queued_bytes -= len(batch)
        return batch


@holds(for_requests="queued_bytes")
class BrokerLink:
    """One end of a stream. `node` and `incarnation` name the broker at the other end."""

    __slots__ = (
        "__weakref__",
        "_bounds",
        "_last_lane",
        "_loop",
        "_others",
        "_replication",
        "_stream",
        "ended",
        "incarnation",
        "is_dialed",
        "is_flush_due",
        "is_up",
        "node",
        "reason",
    )

    def __init__(
        self, node: str, incarnation: int, bounds: LinkLimits, stream: Stream, *, is_dialed: bool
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
        self.is_flush_due = False  # See `PeerLink` in view.py.
        self._replication, self._others = _Lane(), _Lane()
        self._last_lane = self._others  # the lane of the latest batch

    @property
    def queued_bytes(self) -> int:
        """The bytes that have not been passed to the stream yet."""
        return self._replication.queued_bytes + self._others.queued_bytes

    @property
    def replication_bytes(self) -> int:
        """The queued bytes in the lane for replication."""
        return self._replication.queued_bytes

    @property
    def is_congested(self) -> bool:
        """Whether the other lane is so full that callers should hold back what can wait."""
        return self._others.queued_bytes > limits.PEER_QUEUE_BYTES_MAX

    @property
    def is_half_full(self) -> bool:
        """Whether that lane is half way to congestion. The broker then slows its clients down."""
        return 2 * self._others.queued_bytes > limits.PEER_QUEUE_BYTES_MAX

    def send(self, kind: str, message: Message) -> None:
        """Add a message to the batch of this iteration; `kind` is its field in PeerBatch.

        On a closed link, this does nothing. Raises PAYLOAD_TOO_LARGE if the message does not fit
        into a batch.
        """
        if self.is_up:
            body = message.SerializeToString()
            prefix = _TAGS[kind] + _varint(len(body))
            lane = self._replication if kind in _REPLICATION else self._others
            self._add(lane, len(prefix) + len(body))
            lane.parts += (prefix, body)

    def send_row(self, kind: str, row: msgspec.Struct, size: int) -> None:
        """Like `send`, for a row (routing/envelopes.py). Rows cost less: they are encoded together.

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
        if not self.is_flush_due:
            self.is_flush_due = True
            self._loop.call_soon(self.flush)
        if lane.queued_bytes > self._bounds.backlog_bytes:
            self.close(
                f"the other broker does not read: {self.queued_bytes} bytes are queued for it"
            )

    def flush(self) -> None:
        """Write what is queued. The stream calls this too, when it is writable again."""
        self.is_flush_due = False
        while self._replication.queued_bytes or self._others.queued_bytes:
            if not self._stream.is_writable:
                return
            replication, others = self._replication, self._others
            if not (replication.queued_bytes and others.queued_bytes):
                # Only one lane has something to write.
                self._last_lane = replication if replication.queued_bytes else others
                self._stream.write(self._last_lane.pop())
            elif self.queued_bytes <= limits.PEER_BATCH_BYTES_MAX:
                # Both lanes fit into one batch, which saves a write.
                self._stream.write(replication.pop() + others.pop())
            else:
                # The lanes alternate.
                self._last_lane = others if self._last_lane is replication else replication
                self._stream.write(self._last_lane.pop())

    def close(self, reason: str) -> None:
        """End the stream, and drop everything that is queued."""
        if not self.is_up:
            return
        self.is_up, self.reason = False, reason
        self.ended.set()
        self._replication = self._others = self._last_lane = _Lane()
