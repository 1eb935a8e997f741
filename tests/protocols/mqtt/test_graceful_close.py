"""A broker that stops replies to all packets that it has read."""

from broker_node.protocols.mqtt.wire.packets import Disconnect, Publish
from tests.broker.conftest import Host, host
from tests.broker.hosted import LAME_DUCK_DEFAULTS
from tests.protocols.mqtt.raw import RawDevice

__all__ = ["host"]  # a fixture


def test_each_mqtt_publication_that_is_read_gets_its_ack(host: Host) -> None:
    """The session of the watcher stores each message, so an ACK waits for a commit."""
    hosted = host(**LAME_DUCK_DEFAULTS, mqtt_port=0)
    with (
        RawDevice(hosted.server.ports["mqtt_port"]) as watcher,
        RawDevice(hosted.server.ports["mqtt_port"]) as device,
    ):
        watcher.connect("watcher", is_clean=False, session_expiry_s=600).subscribe("state", qos=1)
        watcher.disconnect()
        device.connect().publish("state")
        hosted.begin_drain()
        device.send(*(Publish("state", b"x", 1, packet_id=number) for number in range(2, 22)))
        *acks, last = device.until_closed()
    hosted.wait_stopped()
    assert (len(acks) + 1, type(last)) == (hosted.server.clients.traffic.in_msgs, Disconnect)
