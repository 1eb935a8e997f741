"""Produce and InitProducerId, at the leader of a topic's mailbox.

Each record becomes an ordinary SEND, or a publication if the topic is a stream. A producer gets one
result for its whole batch, so `_Append` checks all records before it stores the first:

    _convert     makes a message of each record, and checks its size and its options
    _check_all   applies the grants (prechecks.py) and the content policy (screening.py)
    _step        stages up to KAFKA_STEP_RECORDS messages; the next step awaits their commit

Other clients run between the steps, so a batch is not atomic. If it fails halfway, an
idempotent producer repeats it, and the ids from sequences.py keep records from being stored twice.
"""

import asyncio
import json
import re
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, Final

from broker_node.core import (
    CLIENT,
    STREAM_PREFIX,
    Author,
    Broker,
    Mailbox,
    Partition,
    PublishOptions,
    Sent,
    id_owner,
    ignore_result,
    wait,
)
from broker_node.protocols.kafka import prechecks
from broker_node.protocols.kafka.batches import (
    NO_TRANSACTIONS,
    Batch,
    Refusal,
    header_of,
    invalid,
    is_slow_to_parse,
    parse_batch,
    records_of,
)
from broker_node.protocols.kafka.client import KafkaClient
from broker_node.protocols.kafka.codec import ProtocolError
from broker_node.protocols.kafka.headers import lines_of
from broker_node.protocols.kafka.messages import (
    ErrorCode,
    InitProducerIdRequest,
    InitProducerIdResponse,
    ProducedPartition,
    ProduceRequest,
    ProduceResponse,
    ProduceResult,
    ProduceResults,
)
from broker_node.protocols.kafka.records import Record
from broker_node.protocols.kafka.screening import Screening
from broker_node.protocols.kafka.sequences import ID_BYTES_MAX, Sequence, SequenceGaps, new_producer
from broker_node.protocols.kafka.topics import AUDIT
from mq9.common.base.shares import Shares
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import (
    HEADERS_BYTES_MAX,
    KAFKA_BATCH_BYTES_MAX,
    KAFKA_BATCHES_BYTES_MAX,
    KAFKA_STEP_RECORDS,
)
from mq9.errors import Mq9Error, RequestError, UnavailableError, error
from mq9.nats.frames import Publish
from mq9.nats.subjects import is_valid_publication, matches
from mq9.protocol.headers import with_lines

_CODES: Final = {
    "MAILBOX_NOT_FOUND": ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    "FORBIDDEN": ErrorCode.TOPIC_AUTHORIZATION_FAILED,
    "POLICY_VIOLATION": ErrorCode.POLICY_VIOLATION,
    "PAYLOAD_TOO_LARGE": ErrorCode.MESSAGE_TOO_LARGE,
}
# No client repeats a batch after these errors.
_FINAL_CODES: Final = (
    ErrorCode.POLICY_VIOLATION,
    ErrorCode.INVALID_RECORD,
    ErrorCode.TOPIC_AUTHORIZATION_FAILED,
)
_MAILBOX_ID_LINE: Final = b"mq9-msg-id: %b\r\n"
_STREAM_ID_LINE: Final = b"Nats-Msg-Id: %b\r\n"
_NO_RECORD: Final = -1  # in place of the index of a record, for the result of `Sequence.advance`
# So many batches of one request are stored at the same time, and share commits.
_TOPICS_AT_ONCE: Final = internal_bound("kafka.producers.topics_at_once", 16)
_RECORD_BYTES: Final = 256  # more than a message needs beside its content, in memory or on disk
_TEXT_CHARS_MAX: Final = 1000  # an error can quote the client, and the protocol limits texts
_PAUSE_S: Final = 0.01  # between two looks at an overloaded broker
# Subjects that begin with `$` have rules of their own.
_is_subject: Final = re.compile(rb"(?!\$)[^\x00- \x7f]{1,1024}").fullmatch


class Producers:
    """Processes the requests of all producers, and limits the memory of their batches."""

    def __init__(self, broker: Broker) -> None:
        self.broker = broker
        self.batch_bytes_max = KAFKA_BATCH_BYTES_MAX + broker.settings.max_payload
        self.held_bytes = Shares(KAFKA_BATCHES_BYTES_MAX + 4 * broker.settings.max_payload)
        self.gaps = SequenceGaps(broker.clock)
        self.slice_lock = asyncio.Lock()  # one batch works in each iteration of the event loop
        # One batch expands at a time, because `held_bytes` counts its memory only afterwards.
        self._expanding = asyncio.Lock()

    async def parse(self, data: bytes) -> Batch:
        """Parse a batch. Decompression cannot pause, so a long one runs on another thread."""
        if not is_slow_to_parse(data):
            return parse_batch(data, self.batch_bytes_max)
        async with self._expanding:
            return await asyncio.to_thread(parse_batch, data, self.batch_bytes_max)

    def init(self, request: InitProducerIdRequest) -> InitProducerIdResponse:
        """Reply with a new producer id. The broker stores nothing until the producer sends."""
        if request.transaction is not None:
            return InitProducerIdResponse(ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, -1, -1)
        return InitProducerIdResponse(ErrorCode.NONE, new_producer(self.broker.clock.real_ms()), 0)

    async def produce(self, client: KafkaClient, request: ProduceRequest) -> ProduceResponse:
        """Store the batches of a request, and reply after their commits.

        A producer with acks=0 gets no reply. So a failure raises ProtocolError, and the closed
        connection tells the client.
        """
        places = [(topic.name, each) for topic in request.topics for each in topic.partitions]
        results: list[ProduceResult] = []
        for start in range(0, len(places), _TOPICS_AT_ONCE):
            some = places[start : start + _TOPICS_AT_ONCE]
            results += await asyncio.gather(
                *[self._store(client, request, *place) for place in some]
            )
        code = max((each.error for each in results), default=ErrorCode.NONE)
        if code and not request.acks:
            raise ProtocolError(f"{ErrorCode(code).name} for a producer with acks=0")
        in_order = iter(results)
        topics = [
            ProduceResults(topic.name, [next(in_order) for _ in topic.partitions])
            for topic in request.topics
        ]
        return ProduceResponse(topics)

    async def _store(
        self, client: KafkaClient, request: ProduceRequest, topic: str, place: ProducedPartition
    ) -> ProduceResult:
        if request.transaction is not None:
            return ProduceResult(
                place.partition,
                ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
                text=NO_TRANSACTIONS,
            )
        if place.partition != 0:  # Only the audit log has further partitions, and it is read-only.
            code = _CODES["FORBIDDEN" if topic == AUDIT else "MAILBOX_NOT_FOUND"]
            return ProduceResult(place.partition, code)
        data = place.records or b""
        usage = client.usage  # None for a relayed request, which its own broker has counted
        intake = self.broker.intake
        try:
            async with nullcontext() if usage is None else intake.admission(usage, len(data)):
                offset = await _Append(self, client, topic).run(data)
                return ProduceResult(0, ErrorCode.NONE, offset)
        except Refusal as refusal:
            return ProduceResult(0, refusal.code, text=str(refusal))
        except Mq9Error as failure:
            return ProduceResult(0, _code_of(failure), text=failure.text[:_TEXT_CHARS_MAX])


def _code_of(failure: Mq9Error) -> ErrorCode:
    if isinstance(failure, RequestError):
        return _CODES.get(failure.code, ErrorCode.INVALID_RECORD)
    if isinstance(failure, UnavailableError):
        return ErrorCode.NOT_LEADER_OR_FOLLOWER
    return ErrorCode.KAFKA_STORAGE_ERROR


def _is_given_up(failure: Refusal | Mq9Error, batch: Batch) -> bool:
    """Whether no client sends these records again. Some divide a batch that is too large."""
    code = failure.code if isinstance(failure, Refusal) else _code_of(failure)
    return code in _FINAL_CODES or (code == ErrorCode.MESSAGE_TOO_LARGE and batch.length == 1)


class _Append:
    """One batch on its way to a mailbox or a stream. The methods raise Refusal or an Mq9Error.

    Invariants:

    - Each step calls `_open` again, because the rights, the leader or the mailbox can change
      during an `await`.
    - Once `_failure` is set, no further record is sent, because it would overtake the failed one.
    - `run` returns `_held_bytes` to the producers' share, however it ends.
    """

    def __init__(self, producers: Producers, client: KafkaClient, topic: str) -> None:
        self._producers = producers
        self._broker = producers.broker
        self._client = client
        self._topic = topic
        self._account = client.port.account.name
        self._held_bytes = 0
        self._has_options = False  # a record has a header that begins with mq9-
        self._has_stored = False  # at least one record
        self._offset = -1  # of the first record
        self._failure: Mq9Error | None = None  # the first one
        self._pending = 0  # results of the present step
        self._has_results = asyncio.Event()

    async def run(self, data: bytes) -> int:
        """Store the batch, and return the offset of its first record, or -1 if it is unknown."""
        try:
            await self._wait_for_slice()
            return await self._store(data)
        except (Refusal, Mq9Error) as failure:
            batch = header_of(data)
            if batch is not None and _is_given_up(failure, batch):
                await self._pass_over(batch)
            raise
        finally:
            self._failure = None  # its traceback refers to this object
            self._producers.held_bytes.add(self._account, -self._held_bytes)

    async def _store(self, data: bytes) -> int:
        self._open()  # Only a client that may write gets any work.
        batch = await self._producers.parse(data)
        _, mailbox = self._open()
        stream = mailbox.definition.stream
        self._hold(2 * len(batch.content) + batch.length * _RECORD_BYTES)
        messages = await self._convert(batch, json.loads(stream) if stream else None)
        policy = Screening(self._broker, self._client.port)
        if batch.length > 1:  # A single record cannot be stored in part.
            await self._check_all(policy, messages)
        elif self._broker.access.checks is not None:
            await policy.prepare(mailbox, messages)
        for start in range(0, batch.length, KAFKA_STEP_RECORDS):
            await self._wait_for_slice()
            barrier = self._broker.publisher.barrier if stream else None
            if barrier is not None and not barrier.is_current:
                # The barrier would hold the publications back, and the step would see no results.
                await wait(partial(barrier.hold, messages[start]))
            # The records and their sequence number must be in one commit.
            with self._broker.access.searches.immediately(policy.searches):
                self._step(batch, start, messages)
            while self._pending:
                self._has_results.clear()
                await self._has_results.wait()
            if self._failure is not None:
                raise self._failure
        return self._offset

    async def _check_all(self, policy: Screening, messages: list[Publish]) -> None:
        """Raise an error if the grants or the content policy refuse one of the records."""
        has_policy = self._broker.access.checks is not None
        needs_grants = self._has_options
        if not needs_grants:
            _, mailbox = self._open()
            needs_grants = self._has_conditions(mailbox)
        if not needs_grants and not has_policy:
            return
        for start in range(0, len(messages), KAFKA_STEP_RECORDS):
            await self._wait_for_slice()
            some = messages[start : start + KAFKA_STEP_RECORDS]
            if needs_grants:
                self._check_grants(some, policy.author)
            if has_policy:
                await policy.check(*self._open(), some)

    def _has_conditions(self, mailbox: Mailbox) -> bool:
        """Whether the grants can permit one record, and refuse another one."""
        access = self._client.port.access
        if access is None:
            return False
        if mailbox.definition.stream:  # Its records can have different subjects.
            return True
        return access.decide("send", mailbox.address).is_conditional

    def _check_grants(self, messages: list[Publish], author: Author | None) -> None:
        partition, mailbox = self._open()
        route = self._client.send_route(self._topic)
        try:
            prechecks.check_grants(
                partition, mailbox, messages, author, is_owner=bool(route.owner_hash)
            )
        except Mq9Error as failure:
            if failure.code == "FORBIDDEN" and self._broker.audit is not None:
                self._broker.audit.add_refusal(
                    self._client.port.actor, "MSG.SEND", mailbox.address, failure.code
                )
            raise

    async def _pass_over(self, batch: Batch) -> None:
        """Skip a refused batch, so that later batches of its producer do not wait for it.

        Raises Refusal if this batch must wait itself.
        """
        if not self._client.may_write(self._topic):
            return
        with suppress(RequestError):  # the mailbox does not exist
            sequence = self._sequence(*self._open(), batch)
            await wait(partial(sequence.pass_over, is_partly_stored=self._has_stored))

    def _sequence(self, partition: Partition, mailbox: Mailbox, batch: Batch) -> Sequence:
        access = self._client.port.access
        owner = id_owner(None if access is None else access.author)
        return Sequence(partition, mailbox, owner, batch, self._producers.gaps)

    async def _wait_for_slice(self) -> None:
        """Wait until other clients and batches have run, and the broker has capacity."""
        async with self._producers.slice_lock:
            await asyncio.sleep(0)  # yield to other clients
            while self._broker.is_overloaded():  # noqa: ASYNC110  # the broker has no event for this
                await asyncio.sleep(_PAUSE_S)

    def _hold(self, size: int) -> None:
        """Count more memory for this batch. Raises LIMIT_EXCEEDED above the account's share."""
        if not self._producers.held_bytes.has_capacity(self._account, size):
            raise error("LIMIT_EXCEEDED", reason="bytes of Kafka producers that wait")
        self._producers.held_bytes.add(self._account, size)
        self._held_bytes += size

    def _open(self) -> tuple[Partition, Mailbox]:
        """Return the topic's mailbox, if the client may write to it and this broker leads it."""
        client = self._client
        audit = self._broker.audit
        if not client.is_current():
            raise error("UNAVAILABLE", reason="log in again")
        if self._topic == AUDIT or not client.may_write(self._topic):
            if audit is not None:
                audit.add_refusal(client.port.actor, "MSG.SEND")
            raise error("FORBIDDEN", reason="no grant to send to this topic")
        route = client.send_route(self._topic)
        _, partition = self._broker.cluster.find_partition(route.argument)
        if partition is None:
            raise error("UNAVAILABLE", reason="another broker leads the topic")
        partition.check_open()
        return partition, partition.mailboxes.find(route.argument, route.owner_hash or None)

    async def _convert(self, batch: Batch, stream: dict[str, Any] | None) -> list[Publish]:
        """Return a message for each record of the batch.

        If the topic is a stream, `stream` is its configuration.
        """
        limit = self._broker.settings.max_payload
        subjects = None
        if stream is not None:
            subjects = [subject.encode() for subject in stream.get("subjects") or ()]
            if stream.get("max_msg_size", 0) > 0:
                limit = min(limit, stream["max_msg_size"])
        id_bytes = ID_BYTES_MAX if batch.is_idempotent else 0
        messages = []
        uncounted_bytes = 0  # of the headers since the last `_hold`
        for sent in records_of(batch):
            subject, record = (b"", sent) if subjects is None else _with_subject(sent, subjects)
            lines = lines_of(record)
            header = with_lines(b"", lines) if lines else b""
            payload = record.value or b""
            if len(header) + id_bytes > HEADERS_BYTES_MAX:
                raise invalid(f"the key and the headers need more than {HEADERS_BYTES_MAX} bytes")
            size = len(header) + len(payload)
            if size > limit:
                raise error("PAYLOAD_TOO_LARGE", size=size, limit=limit)
            may_have_options = stream is None and record.headers
            if may_have_options and any(
                name.lower().startswith("mq9-") for name, _ in record.headers
            ):
                CLIENT.parse(header)  # An invalid option refuses the whole batch.
                self._has_options = True
            messages.append(Publish(subject, b"", header, payload))
            uncounted_bytes += len(header)
            is_step_full = len(messages) % KAFKA_STEP_RECORDS == 0
            if is_step_full or uncounted_bytes > 2 * HEADERS_BYTES_MAX:
                self._hold(uncounted_bytes)
                uncounted_bytes = 0
                await self._wait_for_slice()
        return messages

    def _step(self, batch: Batch, start: int, all_messages: list[Publish]) -> None:
        """Stage the next messages until one is refused: a later one must not overtake it."""
        partition, mailbox = self._open()
        address = self._client.address_of(self._topic)
        is_stream = address.startswith(STREAM_PREFIX)
        is_first_step = start == 0
        last_id = mailbox.last_id
        sequence = self._sequence(partition, mailbox, batch) if batch.is_idempotent else None
        if is_first_step and batch.length > 1 and not is_stream:
            self._make_space(partition, mailbox, all_messages, sequence)
        messages = all_messages[start : start + KAFKA_STEP_RECORDS]
        if sequence is not None:
            id_line = _STREAM_ID_LINE if is_stream else _MAILBOX_ID_LINE
            messages = _with_ids(messages, start, sequence, id_line)
        self._hand_on(mailbox, address, messages, start)
        # The result of a publication has no id. It is known only if each record has got a new one.
        if is_stream and is_first_step and mailbox.last_id == last_id + len(messages):
            self._offset = last_id + 1
        if sequence is None:
            return
        if self._failure is None:
            self._advance(sequence, start + len(messages))
        elif self._failure.retryable and mailbox.backend.is_writable:
            self._advance(sequence, start)  # Later batches wait until this step is repeated.

    def _advance(self, sequence: Sequence, count: int) -> None:
        """Stage that `count` records of the batch are sent. The step awaits this commit too."""
        self._pending += 1
        sequence.advance(count, partial(self._on_result, _NO_RECORD))

    def _hand_on(
        self, mailbox: Mailbox, address: bytes, messages: list[Publish], start: int
    ) -> None:
        """Give the messages to the port: together if none can be refused alone, or else singly."""
        is_stream = address.startswith(STREAM_PREFIX)
        sends = [
            (message, partial(self._on_result, index))
            for index, message in enumerate(messages, start)
        ]
        is_burst = not is_stream and self._is_burst(mailbox, messages)
        bursts = [sends] if is_burst else [[each] for each in sends]
        for burst in bursts:
            self._pending += len(burst)
            if is_stream:
                self._publish(*burst[0])
            else:
                self._client.port.send(address, burst)
            if self._failure is not None:
                return

    def _make_space(
        self,
        partition: Partition,
        mailbox: Mailbox,
        messages: list[Publish],
        sequence: Sequence | None,
    ) -> None:
        """Raise an error unless the mailbox has capacity for the whole batch."""
        # A duplicate needs no capacity, and neither does a message whose options replace another
        # one.
        is_repeated = sequence is not None and sequence.is_repeated
        if is_repeated or self._has_options:
            return
        id_line = b""
        if sequence is not None:
            id_line = with_lines(b"", _MAILBOX_ID_LINE % sequence.record_id(len(messages) - 1))
        try:
            prechecks.make_space(partition, mailbox, messages, len(id_line))
        except Mq9Error:
            if sequence is not None and mailbox.backend.is_writable:
                sequence.advance(0, ignore_result)  # a smaller batch must not overtake this one
            raise

    def _is_burst(self, mailbox: Mailbox, messages: list[Publish]) -> bool:
        """Whether the mailbox takes all of the messages or none."""
        if self._has_options or mailbox.definition.memory:
            return False
        has_policy = self._broker.access.checks is not None
        if has_policy or self._has_conditions(mailbox):
            return False
        settings = self._broker.settings
        size = sum([len(each.header) + len(each.payload) + _RECORD_BYTES for each in messages])
        if mailbox.size_bytes + size > settings.max_mailbox_bytes:
            return False
        return mailbox.limited_messages + len(messages) <= settings.max_mailbox_messages

    def _publish(self, message: Publish, done: partial[None]) -> None:
        """Publish a record on its subject, from which the stream stores it."""
        port = self._client.port
        if not self._broker.publisher.has_reply(message.subject):
            done(error("UNAVAILABLE", reason="the stream does not take messages yet"))
            return
        try:
            port.publish(message, PublishOptions(done))
        except Mq9Error as failure:
            if self._broker.audit is not None:
                self._broker.audit.add_refusal(port.actor, "PUB", message.subject, failure.code)
            done(failure)

    def _on_result(self, index: int, result: Sent | Mq9Error | None) -> None:
        if isinstance(result, Mq9Error):
            self._failure = self._failure or result
        elif index != _NO_RECORD:
            self._has_stored = True
            if index == 0 and result is not None:
                self._offset = result.msg_id
        self._pending -= 1
        if not self._pending:
            self._has_results.set()


def _with_ids(
    messages: list[Publish], start: int, sequence: Sequence, id_line: bytes
) -> list[Publish]:
    """Return the messages with idempotency ids, so that a repeated batch stores nothing twice.

    `start` is the index of the first message in its batch.
    """
    return [
        Publish(
            each.subject,
            b"",
            with_lines(each.header, id_line % sequence.record_id(index)),
            each.payload,
        )
        for index, each in enumerate(messages, start)
    ]


def _with_subject(record: Record, subjects: list[bytes]) -> tuple[bytes, Record]:
    """Return the subject under which a stream stores a record, and the record to store.

    The key becomes the subject if the stream has that subject. Otherwise the record keeps its key,
    and gets the stream's first subject without a wildcard.
    """
    key = record.key or b""
    is_valid = _is_subject(key) and is_valid_publication(key)
    if is_valid and any(matches(each, key) for each in subjects):
        return key, record._replace(key=None)
    for subject in subjects:
        if _is_subject(subject) and is_valid_publication(subject):
            return subject, record
    raise invalid("the key must be a subject of the stream, and must not begin with $")
