"""A device gets each message with QoS 2 once and in order, also if messages between the brokers are lost."""

import random
from collections.abc import Iterator

import pytest

from broker_node.commands.request import Request
from broker_node.protocols.mqtt.wire.packets import Publish
from mq9.common.config.limits import FORWARD_WAIT_S, MQTT_ANNOUNCE_WAIT_S, PEER_QUEUE_BYTES_MAX
from tests.cluster.in_process_cluster import SLOTS
from tests.protocols.mqtt.clusters import ClusterWithDevice


@pytest.fixture
def site(caplog: pytest.LogCaptureFixture) -> Iterator[ClusterWithDevice]:
    site = ClusterWithDevice()
    yield site
    site.close()
    assert [record.message for record in caplog.get_records("call") if record.exc_info] == []


@pytest.mark.parametrize("iterations", range(1, 4))
def test_message_that_arrives_just_before_a_fetch_waits(
    site: ClusterWithDevice, iterations: int
) -> None:
    """The broker of the device leads the mailbox, so such a FETCH has its reply at once."""
    agent, box = site["b"].client(), site.address_at("b")
    agent.command("MAILBOX.CREATE", {"name": box})
    site.device.subscribe(f"$mq9/{box}")
    for payload in (b"1", b"2"):
        agent.publish(f"MSG.SEND.{box}", payload)
        for _ in range(iterations):
            site.loop.turn()
    assert site.device.drain() == [b"1", b"2"]


def test_fetch_of_a_closed_connection_is_not_repeated(site: ClusterWithDevice) -> None:
    """The link breaks. The error of an earlier request closes the connection, before its FETCH is sent again."""
    box = site.address_at("a")
    site["a"].client().command("MAILBOX.CREATE", {"name": box})
    site.publish()
    assert site.receive() == [1]
    site.network.hold("b", "a")
    site.publish()
    site.run()
    site.device.conversation.on_publications([Publish(f"$mq9/{box}", b"status", 1, packet_id=1)])
    # is repeated too
    site["b"].broker.on_command(
        site.device.caller, b"$mq9.AI.MAILBOX.INFO." + box.encode(), b"", b"", b""
    )
    # only the reply to the FETCH arrives, so the next one is later
    site.network.dialed["b", "a"].other.is_held = False
    site.network.wake()
    assert site.receive() == [1, 2]
    site.network.cut("b", "a")
    assert not site.device.is_ready()
    site.heal()
    assert site["a"].router.stats()["remote_clients"] == 0
    site.publish()
    site.run()
    site.connect("c")
    site.publish()
    assert site.receive() == [1, 2, 3, 4]


@pytest.mark.parametrize("iterations", range(8))
def test_fetch_in_a_closed_partition_ends_with_its_client(
    site: ClusterWithDevice, iterations: int
) -> None:
    """The broker of the device loses the slot while a FETCH waits for a commit. The connection ends before the commit does."""
    slot, leader = site.slot_of_queue, site["a"]
    site.connect("a")
    for _ in range(iterations):
        site.publish()
        site.loop.turn()
    leader.router.partitions_here.close(slot)
    site.device.close()
    leader.commits.pop(slot).close()
    site.elect(slot, "c")
    site.publish()
    site.advance(1)
    assert site["c"].router.stats()["remote_clients"] == 0
    site.connect("b")
    assert site.receive() == list(range(1, site.sent + 1))


def test_fetch_does_not_travel_through_a_former_leader(site: ClusterWithDevice) -> None:
    """The leader must repeat the FETCH, as after the download of archived messages, and its slot has left meanwhile."""
    leader, waiting = site["a"].broker, list[Request]()
    site.publish()
    process, leader.process = leader.process, waiting.append  # type: ignore[method-assign, assignment]  # holds the requests
    site.run()
    leader.process = process  # type: ignore[method-assign]  # restores the method
    site.move(site.slot_of_queue, "c")
    [fetch] = waiting
    leader.process(fetch)
    assert site.receive() == [1]
    site.device.close()
    site.run()
    assert site["c"].router.stats()["remote_clients"] == 0


def test_new_connection_gets_what_a_silent_broker_has_leased(site: ClusterWithDevice) -> None:
    for pair in ("ab", "ba"):
        site.network.hold(*pair)
    site.publish()
    site.connect("c")
    site.advance(MQTT_ANNOUNCE_WAIT_S + 0.1)
    site.publish()
    assert site.receive() == [1, 2]


def test_silent_broker_gets_nothing_after_a_takeover(site: ClusterWithDevice) -> None:
    for pair in ("ab", "ba"):
        site.network.hold(*pair)
    site.connect("c")
    site.advance(MQTT_ANNOUNCE_WAIT_S + 0.1)
    for _ in range(2):
        site.publish()
        site.run()
    assert site.receive() == [1, 2]


@pytest.mark.parametrize("capacity_after_s", [3, FORWARD_WAIT_S + 0.5, FORWARD_WAIT_S + 3])
def test_message_is_returned_again_if_its_release_is_lost(
    site: ClusterWithDevice, capacity_after_s: float
) -> None:
    """The device has capacity for one message. A live one takes it, so the broker must return the one from the queue."""
    site.connect("b", receive_maximum=1)
    assert site.device.subscribe("$share/all/live") == [1]
    site["b"].broker.core.publish(b"live", b"", b"", b"live", None)
    [live] = site.device.take()
    link = site.network.dialed["b", "a"]
    link.queued_bytes_max = -1  # congested: the request waits, and fails
    site.publish()
    site.run()
    site.publish()
    site.loop.call_later(
        FORWARD_WAIT_S + 0.3, lambda: setattr(link, "queued_bytes_max", PEER_QUEUE_BYTES_MAX)
    )
    site.advance(capacity_after_s)
    site.device.ack(live)
    site.advance(5)
    assert site.receive() == [1, 2]


def disturb(site: ClusterWithDevice, chance: random.Random) -> None:
    """One fault, or one repair."""
    kind, names, slot, network = (
        chance.randrange(12),
        chance.sample("abc", 2),
        site.slot_of_queue,
        site.network,
    )
    link = network.dialed.get((names[0], names[1]))
    if kind == 0:
        network.cut(*names)
    elif kind == 1 and link is not None:
        chance.choice((link, link.other)).is_held = True
    elif kind == 2:
        for each in list(network.dialed):
            network.release(*each)
    elif kind in (3, 4):
        network.connect_all()
    elif kind == 5 and site.leaders[slot][0]:
        site.remove_leader(slot)
    elif kind in (6, 7) and not site.leaders[slot][0]:
        site.elect(slot, names[0])
    elif kind == 8:
        site.advance(chance.choice((0.15, 1.1, MQTT_ANNOUNCE_WAIT_S + 0.1)))
    elif kind == 9 and site.device.is_ready() and site.is_accepted:
        site.device.conversation.on_publications(
            [Publish(f"$mq9/{site.address_at(names[0])}", b"status", 1, packet_id=1)]
        )
    elif kind == 10 or not site.device.is_ready():
        if chance.random() < 0.5:
            site.device.close()
        site.connect(names[0], receive_maximum=chance.choice((1, 3, 100)))


def repair(site: ClusterWithDevice) -> None:
    for each in list(site.network.dialed):
        site.network.release(*each)
    for slot in [slot for slot in range(SLOTS) if not site.leaders[slot][0]]:
        site.elect(slot, "a")
    site.heal()
    site.advance(1)
    if not site.device.is_ready():
        site.connect("c")


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=[pytest.mark.slow] * (seed >= 3)) for seed in range(20)]
)
def test_messages_arrive_once_and_in_order(site: ClusterWithDevice, seed: int) -> None:
    chance = random.Random(seed)
    for _ in range(4):
        for _ in range(40):
            if chance.random() < 0.4:
                site.publish()
            for _ in range(chance.randrange(5)):
                site.answer()
                site.loop.turn()
            disturb(site, chance)
        repair(site)
        assert site.receive() == list(range(1, site.sent + 1))
