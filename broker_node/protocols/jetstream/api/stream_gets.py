"""STREAM.MSG.GET and DIRECT.GET: single messages and batches, without a consumer."""

from __future__ import annotations

from collections.abc import Generator
from datetime import datetime
from functools import lru_cache
from itertools import takewhile
from typing import Annotated, Final

import msgspec

from broker_node.core import Request, Scan
from broker_node.protocols.jetstream.api.calls import ParsedSubject, respond
from broker_node.protocols.jetstream.streams.config import (
    Sequence,
    fields_in,
    milliseconds,
    timestamp,
    typed,
)
from broker_node.protocols.jetstream.streams.errors import (
    JetStreamError,
    bad_request,
    stream_not_found,
)
from broker_node.protocols.jetstream.streams.stream import Stream
from broker_node.protocols.jetstream.streams.stream_headers import with_place
from broker_node.protocols.jetstream.streams.stream_writer import Entry
from broker_node.protocols.jetstream.streams.streams import Streams
from broker_node.protocols.jetstream.streams.subjects import Filter, is_literal, is_valid
from mq9.bounds import internal_bound
from mq9.clock import stored_ms
from mq9.limits import (
    DIRECT_BATCH_BYTES_MAX,
    DIRECT_SUBJECTS_MAX,
    DIRECT_WILDCARDS_MAX,
    STREAM_STEP_ROWS,
    STREAM_SUBJECT_BYTES_MAX,
)

Time = Annotated[datetime, msgspec.Meta(tz=True)]

_BATCH_LINES: Final = b"Nats-Num-Pending: %d\r\nNats-Last-Sequence: %d\r\n"
_END_OF_BATCH: Final = b"NATS/1.0 204 EOB\r\n%b%b\r\n"
_ONLY_PLACE: Final = (
    b"NATS/1.0\r\nNats-Stream: %b\r\nNats-Subject: %%b\r\nNats-Sequence: %%d\r\n"
    b"Nats-Time-Stamp: %%b.%%03d000Z\r\n\r\n"
)
# of the replies to a burst; then the session checks whether its client reads them
_BURST_BYTES: Final = internal_bound("jetstream.stream_gets.burst_bytes", 256 * 1024, least=64)
_LINES_BYTES: Final = 256  # about the headers that a reply adds to a message


class Get(msgspec.Struct, forbid_unknown_fields=True):
    """The body of both requests. Only DIRECT.GET has batches."""

    seq: Sequence = 0
    last_by_subj: str = ""
    next_by_subj: str = ""
    start_time: Time | None = None
    no_hdr: bool = False
    batch: Sequence = 0
    max_bytes: Sequence = 0
    multi_last: Annotated[list[str], msgspec.Meta(max_length=DIRECT_SUBJECTS_MAX)] = []
    up_to_seq: Sequence = 0
    up_to_time: Time | None = None

    @property
    def is_empty(self) -> bool:
        """Whether the request names no message."""
        return not (
            self.seq or self.last_by_subj or self.next_by_subj or self.multi_last or self.start_time
        )

    @property
    def is_contradictory(self) -> bool:
        """Whether the request has fields that exclude each other."""
        others = self.seq or self.start_time or self.next_by_subj or self.batch or self.multi_last
        pairs = (
            (self.seq, self.start_time),
            (self.next_by_subj, self.multi_last),
            (self.up_to_seq, self.up_to_time),
        )
        has_end = self.up_to_seq or self.up_to_time
        return any(
            all(pair)
            for pair in (*pairs, (self.last_by_subj, others), (has_end, not self.multi_last))
        )


def filter_of(*patterns: str) -> Filter:
    """The filter of a request. Empty patterns are left out. Raises 10003."""
    encoded = [pattern.encode() for pattern in patterns if pattern]
    if not all(
        len(pattern) <= STREAM_SUBJECT_BYTES_MAX and is_valid(pattern) for pattern in encoded
    ):
        raise bad_request("invalid subject")
    if sum(not is_literal(pattern) for pattern in encoded) > DIRECT_WILDCARDS_MAX:
        raise bad_request(f"more than {DIRECT_WILDCARDS_MAX} subjects with wildcards")
    return Filter(encoded)


def run_scan(request: Request, stream: Stream, scan: Scan) -> None:
    """Run a scan that replies to the request, when the earlier changes of the stream are durable."""

    def while_open() -> Scan:
        while not stream.is_closed:
            if (rows := next(scan, None)) is None:
                return
            yield rows
        raise stream.closed_error()

    request.partition.run_scan(request, stream.mailbox, while_open())


def _seq_at(stream: Stream, time: datetime) -> int:
    return stream.seq_at(stored_ms(stream.partition.clock, milliseconds(time)))


def _first_seq(stream: Stream, get: Get) -> int:
    return max(get.seq, 1) if get.start_time is None else _seq_at(stream, get.start_time)


def _find(stream: Stream, get: Get) -> Generator[int, None, Entry | None]:
    """A scan whose result is the one message of a request."""
    if get.next_by_subj:
        wanted, position = filter_of(get.next_by_subj), _first_seq(stream, get) - 1
        while position < stream.last_seq:
            entries, position = stream.read_after(position, wanted, 1)
            if entries:
                return entries[0]
            yield STREAM_STEP_ROWS
        return None
    if get.last_by_subj and not is_valid(get.last_by_subj.encode()):
        return None  # clients ask so for an object with an empty name
    seq = (
        (yield from stream.last_match(filter_of(get.last_by_subj)))
        if get.last_by_subj
        else _first_seq(stream, get)
    )
    message = stream.read(seq)
    return None if message is None else Entry(seq, message)


# --- STREAM.MSG.GET ---------------------------------------------------------------------------------------------------


def get_message(request: Request, call: ParsedSubject) -> None:
    """Reply with one message in JSON."""
    get = typed(fields_in(request.payload), Get)
    if get.is_empty or get.is_contradictory or get.batch or get.max_bytes or get.multi_last:
        raise bad_request()
    stream = request.partition.parts[Streams].find(call.stream)

    def scan() -> Scan:
        entry = yield from _find(stream, get)
        if entry is None:
            raise JetStreamError(404, 10037, "no message found")
        message = entry.message
        body = {
            "subject": message.reply.decode("utf-8", "replace"),
            "seq": entry.seq,
            "time": stream.time_of(message.create_ms),
        }
        content = {"hdrs": b"" if get.no_hdr else message.header, "data": message.payload}
        respond(
            request, {"message": body | {name: value for name, value in content.items() if value}}
        )

    run_scan(request, stream, scan())


# --- DIRECT.GET -------------------------------------------------------------------------------------------------------


def _status(code: int, text: str) -> JetStreamError:
    return JetStreamError(code, 10037 if code == 404 else 10003, text)


def get_directly(request: Request, call: ParsedSubject) -> None:
    """Reply with the messages themselves. Errors are statuses."""
    stream, subject = request.partition.parts[Streams].find(call.stream), call.rest
    if not stream.config.allow_direct:
        raise stream_not_found()
    is_key = (
        subject
        and len(subject) <= STREAM_SUBJECT_BYTES_MAX
        and not request.payload
        and is_literal(subject)
    )
    if is_key and not stream.mailbox.staged_ops:  # the usual request of a bucket needs no scan
        seq = stream.last_of(subject)
        message = stream.read(seq)
        _send_one(request, stream, Get(), None if message is None else Entry(seq, message))
    else:
        run_scan(
            request,
            stream,
            _get_directly(request, stream, _direct_request(request.payload, subject)),
        )


def last_values(stream: Stream, subjects: list[bytes]) -> tuple[list[bytes], list[bytes]]:
    """The headers and payloads of the replies for the first of these keys. They end before a key without a value."""
    if not stream.config.allow_direct or stream.mailbox.staged_ops:
        return [], []
    seqs = list(takewhile(bool, [head[0] for head in stream.stored_heads(subjects)]))
    messages, shift_ms = stream.read_many(seqs, _BURST_BYTES), stream.partition.clock.shift_ms
    form = _ONLY_PLACE % stream.name.encode().replace(b"%", b"%%")
    headers = [
        _header(stream, Entry(seq, message))
        if message.header or not message.create_ms
        else form
        % (
            message.reply,
            seq,
            _second((time_ms := message.create_ms + shift_ms) // 1000),
            time_ms % 1000,
        )
        for seq, message in zip(seqs, messages, strict=False)
    ]
    return headers, [message.payload for message in messages]


@lru_cache(maxsize=1024)
def _second(time_s: int) -> bytes:
    """Format a time in the form of RFC 3339, up to its decimal point."""
    return timestamp(time_s * 1000 + 1).partition(".")[0].encode()


def _direct_request(payload: bytes, subject: bytes) -> Get:
    try:
        get = typed(fields_in(payload), Get)
    except JetStreamError:
        raise _status(408, "Malformed Request") from None
    if subject and (not get.is_empty or get.batch):
        raise _status(408, "Bad Request")
    get.last_by_subj = get.last_by_subj or subject.decode("utf-8", "replace")
    if get.is_empty:
        raise _status(408, "Empty Request")
    if get.is_contradictory:
        raise _status(408, "Bad Request")
    return get


def _get_directly(request: Request, stream: Stream, get: Get) -> Scan:
    if get.multi_last:
        yield from _send_last_ones(request, stream, get)
    elif get.batch:
        yield from _send_batch(request, stream, get)
    else:
        _send_one(request, stream, get, (yield from _find(stream, get)))


def _send_one(request: Request, stream: Stream, get: Get, entry: Entry | None) -> None:
    if entry is None:
        raise _status(404, "Message Not Found")
    request.respond(entry.message.payload, b"" if get.no_hdr else _header(stream, entry))


def _header(stream: Stream, entry: Entry, more: bytes = b"") -> bytes:
    return with_place(
        entry.message, stream.name, entry.seq, stream.time_of(entry.message.create_ms), more
    )


class _Batch:
    """Sends the messages of one request."""

    def __init__(self, request: Request, stream: Stream, get: Get, pending: int) -> None:
        self._request, self._stream, self._get = request, stream, get
        self._pending = pending
        self._last = 0
        self._room_bytes = get.max_bytes or DIRECT_BATCH_BYTES_MAX
        self._sent_bytes = 0
        self.room = get.batch or pending

    def send(self, entry: Entry) -> None:
        """Send a message. Then `room` says how many can follow."""
        message = entry.message
        self._pending = max(self._pending - 1, 0)
        header = (
            b""
            if self._get.no_hdr
            else _header(self._stream, entry, _BATCH_LINES % (self._pending, self._last))
        )
        self._request.respond(message.payload, header)
        self._last = entry.seq
        self._room_bytes -= len(message.reply) + len(message.header) + len(message.payload)
        self._sent_bytes += _LINES_BYTES + len(message.header) + len(message.payload)
        self.room = (
            self.room - 1
            if self._room_bytes > 0 and self._sent_bytes < DIRECT_BATCH_BYTES_MAX
            else 0
        )

    def end(self, lines: bytes = b"") -> None:
        """Send the last reply."""
        if not self._last:
            raise _status(404, "No Results" if self._get.multi_last else "Message Not Found")
        self._request.respond(
            b"", _END_OF_BATCH % (_BATCH_LINES % (self._pending, self._last), lines)
        )


def _send_batch(request: Request, stream: Stream, get: Get) -> Scan:
    wanted, position = filter_of(get.next_by_subj), _first_seq(stream, get) - 1
    batch = _Batch(request, stream, get, (yield from stream.count(wanted, position)))
    while batch.room and position < stream.last_seq:
        entries, position = stream.read_after(position, wanted, batch.room)
        for entry in entries:
            if batch.room:
                batch.send(entry)
        yield STREAM_STEP_ROWS
    batch.end()


def _send_last_ones(request: Request, stream: Stream, get: Get) -> Scan:
    until = (
        _seq_at(stream, get.up_to_time) - 1
        if get.up_to_time is not None
        else get.up_to_seq or stream.last_seq
    )
    seqs: list[int] = []
    for heads in stream.heads(filter_of(*get.multi_last)):
        seqs += filter(
            None,
            (
                head.last if head.last <= until else stream.last_until(head.subject, until)
                for head in heads
            ),
        )
        if len(seqs) > DIRECT_SUBJECTS_MAX:
            raise _status(413, "Too Many Results")
        yield len(heads) + 1
    first = _first_seq(stream, get)
    seqs = sorted(seq for seq in seqs if seq >= first)
    batch = _Batch(request, stream, get, len(seqs))
    for seq in seqs:
        if batch.room and (message := stream.read(seq)) is not None:
            batch.send(Entry(seq, message))
    batch.end(b"Nats-UpTo-Sequence: %d\r\n" % until)
