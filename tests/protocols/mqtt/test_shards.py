"""Sessions and their devices continue when shards merge, split and move."""

from collections.abc import Iterator

import pytest

from broker_node.protocols.mqtt.sessions.sessions import MqttSessions
from mq9.testing.work import ITERATION_CALLS_MAX, WorkCounter
from tests.cluster.shard_layouts import ALL
from tests.protocols.jetstream.brokers import apart
from tests.protocols.mqtt.clusters import ClusterWithDevice
from tests.protocols.mqtt.devices import Device, clean, offline, packet, watch_wills, will_of
from tests.protocols.mqtt.simulated import SimulatedDevice


@pytest.fixture
def site(caplog: pytest.LogCaptureFixture) -> Iterator[ClusterWithDevice]:
    site = ClusterWithDevice()
    yield site
    site.close()
    assert [record.message for record in caplog.get_records("call") if record.exc_info] == []


def test_a_device_gets_each_message_once(site: ClusterWithDevice) -> None:
    for shards in ({ALL: "a"}, apart("a"), {ALL: "c"}, apart("bca")):
        site.publish("c")
        site.publish("c")
        site.answer()  # one message waits for its PUBCOMP, and one for its PUBREC
        site.reshape(shards)
        site.publish("c")
        site.advance(1)
        assert site.receive() == list(range(1, site.sent + 1))
    assert site.device.is_ready()


def test_sessions_wills_and_retained_messages_move(site: ClusterWithDevice) -> None:
    names, wills = [f"device{number}" for number in range(6)], watch_wills(site["b"])
    publisher = SimulatedDevice(site["b"], "publisher")
    for some, shards in ((names[:3], {ALL: "a"}), (names[3:], apart("cab"))):
        for name in some:
            device = Device(site["b"], name, will=will_of(2))
            device.subscribe("news")
            device.close(keeps_will=True)
        assert publisher.publish("news", b"old", retain=True) == 0
        site.reshape(shards)
    assert publisher.publish("news", b"new") == 0
    site.advance(3)
    assert (
        len(wills)
        == sum(site[node].broker.parts[MqttSessions].stats()["offline"] for node in "abc")
        == 6
    )
    assert [Device(site["c"], name).payloads() for name in names] == [
        [b"old", b"old", b"new"]
    ] * 3 + [[b"old", b"new"]] * 3
    publisher.subscribe("news")
    assert publisher.drain() == [b"old"]


@pytest.mark.slow
def test_a_shard_with_many_filters_moves_in_short_iterations(site: ClusterWithDevice) -> None:
    site.reshape({ALL: "a"})
    for number in range(200):
        offline(site["a"], f"device{number}", *(f"to/{number}/{each}" for each in range(40)))
    with WorkCounter(site.loop) as work:
        site.reshape({ALL: "c"})
        site.advance(1)
    assert work.most <= ITERATION_CALLS_MAX
    assert clean(site["b"]).publish(packet("to/199/39")) == [None]
    assert Device(site["b"], "device199").payloads() == [b"x"]
