"""What bridges, dashboards and wrongly configured clients send."""

from pathlib import Path

import pytest

from broker_node.protocols.mqtt.wire.packets import (
    V3,
    ConnAck,
    Connect,
    Disconnect,
    Filter,
    Publish,
    Reason,
    Subscribe,
)
from tests.protocols.mqtt.raw import Dial, RawDevice, written
from tests.protocols.mqtt.simulated import SimulatedDevice
from tests.support import mosquitto
from tests.support.later import BrokersWithUsers
from tests.support.server import HOST, ServerProcess

pytestmark = pytest.mark.slow


@pytest.mark.skipif(mosquitto.binary() is None, reason=mosquitto.MISSING)
def test_bridge_of_mosquitto(
    shared_mqtt: ServerProcess, dial: Dial, own_name: str, tmp_path: Path
) -> None:
    watcher, office = dial(shared_mqtt).connect(), dial(shared_mqtt).connect()
    watcher.subscribe("$SYS/broker/connection/+/state")
    office.publish(f"{own_name}/down", b"ready", retain=True)
    office.subscribe(f"{own_name}/up")
    lines = (
        "connection site",
        f"address {HOST}:{shared_mqtt.mqtt_port}",
        f"topic {own_name}/# both 1",
    )
    site = mosquitto.Mosquitto(tmp_path, *lines).start()
    try:
        with RawDevice(site.mqtt_port).connect() as device:
            device.subscribe(f"{own_name}/#", retain_as_published=True)
            assert (watcher.message().payload, device.message().payload) == (b"1", b"ready")
            device.publish(f"{own_name}/up", b"up")
            assert office.message().payload == device.message().payload == b"up"
            office.publish(f"{own_name}/down", b"no echo before me", retain=True)
            message = device.message()
            assert (message.payload, message.retain) == (b"no echo before me", True)
    finally:
        site.stop()
    assert watcher.message().payload == b"0"


def test_bridge_connects_without_the_grant_for_its_state(
    scene: BrokersWithUsers, caplog: pytest.LogCaptureFixture
) -> None:
    scene.grant("eve may publish plant.>")
    [reply] = SimulatedDevice(
        scene.host, user="eve", will=Publish("$SYS/broker/connection/site/state", b"0")
    ).packets
    assert isinstance(reply, ConnAck)
    assert "connects without" in caplog.text
    scene.grant("eve may publish $SYS.broker.connection.>")
    assert (
        SimulatedDevice(scene.host, user="eve").publish(
            "$SYS/broker/connection/site/state", retain=True
        )
        == 0
    )


@pytest.mark.parametrize("is_clean", [True, False])
def test_many_filters_in_one_packet(
    shared_mqtt: ServerProcess, dial: Dial, own_name: str, is_clean: bool
) -> None:
    device, patterns = (
        dial(shared_mqtt).connect(own_name, version=V3, is_clean=is_clean),
        [f"{own_name}/{n}" for n in range(1500)],
    )
    device.publish(patterns[-1], b"x", retain=True)
    assert device.subscribe(*patterns, qos=1) == [1] * 1500
    assert device.message().topic == patterns[-1]
    device.unsubscribe(*patterns)


def test_no_reply_exceeds_the_maximum_packet_size(
    shared_mqtt: ServerProcess, dial: Dial, own_name: str
) -> None:
    device = dial(shared_mqtt).connect(own_name, maximum_packet_size=30)
    device.send(Subscribe(1, [Filter(own_name)] * 40))
    assert device.until_closed() == [Disconnect(Reason.PACKET_TOO_LARGE)]


def test_log_names_wrong_ports_and_refused_filters(
    shared_mqtt: ServerProcess, dial: Dial, own_name: str
) -> None:
    silent, stranger = dial(shared_mqtt), shared_mqtt.dial()
    stranger.send(written(Connect(V3, own_name, True, 0), V3))
    device = dial(shared_mqtt).connect(keep_alive_s=1)
    device.subscribe(f"{own_name}/#/a")
    device.subscribe(f"$mq9/secret{own_name}")
    # so the broker has seen the other client wait longer than the check of a load balancer
    device.until_closed()
    silent.close()
    stranger.close()
    dial(shared_mqtt).connect().flush()
    for text in (
        "it speaks MQTT",
        "may be a NATS client",
        f"{own_name}/#/a: a filter must",
        "missing mailbox",
    ):
        assert text in shared_mqtt.log
    assert f"secret{own_name}" not in shared_mqtt.log
