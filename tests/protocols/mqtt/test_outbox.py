"""Deliveries with QoS 2 whose connection ends between two steps."""

from contextlib import closing

from broker_node.protocols.mqtt.wire.packets import Ack, AckKind, Publish
from mq9.testing.broker import InProcessBroker
from tests.protocols.mqtt.simulated import SimulatedDevice


def test_each_message_is_released_once() -> None:
    """The client passes a message on at its PUBREL. The connection ends while the session stores the first PUBREC."""
    with closing(InProcessBroker(embedding="none")) as broker:
        first = SimulatedDevice(broker)
        first.subscribe("t", qos=2)
        sender = SimulatedDevice(broker, "sender")
        sender.conversation.on_publications(
            [Publish("t", b"%d" % number, 2, packet_id=number) for number in (1, 2, 3)]
        )
        ids = [message.packet_id for message in first.take()]
        for packet_id in ids:
            first.conversation.on_packet(Ack(AckKind.PUBREC, packet_id))
        first.close()
        second = SimulatedDevice(broker)
        for packet in second.packets:  # the list grows
            if isinstance(packet, Publish):
                second.request(Ack(AckKind.PUBREC, packet.packet_id))
            elif isinstance(packet, Ack):
                second.request(Ack(AckKind.PUBCOMP, packet.packet_id))
        assert len(ids) == 3
        assert (
            sorted(packet.packet_id for packet in second.packets if isinstance(packet, Ack)) == ids
        )
        second.close()
        assert len(SimulatedDevice(broker).packets) == 1, "only the CONNACK"
