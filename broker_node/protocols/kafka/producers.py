"""Produce and InitProducerId. The leader of a mailbox checks a whole batch, and then stores it in steps through the `Port`."""

from __future__ import annotations

import asyncio
import json
import re
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, Final

from broker_node.core import (
    CLIENT,
    STREAM_PREFIX,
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
    head_of,
    invalid,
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
from mq9.access.principal import Author
from mq9.bounds import internal_bound
from mq9.errors import Mq9Error, RequestError, UnavailableError, error
from mq9.limits import (
    HEADERS_BYTES_MAX,
    KAFKA_BATCH_BYTES_MAX,
    KAFKA_BATCHES_BYTES_MAX,
    KAFKA_STEP_RECORDS,
)
from mq9.nats.frames import Publish
from mq9.nats.subjects import is_valid_publication, matches
from mq9.protocol.headers import with_lines
from mq9.shares import Shares

_CODES: Final = {
    "MAILBOX_NOT_FOUND": ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
    "FORBIDDEN": ErrorCode.TOPIC_AUTHORIZATION_FAILED,
    "POLICY_VIOLATION": ErrorCode.POLICY_VIOLATION,
    "PAYLOAD_TOO_LARGE": ErrorCode.MESSAGE_TOO_LARGE,
}
_FINAL_CODES: Final = (
    ErrorCode.POLICY_VIOLATION,
    ErrorCode.INVALID_RECORD,
    ErrorCode.TOPIC_AUTHORIZATION_FAILED,
)
# by whether the topic is a stream
_ID_LINES: Final = {False: b"mq9-msg-id: %b\r\n", True: b"Nats-Msg-Id: %b\r\n"}
# of one request; they share commits
_TOPICS_AT_ONCE: Final = internal_bound("kafka.producers.topics_at_once", 16)
_RECORD_BYTES: Final = 256  # more than a message needs beside its content, in memory or on disk
_TEXT_CHARS_MAX: Final = 1000  # an error can quote the client, and the protocol limits texts
_PAUSE_S: Final = 0.01
# those with `$` have rules of their own
_is_subject: Final = re.compile(rb"(?!\$)[^\x00- \x7f]{1,1024}").fullmatch


class Producers:
    """Processes these requests for all clients."""

    def __init__(self, broker: Broker) -> None:
        self.broker = broker
        self.batch_bytes_max = KAFKA_BATCH_BYTES_MAX + broker.settings.max_payload
        self.held_bytes = Shares(KAFKA_BATCHES_BYTES_MAX + 4 * broker.settings.max_payload)
        self.gaps = SequenceGaps(broker.clock)
        self.turn = asyncio.Lock()  # one batch works in each turn of the event loop

    def init(self, request: InitProducerIdRequest) -> InitProducerIdResponse:
        """Reply with a new producer id. The broker stores nothing until the producer sends."""
        if request.transaction is not None:
            return InitProducerIdResponse(ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED, -1, -1)
        return InitProducerIdResponse(ErrorCode.NONE, new_producer(self.broker.clock.real_ms()), 0)

    async def produce(self, client: KafkaClient, request: ProduceRequest) -> ProduceResponse:
        """Returns after the commits. Raises ProtocolError for a failure of which the client would learn nothing."""
        places = [(topic.name, each) for topic in request.topics for each in topic.partitions]
        results: list[ProduceResult] = []
        for start in range(0, len(places), _TOPICS_AT_ONCE):
            some = places[start : start + _TOPICS_AT_ONCE]
            results += await asyncio.gather(
                *[self._store(client, request, *place) for place in some]
            )
        if not request.acks and (code := max((each.error for each in results), default=0)):
            raise ProtocolError(f"{ErrorCode(code).name} for a producer with acks=0")
        rest = iter(results)
        return ProduceResponse(
            [
                ProduceResults(topic.name, [next(rest) for _ in topic.partitions])
                for topic in request.topics
            ]
        )

    async def _store(
        self, client: KafkaClient, request: ProduceRequest, topic: str, place: ProducedPartition
    ) -> ProduceResult:
        if request.transaction is not None:
            return ProduceResult(
                place.partition,
                ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
                text=NO_TRANSACTIONS,
            )
        if place.partition:
            return ProduceResult(
                place.partition, _CODES["FORBIDDEN" if topic == AUDIT else "MAILBOX_NOT_FOUND"]
            )
        data = place.records or b""
        try:
            async with (
                nullcontext()
                if client.usage is None
                else self.broker.intake.admission(client.usage, len(data))
            ):
                return ProduceResult(
                    0, ErrorCode.NONE, await _Append(self, client, topic).run(data)
                )
        except Refusal as refusal:
            return ProduceResult(0, refusal.code, text=str(refusal))
        except Mq9Error as failure:
            return ProduceResult(0, _code_of(failure), text=failure.text[:_TEXT_CHARS_MAX])


def _code_of(failure: Mq9Error) -> ErrorCode:
    if isinstance(failure, RequestError):
        return _CODES.get(failure.code, ErrorCode.INVALID_RECORD)
    return (
        ErrorCode.NOT_LEADER_OR_FOLLOWER
        if isinstance(failure, UnavailableError)
        else ErrorCode.KAFKA_STORAGE_ERROR
    )


def _is_given_up(failure: Refusal | Mq9Error, batch: Batch) -> bool:
    """Whether no client sends these records again. Some divide a batch that is too large."""
    code = failure.code if isinstance(failure, Refusal) else _code_of(failure)
    return code in _FINAL_CODES or (code == ErrorCode.MESSAGE_TOO_LARGE and batch.length == 1)


class _Append:
    """One batch on its way to a mailbox or a stream. The methods raise Refusal or an Mq9Error."""

    def __init__(self, producers: Producers, client: KafkaClient, topic: str) -> None:
        self._producers, self._broker, self._client, self._topic = (
            producers,
            producers.broker,
            client,
            topic,
        )
        self._account = client.port.account.name
        self._held_bytes = 0
        self._has_options = False
        self._has_stored = False  # a record
        self._offset = -1
        self._failure: Mq9Error | None = None
        self._pending = 0  # results of the present step
        self._has_results = asyncio.Event()

    async def run(self, data: bytes) -> int:
        """Store the batch, and return the offset of its first record, or -1 if it is unknown."""
        try:
            await self._take_turn()
            return await self._store(data)
        except (Refusal, Mq9Error) as failure:
            if (batch := head_of(data)) is not None and _is_given_up(failure, batch):
                await self._pass_over(batch)
            raise
        finally:
            self._failure = None  # its traceback refers to this object
            self._producers.held_bytes.add(self._account, -self._held_bytes)

    async def _store(self, data: bytes) -> int:
        stream = self._open()[1].definition.stream
        batch = parse_batch(data, self._producers.batch_bytes_max)
        self._hold(2 * len(batch.content) + batch.length * _RECORD_BYTES)
        messages = await self._convert(batch, json.loads(stream) if stream else None)
        if batch.length > 1:
            await self._check_all(messages)
        for start in range(0, batch.length, KAFKA_STEP_RECORDS):
            await self._take_turn()
            if (
                stream
                and (barrier := self._broker.publisher.barrier) is not None
                and not barrier.is_current
            ):
                # otherwise the step would see no results
                await wait(partial(barrier.hold, messages[start]))
            self._step(batch, start, messages)
            while self._pending:
                self._has_results.clear()
                await self._has_results.wait()
            if self._failure is not None:
                raise self._failure
        return self._offset

    async def _check_all(self, messages: list[Publish]) -> None:
        """Raise an error if the grants or the content policy refuse one of the records."""
        policy, has_policy = (
            Screening(self._broker, self._client.port),
            self._broker.access.checks is not None,
        )
        needs_grants = self._has_options or self._has_conditions(self._open()[1])
        for start in range(
            0, len(messages) if needs_grants or has_policy else 0, KAFKA_STEP_RECORDS
        ):
            await self._take_turn()
            some = messages[start : start + KAFKA_STEP_RECORDS]
            if needs_grants:
                self._check_grants(some, policy.author)
            if has_policy:
                await policy.check(*self._open(), some)

    def _has_conditions(self, mailbox: Mailbox) -> bool:
        """Whether the grants can permit one record, and refuse another one."""
        access = self._client.port.access
        return access is not None and (
            bool(mailbox.definition.stream) or access.decide("send", mailbox.address).is_conditional
        )

    def _check_grants(self, messages: list[Publish], author: Author | None) -> None:
        (partition, mailbox), route = self._open(), self._client.send_route(self._topic)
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
        return Sequence(
            partition,
            mailbox,
            id_owner(None if access is None else access.author),
            batch,
            self._producers.gaps,
        )

    async def _take_turn(self) -> None:
        async with self._producers.turn:
            await asyncio.sleep(0)  # other clients have their turn
            while self._broker.is_overloaded():  # noqa: ASYNC110  # the broker has no event for this
                await asyncio.sleep(_PAUSE_S)

    def _hold(self, size: int) -> None:
        if not self._producers.held_bytes.has_room(self._account, size):
            raise error("LIMIT_EXCEEDED", reason="bytes of Kafka producers that wait")
        self._producers.held_bytes.add(self._account, size)
        self._held_bytes += size

    def _open(self) -> tuple[Partition, Mailbox]:
        client, audit = self._client, self._broker.audit
        if not client.is_current():
            raise error("UNAVAILABLE", reason="log in again")
        if self._topic == AUDIT or not client.may_write(self._topic):
            if audit is not None:
                audit.add_refusal(client.port.actor, "MSG.SEND")
            raise error("FORBIDDEN", reason="no grant to send to this topic")
        route = client.send_route(self._topic)
        partition = self._broker.cluster.find_partition(route.argument)[1]
        if partition is None:
            raise error("UNAVAILABLE", reason="another broker leads the topic")
        partition.check_open()
        return partition, partition.mailboxes.find(route.argument, route.owner_hash or None)

    async def _convert(self, batch: Batch, stream: dict[str, Any] | None) -> list[Publish]:
        """Return a message for each record of the batch.

        If the topic is a stream, `stream` is its configuration.
        """
        messages, header_bytes, counted_bytes = [], 0, 0
        limit, id_bytes = (
            self._broker.settings.max_payload,
            ID_BYTES_MAX if batch.producer >= 0 else 0,
        )
        subjects = (
            None
            if stream is None
            else [subject.encode() for subject in stream.get("subjects") or ()]
        )
        if stream is not None and stream.get("max_msg_size", 0) > 0:
            limit = min(limit, stream["max_msg_size"])
        for sent in records_of(batch):
            subject, record = (b"", sent) if subjects is None else _with_subject(sent, subjects)
            lines = lines_of(record)
            header, payload = with_lines(b"", lines) if lines else b"", record.value or b""
            if len(header) + id_bytes > HEADERS_BYTES_MAX:
                raise invalid(f"the key and the headers need more than {HEADERS_BYTES_MAX} bytes")
            if (size := len(header) + len(payload)) > limit:
                raise error("PAYLOAD_TOO_LARGE", size=size, limit=limit)
            if (
                record.headers
                and subjects is None
                and any(name.lower().startswith("mq9-") for name, _ in record.headers)
            ):
                CLIENT.parse(header)  # an invalid option refuses the whole batch
                self._has_options = True
            messages.append(Publish(subject, b"", header, payload))
            header_bytes += len(header)
            if (
                header_bytes - counted_bytes > 2 * HEADERS_BYTES_MAX
                or not len(messages) % KAFKA_STEP_RECORDS
            ):
                self._hold(header_bytes - counted_bytes)
                counted_bytes = header_bytes
                await self._take_turn()
        return messages

    def _step(self, batch: Batch, start: int, all_messages: list[Publish]) -> None:
        """Stage the next messages until one is refused: a later one must not overtake it."""
        partition, mailbox = self._open()
        address = self._client.address_of(self._topic)
        last_id, is_stream = mailbox.last_id, address.startswith(STREAM_PREFIX)
        sequence = self._sequence(partition, mailbox, batch) if batch.producer >= 0 else None
        if not start and batch.length > 1 and not is_stream:
            self._make_room(partition, mailbox, all_messages, sequence)
        messages = all_messages[start : start + KAFKA_STEP_RECORDS]
        if sequence is not None:
            messages = _with_ids(messages, start, sequence, _ID_LINES[is_stream])
        self._hand_on(mailbox, address, messages, start)
        if is_stream and not start and mailbox.last_id == last_id + len(messages):
            self._offset = last_id + 1
        may_continue = self._failure is None or (
            self._failure.retryable and mailbox.backend.is_writable
        )
        if sequence is not None and may_continue:
            self._pending += 1
            sequence.advance(
                start if self._failure else start + len(messages), partial(self._on_result, -1)
            )

    def _hand_on(
        self, mailbox: Mailbox, address: bytes, messages: list[Publish], start: int
    ) -> None:
        """Give the messages to the port: together if none can be refused alone, and otherwise one by one."""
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

    def _make_room(
        self,
        partition: Partition,
        mailbox: Mailbox,
        messages: list[Publish],
        sequence: Sequence | None,
    ) -> None:
        if self._has_options or (sequence is not None and sequence.is_repeated):
            # a duplicate needs no room, and neither does a message that replaces another one
            return
        id_line = (
            b""
            if sequence is None
            else with_lines(b"", _ID_LINES[False] % sequence.record_id(len(messages) - 1))
        )
        try:
            prechecks.make_room(partition, mailbox, messages, len(id_line))
        except Mq9Error:
            if sequence is not None and mailbox.backend.is_writable:
                sequence.advance(0, ignore_result)  # a smaller batch must not overtake this one
            raise

    def _is_burst(self, mailbox: Mailbox, messages: list[Publish]) -> bool:
        """Whether the mailbox takes all of the messages or none."""
        settings = self._broker.settings
        size = sum([len(each.header) + len(each.payload) + _RECORD_BYTES for each in messages])
        return (
            not (
                self._has_options
                or mailbox.definition.memory
                or self._broker.access.checks is not None
            )
            and not self._has_conditions(mailbox)
            and mailbox.size_bytes + size <= settings.max_mailbox_bytes
            and mailbox.limited_messages + len(messages) <= settings.max_mailbox_messages
        )

    def _publish(self, message: Publish, done: partial[None]) -> None:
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
        elif index >= 0:
            self._has_stored = True
            self._offset = result.msg_id if result is not None and not index else self._offset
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
    if (
        _is_subject(key)
        and is_valid_publication(key)
        and any(matches(each, key) for each in subjects)
    ):
        return key, record._replace(key=None)
    for subject in subjects:
        if _is_subject(subject) and is_valid_publication(subject):
            return subject, record
    raise invalid("the key must be a subject of the stream, and must not begin with $")
