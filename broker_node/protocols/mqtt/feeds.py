"""The stored messages for one MQTT client, in one order by priority.

They come from the queue of its session, and from the mailboxes of its filters. Each of these is a
`Feed`, and can have another leader. A feed without messages has one request that waits there. The
others are busy, and know their *level*: the most urgent tier that had messages. While the client
has capacity, they are asked in rounds:

    one feed with the most urgent level   for this tier and those above it; such feeds alternate
    each other feed                       for the tiers above its level, which may have new messages
    a new feed, or the only one           for all tiers

When all have replied, the client gets the most urgent messages, and the rest returns to the
mailboxes. So no message waits here, where it could expire, or be kept from another member of its
group. A critical message is sent as soon as it is found.

    subscription              consumer group
    with `$share/GROUP/`      GROUP
    of a persistent session   the address of the session
    of another session        none: it reads all stored or only new messages, and changes nothing

Without users, a stranger can continue a session. So a topic contains an owner token only if this
connection has sent it.
"""

from collections.abc import Sequence
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Final

import msgspec

from broker_node.core import INBOX_PREFIX, TIERS, Done, Outcome, Port
from broker_node.protocols.mqtt.feed import Feed, FeedState
from broker_node.protocols.mqtt.interfaces import Session, has_users
from broker_node.protocols.mqtt.mailbox_topics import (
    MailboxFilter,
    read_filter,
    remove_groups,
    without_token,
)
from broker_node.protocols.mqtt.outbox import Outbox
from broker_node.protocols.mqtt.pacing import MqttSteps
from broker_node.protocols.mqtt.subscriptions import Subscriptions
from broker_node.protocols.mqtt.wire.messages import packet_of, with_checked_response, with_delivery
from broker_node.protocols.mqtt.wire.packets import Filter, Publish, Reason
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import MQTT_MAILBOXES_PER_CLIENT_MAX, MQTT_QUEUE_WINDOW, MQTT_WINDOW
from mq9.errors import Mq9Error, error
from mq9.protocol.message import Fetched
from mq9.protocol.priority import CRITICAL, NAMES

if TYPE_CHECKING:
    from broker_node.core import Broker

_QUEUE: Final = ""  # in place of a pattern
_INBOX: Final = INBOX_PREFIX.rstrip(b".")
# Most clients repeat their filters after the CONNACK, and expect topics that match them.
_SUBSCRIBE_WAIT_S: Final = 1.0
# The messages of one feed in a round. They need about 3 ms.
_ROUND_MAX: Final = internal_bound("mqtt.feeds.round", 256)
_BROKER_PROPERTIES: Final = ("mq9-msg-id", "mq9-priority")  # user properties that the broker sets


class MailboxFeeds:
    """Implements `Feeds`.

    It sends messages only in `_step`, and never inside a call of the outbox or of a mailbox. All
    events only schedule a step.
    """

    __slots__ = (
        "_awaited",
        "_broker",
        "_caller",
        "_feeds",
        "_is_closed",
        "_is_scheduled",
        "_last_number",
        "_outbox",
        "_session",
        "_subscriptions",
        "_unconfirmed",
    )

    def __init__(
        self,
        broker: Broker,
        caller: Port,
        session: Session,
        outbox: Outbox,
        subscriptions: Subscriptions,
    ) -> None:
        self._broker = broker
        self._caller = caller
        self._session = session
        self._outbox = outbox
        self._subscriptions = subscriptions
        self._feeds: dict[str, Feed] = {}  # by pattern; in round-robin order
        # Restored patterns with an owner token. All messages wait a short time for their SUBSCRIBE.
        self._awaited: tuple[str, ...] = ()
        self._last_number = 0
        self._unconfirmed = 0  # messages of all feeds that are on their way to the client
        self._is_scheduled = self._is_closed = False

    # --- Subscriptions ----------------------------------------------------------------------------

    def check(self, wanted: Filter, done: Done) -> None:
        """Check whether the client may read a mailbox. After success, call `add` or `remove`."""
        try:
            feed = self._feed_of(wanted.pattern)
        except Mq9Error as failure:
            done(failure)
            return

        def on_checked(failure: Mq9Error | None) -> None:
            if failure is not None and feed.state is FeedState.CHECKED:
                self._feeds.pop(wanted.pattern, None)
            done(failure)

        feed.check(on_checked)

    def start(self, filters: Sequence[Filter]) -> None:
        """Begin with the queue, and the mailboxes of these filters."""
        if self._session.is_persistent:
            queue = self._new_feed(_QUEUE, MailboxFilter(self._session.address))
            if filters or self._session.last_id:
                queue.state = FeedState.NEW
                queue.level = 0
            else:  # The only feed is known to be empty, so the first step lets it wait.
                queue.state = FeedState.BUSY
                queue.level = TIERS
            self._schedule()
        for each in filters:
            self.add(each)
            public = without_token(each.pattern)
            if public != each.pattern and not has_users(self._broker.access):
                feed = self._feeds[each.pattern]
                feed.source = feed.source._replace(topic=read_filter(public).topic)
                self._awaited += (each.pattern,)
        if self._awaited:
            self._broker.hooks.call_later(
                _SUBSCRIBE_WAIT_S, partial(self._stop_awaiting, *self._awaited)
            )

    def _stop_awaiting(self, *patterns: str) -> None:
        if self._awaited:
            self._awaited = tuple(each for each in self._awaited if each not in patterns)
            self._schedule()

    def on_access_changed(self) -> None:
        for feed in list(self._feeds.values()):
            feed.end_pause()

    def add(self, wanted: Filter) -> None:
        """Begin with a mailbox, or change the options of its subscription."""
        source = read_filter(wanted.pattern)
        feed = self._feeds.get(wanted.pattern) or self._new_feed(wanted.pattern, source)
        feed.source = source
        feed.options = wanted
        self._stop_awaiting(wanted.pattern)
        if feed.state is FeedState.CHECKED:
            feed.state = FeedState.NEW
            self._schedule()

    def remove(self, pattern: str) -> None:
        """End a subscription."""
        feed = self._feeds.pop(pattern, None) if pattern != _QUEUE else None
        if feed is not None:
            feed.end(is_connected=not self._is_closed)
            self._remove_group(pattern, feed)
            self._schedule()

    def _remove_group(self, pattern: str, ended: Feed) -> None:
        """Remove the session's group from a mailbox, unless another filter still reads for it."""
        mailboxes = {
            each.source.address.partition(b"~")[0]
            for each in self._feeds.values()
            if each.group == ended.group
        }
        if ended.group and ended.source.address.partition(b"~")[0] not in mailboxes:
            remove_groups(self._broker, self._session.address, [pattern])

    def _feed_of(self, pattern: str) -> Feed:
        """Return the feed for a filter, or a new feed. Raises INVALID_ADDRESS or LIMIT_EXCEEDED."""
        source = read_filter(pattern)
        if source.is_only_new and (source.share or self._session.is_persistent):
            raise error(
                "INVALID_ADDRESS", reason="the level `new` is for clean sessions without $share"
            )
        if pattern in self._feeds:
            return self._feeds[pattern]
        mailbox_count = len(self._feeds) - int(_QUEUE in self._feeds)
        if mailbox_count >= MQTT_MAILBOXES_PER_CLIENT_MAX:
            raise error(
                "LIMIT_EXCEEDED",
                reason=f"{MQTT_MAILBOXES_PER_CLIENT_MAX} subscriptions of one client to mailboxes",
            )
        return self._new_feed(pattern, source)

    def _new_feed(self, pattern: str, source: MailboxFilter) -> Feed:
        self._last_number += 1
        has_own_group = self._session.is_persistent and not source.share
        group = self._session.address.decode() if has_own_group else source.share
        feed = Feed(self._broker, self._caller, self._last_number, source, group, self._schedule)
        if has_own_group:
            feed.stamp = self._session.stamp
        self._feeds[pattern] = feed
        return feed

    def close(self) -> None:
        """End all feeds.

        The broker ends the connection's leases and waiting requests afterwards.
        """
        self._is_closed = True
        for feed in list(self._feeds.values()):
            feed.end(is_connected=False)
        self._feeds.clear()  # Each feed refers to this object.

    # --- Rounds -----------------------------------------------------------------------------------

    def on_capacity(self) -> None:
        """Schedule a step, because the outbox takes more messages."""
        if self._feeds:
            self._schedule()

    def _capacity(self) -> int:
        """Return how many messages the client can get in this round. It can be negative."""
        if self._is_closed or self._awaited or self._subscriptions.order.is_busy:
            return 0
        queue_count = 1 if _QUEUE in self._feeds else 0
        has_mailboxes = len(self._feeds) > queue_count
        default_window = MQTT_WINDOW if has_mailboxes else MQTT_QUEUE_WINDOW
        window = self._outbox.receive_maximum or default_window
        return min(window - self._unconfirmed, self._outbox.capacity(), _ROUND_MAX)

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._broker.parts[MqttSteps].run_later(self._caller.account.name, self._step)

    def _step(self) -> None:
        """Deliver what was found, begin the next round if this one is over, and acknowledge."""
        self._is_scheduled = False
        feeds = list(self._feeds.values())
        states = [feed.state for feed in feeds]
        if FeedState.ASKING in states:  # Only a critical message cannot be overtaken by a reply.
            self._deliver(feeds, CRITICAL)
        elif states.count(FeedState.IDLE) < len(feeds):
            levels = [feed.level for feed in feeds if feed.state in (FeedState.NEW, FeedState.BUSY)]
            self._deliver(feeds, min(levels, default=TIERS))
            for feed in feeds:
                feed.return_found()
            self._ask()
        for feed in feeds:
            feed.acknowledge()
        if _QUEUE in self._feeds:
            self._subscriptions.order.on_round(is_idle=self._feeds[_QUEUE].state is FeedState.IDLE)
            self._subscriptions.retained.proceed()

    def _ask(self) -> None:
        """Begin the next round."""
        capacity = self._capacity()
        for feed in list(self._feeds.values()):
            if feed.state is FeedState.BUSY and feed.level == TIERS:
                feed.wait(max(capacity, 1))
        busy = {
            pattern: feed
            for pattern, feed in self._feeds.items()
            if feed.state in (FeedState.NEW, FeedState.BUSY)
        }
        if capacity <= 0 or not busy:
            return
        if any(feed.found for feed in busy.values()):
            # A mailbox of this broker has replied at once, and the next step sends its messages.
            return
        first = min(busy, key=lambda pattern: busy[pattern].level)
        self._feeds[first] = self._feeds.pop(first)  # It is served again after the others.
        for pattern, feed in busy.items():
            if feed.state is FeedState.NEW or len(busy) == 1:
                feed.ask(TIERS, capacity)
            elif pattern == first:
                feed.ask(feed.level + 1, capacity)
            else:
                feed.ask(feed.level, capacity)

    # --- Messages ---------------------------------------------------------------------------------

    def _deliver(self, feeds: list[Feed], last_tier: int) -> None:
        """Send the found messages up to this tier, while the client has capacity."""
        found = [
            (item.tier, feed) for feed in feeds for item in feed.found if item.tier <= last_tier
        ]
        if not found:
            return
        found.sort(key=itemgetter(0))
        capacity = max(self._capacity(), 0)
        order = self._subscriptions.order
        for _, feed in found[:capacity]:
            if order.is_busy or not (feed.found and self._outbox.is_free()):
                return
            self._send(feed, feed.found.pop(0))
            if order.held:
                order.proceed()

    def _send(self, feed: Feed, item: Fetched) -> None:
        packet = (
            self._subscriptions.from_queue(item)
            if feed.options is None
            else self._packet(feed.source, feed.options, item)
        )
        feed.on_sent(item)
        if packet is None:  # The client does not get the message, so it counts as confirmed.
            feed.on_confirmed(item.msg_id)
            return
        packet.is_duplicate = packet.qos > 0 and item.deliveries > 1
        self._unconfirmed += 1
        self._outbox.send(
            packet, feed.id_of(item), partial(self._on_received, feed, item.msg_id, packet.qos)
        )

    def _packet(self, source: MailboxFilter, options: Filter, item: Fetched) -> Publish | None:
        """Return the packet for a message of a mailbox, or None if the message has expired."""
        message = item.message
        clock = self._broker.clock
        # An inbox is no response topic: it has got the reply to the SEND.
        reply = b"" if message.reply.startswith(_INBOX) else message.reply
        packet = packet_of(
            source.topic_of(item.tier),
            reply,
            message.header,
            message.payload,
            clock.wall_ms(),
            of_mailbox=True,
        )
        if packet is None:
            return None
        if self._broker.access.policy is not None:
            packet = with_checked_response(packet, reply)
        properties = packet.properties
        user = [pair for pair in properties.user if pair[0].lower() not in _BROKER_PROPERTIES]
        user += zip(_BROKER_PROPERTIES, (str(item.msg_id), NAMES[item.tier]), strict=True)
        expiry_s = properties.message_expiry_s
        if message.expires_ms:
            left_ms = message.expires_ms - clock.real_ms()
            expiry_s = max(1, (left_ms + 999) // 1000)
        packet.properties = msgspec.structs.replace(
            properties, user=tuple(user), message_expiry_s=expiry_s
        )
        return with_delivery(
            packet, min(options.qos, 1), retain=False, subscription_ids=(options.subscription_id,)
        )

    def _on_received(self, feed: Feed, msg_id: int, qos: int, reason: int) -> None:
        """Handle the confirmation or the refusal of a message by the client.

        A refused message of a mailbox must not disappear unnoticed, so it is retried or becomes a
        dead letter.
        """
        if self._is_closed:
            return
        self._unconfirmed -= 1
        if feed.is_queue or reason < Reason.UNSPECIFIED_ERROR:
            feed.on_confirmed(msg_id)
        elif reason == Reason.PACKET_TOO_LARGE:
            # Another member of a shared subscription may take larger packets.
            outcome = Outcome.RETRY if feed.source.share else Outcome.DEAD
            text = "the message is larger than the maximum packet size of the MQTT client"
            feed.on_refused(msg_id, outcome, text)
        else:
            text = f"the MQTT client has refused the message with the reason code {reason:#x}"
            feed.on_refused(msg_id, Outcome.DEAD, text)
        if qos > 1 or feed.state is FeedState.ENDED:
            feed.acknowledge()  # for QoS 2: before the session forgets the packet id
        self._schedule()
