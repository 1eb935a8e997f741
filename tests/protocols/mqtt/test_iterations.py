"""Many sessions, filters and retained messages never hold the event loop for long."""

import itertools
import random

import pytest

from broker_node.protocols.mqtt.sessions.sessions import MqttSessions
from broker_node.protocols.mqtt.wire.packets import Ack, Filter, Publish, Subscribe
from broker_node.protocols.mqtt.wire.topics import matches
from broker_node.pubsub.publisher import PublishOptions
from mq9.nats.frames import Publish as Message
from mq9.testing.broker import InProcessBroker
from mq9.testing.work import ITERATION_CALLS_MAX, WorkCounter
from tests.cluster.in_process_cluster import SLOTS, ClusterBroker
from tests.protocols.mqtt.devices import Device, client_of, offline, will_of
from tests.protocols.mqtt.raw import Dial
from tests.protocols.mqtt.simulated import SimulatedDevice
from tests.support.later import BrokersWithUsers
from tests.support.server import ServerProcess

pytestmark = pytest.mark.slow


def _stats(scene: BrokersWithUsers) -> dict[str, int]:
    return scene.brokers[-1].broker.parts[MqttSessions].stats()


def test_many_copies_delay_only_their_publisher(scene: BrokersWithUsers) -> None:
    host, publisher = scene.host, scene.host.broker.publisher
    for number in range(300):
        offline(host, str(number), "all")
    other = Device(host, "other", user="boss")
    other.subscribe("one")
    flooder, seen = client_of(host, "eve"), []
    with WorkCounter(host.loop) as work:
        publisher.publish_burst(
            flooder, [Message(b"all", b"", b"", b"%d" % number) for number in range(50)], True
        )
        assert list(publisher.slowed) == [flooder.id]
        assert host.broker.parts[MqttSessions].copies.waiting_bytes < 100_000
        terms = PublishOptions(lambda _: seen.append(_stats(scene)["copies"]))
        publisher.publish(other.client, Message(b"one", b"", b"", b""), True, terms)
        host.loop.run()
    assert work.most <= ITERATION_CALLS_MAX
    assert seen[0] < _stats(scene)["copies"] == 15_001
    assert Device(host, "299").payloads() == [b"%d" % number for number in range(50)]


def test_slowed_publisher_continues(shared_mqtt: ServerProcess, dial: Dial, own_name: str) -> None:
    for number in range(20):
        dial(shared_mqtt).connect(f"{own_name}{number}", session_expiry_s=5).subscribe(
            own_name, qos=1
        )
    device = dial(shared_mqtt).connect()
    device.send(*[Publish(own_name, b"x" * 2000, 1, packet_id=number) for number in range(1, 301)])
    assert [device.next_of(Ack).packet_id for _ in range(300)] == list(range(1, 301))


def test_wills_and_expiry_of_many_sessions(scene: BrokersWithUsers) -> None:
    for number in range(500):
        device = Device(
            scene.host,
            str(number),
            expiry_s=2,
            will=Publish(f"gone/{number}", b"x", 1, True, properties=will_of(1).properties),
        )
        device.subscribe(f"gone/{number}/#")
        device.close(keeps_will=True)
    with WorkCounter(scene.host.loop) as work:
        scene.host.advance(3)
    assert work.most <= ITERATION_CALLS_MAX
    assert (_stats(scene)["wills"], _stats(scene)["stored"]) == (500, 0)


@pytest.mark.parametrize("scene", ["cluster"], indirect=True)
def test_sessions_of_a_slot_load_in_steps(scene: BrokersWithUsers) -> None:
    host = scene.host
    assert isinstance(host, ClusterBroker)
    offline(host, "edge", *map(str, range(8000)))
    with WorkCounter(host.loop) as work:
        for slot in range(SLOTS):
            host.cluster.remove_leader(slot)
        host.broker.publisher.publish(host.client(), Message(b"7999", b"", b"", b"x"), True)
        for slot in range(SLOTS):
            host.cluster.elect(slot, "a")
        host.advance(1)
    assert work.most <= ITERATION_CALLS_MAX
    device = Device(host, "edge")
    assert (len(device.session.filters), device.payloads()) == (8000, [b"x"])


def test_session_with_many_filters(scene: BrokersWithUsers) -> None:
    patterns = [f"{number}{'/a' * 60}/#" for number in range(300)]
    with WorkCounter(scene.host.loop) as work:
        assert SimulatedDevice(scene.host).subscribe(*patterns) == [1] * 300
        device = SimulatedDevice(scene.host)
        device.change_access("anyone may subscribe >")
        device.unsubscribe(*patterns[:50])
        assert (_stats(scene)["filters"], len(scene.host.broker.core.sublist)) == (250, 500)
        assert SimulatedDevice(scene.host, is_clean=True).packets
    assert work.most <= ITERATION_CALLS_MAX
    assert (
        _stats(scene)["filters"],
        _stats(scene)["stored"],
        len(scene.host.broker.core.sublist),
    ) == (0, 1, 0)


def test_session_that_has_begun_to_end_is_not_continued(scene: BrokersWithUsers) -> None:
    device = Device(scene.host, "edge")
    device.subscribe(*map(str, range(1000)))
    device.session.close(keeps_will=False, expiry_s=0)
    session = Device(scene.host, "edge").session
    assert (session.has_existed, session.filters, _stats(scene)["filters"]) == (False, {}, 0)


def test_no_local_holds_in_a_later_iteration(scene: BrokersWithUsers) -> None:
    other, device = (
        SimulatedDevice(scene.host, name, session_expiry_s=0) for name in ("other", "own")
    )
    other.subscribe(*[f"$share/{number}/a" for number in range(5000)], qos=0)
    device.request(Subscribe(1, [Filter("a", no_local=True)]))
    with WorkCounter(scene.host.loop):
        for each in (other, device):
            each.conversation.on_publications([Publish("a", b"")])
        assert len(scene.host.broker.fanout.waiting) == 2
    assert (len(other.take()), len(device.take())) == (10_000, 1)


def _retain(host: InProcessBroker, topics: list[str]) -> SimulatedDevice:
    device = SimulatedDevice(host, session_expiry_s=0)
    device.conversation.on_publications([Publish(topic, b"x", retain=True) for topic in topics])
    host.loop.run()
    return device


def test_filters_get_exactly_their_retained_messages(scene: BrokersWithUsers) -> None:
    rng, levels = random.Random(1), ["a", "a-", "ab", "", "b"]
    topics = [
        "/".join(("t", *each))
        for count in range(5)
        for each in itertools.product(levels, repeat=count)
    ]
    device = _retain(scene.host, topics)
    for count in [1] * 20 + [3] * 10 + [150]:
        parts = (
            [rng.choice("t+"), *rng.choices([*levels, "+"], k=rng.randrange(1, 5))]
            for _ in range(count)
        )
        patterns = sorted({"/".join(each) + rng.choice(["", "/#"]) for each in parts})
        with WorkCounter(scene.host.loop) as work:
            device.subscribe(*patterns, qos=0)
        assert work.most <= ITERATION_CALLS_MAX
        expected = [topic for topic in topics for pattern in patterns if matches(pattern, topic)]
        assert sorted(each.topic for each in device.take()) == sorted(expected)


def test_filters_share_a_search_and_skip_branches(scene: BrokersWithUsers) -> None:
    device = _retain(scene.host, [f"home/lamp/{number}/state" for number in range(2000)])

    def calls(*patterns: str) -> int:
        with WorkCounter(scene.host.loop) as work:
            device.subscribe(*patterns)
        assert work.most <= ITERATION_CALLS_MAX
        return work.total

    whole = calls("home/lamp/+/none")
    assert calls("+/door/#") < whole / 3
    assert calls(*[f"home/lamp/+/{number}" for number in range(80)]) < 10 * whole
