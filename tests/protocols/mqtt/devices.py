"""The sessions of brokers in this process, used as a conversation uses them: without sockets, and with a manual clock."""

import itertools
from collections.abc import Callable
from functools import partial

import msgspec

from broker_node.access.rules.principal import Identity, Principal
from broker_node.commands.feeds import FEED_FETCH, FEED_PREFIX, FOUND, FeedFetch
from broker_node.commands.forwardable import NullClient
from broker_node.commands.request import Request
from broker_node.mailbox.state.fetch_request import ALL_TIERS
from broker_node.protocols.mqtt.interfaces import Session
from broker_node.protocols.mqtt.publishing import DeviceTerms
from broker_node.protocols.mqtt.sessions.sessions import MqttSessions, WantedSession
from broker_node.protocols.mqtt.wire.messages import message_of
from broker_node.protocols.mqtt.wire.packets import Filter, Properties, Publish, Reason
from broker_node.pubsub.sublist import Subscription
from mq9.errors import Mq9Error
from mq9.nats.frames import Publish as Message
from mq9.protocol.message import Fetched
from mq9.testing.broker import InProcessBroker, InProcessClient

Results = list[Mq9Error | None]
DAY_S = 86_400

_replies = itertools.count()


def client_of(broker: InProcessBroker, user: str) -> InProcessClient:
    """A client with the grants and the quotas of a user."""
    client = broker.client()
    if user:
        client.account = Principal(user)
        client.access = broker.broker.access.access_of(
            Identity(client.account, "key", ""), "127.0.0.1"
        )
    return client


class Device:
    """One connection. `opened` is the result of its CONNECT, and `lost` has the reason if it has lost its session."""

    def __init__(
        self,
        broker: InProcessBroker,
        client_id: str,
        *,
        is_clean: bool = False,
        expiry_s: int = DAY_S,
        will: Publish | None = None,
        user: str = "",
    ) -> None:
        self.broker = broker
        self.client = client_of(broker, user)
        self.opened: list[Session | Mq9Error] = []
        self.lost: list[Reason] = []
        broker.broker.parts[MqttSessions].open(
            self.client,
            user,
            WantedSession(client_id, is_clean, expiry_s, will),
            self.lost.append,
            self.opened.append,
        )
        broker.loop.run()

    @property
    def session(self) -> Session:
        [session] = self.opened
        assert not isinstance(session, Mq9Error), session.text
        return session

    def call(self, change: Callable[[Callable[[Mq9Error | None], None]], object]) -> Results:
        """Begin a change. The list gets its result, perhaps later."""
        results: Results = []
        change(results.append)
        self.broker.loop.run()
        return results

    def subscribe(self, *patterns: str, qos: int = 1, no_local: bool = False) -> Results:
        return self.call(
            partial(
                self.session.subscribe, [Filter(pattern, qos, no_local) for pattern in patterns]
            )
        )

    def publish(self, packet: Publish) -> Results:
        message = message_of(packet, self.broker.clock.wall_ms())
        once_id = self.session.once_id(packet) if packet.qos == 2 else b""
        terms = partial(DeviceTerms, once_id=once_id, qos=packet.qos, sender=self.session.address)
        return self.call(
            lambda done: self.broker.broker.publisher.publish(
                self.client, message, True, terms(done)
            )
        )

    def close(self, *, keeps_will: bool = False, expiry_s: int | None = None) -> None:
        self.session.close(keeps_will=keeps_will, expiry_s=expiry_s)
        self.client.close()

    def _request(self, prefix: bytes, body: object) -> tuple[bytes, bytes]:
        broker, reply = self.broker.broker, b"_INBOX.feed.%d" % next(_replies)
        request = Request(
            broker,
            self.client,
            broker.route(prefix + self.session.address),
            reply,
            b"",
            msgspec.json.encode(body),
        )
        request.is_authorized, request.owner_hash = True, None
        broker.process(request)
        self.broker.loop.run()
        [result] = self.client.replies(reply)
        return result

    def fetch(self, limit: int = 1000) -> list[Fetched]:
        """Take messages from the queue, and acknowledge them."""
        group = self.session.address.decode()
        header, payload = self._request(
            FEED_FETCH, FeedFetch(group=group, tiers=ALL_TIERS, limit=limit)
        )
        assert header == FOUND, payload
        messages = msgspec.msgpack.decode(payload, type=list[Fetched])
        if messages:
            _, reply = self._request(
                FEED_PREFIX + b"MSG.ACK.",
                {"group_name": group, "msg_ids": [m.msg_id for m in messages]},
            )
            assert not msgspec.json.decode(reply)["error"], reply
        return messages

    def payloads(self, limit: int = 1000) -> list[bytes]:
        return [each.message.payload for each in self.fetch(limit)]


def clean(
    broker: InProcessBroker, client_id: str = "publisher", will: Publish | None = None
) -> Device:
    """A connection whose session ends with it."""
    return Device(broker, client_id, is_clean=True, expiry_s=0, will=will)


def offline(
    broker: InProcessBroker, client_id: str, *patterns: str, qos: int = 1, user: str = ""
) -> bytes:
    """Leave a persistent session with these filters. Returns its address."""
    device = Device(broker, client_id, user=user)
    assert device.subscribe(*patterns, qos=qos) == [None]
    device.close()
    return device.session.address


def copy(broker: InProcessBroker, message: Message) -> bool:
    """Pass the publication of a NATS client to the sessions. Returns whether one takes it."""
    return broker.broker.parts[MqttSessions].take(NullClient(), message)


def packet(topic: str, payload: bytes = b"x", priority: str = "") -> Publish:
    """A publication with QoS 1."""
    return Publish(
        topic,
        payload,
        1,
        packet_id=1,
        properties=Properties(user=(("mq9-priority", priority),) * bool(priority)),
    )


def will_of(delay_s: int = 0) -> Publish:
    return Publish("status", b"gone", properties=Properties(will_delay_s=delay_s))


def watch_wills(broker: InProcessBroker) -> list[tuple[bytes, bytes, bytes]]:
    """A list that gets the publications of `will_of`."""
    client = broker.client()
    broker.broker.core.subscribe(Subscription(client, b"status", b"", b"9"))
    broker.loop.run()
    return client.received
