"""Answers the requests of mirrors and sources, on the broker that leads their origin.

A copy (copies.py) sends a `Read` with its position, and gets a `Part` with the next messages. If it
has all messages already, the request waits in `WaitingReads`. Between two requests, the origin
keeps nothing about a copy.

See docs/design/jetstream.md#mirrors.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from broker_node.protocols.jetstream.streams.copy_config import wrong_retention
from broker_node.protocols.jetstream.streams.errors import converted
from broker_node.protocols.jetstream.streams.subjects import Filter
from mq9.common.base.clock import stored_ms
from mq9.common.config.limits import STREAM_COPY_BYTES, STREAM_COPY_WAIT_S, STREAM_STEP_ROWS
from mq9.errors import Mq9Error

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.streams.stream import Stream
    from broker_node.protocols.jetstream.streams.streams import Streams

READ: Final = b"STREAM.COPY"  # the subject of the request between brokers

Replied = Callable[[Mq9Error | None, bytes], None]


class Read(msgspec.Struct, array_like=True):
    """The request of a copy. Append fields with defaults, never reorder or remove."""

    origin: str
    created_ms: int  # of the origin to which `position` refers; 0: the copy has read nothing
    position: int  # the last sequence that the copy has read
    patterns: list[bytes]
    start_seq: int
    start_ms: int  # a real time
    consumer: str  # its filter applies instead of `patterns`
    may_wait: bool
    account: str = ""  # of the copy


class Original(msgspec.Struct, array_like=True):
    """A message of the origin."""

    seq: int
    create_ms: int
    subject: bytes
    header: bytes
    payload: bytes


class Part(msgspec.Struct, array_like=True):
    """The reply: all matching messages up to `position`, or a refusal."""

    created_ms: int = 0
    position: int = 0
    last_seq: int = 0
    remaining: int = 0  # at most so many messages follow
    messages: list[Original] = []
    refusal: tuple[int, int, str] | None = None  # the arguments of a JetStreamError


def on_read(streams: Streams, body: bytes, done: Replied) -> None:
    """Reply to a `Read`."""
    read = msgspec.msgpack.decode(body, type=Read)
    stream = streams.get(read.origin)
    if stream is not None and read.may_wait and _has_read_all(stream, read):
        waiting = stream.waiting_reads or WaitingReads(stream)
        waiting.add(read, done)
    else:
        streams.host.steps.run(read.account, partial(_reply, streams, read, done))


def _has_read_all(stream: Stream, read: Read) -> bool:
    return read.created_ms == _created_ms(stream) and read.position == stream.last_seq


def _created_ms(stream: Stream) -> int:
    return stream.mailbox.definition.created_ms


def _reply(streams: Streams, read: Read, done: Replied) -> None:
    try:
        streams.partition.check_open()
        part = _part(streams.find(read.origin), read)
    except Mq9Error as failure:
        refusal = converted(failure.with_traceback(None))  # It would form a cycle with this frame.
        part = Part(refusal=(refusal.status, refusal.err_code, refusal.text))
    done(None, msgspec.msgpack.encode(part))


def _part(stream: Stream, read: Read) -> Part:
    """Read the next messages for a copy, as many as one step permits."""
    if stream.is_closed:
        raise stream.closed_error()
    if stream.config.retention != "limits":
        raise wrong_retention(stream.name, stream.config.retention)
    wanted = stream.consumers.find(read.consumer).filter if read.consumer else Filter(read.patterns)
    last = stream.last_seq
    # An origin that was created again has other sequences, so it is read from its start.
    is_same_origin = read.created_ms == _created_ms(stream)
    is_first_read = not read.created_ms
    position = read.position if is_same_origin else 0
    if is_first_read or is_same_origin:
        position = max(position, read.start_seq - 1)
    start_ms = 0
    if read.start_ms and not read.start_seq:
        start_ms = stored_ms(stream.partition.clock, read.start_ms)
    if start_ms and not position:
        position = stream.seq_at(start_ms) - 1
    entries, position = stream.read_after(
        min(position, last), wanted, STREAM_STEP_ROWS, STREAM_COPY_BYTES
    )
    messages = [
        Original(seq, each.create_ms, each.reply, each.header, each.payload)
        for seq, each in entries
        if each.create_ms >= start_ms
    ]
    remaining = min(last - position, stream.messages)
    return Part(_created_ms(stream), position, last, remaining, messages)


class WaitingReads:
    """The reads of copies that wait for the next message of their origin.

    The wait also ends after some time, because the copies may be gone.
    """

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._reads: dict[str, list[tuple[Read, Replied]]] = {}  # by account
        self._timer = stream.partition.timers.at(
            stream.partition.clock.monotonic_s() + STREAM_COPY_WAIT_S, self._end
        )
        stream.waiting_reads = self
        stream.listeners.append(self)

    def add(self, read: Read, done: Replied) -> None:
        self._reads.setdefault(read.account, []).append((read, done))

    def on_stored(self, first: int, last: int) -> None:
        self._end()

    def on_removed(self, seq: int, subject: bytes) -> None:
        """Do nothing, because a copy keeps the messages that its origin removes."""

    def on_purged(self, last: int, is_trimmed: bool) -> None:
        """Do nothing, because a copy keeps the messages that its origin purges."""

    def on_closed(self, is_deleted: bool) -> None:
        self._end()

    def _end(self) -> None:
        stream = self._stream
        if stream.waiting_reads is self:
            stream.waiting_reads = None
            # The list is replaced, because the stream may be iterating over it.
            stream.listeners = [each for each in stream.listeners if each is not self]
            self._timer.cancel()
            for account, reads in self._reads.items():
                stream.host.steps.run_all(account, self._reply_all(reads))

    def _reply_all(self, reads: list[tuple[Read, Replied]]) -> Iterator[int]:
        for read, done in reads:
            yield 0  # so the first reply also has the other messages of the commit
            _reply(self._stream.owner, read, done)
