"""STREAM.SNAPSHOT: sends the archive of a stream in chunks, as fast as its client confirms them.

The chunks go to a subject of the client, like the messages of a push consumer. The client confirms
each one at its reply subject, and only a window of them can be unconfirmed. An empty message ends
the snapshot, with the status 204 or that of an error. The stream takes changes meanwhile.
archive.py has the format.
"""

from collections.abc import Iterator
from typing import Final

import msgspec

from broker_node.core import JS_ACK_PREFIX, Request
from broker_node.protocols.jetstream.api.calls import ParsedSubject, respond
from broker_node.protocols.jetstream.consumers.consumer import Consumer
from broker_node.protocols.jetstream.consumers.rights import delivery_needs
from broker_node.protocols.jetstream.snapshots.archive import (
    BEGINNING,
    UNACKED,
    End,
    Record,
    SavedConsumer,
    SavedMessage,
    Start,
    encode,
)
from broker_node.protocols.jetstream.snapshots.exchange import ArchiveTransfer
from broker_node.protocols.jetstream.streams.config import Number, fields_in, typed
from broker_node.protocols.jetstream.streams.copies import stored_positions
from broker_node.protocols.jetstream.streams.errors import JetStreamError, converted
from broker_node.protocols.jetstream.streams.stream import Stream
from broker_node.protocols.jetstream.streams.stream_writer import Entry
from broker_node.protocols.jetstream.streams.streams import Streams
from broker_node.protocols.jetstream.streams.subjects import ALL, is_literal, is_valid
from mq9.common.base.clock import shown_ms
from mq9.common.config.limits import (
    STREAM_COPY_BYTES,
    STREAM_SNAPSHOT_WINDOW_BYTES_MAX,
    STREAM_STEP_ROWS,
    STREAM_SUBJECT_BYTES_MAX,
)
from mq9.errors import Mq9Error, error

# In place of a consumer in the reply subject of a chunk. So the outlet gives chunks only to clients
# that may read the stream.
NO_CONSUMER: Final = "/snapshot"

_CHUNK_BYTES_MIN: Final = 1024  # this and the next two are as in nats-server
_CHUNK_BYTES: Final = 128 * 1024
# Clients subscribe after the reply. After this time, a subscription with wildcards is enough.
_SUBSCRIBE_S: Final = 2.0
# A snapshot follows so many new messages, in addition to the size of its stream.
_NEW_MESSAGES_MAX: Final = 1_000_000


class _SnapshotRequest(msgspec.Struct, forbid_unknown_fields=True):
    deliver_subject: str = ""
    no_consumers: bool = False
    chunk_size: Number = _CHUNK_BYTES
    window_size: Number = STREAM_SNAPSHOT_WINDOW_BYTES_MAX
    # Each read verifies the checksum. With this option, a corrupt message ends the snapshot.
    jsck: bool = False


def on_snapshot(request: Request, call: ParsedSubject) -> None:
    """Reply with the configuration and the state. The archive follows."""
    stream = request.partition.parts[Streams].find(call.stream)
    asked = typed(fields_in(request.payload), _SnapshotRequest)
    to = asked.deliver_subject.encode()
    is_subject = is_valid(to) and is_literal(to) and to.split() == [to]
    if not is_subject or len(to) > STREAM_SUBJECT_BYTES_MAX:
        raise JetStreamError(400, 10015, "deliver subject not valid")

    def start() -> None:
        if stream.is_closed:
            raise stream.closed_error()
        info = stream.info()
        Snapshot(stream, request, asked).begin(state=info["state"])
        respond(request, {"config": info["config"], "state": info["state"]})

    request.partition.run_when_visible(stream.mailbox, start, request.fail)


def on_confirmed(request: Request, call: ParsedSubject) -> None:
    """Tell a snapshot that its client has got a chunk."""
    stream = request.partition.parts[Streams].find(call.stream)
    snapshot = Snapshot.find(stream, call.rest)
    if snapshot is not None:
        snapshot.on_confirmed()
    if request.reply_to:
        request.respond(b"")


class Snapshot(ArchiveTransfer):
    """Sends the archive of one stream.

    Each step reads some records, or sends one chunk with the present rights of its user.
    """

    word = "snapshot"

    def __init__(self, stream: Stream, request: Request, asked: _SnapshotRequest) -> None:
        super().__init__(stream, request)
        self._asked = asked
        self._to = asked.deliver_subject.encode()
        self._outlet = stream.host.outlet
        self._reply = JS_ACK_PREFIX + f"{stream.name}.{NO_CONSUMER}.".encode() + self.id
        self._chunk_bytes = min(
            max(asked.chunk_size, _CHUNK_BYTES_MIN), stream.partition.settings.max_payload
        )
        window_bytes = min(asked.window_size, STREAM_SNAPSHOT_WINDOW_BYTES_MAX)
        self._capacity = max(window_bytes // self._chunk_bytes, 1)  # for more unconfirmed chunks
        self._patient_until_s = self.active_s + _SUBSCRIBE_S
        self._unsent = bytearray(BEGINNING)
        self._parts = self._read()
        self._records = 0
        self._is_awake = False  # a slice is queued

    def begin(self, **fields: object) -> None:
        super().begin(**fields)
        self._outlet.watch(self._to, self._wake)
        self._patience = self.stream.partition.timers.at(self._patient_until_s, self._wake)
        self._wake()

    def on_confirmed(self) -> None:
        self._capacity += 1
        self._wake()

    def on_ended(self, failure: Mq9Error | None) -> dict[str, object]:
        self._patience.cancel()
        self._outlet.unwatch(self._to, self._wake)
        self._unsent = bytearray()
        self._parts = iter(())
        status = "204"
        if failure is not None:
            code = min(converted(failure).status, 500)  # 500 replaces 503, as in routes.py.
            text = " ".join(failure.text.split())
            status = f"{code} {text}"
        self._outlet.send(self._to, self._to, b"", f"NATS/1.0 {status}\r\n\r\n".encode(), b"")
        return {} if failure is None else {"error": failure.text}

    def _wake(self) -> None:
        if not self._is_awake:
            self._is_awake = True
            self.stream.host.steps.run_later(self.account, self._on_slice)

    def _on_slice(self) -> None:
        self._is_awake = False
        is_awaited = (
            self._outlet.has_subscriber(self._to)
            or self.clock.monotonic_s() >= self._patient_until_s
        )
        if self.is_ended or not is_awaited:
            return
        if self._capacity and self._outlet.is_ready(self._to):
            self.active_s = self.clock.monotonic_s()
            self._wake()
            try:
                self._step()
            except Mq9Error as failure:
                self.end(failure)

    def _step(self) -> None:
        """Read records until they fill a chunk, or send a chunk, or end after the last one."""
        unsent = self._unsent
        if len(unsent) < self._chunk_bytes and (records := next(self._parts, None)) is not None:
            self._records += len(records)
            unsent += encode(records)
            self.hold(len(unsent))
        elif unsent:
            self._send_chunk()
        else:
            self.end(None)

    def _send_chunk(self) -> None:
        unsent = self._unsent
        needs = delivery_needs(self.stream.mailbox.address, self._to)
        access = self.stream.partition.mailboxes.access
        if refusal := access.refusal_of_requester(self.author, needs):
            raise error("FORBIDDEN", reason=refusal.reason)
        chunk = bytes(unsent[: self._chunk_bytes])
        if not self._outlet.send(self._to, self._to, self._reply, b"", chunk):
            raise JetStreamError(408, 10064, "No Interest")
        del unsent[: self._chunk_bytes]
        self._capacity -= 1

    # --- Records ----------------------------------------------------------------------------------

    def _read(self) -> Iterator[list[Record]]:
        """Yield the records of the archive, in steps.

        The positions of consumers are read before the messages. So work that happens meanwhile is
        repeated after a restore, and not lost.
        """
        stream = self.stream
        yield [Start(stream.mailbox.definition.created_ms, stored_positions(stream))]
        names = [] if self._asked.no_consumers else stream.consumers.names()
        for name in names:
            consumer = stream.consumers.get(name)
            if consumer is not None and consumer.config.is_stored:
                yield from self._read_consumer(consumer)
            else:
                yield []
        position = 0
        last = stream.last_seq
        limit = last + stream.messages + _NEW_MESSAGES_MAX
        can_replace = stream.config.max_msgs_per_subject > 0 or stream.config.allow_rollup_hdrs
        # A key that changes meanwhile must not be missing, so a bucket is read to its present end.
        while position < (stream.last_seq if can_replace else last):
            if position > limit:
                raise JetStreamError(
                    500, 10064, "snapshot failed: the stream changes faster than the client reads"
                )
            entries, end = stream.read_after(position, ALL, STREAM_STEP_ROWS, STREAM_COPY_BYTES)
            if self._asked.jsck and self._count_rows(position, end) > len(entries):
                raise JetStreamError(
                    500, 10064, "snapshot failed: a message is damaged; run `mq9 verify`"
                )
            position = end
            yield list(map(self._saved, entries))
        yield [End(position, shown_ms(self.clock, stream.mailbox.last_ms), self._records)]

    def _count_rows(self, after: int, until: int) -> int:
        """Count the messages of one step by their keys, which includes the corrupt ones."""
        return sum(seq <= until for seq in self.stream.seqs_after(after, STREAM_STEP_ROWS))

    def _saved(self, entry: Entry) -> Record:
        seq, message = entry
        times = shown_ms(self.clock, message.create_ms), shown_ms(self.clock, message.expires_ms)
        due_ms = (
            self.stream.scheduler.stored_due_ms(seq) if b"Nats-Schedule:" in message.header else 0
        )
        return SavedMessage(seq, *times, message.reply, message.header, message.payload, due_ms)

    def _read_consumer(self, consumer: Consumer) -> Iterator[list[Record]]:
        unacked = consumer.unacked
        now_s = self.clock.monotonic_s()
        rows = bytearray()
        # The consumer continues between the steps, so its state is copied first.
        config = consumer.record.config
        after = unacked.after
        consumer_seq = unacked.consumer_seq
        messages = {**unacked.open, **unacked.exhausted}
        for count, seq in enumerate(sorted(messages), 1):
            message = messages[seq]
            rows += UNACKED.pack(
                seq, seq + message.offset, message.deliveries, max(message.due_s - now_s, 0)
            )
            if not count % STREAM_STEP_ROWS:
                yield []
        yield [SavedConsumer(config, after, consumer_seq, bytes(rows))]
