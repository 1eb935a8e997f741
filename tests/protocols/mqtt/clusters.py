"""Clusters in this process for MQTT devices with persistent sessions."""

from typing import Any

from broker_node.protocols.mqtt.sessions.session_rows import address_of
from broker_node.protocols.mqtt.wire.messages import header_of
from broker_node.protocols.mqtt.wire.packets import Ack, AckKind, ConnAck, Outgoing, Publish
from mq9.nats.frames import Publish as Message
from tests.cluster.in_process_cluster import SLOTS, ClusterBroker, InProcessCluster
from tests.protocols.mqtt.devices import copy
from tests.protocols.mqtt.simulated import SimulatedDevice

QOS_2 = header_of(Publish("commands", b"", 2), 0)


class Cluster(InProcessCluster):
    """Three brokers with core NATS between them."""

    has_interest = True

    def slot_of_session(self, client_id: str) -> int:
        return self.slot(address_of("", client_id).decode())

    def id_at(self, name: str) -> str:
        """A client id whose session this broker leads."""
        return next(
            each
            for number in range(100)
            if self.leaders[self.slot_of_session(each := f"edge{number}")][0] == name
        )

    def fail(self, name: str, successor: str) -> None:
        """A broker ends without a word, and another one gets its slots."""
        self.network.leave(name)
        slots = [slot for slot, (leader, _) in self.leaders.items() if leader == name]
        for slot in slots:
            self.remove_leader(slot)
        self.brokers.pop(name).close()
        for slot in slots:
            self.elect(slot, successor)

    def start(self, name: str) -> None:
        self.brokers[name] = ClusterBroker(self, name)
        self[name].learn_leaders(range(SLOTS))
        self.network.connect_all()
        self.run()

    def isolate(self, name: str) -> None:
        for pair in [pair for pair in self.network.dialed if name in pair]:
            self.network.cut(*pair)

    def heal(self) -> None:
        self.network.connect_all()
        self.advance(1)


class ClusterWithDevice(Cluster):
    """A cluster, and a device with a persistent session at broker a.

    The device follows the rules of QoS 2, also across connections.
    """

    def __init__(self) -> None:
        super().__init__("abc")
        self.client_id = self.id_at("a")
        self.slot_of_queue = self.slot_of_session(self.client_id)
        self.sent = 0
        self.arrived: list[int] = []
        self._unreleased: set[int] = set()
        self.connect("b")
        assert self.device.subscribe("commands", qos=2) == [2]

    def connect(self, name: str, **properties: Any) -> None:
        """The former connection stays open, until its broker ends it."""
        self.is_accepted = False  # the CONNACK has arrived
        self.device = SimulatedDevice(self[name], self.client_id, is_clean=False, **properties)

    def publish(self, name: str = "a") -> None:
        self.sent += 1
        copy(self[name], Message(b"commands", b"", QOS_2, b"%d" % self.sent))

    def answer(self) -> bool:
        """Process the next packet of the broker, if there is one."""
        device = self.device
        if not (device.packets and device.is_ready()):
            return False
        self._on_packet(device.packets.pop(0))
        return True

    def _on_packet(self, packet: Outgoing) -> None:
        if isinstance(packet, ConnAck):
            self.is_accepted = True
        elif isinstance(packet, Publish):
            if packet.packet_id not in self._unreleased:
                self.arrived.append(int(packet.payload))
            self._unreleased.add(packet.packet_id)
            self.device.conversation.on_packet(Ack(AckKind.PUBREC, packet.packet_id))
        elif isinstance(packet, Ack) and packet.kind is AckKind.PUBREL:
            self._unreleased.discard(packet.packet_id)
            self.device.conversation.on_packet(Ack(AckKind.PUBCOMP, packet.packet_id))

    def receive(self) -> list[int]:
        """All messages so far."""
        self.run()
        while self.answer():
            self.run()
        return self.arrived
