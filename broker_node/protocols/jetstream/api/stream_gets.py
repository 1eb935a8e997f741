"""STREAM.MSG.GET and DIRECT.GET: read single messages and batches, without a consumer.

STREAM.MSG.GET wraps one message in JSON. DIRECT.GET replies with the message itself, and adds
headers that say where it is stored; key-value buckets read with it. Its batches have one reply for
each message, and end with the status 204.

Both wait until the earlier changes of the stream are durable, so a client reads what it has
written.
"""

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
from mq9.common.base.clock import stored_ms
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import (
    DIRECT_BATCH_BYTES_MAX,
    DIRECT_SUBJECTS_MAX,
    DIRECT_WILDCARDS_MAX,
    STREAM_STEP_ROWS,
    STREAM_SUBJECT_BYTES_MAX,
)

Time = Annotated[datetime, msgspec.Meta(tz=True)]

_BATCH_LINES: Final = b"Nats-Num-Pending: %d\r\nNats-Last-Sequence: %d\r\n"
_END_OF_BATCH: Final = b"NATS/1.0 204 EOB\r\n%b%b\r\n"
# What `with_place` gives for a message without headers. The stream's name is filled in first.
_ONLY_PLACE: Final = (
    b"NATS/1.0\r\nNats-Stream: %b\r\nNats-Subject: %%b\r\nNats-Sequence: %%d\r\n"
    b"Nats-Time-Stamp: %%b.%%03d000Z\r\n\r\n"
)
# The size of the replies to a burst. Then the session checks whether its client reads them.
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
        if self.seq and self.start_time:
            return True
        if self.next_by_subj and self.multi_last:
            return True
        if self.up_to_seq and self.up_to_time:
            return True
        has_end = self.up_to_seq or self.up_to_time
        if has_end and not self.multi_last:
            return True
        others = self.seq or self.start_time or self.next_by_subj or self.batch or self.multi_last
        return bool(self.last_by_subj and others)


def filter_of(*patterns: str) -> Filter:
    """The filter of a request. Empty patterns are left out. Raises 10003."""
    encoded = [pattern.encode() for pattern in patterns if pattern]
    for pattern in encoded:
        if len(pattern) > STREAM_SUBJECT_BYTES_MAX or not is_valid(pattern):
            raise bad_request("invalid subject")
    if sum(not is_literal(pattern) for pattern in encoded) > DIRECT_WILDCARDS_MAX:
        raise bad_request(f"more than {DIRECT_WILDCARDS_MAX} subjects with wildcards")
    return Filter(encoded)


def run_scan(request: Request, stream: Stream, scan: Scan) -> None:
    """Run a scan that replies to the request, once the stream's earlier changes are durable."""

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
        wanted = filter_of(get.next_by_subj)
        position = _first_seq(stream, get) - 1
        while position < stream.last_seq:
            entries, position = stream.read_after(position, wanted, 1)
            if entries:
                return entries[0]
            yield STREAM_STEP_ROWS
        return None
    if get.last_by_subj:
        if not is_valid(get.last_by_subj.encode()):
            return None  # Clients ask in this way for an object with an empty name.
        seq = yield from stream.last_match(filter_of(get.last_by_subj))
    else:
        seq = _first_seq(stream, get)
    message = stream.read(seq)
    return None if message is None else Entry(seq, message)


# --- STREAM.MSG.GET -------------------------------------------------------------------------------


def get_message(request: Request, call: ParsedSubject) -> None:
    """Reply with one message in JSON."""
    get = typed(fields_in(request.payload), Get)
    is_batch = get.batch or get.max_bytes or get.multi_last
    if get.is_empty or get.is_contradictory or is_batch:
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
        if message.header and not get.no_hdr:
            body["hdrs"] = message.header
        if message.payload:
            body["data"] = message.payload
        respond(request, {"message": body})

    run_scan(request, stream, scan())


# --- DIRECT.GET -----------------------------------------------------------------------------------


def _status(code: int, text: str) -> JetStreamError:
    """Return an error that routes.py sends as this status."""
    return JetStreamError(code, 10037 if code == 404 else 10003, text)


def get_directly(request: Request, call: ParsedSubject) -> None:
    """Reply with the messages themselves. Errors are statuses."""
    stream = request.partition.parts[Streams].find(call.stream)
    subject = call.rest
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
        get = _direct_request(request.payload, subject)
        run_scan(request, stream, _get_directly(request, stream, get))


def last_values(stream: Stream, subjects: list[bytes]) -> tuple[list[bytes], list[bytes]]:
    """The headers and payloads of the replies for the first of these keys.

    They end before a key without a value.
    """
    if not stream.config.allow_direct or stream.mailbox.staged_ops:
        return [], []
    seqs = list(takewhile(bool, [last for last, _ in stream.stored_summaries(subjects)]))
    messages = stream.read_many(seqs, _BURST_BYTES)
    shift_ms = stream.partition.clock.shift_ms
    form = _ONLY_PLACE % stream.name.encode().replace(b"%", b"%%")
    headers = []
    for seq, message in zip(seqs, messages, strict=False):
        if message.header or not message.create_ms:
            headers.append(_header(stream, Entry(seq, message)))
        else:
            time_ms = message.create_ms + shift_ms
            headers.append(form % (message.reply, seq, _second(time_ms // 1000), time_ms % 1000))
    return headers, [message.payload for message in messages]


@lru_cache(maxsize=1024)
def _second(time_s: int) -> bytes:
    """Format a time in the form of RFC 3339, up to its decimal point."""
    # One more millisecond avoids the time 0, which means none.
    return timestamp(time_s * 1000 + 1).partition(".")[0].encode()


def _direct_request(payload: bytes, subject: bytes) -> Get:
    """Decode a DIRECT.GET. A `subject` after the name of the stream means `last_by_subj`."""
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
        entry = yield from _find(stream, get)
        _send_one(request, stream, get, entry)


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
        self._request = request
        self._stream = stream
        self._get = get
        self._pending = pending  # the matching messages that are not sent
        self._last = 0  # the last sequence that is sent
        self._bytes_left = get.max_bytes or DIRECT_BATCH_BYTES_MAX  # within the client's limit
        self._sent_bytes = 0  # with the added headers, for the broker's limit
        self.capacity = get.batch or pending

    def send(self, entry: Entry) -> None:
        """Send a message. Then `capacity` says how many can follow."""
        message = entry.message
        self._pending = max(self._pending - 1, 0)
        header = b""
        if not self._get.no_hdr:
            header = _header(self._stream, entry, _BATCH_LINES % (self._pending, self._last))
        self._request.respond(message.payload, header)
        self._last = entry.seq
        self._bytes_left -= len(message.reply) + len(message.header) + len(message.payload)
        self._sent_bytes += _LINES_BYTES + len(message.header) + len(message.payload)
        is_full = self._bytes_left <= 0 or self._sent_bytes >= DIRECT_BATCH_BYTES_MAX
        self.capacity = 0 if is_full else self.capacity - 1

    def end(self, lines: bytes = b"") -> None:
        """Send the last reply."""
        if not self._last:
            raise _status(404, "No Results" if self._get.multi_last else "Message Not Found")
        self._request.respond(
            b"", _END_OF_BATCH % (_BATCH_LINES % (self._pending, self._last), lines)
        )


def _send_batch(request: Request, stream: Stream, get: Get) -> Scan:
    """Send the next matching messages, from a sequence or a time on."""
    wanted = filter_of(get.next_by_subj)
    position = _first_seq(stream, get) - 1
    pending = yield from stream.count(wanted, position)
    batch = _Batch(request, stream, get, pending)
    while batch.capacity and position < stream.last_seq:
        entries, position = stream.read_after(position, wanted, batch.capacity)
        for entry in entries:
            if batch.capacity:
                batch.send(entry)
        yield STREAM_STEP_ROWS
    batch.end()


def _send_last_ones(request: Request, stream: Stream, get: Get) -> Scan:
    """Send the last message that each subject in `multi_last` had at one point of the stream."""
    until = get.up_to_seq or stream.last_seq
    if get.up_to_time is not None:
        until = _seq_at(stream, get.up_to_time) - 1
    seqs: list[int] = []
    for summaries in stream.summaries(filter_of(*get.multi_last)):
        for summary in summaries:
            last = (
                summary.last if summary.last <= until else stream.last_until(summary.subject, until)
            )
            if last:
                seqs.append(last)
        if len(seqs) > DIRECT_SUBJECTS_MAX:
            raise _status(413, "Too Many Results")
        yield len(summaries) + 1
    first = _first_seq(stream, get)
    seqs = sorted(seq for seq in seqs if seq >= first)
    batch = _Batch(request, stream, get, len(seqs))
    for seq in seqs:
        if batch.capacity and (message := stream.read(seq)) is not None:
            batch.send(Entry(seq, message))
    batch.end(b"Nats-UpTo-Sequence: %d\r\n" % until)
