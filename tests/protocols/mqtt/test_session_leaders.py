"""Sessions in a cluster in this process, while leaders change, links break and brokers fail."""

import random
from collections.abc import Iterator
from functools import partial

import pytest

from broker_node.dispatch.port import Port
from broker_node.protocols.mqtt.publishing import DeviceTerms
from broker_node.protocols.mqtt.sessions.sessions import MqttSessions
from broker_node.protocols.mqtt.wire.packets import Filter, Publish, Reason
from mq9.common.config.limits import MQTT_ANNOUNCE_WAIT_S, MQTT_BROKER_LOST_S, MQTT_LEADER_WAIT_S
from mq9.errors import Mq9Error
from mq9.nats.frames import Publish as Message
from tests.cluster.in_process_cluster import SLOTS
from tests.protocols.mqtt.clusters import Cluster
from tests.protocols.mqtt.devices import (
    Device,
    Results,
    clean,
    copy,
    offline,
    packet,
    watch_wills,
    will_of,
)


@pytest.fixture
def cluster(caplog: pytest.LogCaptureFixture) -> Iterator[Cluster]:
    cluster = Cluster("abc")
    yield cluster
    cluster.close()
    assert [record.message for record in caplog.get_records("call") if record.exc_info] == []


def test_publishers_on_every_broker_reach_a_queue(cluster: Cluster) -> None:
    edge = cluster.id_at("a")
    offline(cluster["b"], edge, "cmd/+")
    for name in "abc":
        assert copy(cluster[name], Message(b"cmd.nats", b"", b"", name.encode())) == 1
        assert clean(cluster[name], name).publish(packet("cmd/mqtt", name.upper().encode())) == [
            None
        ]
    assert b"".join(Device(cluster["c"], edge).payloads()) == b"aAbBcC"


@pytest.mark.parametrize("expiry_s", [0, 60])
@pytest.mark.parametrize("new_leader", ["a", "c"])
def test_takeover_closes_the_connection_elsewhere(
    cluster: Cluster, expiry_s: int, new_leader: str
) -> None:
    edge = cluster.id_at("a")
    first = Device(cluster["b"], edge, expiry_s=expiry_s)
    cluster.move(cluster.slot_of_session(edge), new_leader)
    assert first.subscribe("a") == [None]
    second = Device(cluster["c"], edge, expiry_s=expiry_s)
    assert (first.lost, second.lost, second.session.has_existed) == (
        [Reason.SESSION_TAKEN_OVER],
        [],
        bool(expiry_s),
    )


def test_takeover_that_overtakes_the_first_connack(cluster: Cluster) -> None:
    edge = cluster.id_at("a")
    link = cluster.network.dialed["b", "a"]
    link.other.is_held = True  # only the replies wait
    first = Device(cluster["b"], edge)
    second = Device(cluster["c"], edge)
    assert first.opened == []
    cluster.network.release("b", "a")
    cluster.run()
    assert (first.lost, second.lost) == ([Reason.SESSION_TAKEN_OVER], [])


def test_suback_waits_for_all_linked_brokers(cluster: Cluster) -> None:
    device = Device(cluster["b"], cluster.id_at("a"))
    cluster.network.hold("a", "c")
    first = device.subscribe("one")
    assert first == []
    cluster.network.release("a", "c")
    cluster.run()
    assert (first, cluster["c"].broker.parts[MqttSessions].stats()["filters"]) == ([None], 1)
    cluster.network.hold("a", "c")
    second = device.subscribe("two")
    cluster.advance(MQTT_ANNOUNCE_WAIT_S + 0.1)
    assert second == [None]


def test_no_puback_while_a_filter_may_be_missing(cluster: Cluster) -> None:
    publisher = clean(cluster["c"], cluster.id_at("c"))
    assert publisher.publish(packet("a", b"early")) == [None]
    cluster.network.cut("a", "c")  # the leader cannot tell this broker, although this one can ask
    offline(cluster["b"], cluster.id_at("a"), "a")
    results = publisher.publish(packet("a", b"late"))
    cluster.advance(1)
    assert results == []
    cluster.heal()
    assert (results, Device(cluster["b"], cluster.id_at("a")).payloads()) == ([None], [b"late"])


def test_publisher_gets_an_error_without_a_leader(cluster: Cluster) -> None:
    edge, publisher = cluster.id_at("a"), clean(cluster["c"], cluster.id_at("c"))
    offline(cluster["b"], edge, "a")
    publisher.publish(packet("a", b"stored"))
    slot = cluster.slot_of_session(edge)
    cluster.remove_leader(slot)
    cluster.announce(slot)
    assert publisher.publish(packet("other")) == [None]
    results, refused = publisher.publish(packet("a")), Device(cluster["b"], edge)
    cluster.advance(MQTT_LEADER_WAIT_S + 6)
    assert [each.code for each in [*results, *refused.opened] if isinstance(each, Mq9Error)] == [
        "UNAVAILABLE"
    ] * 2
    assert cluster["c"].broker.parts[MqttSessions].copies.waiting_bytes == 0
    cluster.elect(slot, "b")
    assert Device(cluster["b"], edge).payloads() == [b"stored"]


def test_new_broker_learns_filters_without_mqtt_clients(cluster: Cluster) -> None:
    offline(cluster["a"], cluster.id_at("a"), "a")
    offline(cluster["a"], cluster.id_at("c"), "a")
    cluster.fail("c", "b")
    cluster.start("c")
    assert cluster["c"].broker.parts[MqttSessions].stats()["filters"] == 2


@pytest.mark.parametrize("leader", ["a", "b"])
@pytest.mark.parametrize("restarts", [False, True])
def test_will_is_published_when_the_broker_fails(
    cluster: Cluster, leader: str, restarts: bool
) -> None:
    wills = watch_wills(cluster["c"])
    clean(cluster["b"], cluster.id_at(leader), will_of())
    cluster.advance(MQTT_BROKER_LOST_S + 2)
    assert wills == []
    cluster.fail("b", "a")
    if restarts:
        cluster.start("b")
    cluster.advance(2)
    assert len(wills) == restarts
    cluster.advance(MQTT_BROKER_LOST_S)
    assert len(wills) == 1


def test_broker_that_was_cut_off_closes_lost_sessions(cluster: Cluster) -> None:
    device = Device(cluster["b"], cluster.id_at("a"))
    cluster.isolate("b")
    cluster.advance(2)
    cluster.heal()
    assert device.lost == []
    cluster.isolate("b")
    cluster.advance(MQTT_BROKER_LOST_S + 2)
    cluster.heal()
    assert device.lost == [Reason.SESSION_TAKEN_OVER]


def test_disconnect_without_a_leader_cancels_the_will(cluster: Cluster) -> None:
    wills, edge = watch_wills(cluster["c"]), cluster.id_at("a")
    device, slot = Device(cluster["b"], edge, will=will_of()), cluster.slot_of_session(edge)
    cluster.remove_leader(slot)
    cluster.announce(slot)
    device.close()
    cluster.advance(MQTT_LEADER_WAIT_S + 6)
    cluster.elect(slot, "c")
    cluster.advance(2)
    assert (cluster["c"].broker.parts[MqttSessions].stats()["offline"], wills) == (1, [])


def disturb(cluster: Cluster, chance: random.Random) -> None:
    """Break a link or move a slot, at any moment of the requests."""
    for _ in range(chance.randrange(6)):
        cluster.loop.turn()
    kind, slot, names = chance.random(), chance.randrange(SLOTS), chance.sample("abc", 2)
    if kind < 0.3:
        cluster.network.cut(*names)
    elif kind < 0.6:
        cluster.network.connect_all()
    elif kind < 0.7 and cluster.leaders[slot][0]:
        cluster.remove_leader(slot)
    elif kind < 0.9:
        for slot in [slot for slot, (name, _) in cluster.leaders.items() if not name]:
            cluster.elect(slot, names[0])
    else:
        cluster.advance(0.15)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_confirmed_messages_arrive_once_and_in_order(cluster: Cluster, seed: int) -> None:
    chance = random.Random(seed)
    devices = [Device(cluster["abc"[number % 3]], f"edge{number}") for number in range(8)]
    subscribed: dict[Device, Results] = {}
    sent: list[tuple[bytes, Results, list[Device]]] = []
    for number in range(200):
        if number % 20 == 0 and len(subscribed) < len(devices):
            device = devices[len(subscribed)]
            device.session.subscribe([Filter("a", 2)], subscribed.setdefault(device, []).append)
        name, results = chance.choice("abc"), Results()
        payload = b"%b%03d" % (name.encode(), number)
        sent.append(
            (
                payload,
                results,
                [device for device, result in subscribed.items() if result == [None]],
            )
        )
        Port(cluster[name].broker, "mqtt").publish(
            Message(b"a", b"", b"", payload), DeviceTerms(results.append, qos=2)
        )
        disturb(cluster, chance)
    for slot in [slot for slot, (name, _) in cluster.leaders.items() if not name]:
        cluster.elect(slot, "a")
    cluster.heal()
    assert all(
        results == [None]
        for results in [*subscribed.values(), *(results for _, results, _ in sent)]
    )
    for device in devices:
        payloads = device.payloads()
        assert {payload for payload, _, receivers in sent if device in receivers} <= set(payloads)
        assert sorted(payloads, key=lambda payload: payload[0]) == sorted(set(payloads))


def test_qos_2_repetition_can_overtake_the_first_attempt(cluster: Cluster) -> None:
    edge, sensor = cluster.id_at("a"), cluster.id_at("c")
    offline(cluster["a"], edge, "a", qos=2)
    first = Device(cluster["b"], sensor)
    first.publish(packet("other"))
    cluster.network.hold("b", "a")
    late = first.publish(Publish("a", b"x", 2, packet_id=3))
    assert Device(cluster["c"], sensor).publish(
        Publish("a", b"x", 2, is_duplicate=True, packet_id=3)
    ) == [None]
    cluster.network.release("b", "a")
    cluster.run()
    assert (late, Device(cluster["a"], edge).payloads()) == ([None], [b"x"])


def test_qos_2_repeated_at_another_broker_is_copied_once(cluster: Cluster) -> None:
    edge, sensor = cluster.id_at("a"), cluster.id_at("c")
    offline(cluster["a"], edge, "a", qos=2)
    publication = partial(Publish, "a", b"x", 2, packet_id=3)
    Device(cluster["b"], sensor).publish(publication())
    cluster.fail("b", "c")
    cluster.move(cluster.slot_of_session(edge), "c")
    assert Device(cluster["a"], sensor).publish(publication(is_duplicate=True)) == [None]
    assert Device(cluster["a"], edge).payloads() == [b"x"]
