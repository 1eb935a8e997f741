"""The filters of one client for ordinary topics, and the messages that they deliver.

Each filter is one or two subscriptions of core NATS. A message arrives in one of three ways:

    receive             live, from its publisher
    from_queue          from the queue of a persistent session (feeds.py)
    _deliver_retained   retained, for a new filter (retained.py)

A message that matches several filters is delivered once, with the highest QoS and all subscription
identifiers. A shared subscription is a queue group, and has its own copy.

If the queue of a persistent session gets a message, it is not sent live. It only reserves a *place*
(order.py), which later live messages wait behind. Retained and shared messages enter this queue
from here, so that they are repeated until the client confirms them.
"""

import itertools
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from broker_node.core import ClientAccess, Sublist, Subscription
from broker_node.protocols.mqtt.interfaces import ClientLink, Session
from broker_node.protocols.mqtt.order import LiveMessageOrder
from broker_node.protocols.mqtt.outbox import Outbox
from broker_node.protocols.mqtt.pacing import MqttSteps, portions
from broker_node.protocols.mqtt.retained import RetainedReader
from broker_node.protocols.mqtt.sessions.session_copies import Publication
from broker_node.protocols.mqtt.sessions.session_queue import is_only_live, is_urgent, parts_of
from broker_node.protocols.mqtt.sessions.sessions import MqttSessions
from broker_node.protocols.mqtt.wire.messages import (
    last_valid_ms,
    packet_of,
    with_checked_response,
    with_delivery,
)
from broker_node.protocols.mqtt.wire.packets import Filter, Publish, Reason
from broker_node.protocols.mqtt.wire.topics import (
    SHARE_PREFIX,
    has_wildcard,
    is_hidden,
    queue_of,
    split_share,
    starts_with_wildcard,
    to_subjects,
    to_topic,
)
from mq9.errors import Mq9Error
from mq9.nats.frames import Publish as Message
from mq9.protocol.message import Fetched

if TYPE_CHECKING:
    from broker_node.core import Broker

NO_CAPACITY: Final = "the client, or the broker, has too many subscriptions"

_OUTDATED: Final = 0  # in place of the number of a place, which is never 0
# Subscription ids are numbers, because monitoring shows them, and a filter can contain a secret.
_sids: Final = itertools.count(1)
_qos_of: Final = attrgetter("qos")


@dataclass(slots=True, eq=False, kw_only=True)
class _LiveSubscription(Subscription):
    """One of the subscriptions of a filter."""

    wanted: Filter


def _is_visible(subject: bytes) -> bool:
    return not is_hidden(subject)


def _visible_and(is_permitted: Callable[[bytes], bool] | None) -> Callable[[bytes], bool]:
    """Return a check of subjects that also excludes the hidden ones."""
    if is_permitted is None:
        return _is_visible
    return lambda subject: not is_hidden(subject) and is_permitted(subject)


class Converter:
    """Converts messages to packets for all clients of a broker.

    The subscribers of a message get it one after the other, so a cache of one message suffices.
    """

    __slots__ = ("_last", "_packet", "_topic", "broker")

    def __init__(self, broker: Broker) -> None:
        self.broker = broker
        self._last = Message(b"", b"", b"", b"")
        self._topic: str | None = None
        self._packet: Publish | None = None

    def packet_of(
        self, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> Publish | None:
        """Return the packet for a live message, as `convert` does.

        The packet is cached for the next subscriber, so the caller must not change it.
        """
        last = self._last
        is_cached = (
            payload is last.payload
            and subject is last.subject
            and header is last.header
            and reply is last.reply
        )
        if not is_cached:
            self.convert(Message(subject, reply, header, payload), self.broker.clock.wall_ms())
        return self._packet

    def convert(
        self, message: Message, now_ms: int, *, is_retained: bool = False
    ) -> Publish | None:
        """Return the packet for a message, or None if it has expired or no topic has its subject.

        The response topic of a retained message needs no check, because a broker has written its
        header.
        """
        if message.subject != self._last.subject:
            self._topic = to_topic(message.subject)
        packet = None
        if self._topic is not None:
            packet = packet_of(self._topic, message.reply, message.header, message.payload, now_ms)
        if packet is not None and self.broker.access.policy is not None and not is_retained:
            packet = with_checked_response(packet, message.reply)
        self._last = message
        self._packet = packet
        return packet


class Subscriptions:
    """The `Receiver` of the core subscriptions of one client.

    Each subscription in `_by_pattern` that is not shared is also in `_exact` or in `_wild`. New
    grants are applied to the filters in steps. Until that is done, each message is checked itself.
    """

    __slots__ = (
        "_broker",
        "_by_pattern",
        "_checked_access",
        "_client_id",
        "_converter",
        "_exact",
        "_is_closed",
        "_last_match",
        "_link",
        "_outbox",
        "_retained_places",
        "_session",
        "_wild",
        "order",
        "own",
        "retained",
    )

    def __init__(
        self,
        converter: Converter,
        link: ClientLink,
        session: Session,
        outbox: Outbox,
        order: LiveMessageOrder,
        client_id: str,
    ) -> None:
        self.order = order
        self._client_id = client_id
        # see `mark_own`; None: no filter has had the option No Local
        self.own: OrderedDict[int, bytes] | None = None
        self._broker = converter.broker
        self._is_closed = False
        # By subject: the place in `order` of a retained message that is on its way through the
        # queue, or `_OUTDATED` if a newer message has overtaken it.
        self._retained_places: dict[bytes, int] = {}
        self._checked_access = link.caller.access  # all subscriptions agree with these grants
        self.retained = RetainedReader(
            self._broker, link.caller, self._takes_retained, self._deliver_retained
        )
        self._converter = converter
        self._link = link
        self._session = session
        self._outbox = outbox
        # without its grant, a filter has no subscriptions
        self._by_pattern: dict[str, tuple[Filter, list[_LiveSubscription]]] = {}
        self._exact: dict[bytes, _LiveSubscription] = {}  # by subject
        self._wild: Sublist | None = None  # those of filters with wildcards
        # The cache of `_matching`, which runs once for each subscription that matches a message.
        self._last_match: tuple[bytes, list[_LiveSubscription]] | None = None

    # --- Filters ----------------------------------------------------------------------------------

    def has(self, wanted: Filter) -> bool:
        """Whether the client has exactly this filter, with the present grants."""
        known, subs = self._by_pattern.get(wanted.pattern, (None, None))
        return known == wanted and bool(subs) and self._checked_access is self._link.caller.access

    def permitted(self, wanted: Filter) -> list[_LiveSubscription]:
        """Return new subscriptions for a filter; none without a grant. Raises MqttError."""
        group, pattern = split_share(wanted.pattern)
        queue = queue_of(group, pattern)
        subs: list[_LiveSubscription] = []
        # For `a/#`, the grant for `a.>` is necessary, and that for `a` is optional.
        for subject in to_subjects(pattern):
            sub = _LiveSubscription(
                self._link.caller, subject, queue, b"%d" % next(_sids), wanted=wanted
            )
            if not self._link.permissions.may_subscribe(sub):
                break
            if starts_with_wildcard(pattern):
                sub.may_receive = _visible_and(sub.may_receive)
            subs.append(sub)
        return subs

    def add(self, wanted: Filter, subs: list[_LiveSubscription]) -> bool:
        """Add or replace a filter with its `permitted` subscriptions.

        Return False if a limit is reached. Then the filter is gone.
        """
        self._unsubscribe(wanted.pattern)
        if wanted.no_local and self.own is None:
            self.own = OrderedDict()
        added: list[_LiveSubscription] = []
        self._by_pattern[wanted.pattern] = wanted, added
        for sub in subs:
            if not self._link.add_subscription(sub):
                self._unsubscribe(wanted.pattern)
                return False
            added.append(sub)
            self._link.caller.subscribe(sub, self)
            if sub.queue:
                continue
            if has_wildcard(wanted.pattern):
                self._wild = self._wild or Sublist(is_private=True)
                self._wild.add(sub)
            else:
                self._exact[sub.subject] = sub
        return True

    def restore(self, wanted: Filter) -> None:
        """Add or replace a filter that the client has already, with the present grants."""
        if not self.add(wanted, self.permitted(wanted)):
            self._link.close(Reason.QUOTA_EXCEEDED, NO_CAPACITY)
        else:
            self.begin(wanted, wants_retained=False)

    def begin(self, wanted: Filter, *, wants_retained: bool) -> None:
        """Start the retained messages of a filter, once the client knows that it has the filter.

        A `Profile`, such as that for `$a2a/`, also learns of its subscriptions here.
        """
        if wants_retained:
            self.retained.add(wanted)
        if wanted.pattern[0] != "$" or wanted.pattern not in self._by_pattern:
            return
        _, subs = self._by_pattern[wanted.pattern]
        for sub in subs:
            first_token, _, _ = sub.subject.partition(b".")
            profile = self._broker.publisher.profiles.get(first_token)
            if profile is not None:
                deliver = partial(self._deliver_retained, wanted) if wants_retained else None
                profile.on_subscribed(self._link.caller, self._client_id, sub, deliver)

    def remove(self, pattern: str) -> None:
        self._unsubscribe(pattern)
        self.retained.remove(pattern)

    def _unsubscribe(self, pattern: str) -> None:
        self._last_match = None
        _, subs = self._by_pattern.pop(pattern, (None, ()))
        for sub in subs:
            self._link.remove_subscription(sub)
            self._link.caller.unsubscribe(sub)
            if self._exact.get(sub.subject) is sub:
                del self._exact[sub.subject]
            elif self._wild is not None:
                self._wild.remove(sub)

    def on_access_changed(self) -> None:
        """Check all filters against the new grants.

        MQTT cannot tell a client that a subscription has ended. So a filter stays, and works again
        when its grant returns.
        """
        self._for_all(self._check_again, partial(self._on_checked, self._link.caller.access))

    def _check_again(self, pattern: str) -> None:
        if pattern not in self._by_pattern:
            return
        wanted, before = self._by_pattern[pattern]
        subs = self.permitted(wanted)
        if before and not subs:
            self._link.on_violation("SUB", before[0].subject)
        if [sub.may_receive for sub in subs] != [sub.may_receive for sub in before]:
            self.restore(wanted)

    def _on_checked(self, access: ClientAccess | None) -> None:
        self._checked_access = access

    def close(self, then: Callable[[], None]) -> None:
        """Call `then` when all subscriptions have ended."""
        self._is_closed = True
        self.retained.close()
        self.order.close()
        self._for_all(self._unsubscribe, then)

    def _for_all(self, act: Callable[[str], None], then: Callable[[], None]) -> None:
        self._broker.parts[MqttSteps].each(
            self._link.caller.account.name, portions(list(self._by_pattern)), act, then
        )

    def _matching(self, subject: bytes) -> list[_LiveSubscription]:
        """Return the subscriptions that get this subject, without the shared ones."""
        if self._last_match is None or self._last_match[0] != subject:
            self._last_match = subject, self._search(subject)
        return self._last_match[1]

    def _search(self, subject: bytes) -> list[_LiveSubscription]:
        exact = self._exact.get(subject)
        subs = [] if exact is None else [exact]
        if self._wild:
            found = self._wild.select(subject, lambda _: True)
            subs += [sub for sub in found.plain if isinstance(sub, _LiveSubscription)]
        return [sub for sub in subs if sub.may_receive is None or sub.may_receive(subject)]

    def _may_read(self, subject: bytes) -> bool:
        access = self._link.caller.access
        return access is None or access.decide("subscribe", subject).is_permitted

    # --- Messages ---------------------------------------------------------------------------------

    def mark_own(self, message: Message) -> Message:
        """Return the client's own message with a header object that `receive` can recognise.

        `receive` can get the message in a later iteration, and knows it by the identity of its
        header.
        """
        if self.own is None or not self._matching(message.subject):
            return message
        # Only messages that still wait for their fanout can reach `receive`.
        while len(self.own) > len(self._broker.fanout.waiting):
            self.own.popitem(last=False)
        # This is a new object, because the header is never empty: it has the QoS.
        header = bytes(memoryview(message.header))
        self.own[id(header)] = header
        return Message(message.subject, message.reply, header, message.payload)

    def receive(
        self, sub: Subscription, subject: bytes, reply: bytes, header: bytes, payload: bytes
    ) -> None:
        """Deliver a live message. The router calls this once for each subscription that matches."""
        assert isinstance(sub, _LiveSubscription)
        subs = [sub] if sub.queue or len(self._by_pattern) == 1 else self._matching(subject)
        if not subs or subs[0] is not sub:
            return  # the first subscription delivers the message for all
        if self._checked_access is not self._link.caller.access and not self._may_read(subject):
            return
        is_persistent = self._session.is_persistent
        # Until a change is stored, the former filters decide what the queue gets.
        if is_persistent and not sub.queue:
            stored = self._session.filters
            filters = [
                stored[each.wanted.pattern] for each in subs if each.wanted.pattern in stored
            ]
        else:
            filters = [each.wanted for each in subs]
        if self.own:
            filters = self._without_no_local(filters, header)
        packet = self._converter.packet_of(subject, reply, header, payload) if filters else None
        if packet is None or self._is_closed:
            return
        if packet.retain:
            self.retained.on_live(subject)
        granted_qos = filters[0].qos if len(filters) == 1 else max(map(_qos_of, filters))
        qos = min(packet.qos, granted_qos)
        if is_persistent:
            self._send_in_order(sub, packet, qos, filters, (subject, reply, header, payload))
        else:
            self._outbox.send_live(_for_filters(packet, qos, filters))

    def _without_no_local(self, filters: list[Filter], header: bytes) -> list[Filter]:
        """Leave out the filters with the option No Local if the client has sent the message.

        `own` has the headers of such messages.
        """
        if self.own and id(header) in self.own:
            return [wanted for wanted in filters if not wanted.no_local]
        return filters

    def _send_in_order(
        self,
        sub: _LiveSubscription,
        packet: Publish,
        qos: int,
        filters: list[Filter],
        parts: tuple[bytes, bytes, bytes, bytes],
    ) -> None:
        """Send a live message to a persistent session, in the order of publication.

        A persistent session gets most messages from its queue. Then the live one only reserves
        their place in the order.
        """
        # `parts` are the fields of a `Message`, which is built only where it is needed.
        _, reply, header, _ = parts
        if not qos and is_urgent(header):
            self._outbox.send_live(_for_filters(packet, qos, filters))
        elif not qos or is_only_live(reply, header):
            self.order.send(_for_filters(packet, qos, filters))
        elif sub.queue:
            self._enqueue(_for_filters(packet, qos, filters), Message(*parts), sub.wanted)
        else:
            self.order.expect(packet)

    def _enqueue(self, packet: Publish, message: Message, wanted: Filter) -> int:
        """Send the message of one filter through the queue, and return the number of its place.

        If the queue does not take it, send it live, and return 0.
        """
        sessions = self._broker.parts[MqttSessions]
        caller = self._link.caller
        if not (packet.qos and self._session.is_persistent and sessions.can_keep(caller)):
            self.order.send(packet)
            return 0
        publication = Publication(
            caller, (message,), packet.qos, b"", partial(self._on_enqueued, packet)
        )
        sessions.copies.add_one(publication, self._session.address, wanted.pattern)
        return self.order.expect(packet, len(message.header) + len(message.payload))

    def _on_enqueued(self, packet: Publish, failure: Mq9Error | None) -> None:
        """Send a message live if the queue could not store it: a full disk must not stop readers.

        After UNAVAILABLE, the queue may have the message, so only a packet with QoS 1 is sent.
        """
        if failure is not None and (packet.qos == 1 or failure.code != "UNAVAILABLE"):
            self._outbox.send_live(packet)

    def from_queue(self, fetched: Fetched) -> Publish | None:
        """Return the packet for a message of the queue, or None if the client does not get it.

        A copy without a pattern is for all matching filters. One with a pattern is for that filter
        only: a shared one, or a new one that gets a retained message. The latter copy is dropped if
        a newer retained message of its subject has overtaken it on the way through the queue.
        """
        stored = fetched.message
        now_ms = self._broker.clock.wall_ms()
        qos, subject, pattern, header = parts_of(stored.header)
        is_retained = bool(pattern) and not pattern.startswith(SHARE_PREFIX)
        is_repeated = fetched.deliveries > 1
        if is_repeated and qos > 1:  # It must not expire, because the client may await its PUBREL.
            now_ms = last_valid_ms(header, now_ms)
        packet = self._converter.convert(
            Message(subject, stored.reply, header, stored.payload), now_ms, is_retained=is_retained
        )
        if packet is None:
            return None
        place = self.order.on_stored(fetched, packet)
        if not self._may_read(subject):
            return None
        if not pattern:
            overtakes_retained = packet.retain and place > self._retained_places.get(subject, place)
            if overtakes_retained:
                self._retained_places[subject] = _OUTDATED
            return _for_filters(packet, qos, [sub.wanted for sub in self._matching(subject)])
        if is_retained and self._retained_places.pop(subject, None) == _OUTDATED:
            return None
        packet = _for_filters(packet, qos, [self._session.filters.get(pattern) or Filter(pattern)])
        packet.retain |= is_retained
        return packet

    def _takes_retained(self) -> bool:
        if self._session.is_persistent:
            return self._outbox.is_free() and self.order.has_capacity()
        return self._outbox.capacity() > 0

    def _deliver_retained(self, wanted: Filter, message: Message) -> None:
        subject = message.subject
        if not self._may_read(subject):
            return
        if starts_with_wildcard(wanted.pattern) and is_hidden(subject):
            return
        packet = self._converter.convert(message, self._broker.clock.wall_ms(), is_retained=True)
        if packet is None:
            return
        qos = min(packet.qos, wanted.qos)
        packet = with_delivery(packet, qos, retain=True, subscription_ids=(wanted.subscription_id,))
        place = self._enqueue(packet, message, wanted)
        if place:
            self._retained_places[subject] = place


def _for_filters(packet: Publish, qos: int, filters: Sequence[Filter]) -> Publish:
    """Return a copy of a packet, with the flag RETAIN and the identifiers for these filters."""
    retain = packet.retain and any(wanted.retain_as_published for wanted in filters)
    if len(filters) == 1 and not filters[0].subscription_id:
        return Publish(
            topic=packet.topic,
            payload=packet.payload,
            qos=qos,
            retain=retain,
            is_duplicate=False,
            packet_id=0,
            properties=packet.properties,
        )
    return with_delivery(
        packet, qos, retain=retain, subscription_ids=[wanted.subscription_id for wanted in filters]
    )
