"""Consecutive publications, direct gets, pulls or ACKs of one client, without a `Request` for each.

A burst takes only requests that succeed on this broker. It ends before any other one, which then takes the way of routes.py. Both
ways have the same results: tests/protocols/jetstream/test_bursts.py compares them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from broker_node.core import (
    INBOX_PREFIX,
    JS_ACK_PREFIX,
    STREAM_PREFIX,
    AuditEvent,
    Client,
    CommandHost,
    CoreRouter,
    Partition,
    Permission,
    ReplyToBurst,
    Route,
    trace_id_in,
)
from broker_node.core.streams import JS_API_PREFIX
from broker_node.protocols.jetstream.api import acks, routes, stream_gets
from broker_node.protocols.jetstream.consumers.pull import PullSender
from broker_node.protocols.jetstream.streams import publish_bursts
from broker_node.protocols.jetstream.streams.directory import Directory
from broker_node.protocols.jetstream.streams.stream import Stream
from broker_node.protocols.jetstream.streams.streams import Streams
from broker_node.protocols.jetstream.streams.subjects import JS_PREFIX
from mq9.errors import Mq9Error, error
from mq9.limits import STREAM_REMOVED_ROWS, STREAM_SUBJECT_BYTES_MAX
from mq9.nats.frames import Publish

log = logging.getLogger("mq9.jetstream")

# so that one step can remove the messages that a burst replaces or acknowledges
_BURST_MAX: Final = STREAM_REMOVED_ROWS // 2
_GET_PREFIX: Final = JS_API_PREFIX + b"DIRECT.GET."
PULL_PREFIX: Final = JS_API_PREFIX + b"CONSUMER.MSG.NEXT."
_ODD_BYTES: Final = bytes(range(33)) + b"*>"


class Host(CommandHost, Protocol):
    """What bursts need of the broker."""

    core: CoreRouter

    def find_partition(self, address: bytes) -> tuple[int, Partition | None]:
        """The slot of a mailbox, and its partition if it is on this broker."""

    def on_request(
        self, client: Client, route: Route, message: Publish, gate: Callable[[object], None]
    ) -> None:
        """The client gets the error that `gate` raises."""


def process(broker: Host, client: Client, reply: ReplyToBurst, burst: list[Publish]) -> int:
    """Process the first messages of a client, and return how many."""
    subject = burst[0].subject
    bursts = _Burst(broker, client, reply)
    if subject.startswith(_GET_PREFIX):
        return bursts.guarded(bursts.get, burst, subject.split(b".", 5)[4])
    if subject.startswith(JS_ACK_PREFIX):
        return bursts.guarded(bursts.acknowledge, burst, subject.split(b".", 3)[2])
    if subject.startswith(PULL_PREFIX):
        return bursts.guarded(bursts.pull, burst[:1], subject.split(b".", 6)[5])
    name = b"" if subject.startswith(JS_PREFIX) else broker.parts[Directory].stream_of(subject)
    return (
        bursts.guarded(bursts.publish if len(burst) > 1 else bursts.publish_one, burst, name)
        if name
        else 0
    )


def store_published(broker: Host, client: Client, burst: list[Publish], name: bytes) -> int:
    """Store the first messages of a burst, and return how many.

    The messages are permitted and have one subject, and its subscribers have got them.
    """

    def reply(*parts: list[bytes]) -> None:
        for subject, header, payload in zip(*parts, strict=True):
            if subject:
                client.reply(subject, header, payload)

    bursts = _Burst(broker, client, reply)
    return bursts.guarded(bursts.store, burst, name)


def _count_plain(subjects: list[bytes]) -> int:
    """How many of the first subjects a stream can have, and have no character of a wildcard."""
    if max(map(len, subjects), default=0) <= STREAM_SUBJECT_BYTES_MAX and not _is_odd(
        b".".join(subjects)
    ):
        return len(subjects)
    return next(
        (
            at
            for at, each in enumerate(subjects)
            if len(each) > STREAM_SUBJECT_BYTES_MAX or _is_odd(each)
        ),
        0,
    )


def _is_odd(subject: bytes) -> bool:
    return len(subject.translate(None, _ODD_BYTES)) < len(subject) or b".." in b".%b." % subject


class _Burst:
    """Processes the bursts of one client.

    Each kind of burst has a method, which returns how many messages it has processed.
    """

    __slots__ = ("_broker", "_client", "_reply")

    def __init__(self, broker: Host, client: Client, reply: ReplyToBurst) -> None:
        self._broker, self._client, self._reply = broker, client, reply

    def guarded(
        self, kind: Callable[[Stream, list[Publish]], int], burst: list[Publish], name: bytes
    ) -> int:
        """Find the stream, and process the burst. Never raises."""
        broker, burst = self._broker, burst[:_BURST_MAX]
        partition = broker.find_partition(STREAM_PREFIX + name)[1]
        stream = (
            partition.parts[Streams].streams.get(name.decode("utf-8", "surrogateescape"))
            if partition is not None
            else None
        )
        try:
            count = kind(stream, burst) if stream is not None else 0
        except Mq9Error:
            return 0  # a read has failed before the first change
        except Exception:
            # as in `Broker.process_burst`: the usual way would take staged messages for stored ones
            log.exception("a bug in a burst of JetStream requests")
            broker.counters.errors += 1
            self._fail(name, burst, error("INTERNAL"))
            return len(burst)
        broker.counters.commands += count
        return count

    def _fail(self, name: bytes, burst: list[Publish], failure: Mq9Error) -> None:
        def refuse(_: object) -> None:
            raise failure

        for each in burst:
            is_request = each.subject.startswith(JS_PREFIX)
            route = (
                routes.resolve(each.subject)
                if is_request
                else routes.publication_route(name, each.subject, each.header)
            )
            self._broker.on_request(self._client, route, each, refuse)

    def _may_receive(self, stream: Stream) -> bool:
        access = self._client.access
        return (
            access is None or access.decide(Permission.RECEIVE, stream.mailbox.address).is_permitted
        )

    def _add_events(
        self, stream: Stream, command: str, burst: list[Publish], *, is_change: bool
    ) -> None:
        if (audit := stream.partition.audit) is not None:
            add, actor = audit.add_change if is_change else audit.add, self._client.actor
            for each in burst:
                add(
                    AuditEvent(
                        actor,
                        command,
                        stream.mailbox.address,
                        len(each.payload),
                        trace_id=trace_id_in(each.header),
                    )
                )

    # --- Publications ---------------------------------------------------------------------------------------------

    def publish(self, stream: Stream, burst: list[Publish]) -> int:
        """Store the first messages that need no conditional grant and have no subscriber."""
        access, has_subscribers = self._client.access, self._broker.core.has_subscribers
        subjects = [each.subject for each in burst]
        for subject in dict.fromkeys(subjects):
            is_taken = not subject.startswith(JS_PREFIX) and not has_subscribers(subject)
            if is_taken and access is not None:
                decision = access.decide("publish", subject)
                is_taken = decision.is_permitted and not decision.is_conditional
            if not is_taken:
                burst = burst[: subjects.index(subject)]
                break
        return self.store(stream, burst)

    def publish_one(self, stream: Stream, burst: list[Publish]) -> int:
        """Store one message of a client that waits for each reply, and return 1 if it is taken.

        This shortcut for `publish` applies only without access control and audit log.
        """
        subject, broker = burst[0].subject, self._broker
        if (
            self._client.access is not None
            or broker.access.checks is not None
            or stream.partition.audit is not None
        ):
            return 0
        if (
            len(subject) > STREAM_SUBJECT_BYTES_MAX
            or _is_odd(subject)
            or broker.core.has_subscribers(subject)
        ):
            return 0
        if not (stream.accepted.matches(subject) and stream.storing.check()):
            return 0
        return int(
            publish_bursts.store_one(stream, burst[0], partial(self._on_one_stored, stream, burst))
        )

    def _on_one_stored(
        self, stream: Stream, burst: list[Publish], failure: Mq9Error | None, seq: int
    ) -> None:
        if failure is not None:
            self._fail(stream.name.encode(), burst, failure)
        elif burst[0].reply:
            self._client.reply(burst[0].reply, b"", stream.ack_form % seq)

    def store(self, stream: Stream, burst: list[Publish]) -> int:
        """Store the first messages, which the caller has authorized, and return how many."""
        if self._broker.access.checks is not None or not stream.storing.check():
            return 0
        subjects = [each.subject for each in burst]
        distinct = list(dict.fromkeys(subjects))
        accepted = list(map(stream.accepted.matches, distinct[: _count_plain(distinct)]))
        if (count := [*accepted, False].index(False)) < len(distinct):
            burst = burst[: subjects.index(distinct[count])]
        if not burst:
            return 0
        backend = stream.mailbox.backend
        with backend.commit.atomic():
            count = publish_bursts.store(stream, burst, partial(self._on_stored, stream))
            self._add_events(stream, "JS.PUBLISH", burst[:count], is_change=not backend.is_memory)
        return count

    def _on_stored(
        self, stream: Stream, burst: list[Publish], first: int, failure: Mq9Error | None
    ) -> None:
        if failure is not None:
            self._fail(stream.name.encode(), burst, failure)
            return
        form = stream.ack_form
        self._reply(
            [each.reply for each in burst],
            [b""] * len(burst),
            [form % seq for seq in range(first, first + len(burst))],
        )

    # --- Requests -------------------------------------------------------------------------------------------------

    def get(self, stream: Stream, burst: list[Publish]) -> int:
        """Answer requests for the last values of keys, if no subscriber gets these requests."""
        start, subjects = b"%b%b." % (_GET_PREFIX, stream.name.encode()), []
        size, has_subscribers = len(start), self._broker.core.has_subscribers
        for each in burst:
            if (
                each.payload
                or each.header
                or not each.subject.startswith(start)
                or has_subscribers(each.subject)
            ):
                break
            subjects.append(each.subject[size:])
        del subjects[_count_plain(subjects) :]
        if not subjects or not self._may_receive(stream):
            return 0
        headers, payloads = stream_gets.last_values(stream, subjects)
        if burst := burst[: len(headers)]:
            self._broker.parts[Directory].requests += len(burst)
            self._add_events(stream, "JS.DIRECT.GET", burst, is_change=False)
            self._reply([each.reply for each in burst], headers, payloads)
        return len(burst)

    def pull(self, stream: Stream, burst: list[Publish]) -> int:
        """Process one pull request for an inbox, without access control and subscribers."""
        [first], client = burst, self._client
        consumer = stream.consumers.by_name.get(
            b"".join(first.subject.split(b".", 6)[6:]).decode("utf-8", "surrogateescape")
        )
        if (
            consumer is None
            or not isinstance(consumer.sender, PullSender)
            or first.header
            or not first.reply.startswith(INBOX_PREFIX)
        ):
            return 0
        if client.access is not None or self._broker.core.has_subscribers(first.subject):
            return 0
        self._broker.parts[Directory].requests += 1
        self._add_events(stream, "JS.CONSUMER.MSG.NEXT", burst, is_change=False)
        consumer.sender.add(first.reply, first.payload, client.account.name, None)
        return 1

    def acknowledge(self, stream: Stream, burst: list[Publish]) -> int:
        """Process ACKs for one consumer.

        ACKs with a reply subject are confirmed after one commit.
        """
        tokens = burst[0].subject.split(b".", 4)
        consumer = (
            stream.consumers.by_name.get(tokens[3].decode("utf-8", "surrogateescape"))
            if len(tokens) > 4
            else None
        )
        if consumer is None or not self._may_receive(stream):
            return 0
        seqs = acks.plain_seqs(consumer, b".".join([*tokens[:4], b""]), burst)
        if burst := burst[: len(seqs)]:
            waiting, backend = [each for each in burst if each.reply], stream.mailbox.backend
            consumer.active_s = consumer.now_s()
            with backend.commit.atomic():
                consumer.acknowledge_all(seqs)
                if waiting:
                    consumer.save(partial(self._on_acknowledged, stream.name, waiting))
                is_change = bool(waiting or consumer.owner.removes_acked) and not backend.is_memory
                self._add_events(stream, "JS.ACK", burst, is_change=is_change)
        return len(burst)

    def _on_acknowledged(self, name: str, burst: list[Publish], failure: Mq9Error | None) -> None:
        if failure is not None:
            self._fail(name.encode(), burst, failure)
        else:
            self._reply([each.reply for each in burst], [b""] * len(burst), [b""] * len(burst))
