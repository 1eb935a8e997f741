"""What reaches a persistent session: in which order, how much at once, and what again after a lost connection."""

from typing import Any

import pytest

from broker_node.protocols.mqtt.sessions.session_rows import address_of
from broker_node.protocols.mqtt.wire.packets import (
    Ack,
    AckKind,
    Filter,
    Properties,
    Publish,
    Subscribe,
    UnsubAck,
)
from mq9.common.config.limits import MQTT_ORDER_WAIT_S
from mq9.testing.work import ITERATION_CALLS_MAX, WorkCounter
from tests.cluster.in_process_cluster import SLOTS, ClusterBroker
from tests.protocols.mqtt.simulated import SimulatedDevice
from tests.support.later import BrokersWithUsers, open_scene


def subscriber(
    scene: BrokersWithUsers, pattern: str, name: str = "device", qos: int = 1, **options: Any
) -> SimulatedDevice:
    device = SimulatedDevice(scene.host, name, **options)
    assert device.subscribe(pattern, qos=qos) == [qos]
    return device


def send(scene: BrokersWithUsers, *packets: Publish) -> list[bytes]:
    """In a cluster, on the other broker. Returns the payloads."""
    publisher = SimulatedDevice(scene.brokers[-1], "publisher", session_expiry_s=0)
    for number, packet in enumerate(packets, 1):
        packet.packet_id = number
    publisher.conversation.on_publications(packets)
    scene.host.loop.run()
    return [each.payload for each in packets]


def numbered(count: int, qos: int = 1, *, retain: bool = False) -> list[Publish]:
    return [Publish(f"t/{number:04}", b"%04d" % number, qos, retain) for number in range(count)]


def reopen(scene: BrokersWithUsers) -> None:
    """The sessions get a new partition."""
    scene.host.loop.run()
    if isinstance(scene.host, ClusterBroker):
        for slot in range(SLOTS):
            scene.host.cluster.move(slot, "a")
    else:
        scene.host.restart()


# --- Order --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("pattern", ["t/#", "$share/g/t/#"])
def test_qos_0_keeps_its_place(scene: BrokersWithUsers, pattern: str) -> None:
    device = subscriber(scene, pattern, receive_maximum=2)
    sent = send(
        scene,
        *[
            Publish(f"t/{number % 2}", b"%d" % (number % 4), int(qos))
            for number, qos in enumerate("1010110011101")
        ],
    )
    assert device.drain() == sent


def test_connected_device_is_not_shown_as_offline(scene: BrokersWithUsers) -> None:
    controller = subscriber(scene, "state", receive_maximum=1)
    for _ in range(3):
        plug = SimulatedDevice(scene.host, "plug", will=Publish("state", b"offline", 1, True))
        plug.conversation.on_publications([Publish("state", b"online", 0, True)])
    assert controller.drain() == [b"online", b"offline", b"online", b"offline", b"online"]


def test_qos_0_waits_for_the_backlog_unless_it_is_urgent(scene: BrokersWithUsers) -> None:
    subscriber(scene, "t").close()
    old = send(scene, *[Publish("t", b"on", 1) for _ in range(3)])
    device = SimulatedDevice(scene.host, receive_maximum=1)
    new = send(scene, Publish("t", b"dim"), Publish("t", b"on", 1), Publish("t", b"off"))
    send(scene, Publish("t", b"stop", properties=Properties(user=(("mq9-priority", "critical"),))))
    scene.host.advance(2 * MQTT_ORDER_WAIT_S)
    assert device.drain() == [old[0], b"stop", *old[1:], *new]


def test_message_that_never_comes_delays_only_for_a_while(scene: BrokersWithUsers) -> None:
    device = subscriber(scene, "t/#")
    scene.host.broker.core.publish(b"t.lost", b"", b"", b"", None)
    send(scene, Publish("t/a", b"1"), Publish("t/b", b"late"), Publish("t/a", b"2", 1))
    assert device.drain() == [b"1", b"2"]
    scene.host.advance(2 * MQTT_ORDER_WAIT_S)
    assert device.drain() == [b"late"]


@pytest.mark.slow
def test_long_line_leaves_in_steps_and_has_a_limit(scene: BrokersWithUsers) -> None:
    device = subscriber(scene, "t/#", receive_maximum=1)
    sent = send(scene, *numbered(2), *numbered(8000, 0), *numbered(1))
    [first] = device.take()
    with WorkCounter(scene.host.loop) as work:
        device.ack(first)
    assert work.most <= ITERATION_CALLS_MAX
    assert device.drain() == sent[1:]
    send(scene, *numbered(2))
    for _ in range(20):
        send(scene, Publish("t", bytes(500_000)))
    assert 1 < len(device.take()) < 22
    device.close()


@pytest.mark.slow
@pytest.mark.parametrize(("stated", "count"), [(None, 1024), (300, 300), (65_535, 1100)])
def test_consumer_that_confirms_in_batches(
    scene: BrokersWithUsers, stated: int | None, count: int
) -> None:
    device = subscriber(scene, "t/#", receive_maximum=stated)
    sent = send(scene, *numbered(1100))
    device.ack(*(batch := device.take()))
    device.close()
    assert ([each.payload for each in batch], SimulatedDevice(scene.host).drain()) == (
        sent[:count],
        sent[count:],
    )


# --- Retained and shared messages ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("pattern", "qos"), [("t/+", 1), ("t/+", 2), ("$share/g/t/+", 1), ("$share/g/t/+", 2)]
)
def test_unconfirmed_message_is_repeated(scene: BrokersWithUsers, pattern: str, qos: int) -> None:
    sent, is_retained = send(scene, *numbered(3, 2, retain=True)), pattern == "t/+"
    device = SimulatedDevice(scene.host, receive_maximum=1)
    device.request(Subscribe(1, [Filter(pattern, qos, subscription_id=7)]))
    if not is_retained:
        send(scene, *numbered(3, 2, retain=True))
    [first] = device.take()
    device = SimulatedDevice(scene.host)
    again = device.take()
    assert (again[0].packet_id, again[0].is_duplicate) == (first.packet_id, True)
    device.close()
    reopen(scene)
    for found in (again, SimulatedDevice(scene.host).take()):
        assert [each.payload for each in found] == sent
        assert {(each.qos, each.retain, each.properties.subscription_ids) for each in found} == {
            (qos, is_retained, (7,))
        }


def test_retained_messages_do_not_overflow_the_queue() -> None:
    with open_scene("server", max_mailbox_messages=20) as scene:
        sent = send(scene, *numbered(15, retain=True))
        device = SimulatedDevice(scene.host, receive_maximum=1)
        device.subscribe("t/+", "t/#", "#")
        assert device.drain() == sent * 3


def test_retained_message_does_not_follow_a_newer_one(scene: BrokersWithUsers) -> None:
    send(scene, *numbered(2, retain=True))
    device = subscriber(scene, "t/+", receive_maximum=1)
    send(
        scene,
        Publish(
            "t/0001", b"new", 1, True, properties=Properties(user=(("mq9-priority", "urgent"),))
        ),
    )
    assert device.drain() == [b"0000", b"new"]


@pytest.mark.parametrize("expiry_s", [0, 60])
def test_shared_subscriptions_with_one_name(scene: BrokersWithUsers, expiry_s: int) -> None:
    members = [
        subscriber(scene, f"$share/g/{each}", each, session_expiry_s=expiry_s)
        for each in ("t/#", "t/+", "t/a")
    ]
    sent = send(scene, Publish("t/a", b"x", 1))
    assert [each.drain() for each in members] == [sent] * 3


def test_shared_messages_wait_only_if_all_members_are_offline(scene: BrokersWithUsers) -> None:
    for name in "xy":
        subscriber(scene, "$share/g/t/#", name).close()
    reopen(scene)
    guest = subscriber(scene, "$share/g/t/#", session_expiry_s=0)
    assert send(scene, *numbered(4)) == guest.drain()
    guest.close()
    sent = send(scene, *numbered(6, 2))
    assert (
        sorted(each for name in "xy" for each in SimulatedDevice(scene.host, name).drain()) == sent
    )


# --- QoS 2 and expiry ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "iterations", [0, *(pytest.param(each, marks=pytest.mark.slow) for each in range(1, 8))]
)
@pytest.mark.parametrize("is_closed", [True, False], ids=["closed", "taken over"])
def test_interrupted_qos_2_arrives_once(
    scene: BrokersWithUsers, iterations: int, is_closed: bool
) -> None:
    readers = [
        subscriber(scene, "sale", str(expiry_s), session_expiry_s=expiry_s) for expiry_s in (0, 60)
    ]
    till, sale = SimulatedDevice(scene.host, "till"), Publish("sale", b"x", 2, packet_id=1)
    till.conversation.on_publications([sale])
    for _ in range(iterations):
        scene.host.loop.turn()
    if is_closed:
        till.close()
    till = SimulatedDevice(scene.brokers[-1], "till")
    scene.host.clock.advance(3600)  # the queues forget the id of the message
    for _ in range(2):  # the repetition, and then an equal new message
        till.conversation.on_publications([sale])
        assert [each.drain() for each in readers] == [[b"x"]] * 2
        assert till.packets[-1] == Ack(AckKind.PUBREC, 1)
        till.request(Ack(AckKind.PUBREL, 1))


@pytest.mark.parametrize("scene", ["cluster"], indirect=True)
def test_qos_2_is_repeated_before_it_is_stored(scene: BrokersWithUsers) -> None:
    assert isinstance(scene.host, ClusterBroker)
    readers = [
        subscriber(scene, "sale", str(expiry_s), session_expiry_s=expiry_s) for expiry_s in (0, 60)
    ]
    cluster = scene.host.cluster
    slot = cluster.slot(address_of("", "60").decode())
    name = next(each for each in "uvwxyz" if cluster.slot(address_of("", each).decode()) != slot)
    cluster.remove_leader(slot)
    sale = Publish("sale", b"x", 2, packet_id=1)
    SimulatedDevice(scene.host, name).conversation.on_publications([sale])
    till = SimulatedDevice(scene.brokers[-1], name)
    till.conversation.on_publications([sale])
    cluster.run()
    assert len(till.packets) == 1, "only the CONNACK"
    cluster.elect(slot, "b")
    cluster.advance(1)
    assert ([each.drain() for each in readers], till.packets[-1]) == (
        [[b"x"]] * 2,
        Ack(AckKind.PUBREC, 1),
    )


def test_expiry_ends_no_delivery_with_qos_2_that_has_begun(scene: BrokersWithUsers) -> None:
    device = subscriber(scene, "t", qos=2, receive_maximum=1)
    send(
        scene,
        *[
            Publish("t", each, 2, properties=Properties(message_expiry_s=5))
            for each in (b"sent", b"waits")
        ],
    )
    device.close()
    scene.host.clock.advance(10)
    assert [each.payload for each in SimulatedDevice(scene.host).take()] == [b"sent"]


def test_live_message_expires_while_it_waits(scene: BrokersWithUsers) -> None:
    device = subscriber(scene, "t", session_expiry_s=0, receive_maximum=1)
    send(
        scene,
        *[
            Publish("t", b"", 1, properties=Properties(message_expiry_s=each))
            for each in (None, 5, 60)
        ],
    )
    scene.host.clock.advance(10.5)
    device.ack(*device.take())
    assert [each.properties.message_expiry_s for each in device.take()] == [50]


def test_replaced_filter_loses_nothing(scene: BrokersWithUsers) -> None:
    device, publisher = subscriber(scene, "t", qos=0), SimulatedDevice(scene.host, "publisher")
    publisher.publish("other")
    device.conversation.on_packet(Subscribe(1, [Filter("t", 1)]))
    publisher.publish("t")
    assert device.drain() == [b"x"]
    device.unsubscribe("t", "t")
    assert device.packets == [UnsubAck(1, [0, 0x11])]
