"""The filters of one client for ordinary topics, as subscriptions of core NATS, and the messages that they deliver.

A message that matches several filters is delivered once, with the highest QoS and all subscription identifiers. A shared
subscription is a queue group, and has its own copy. If the queue of a persistent session gets a message, it is not sent live.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from broker_node.protocols.mqtt.interfaces import Link, Session
from broker_node.protocols.mqtt.outbox import Outbox
from broker_node.protocols.mqtt.retained import RetainedReader
from broker_node.protocols.mqtt.sessions.session_queue import qos_in, subject_in
from broker_node.protocols.mqtt.wire.messages import packet_of, with_delivery
from broker_node.protocols.mqtt.wire.packets import Filter, Publish, Reason
from broker_node.protocols.mqtt.wire.topics import is_hidden, split_share, starts_with_wildcard, to_subject, to_subjects, to_topic
from broker_node.pubsub.sublist import Sublist, Subscription
from mq9.nats.frames import Publish as Message
from mq9.protocol.message import Fetched

if TYPE_CHECKING:
    from broker_node.broker import Broker

NO_ROOM: Final = "the client, or the broker, has too many subscriptions"


@dataclass(slots=True, eq=False, kw_only=True)
class _Live(Subscription):
    """One of the subscriptions of a filter."""

    wanted: Filter


def _is_visible(subject: bytes) -> bool:
    return not is_hidden(subject)


def _visible_and(is_permitted: Callable[[bytes], bool] | None) -> Callable[[bytes], bool]:
    return _is_visible if is_permitted is None else lambda subject: not is_hidden(subject) and is_permitted(subject)


def _has_wildcard(pattern: str) -> bool:
    return "+" in pattern or "#" in pattern


class Converter:
    """Converts the messages for all clients of a broker. The subscribers of a message get it one after the other."""

    __slots__ = ("_broker", "_last", "_packet")

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._last = Message(b"", b"", b"", b"")
        self._packet: Publish | None = None

    def packet_of(self, subject: bytes, reply: bytes, header: bytes, payload: bytes) -> Publish | None:
        """The packet, which the caller must not change. None: the message has expired, or no topic has its subject."""
        last = self._last
        if not (subject is last.subject and header is last.header and payload is last.payload and reply is last.reply):
            self._last, topic = Message(subject, reply, header, payload), to_topic(subject)
            self._packet = None if topic is None else packet_of(topic, reply, header, payload, self._broker.clock.wall_ms())
        return self._packet


class Subscriptions:
    """The `Receiver` of the core subscriptions of one client."""

    __slots__ = (
        "_by_pattern",
        "_converter",
        "_exact",
        "_last_match",
        "_link",
        "_outbox",
        "_session",
        "_wild",
        "own",
        "retained",
    )

    def __init__(self, broker: Broker, converter: Converter, link: Link, session: Session, outbox: Outbox) -> None:
        self.own: Message | None = None  # the message that this client publishes at the moment
        self.retained = RetainedReader(broker, link.caller, lambda: outbox.room() > 0, self._deliver_retained)
        self._converter = converter
        self._link, self._session, self._outbox = link, session, outbox
        self._by_pattern: dict[str, tuple[Filter, list[_Live]]] = {}  # without its grant, a filter has no subscriptions
        self._exact: dict[bytes, _Live] = {}  # this and `_wild`: all that are not shared
        self._wild: Sublist | None = None
        self._last_match: tuple[bytes, list[_Live]] | None = None  # each subscription that matches a message asks for it

    # --- Filters --------------------------------------------------------------------------------------------------

    def permitted(self, wanted: Filter) -> list[_Live]:
        """New subscriptions for a filter; none if the client has no grant for it. Raises MqttError."""
        group, pattern = split_share(wanted.pattern)
        queue = to_subject(group) if group else b""
        subs: list[_Live] = []
        for subject in to_subjects(pattern):  # of `a/#`, the grant for `a.>` is necessary, and that for `a` is not
            sub = _Live(self._link.caller, subject, queue, b"%b %b" % (subject, wanted.pattern.encode()), wanted=wanted)
            if not self._link.permissions.may_subscribe(sub):
                break
            if starts_with_wildcard(pattern):
                sub.may_receive = _visible_and(sub.may_receive)
            subs.append(sub)
        return subs

    def add(self, wanted: Filter, subs: list[_Live]) -> bool:
        """Add or replace a filter with its `permitted` subscriptions. False: a limit is reached, and the filter is gone."""
        self._unsubscribe(wanted.pattern)
        added: list[_Live] = []
        self._by_pattern[wanted.pattern] = wanted, added
        for sub in subs:
            if not self._link.add_subscription(sub):
                self._unsubscribe(wanted.pattern)
                return False
            added.append(sub)
            self._link.caller.subscribe(sub, self)
            if sub.queue:
                continue
            if _has_wildcard(wanted.pattern):
                self._wild = self._wild or Sublist(is_private=True)
                self._wild.add(sub)
            else:
                self._exact[sub.subject] = sub
        return True

    def restore(self, wanted: Filter) -> None:
        """Add or replace a filter that the client has already, with the present grants."""
        if not self.add(wanted, self.permitted(wanted)):
            self._link.close(Reason.QUOTA_EXCEEDED, NO_ROOM)

    def remove(self, pattern: str) -> None:
        self._unsubscribe(pattern)
        self.retained.remove(pattern)

    def _unsubscribe(self, pattern: str) -> None:
        self._last_match = None
        for sub in self._by_pattern.pop(pattern, (None, ()))[1]:
            self._link.remove_subscription(sub)
            self._link.caller.unsubscribe(sub)
            if self._exact.get(sub.subject) is sub:
                del self._exact[sub.subject]
            elif self._wild is not None:
                self._wild.remove(sub)

    def on_access_changed(self) -> None:
        """MQTT cannot tell a client that a subscription has ended. So a filter stays, and works again when its grant returns."""
        for wanted, before in list(self._by_pattern.values()):
            if wanted.pattern not in self._by_pattern:  # the connection has ended
                return
            self.restore(wanted)
            if before and not self._by_pattern.get(wanted.pattern, (wanted, before))[1]:
                self._link.on_violation("SUB", before[0].subject)

    def close(self) -> None:
        for pattern in list(self._by_pattern):
            self._unsubscribe(pattern)
        self.retained.close()

    def _matching(self, subject: bytes) -> list[_Live]:
        if self._last_match is None or self._last_match[0] != subject:
            self._last_match = subject, self._search(subject)
        return self._last_match[1]

    def _search(self, subject: bytes) -> list[_Live]:
        subs = [exact] if (exact := self._exact.get(subject)) is not None else []
        if self._wild:
            found = self._wild.select(subject, lambda _: True)
            subs += [sub for sub in found.plain if isinstance(sub, _Live)]
        return [sub for sub in subs if sub.may_receive is None or sub.may_receive(subject)]

    def _may_read(self, subject: bytes) -> bool:
        access = self._link.caller.access
        return access is None or access.decide("subscribe", subject).is_permitted

    # --- Messages -------------------------------------------------------------------------------------------------

    def receive(self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes) -> None:
        """A live message, once for each subscription that matches."""
        assert isinstance(sub, _Live)
        subs = [sub] if sub.queue or len(self._by_pattern) == 1 else self._matching(subject)
        if not subs or subs[0] is not sub:
            return
        filters = [each.wanted for each in subs]
        if self.own is not None and self.own.subject is subject:
            filters = [wanted for wanted in filters if not wanted.no_local]
        packet = self._converter.packet_of(subject, reply, header, payload) if filters else None
        if packet is None:
            return
        if packet.retain:
            self.retained.on_live(subject)
        qos = min(packet.qos, max([wanted.qos for wanted in filters]))
        if not (qos and self._session.is_persistent) or sub.queue:
            self._outbox.send_live(_for_filters(packet, qos, filters))

    def from_queue(self, fetched: Fetched) -> Publish | None:
        """The packet for a message of the queue of the session. None: the client does not get it."""
        stored = fetched.message
        subject = subject_in(stored.header)
        packet = self._converter.packet_of(subject, stored.reply, stored.header, stored.payload)
        if packet is None or not self._may_read(subject):
            return None
        return _for_filters(packet, qos_in(stored.header), [sub.wanted for sub in self._matching(subject)])

    def _deliver_retained(self, wanted: Filter, message: Message) -> None:
        subject = message.subject
        if not self._may_read(subject) or (starts_with_wildcard(wanted.pattern) and is_hidden(subject)):
            return
        if (packet := self._converter.packet_of(subject, b"", message.header, message.payload)) is not None:
            qos = min(packet.qos, wanted.qos)
            self._outbox.send_live(with_delivery(packet, qos, retain=True, subscription_ids=(wanted.subscription_id,)))


def _for_filters(packet: Publish, qos: int, filters: Sequence[Filter]) -> Publish:
    retain = packet.retain and any(wanted.retain_as_published for wanted in filters)
    return with_delivery(packet, qos, retain=retain, subscription_ids=[wanted.subscription_id for wanted in filters])
