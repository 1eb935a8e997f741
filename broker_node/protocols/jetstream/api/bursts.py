"""The fast path for consecutive publications, direct gets, pulls or ACKs of one client.

Such a *burst* needs no `Request` for each message. It takes only requests that succeed on this
broker, and ends before any other one, which then takes the way of routes.py. Both ways have the
same results: tests/protocols/jetstream/test_bursts.py compares them.
"""

import logging
from collections.abc import Callable
from functools import partial
from itertools import takewhile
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
from mq9.common.config.limits import STREAM_REMOVED_ROWS, STREAM_SUBJECT_BYTES_MAX
from mq9.errors import Mq9Error, error
from mq9.nats.frames import Publish

log = logging.getLogger("mq9.jetstream")

# One step must be able to remove the messages that a burst replaces or acknowledges.
_BURST_MAX: Final = STREAM_REMOVED_ROWS // 2
_GET_PREFIX: Final = JS_API_PREFIX + b"DIRECT.GET."
PULL_PREFIX: Final = JS_API_PREFIX + b"CONSUMER.MSG.NEXT."
_ODD_BYTES: Final = bytes(range(33)) + b"*>"  # control characters, the space, and wildcards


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
    # In each of these subjects, the name of the stream is the token after the prefix.
    if subject.startswith(_GET_PREFIX):
        return bursts.guarded(bursts.get, burst, subject.split(b".", 5)[4])
    if subject.startswith(JS_ACK_PREFIX):
        return bursts.guarded(bursts.acknowledge, burst, subject.split(b".", 3)[2])
    if subject.startswith(PULL_PREFIX):
        return bursts.guarded(bursts.pull, burst[:1], subject.split(b".", 6)[5])
    if subject.startswith(JS_PREFIX):
        return 0
    name = broker.parts[Directory].stream_of(subject)
    if not name:
        return 0
    publish = bursts.publish if len(burst) > 1 else bursts.publish_one
    return bursts.guarded(publish, burst, name)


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
    """Count the subjects before the first one that is too long for a stream, or odd."""
    are_short = max(map(len, subjects), default=0) <= STREAM_SUBJECT_BYTES_MAX
    if are_short and not _is_odd(b".".join(subjects)):  # One search examines all of them.
        return len(subjects)
    for count, subject in enumerate(subjects):
        if len(subject) > STREAM_SUBJECT_BYTES_MAX or _is_odd(subject):
            return count
    return 0


def _is_odd(subject: bytes) -> bool:
    """Whether a subject has one of the odd bytes, or an empty token."""
    return len(subject.translate(None, _ODD_BYTES)) < len(subject) or b".." in b".%b." % subject


class _Burst:
    """Processes the bursts of one client.

    Each kind of burst has a method, which returns how many messages it has processed.
    """

    __slots__ = ("_broker", "_client", "_reply")

    def __init__(self, broker: Host, client: Client, reply: ReplyToBurst) -> None:
        self._broker = broker
        self._client = client
        self._reply = reply

    def guarded(
        self, kind: Callable[[Stream, list[Publish]], int], burst: list[Publish], name: bytes
    ) -> int:
        """Find the stream, and process the burst. Never raises."""
        broker = self._broker
        burst = burst[:_BURST_MAX]
        _, partition = broker.find_partition(STREAM_PREFIX + name)
        if partition is None:
            return 0
        stream = partition.parts[Streams].streams.get(name.decode("utf-8", "surrogateescape"))
        if stream is None:
            return 0
        try:
            count = kind(stream, burst)
        except Mq9Error:
            return 0  # a read has failed before the first change
        except Exception:
            # As in `Broker.process_burst`: the usual way would take staged messages for stored
            # ones.
            log.exception("a bug in a burst of JetStream requests")
            broker.counters.errors += 1
            self._fail(name, burst, error("INTERNAL"))
            return len(burst)
        broker.counters.commands += count
        return count

    def _fail(self, name: bytes, burst: list[Publish], failure: Mq9Error) -> None:
        """Reject each message on the usual way, which knows the form of its error."""

        def refuse(_: object) -> None:
            raise failure

        for each in burst:
            if each.subject.startswith(JS_PREFIX):
                route = routes.resolve(each.subject)
            else:
                route = routes.publication_route(name, each.subject, each.header)
            self._broker.on_request(self._client, route, each, refuse)

    def _may_receive(self, stream: Stream) -> bool:
        access = self._client.access
        return (
            access is None or access.decide(Permission.RECEIVE, stream.mailbox.address).is_permitted
        )

    def _add_events(
        self, stream: Stream, command: str, burst: list[Publish], *, is_change: bool
    ) -> None:
        """Add an event for each message to the audit log, if there is one."""
        audit = stream.partition.audit
        if audit is None:
            return
        add = audit.add_change if is_change else audit.add
        actor = self._client.actor
        address = stream.mailbox.address
        for each in burst:
            trace_id = trace_id_in(each.header)
            add(AuditEvent(actor, command, address, len(each.payload), trace_id=trace_id))

    # --- Publications -----------------------------------------------------------------------------

    def publish(self, stream: Stream, burst: list[Publish]) -> int:
        """Store the first messages that need no conditional grant and have no subscriber."""
        access = self._client.access
        has_subscribers = self._broker.core.has_subscribers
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
        subject = burst[0].subject
        broker = self._broker
        needs_checks = self._client.access is not None or broker.access.checks is not None
        if needs_checks or stream.partition.audit is not None:
            return 0
        is_plain = len(subject) <= STREAM_SUBJECT_BYTES_MAX and not _is_odd(subject)
        if not is_plain or broker.core.has_subscribers(subject):
            return 0
        if not (stream.accepted.matches(subject) and stream.storing.check()):
            return 0
        done = partial(self._on_one_stored, stream, burst)
        return int(publish_bursts.store_one(stream, burst[0], done))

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
        plain = distinct[: _count_plain(distinct)]
        accepted = list(takewhile(stream.accepted.matches, plain))
        if len(accepted) < len(distinct):
            first_refused = distinct[len(accepted)]
            burst = burst[: subjects.index(first_refused)]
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

    # --- Requests ---------------------------------------------------------------------------------

    def get(self, stream: Stream, burst: list[Publish]) -> int:
        """Answer requests for the last values of keys, if no subscriber gets these requests."""
        start = b"%b%b." % (_GET_PREFIX, stream.name.encode())
        subjects = []
        size = len(start)
        has_subscribers = self._broker.core.has_subscribers
        for each in burst:
            only_names_key = not each.payload and not each.header and each.subject.startswith(start)
            if not only_names_key or has_subscribers(each.subject):
                break
            subjects.append(each.subject[size:])
        del subjects[_count_plain(subjects) :]
        if not subjects or not self._may_receive(stream):
            return 0
        headers, payloads = stream_gets.last_values(stream, subjects)
        burst = burst[: len(headers)]
        if burst:
            self._broker.parts[Directory].requests += len(burst)
            self._add_events(stream, "JS.DIRECT.GET", burst, is_change=False)
            self._reply([each.reply for each in burst], headers, payloads)
        return len(burst)

    def pull(self, stream: Stream, burst: list[Publish]) -> int:
        """Process one pull request for an inbox, without access control and subscribers."""
        [first] = burst
        client = self._client
        name = b"".join(first.subject.split(b".", 6)[6:])  # It follows the prefix and the stream.
        consumer = stream.consumers.by_name.get(name.decode("utf-8", "surrogateescape"))
        if consumer is None or not isinstance(consumer.sender, PullSender):
            return 0
        if first.header or not first.reply.startswith(INBOX_PREFIX):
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
        tokens = burst[0].subject.split(b".", 4)  # $JS, ACK, the stream, the consumer, the numbers
        if len(tokens) <= 4:
            return 0
        consumer = stream.consumers.by_name.get(tokens[3].decode("utf-8", "surrogateescape"))
        if consumer is None or not self._may_receive(stream):
            return 0
        seqs = acks.plain_seqs(consumer, b".".join([*tokens[:4], b""]), burst)
        burst = burst[: len(seqs)]
        if burst:
            waiting = [each for each in burst if each.reply]
            backend = stream.mailbox.backend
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
