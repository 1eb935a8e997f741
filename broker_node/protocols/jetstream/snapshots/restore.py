"""STREAM.RESTORE: makes a stream from an archive (archive.py) that a client sends in chunks.

The first request creates a hidden stream without subjects and limits, and its reply names the
subject for the chunks. An empty chunk is the last one: then the consumers are created, and the
stream gets its configuration, which makes it visible. After an error, the hidden stream is deleted.

A client can write any archive. So each record is checked like a request of this client.

Until its last chunk commits, the stream has the metadata `_nats.restoring`, and a new leader
deletes it.
"""

from collections.abc import Iterator
from functools import partial
from itertools import chain
from math import inf
from typing import Final

from msgspec.structs import replace

from broker_node.core import OPERATOR, Offer, Origin, Request, SearchTicket, admit, ignore_result
from broker_node.protocols.jetstream.api.calls import ParsedSubject, respond
from broker_node.protocols.jetstream.api.grants import check_target
from broker_node.protocols.jetstream.api.stream_api import finish, with_config
from broker_node.protocols.jetstream.consumers.consumer_config import check_config, parse_config
from broker_node.protocols.jetstream.consumers.rights import delivery_needs
from broker_node.protocols.jetstream.consumers.scheduling import Work, as_scan
from broker_node.protocols.jetstream.consumers.unacked import Delivered, Unacked
from broker_node.protocols.jetstream.snapshots.archive import (
    UNACKED,
    Decoder,
    End,
    Record,
    SavedConsumer,
    SavedMessage,
    Start,
    restore_failed,
)
from broker_node.protocols.jetstream.snapshots.exchange import ArchiveTransfer
from broker_node.protocols.jetstream.streams.config import (
    MILLISECOND_NS,
    StreamConfig,
    fields_in,
    restored_config,
)
from broker_node.protocols.jetstream.streams.copies import stage_position
from broker_node.protocols.jetstream.streams.errors import converted
from broker_node.protocols.jetstream.streams.storing import check_capacity, check_message, stage_id
from broker_node.protocols.jetstream.streams.stream import Stream
from broker_node.protocols.jetstream.streams.stream_headers import (
    is_marker,
    options_in,
    without_status,
)
from broker_node.protocols.jetstream.streams.stream_writer import Entry
from broker_node.protocols.jetstream.streams.streams import Streams
from mq9.common.base.clock import stored_ms
from mq9.common.config.limits import SCAN_ROW_BYTES, STREAM_CONSUMERS_MAX
from mq9.errors import Mq9Error, NotLoaded, error
from mq9.protocol.headers import with_lines

# The archive of a user loses the headers that only a broker writes.
OF_USER: Final = Origin(
    name="an archive",
    permits=None,
    grant="publish",
    policy="again",
    is_running=True,
    is_counted=True,
    is_import=True,
)
OF_OPERATOR: Final = Origin(
    name="an archive", permits=None, grant=None, policy="again", is_clean=True
)

_CREATED: Final = "io.nats.jetstream.api.v1.stream_create_response"  # the type of the last reply
_CONSUMER_ROWS: Final = 20  # to create a consumer takes as long as to read so many rows
_WAIT_S_MAX: Final = 1e10  # the longest delay that clients can express


def on_restore(request: Request, call: ParsedSubject) -> None:
    """Begin a restore, or take its next chunk if the subject ends with its id."""
    streams = request.partition.parts[Streams]

    def begin(config: StreamConfig) -> dict[str, str]:
        if (stream := streams.get(call.stream)) is None or stream.is_closed:
            raise restore_failed("the stream was deleted")
        restore = Restore(stream, request, config)
        try:
            restore.begin()
        except Mq9Error:
            streams.discard_unfinished(stream)
            raise
        return {"deliver_subject": f"{request.subject.decode()}.{restore.id.decode()}"}

    def create(config: StreamConfig) -> None:
        done = partial(finish, request, partial(begin, config))
        streams.create_hidden(config, request.account, request.author, done)

    if not call.rest:
        with_config(request, call, restored_config(request.payload), create)
    elif (restore := Restore.find(streams.get(call.stream), call.rest)) is not None:
        restore.on_chunk(request)
    else:
        reason = "it has ended after an error, a pause or a change of the leader; repeat it"
        _refuse(request, restore_failed(reason))


def _refuse(request: Request, failure: Mq9Error) -> None:
    if request.event is not None:
        request.event.result = failure.code
    respond(request, {"type": _CREATED, "error": converted(failure).body})


class Restore(ArchiveTransfer):
    """One restore of a stream from an archive.

    The reply to a chunk follows the commit of its messages. Consumers wait in memory until all
    messages are there.
    """

    word = "restore"

    def __init__(self, stream: Stream, request: Request, config: StreamConfig) -> None:
        super().__init__(stream, request)
        self._config = config
        self._decoder = Decoder()
        is_operator = self.author is None or self.author.name == OPERATOR.principal.name
        self._origin = OF_OPERATOR if is_operator else OF_USER
        self._consumers: list[SavedConsumer] = []
        self._records = self._received_bytes = self._consumer_bytes = 0
        self._is_busy = False  # a chunk waits for its reply
        self._is_complete = False  # the record `End` has arrived
        self._unread: Iterator[Record | None] = iter(())  # the rest of the current chunk
        self._interrupted: Record | None = None  # It waits for a search of the content policy.
        self._ticket = SearchTicket()

    def on_chunk(self, request: Request) -> None:
        """Store the records of a chunk, or complete the restore if the chunk is empty.

        A chunk of another user, or one that does not wait for the previous reply, ends the whole
        restore.
        """
        sender = None if request.author is None else request.author.name
        owner = None if self.author is None else self.author.name
        if self._is_busy or sender != owner:
            reason = "one user must send the chunks, and wait for the reply to each"
            self._on_done(request, restore_failed(reason))
            return
        self._is_busy = True
        self.author = request.author
        steps = self._take(request.payload) if request.payload else self._add_consumers(request)
        self._run(request, steps)

    def _run(self, request: Request, steps: Work) -> None:
        # The trimmer serves only as the runner of long jobs, which commits after each step.
        self.stream.trimmer.run(self._while_active(steps), partial(self._on_stored, request))

    def _while_active(self, steps: Work) -> Work:
        """Run the steps, and keep their time from counting as a pause of the client."""
        self.active_s = self.clock.monotonic_s()
        for rows in as_scan(steps):
            yield rows
            self.active_s = self.clock.monotonic_s()

    def _on_searched(self, request: Request, failure: Mq9Error | None) -> None:
        if failure is not None or self.is_ended:
            self._on_stored(request, failure)
        else:
            self._run(request, self._apply_unread())

    def _on_stored(self, request: Request, failure: Mq9Error | None) -> None:
        if isinstance(failure, NotLoaded) and self._interrupted is not None:
            failure.load(partial(self._on_searched, request), request.account.name)
        elif failure is not None or self.is_ended:
            self._on_done(request, failure or self.stream.closed_error())
        elif request.payload:
            self._is_busy = False
            request.respond(b"")
        else:
            self.stream.owner.change(
                self.stream, self._config, self.author, partial(self._on_done, request)
            )

    def _on_done(self, request: Request, failure: Mq9Error | None) -> None:
        self.end(failure)
        if failure is not None:
            _refuse(request, failure)
            return
        streams = self.stream.owner
        streams.host.directory.when_known(
            partial(finish, request, lambda: {"type": _CREATED} | streams.info(self.stream), None)
        )

    def on_ended(self, failure: Mq9Error | None) -> dict[str, object]:
        self.stream.owner.discard_unfinished(self.stream)
        return {"bytes": self._received_bytes}

    # --- Records ----------------------------------------------------------------------------------

    def _take(self, chunk: bytes) -> Work:
        """Apply the records that this chunk completes, and yield the work of each as rows."""
        self._received_bytes += len(chunk)
        self.hold(self._consumer_bytes + self._decoder.held_bytes + len(chunk))
        self._unread = self._decoder.feed(chunk)
        yield from self._apply_unread()

    def _apply_unread(self) -> Work:
        for record in chain([self._interrupted], self._unread):
            if record is not None:
                self._interrupted = record
                self._apply(record)
                self._interrupted, self._ticket = None, SearchTicket()
            payload_bytes = len(record.payload) if isinstance(record, SavedMessage) else 0
            yield 1 + payload_bytes // SCAN_ROW_BYTES

    def _apply(self, record: Record) -> None:
        stream = self.stream
        mailbox = self.stream.mailbox
        is_first = self._records == 0
        is_in_order = not self._is_complete and isinstance(record, Start) == is_first
        _check(is_in_order, "order of the records")
        if isinstance(record, SavedMessage):
            self._add_message(record)
        elif isinstance(record, SavedConsumer):
            has_whole_rows = len(record.unacked) % UNACKED.size == 0
            _check(len(self._consumers) < STREAM_CONSUMERS_MAX and has_whole_rows, "consumers")
            self._consumers.append(record)
            self._consumer_bytes += len(record.config) + len(record.unacked)
        elif isinstance(record, Start):
            # The definition is stored at the end, with the configuration.
            mailbox.define(replace(mailbox.definition, created_ms=record.created_ms or 1))
            for position in record.positions:
                stage_position(stream, *position)
        else:
            self._on_last(record)
        self._records += 1

    def _time_of(self, time_ms: int) -> int:
        """Return the time to store for a restored message.

        The times of a stream never decrease, also for later publications.
        """
        past_ms = min(stored_ms(self.clock, time_ms), self.clock.wall_ms())
        return max(past_ms, self.stream.mailbox.last_ms, 1)

    def _add_message(self, saved: SavedMessage) -> None:
        """Check a message of the archive, and stage it with its original sequence."""
        stream = self.stream
        mailbox = self.stream.mailbox
        subject = saved.subject
        header = without_status(saved.header) if saved.header else b""
        # A subject has no white space, and no empty token.
        is_subject = subject.split() == [subject] and all(subject.split(b"."))
        is_header = not header or header.endswith(b"\r\n\r\n")
        _check(is_subject and is_header and saved.seq > mailbox.last_id, f"message {saved.seq}")
        if len(saved.payload) > stream.partition.settings.max_payload:
            raise restore_failed(f"message {saved.seq} is larger than --max-payload")
        check_message(stream, subject, header, saved.payload, {})
        offer = Offer(
            self._origin,
            mailbox,
            mailbox.address,
            header=header,
            reply=b"",
            payload=saved.payload,
            author=self.author,
            subject=subject,
            search_ticket=self._ticket,
        )
        new = admit(stream.partition.mailboxes, offer)
        # If a marker has lost the broker's header, its expired key would return with an empty
        # value.
        if is_marker(header) and not is_marker(new.header):
            new = replace(new, header=with_lines(new.header, b"KV-Operation: PURGE\r\n"))
        expires_ms = max(stored_ms(self.clock, saved.expires_ms), 1) if saved.expires_ms else 0
        message = stream.record_of(subject, new, 0)._replace(
            create_ms=self._time_of(saved.create_ms), expires_ms=expires_ms
        )
        check_capacity(stream, message, b"")
        options = options_in(new.header)
        mailbox.last_id = saved.seq - 1  # `add` assigns the next sequence.
        stream.writer.add(message)
        stream.writer.last_msg_id = options.get(b"Nats-Msg-Id", b"")
        window_end_ms = message.create_ms + stream.config.duplicate_window // MILLISECOND_NS
        if window_end_ms > self.clock.wall_ms():
            stage_id(stream, message, options, saved.seq)
        if saved.due_ms and self._config.allow_msg_schedules:
            stream.scheduler.restore(saved.seq, options, saved.due_ms, self.author)

    def _on_last(self, end: End) -> None:
        stream = self.stream
        mailbox = self.stream.mailbox
        self._is_complete = True
        _check(end.records == self._records, "number of records")
        # If the last message was removed, its sequence must not be used again. A message that is
        # added and removed at once takes it.
        if end.last_seq > mailbox.last_id:
            mailbox.last_id = end.last_seq - 1
            message = stream.new_message(b"removed", b"", b"")._replace(
                create_ms=self._time_of(end.last_ms)
            )
            seq = stream.writer.add(message)
            stream.writer.remove(Entry(seq, message))

    def _add_consumers(self, request: Request) -> Work:
        """Check and create the consumers of a complete archive, with their positions."""
        if not self._is_complete or self._decoder.held_bytes:
            raise restore_failed("the archive is incomplete")
        stream = self.stream
        limits = self._config.consumer_limits
        for saved in self._consumers:
            config = parse_config(fields_in(saved.config), limits)
            config.num_replicas = min(config.num_replicas, self._config.num_replicas)
            check_config(config, limits)
            has_new_name = bool(config.name) and stream.consumers.get(config.name) is None
            _check(has_new_name, "name of a consumer")
            if to := config.deliver_subject.encode():
                check_target(request, to)
                needs = delivery_needs(request.argument, to)
                access = stream.partition.mailboxes.access
                if refusal := access.refusal_of_requester(self.author, needs):
                    raise error("FORBIDDEN", reason=refusal.reason)
            unacked = Unacked(saved.after)
            yield from self._read_unacked(saved, unacked)
            yield from stream.consumers.check(config)
            if not stream.host.consumer_items.has_capacity(self.account, len(unacked)):
                raise error("LIMIT_EXCEEDED", reason="messages that consumers have delivered")
            consumer = stream.consumers.create(
                config, self.account, self.author, ignore_result, b""
            )
            consumer.unacked = unacked  # it searches its backlog in a later iteration
            consumer.save(None, is_complete=True)
            yield _CONSUMER_ROWS + config.filter_tokens + len(unacked)

    def _read_unacked(self, saved: SavedConsumer, unacked: Unacked) -> Work:
        """Fill `unacked` with the unfinished deliveries whose messages the stream has."""
        unacked.consumer_seq = saved.consumer_seq
        previous = 0
        now_s = self.clock.monotonic_s()
        for seq, consumer_seq, deliveries, wait_s in UNACKED.iter_unpack(saved.unacked):
            was_delivered = deliveries > 0 and 0 < consumer_seq <= saved.consumer_seq
            is_wait_valid = 0 <= wait_s < _WAIT_S_MAX or wait_s == inf
            is_in_order = previous < seq <= saved.after
            _check(was_delivered and is_wait_valid and is_in_order, "state of a consumer")
            previous = seq
            if self.stream.seqs_after(seq - 1, 1) == [seq]:
                delivered = Delivered(
                    due_s=now_s + wait_s,
                    first=seq,
                    last=seq,
                    offset=consumer_seq - seq,
                    deliveries=deliveries,
                    sent_s=inf,
                )
                unacked.restore(delivered)
                unacked.changed.add(seq)
            yield 1


def _check(is_right: bool, what: str) -> None:
    if not is_right:
        raise restore_failed(f"the archive is damaged: wrong {what}")
