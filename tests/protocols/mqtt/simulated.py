"""An MQTT client of a broker in this process: a `Link` without a socket, for tests that control the clock and the leaders."""

import itertools
from collections.abc import Iterable
from typing import Any

from broker_node.access.rules.policy import ANONYMOUS
from broker_node.access.rules.principal import Identity, Principal
from broker_node.base.holdings import holds
from broker_node.base.timers import TimerHeap
from broker_node.clients.session_access import SessionAccess
from broker_node.dispatch.port import Port
from broker_node.protocols.mqtt.conversation import Hub
from broker_node.protocols.mqtt.sessions.sessions import MqttSessions
from broker_node.protocols.mqtt.wire.packets import (
    V5,
    Ack,
    AckKind,
    Connect,
    Filter,
    Outgoing,
    Properties,
    Publish,
    Reason,
    SubAck,
    Subscribe,
    Unsubscribe,
)
from broker_node.pubsub.sublist import Subscription
from mq9.testing.broker import InProcessBroker

_ADDRESS = "127.0.0.1"
_numbers = itertools.count(1000)  # after those of the NATS clients of a test


@holds()  # the check after a test closes the devices of its brokers
class SimulatedDevice:
    """One connection. Each method runs the loop until nothing more happens."""

    version = V5
    packet_bytes_max = 1 << 20
    keep_alive_s = 0

    def __init__(
        self,
        host: InProcessBroker,
        client_id: str = "device",
        *,
        is_clean: bool = False,
        user: str = "",
        groups: Iterable[str] = (),
        will: Publish | None = None,
        **properties: Any,
    ) -> None:
        """The session is persistent, unless `properties` say otherwise."""
        self._loop, self._broker = host.loop, host.broker
        self.caller = Port(host.broker, "mqtt", next(_numbers))
        self.caller.presence.ping = lambda: True
        timers = TimerHeap(lambda _: None, lambda _: None)  # only for grants that end
        self.permissions = SessionAccess(
            host.broker.access, _ADDRESS, host.clock, timers, lambda: None
        )
        self.user, self.closed_for = user, ""
        self.caller.access = self.permissions.begin(
            Identity(Principal(user, frozenset(groups)), "key", "") if user else ANONYMOUS
        )
        self.caller.account = Principal(user)
        self.packets: list[Outgoing] = []
        connect = Connect(
            V5,
            client_id,
            is_clean,
            0,
            will=will,
            properties=Properties(**{"session_expiry_s": 86_400, **properties}),
        )
        self.conversation = Hub(host.broker, host.broker.parts[MqttSessions]).open_conversation(
            self, connect
        )
        if self.closed_for:
            self.conversation.on_closed(None)
        self._loop.run()

    def publish(
        self, topic: str, payload: bytes = b"x", *, retain: bool = False, **properties: Any
    ) -> int:
        """Returns the reason code of the PUBACK."""
        self.conversation.on_publications(
            [Publish(topic, payload, 1, retain, packet_id=1, properties=Properties(**properties))]
        )
        self._loop.run()
        [ack] = [each for each in self.packets if isinstance(each, Ack)]
        self.packets.remove(ack)
        return ack.reason

    def request(self, packet: Any) -> None:
        self.conversation.on_packet(packet)
        self._loop.run()

    def subscribe(self, *patterns: str, qos: int = 1) -> list[int]:
        """Returns the results of the SUBACK."""
        self.request(Subscribe(1, [Filter(pattern, qos) for pattern in patterns]))
        return [each for each in self.packets if isinstance(each, SubAck)][-1].results

    def unsubscribe(self, *patterns: str) -> None:
        self.request(Unsubscribe(1, list(patterns)))

    def take(self) -> list[Publish]:
        """The messages that have arrived since the last call."""
        self._loop.run()
        messages = [each for each in self.packets if isinstance(each, Publish)]
        self.packets.clear()
        return messages

    def ack(self, *messages: Publish, reason: int = 0) -> None:
        self.caller.presence.on_life()
        for each in messages:
            self.conversation.on_packet(Ack(AckKind.PUBACK, each.packet_id, reason))
        self._loop.run()

    def drain(self) -> list[bytes]:
        """Confirm each message, until no more arrive. Returns their payloads."""
        payloads: list[bytes] = []
        while messages := self.take():
            payloads += [each.payload for each in messages]
            self.ack(*messages)
        return payloads

    def change_access(self, document: str) -> None:
        self._broker.access.load(document)
        self.caller.access = self.permissions.begin(self.permissions.identity)
        self.conversation.on_access_changed()

    # --- The `Link` -----------------------------------------------------------------------------------------------

    def send(self, packet: Outgoing) -> None:
        self.packets.append(packet)

    def is_ready(self) -> bool:
        return self.caller.presence.is_connected

    def close(self, reason: Reason | None = None, text: str = "") -> None:
        """The connection breaks."""
        is_open, self.closed_for = not self.closed_for, self.closed_for or text or "the test"
        if is_open and hasattr(self, "conversation"):
            self.conversation.on_closed(None)

    def add_subscription(self, sub: Subscription) -> bool:
        return True

    def remove_subscription(self, sub: Subscription) -> None:
        """Nothing counts them."""

    def on_violation(self, command: str, subject: bytes) -> None:
        """The same."""

    def pause(self) -> None:
        """The test sends one packet at a time."""

    def resume(self) -> None:
        """The same."""
