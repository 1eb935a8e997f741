"""Scripted faults in the simulation."""

from random import Random

import pytest

from broker_node.cli.clusters.cluster_session import change_cluster
from tests.cluster.whole.cluster import Cluster
from tests.cluster.whole.faults import Faults
from tests.cluster.whole.runner import simulated

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("commit", ["inline", "thread"])
@simulated
async def test_power_cut_of_a_leader(cluster: Cluster, commit: str) -> None:
    await cluster.start(fsync_s=0.004, commit=commit)
    box = await cluster.mailbox_at("b1")
    assert 0.003 < await cluster.time_until_served(box, through="b2") < 0.02
    cluster["b1"].cut_power()
    assert 1 < await cluster.time_until_served(box, through="b2") < 6
    assert "b1" not in cluster.slot(box).isr
    cluster["b1"].start()
    await cluster.until(cluster.is_whole)


@simulated
async def test_meta_leader_that_no_broker_reaches_resigns(cluster: Cluster) -> None:
    await cluster.start()
    box, leader = await cluster.mailbox_at("b1"), cluster.meta_leader()
    cluster.cut([leader], cluster.brokers)
    await cluster.pause(6)
    assert cluster.meta_leader() not in {"", leader}
    assert await cluster.time_until_served(box, through="b2") < 1
    assert not [line for line in cluster.log_of(leader) if line.startswith("fencing")]


@simulated
async def test_brokers_that_are_all_gone_are_fenced(cluster: Cluster) -> None:
    """The first leader resigns, but the next one does not."""
    await cluster.start()
    for broker in cluster.brokers.values():
        broker.cut_power()
    await cluster.until(lambda: not any(slot.primary for slot in cluster.slots()), timeout_s=8)


@pytest.mark.parametrize("fault", ["freeze", "mute", "hung_disk"])
@simulated
async def test_sick_meta_leader_is_replaced_and_then_follows(cluster: Cluster, fault: str) -> None:
    await cluster.start()
    old = cluster.meta_leader()
    async with getattr(Faults(cluster, Random(0)), fault)(cluster[old]):
        await change_cluster(cluster.admin, configure={"rebalance": False})
        assert cluster.meta_leader() != old
    await cluster.until(cluster.is_whole)
    state = cluster[old].server.engine.state
    await cluster.until(lambda: not state.view.config.rebalance)


@simulated
async def test_brokers_leave_a_meta_node_that_has_lost_the_others(cluster: Cluster) -> None:
    """The node still replies, and its watch never ends. But it learns of no further change."""
    await cluster.start()
    sessions = [broker.node.session for broker in cluster.brokers.values()]
    cluster.cut([cluster.meta_leader()], cluster.meta_nodes)
    await change_cluster(cluster.admin, configure={"rebalance": False})
    await cluster.until(lambda: not any(each.config.rebalance for each in sessions), timeout_s=10)


@simulated
async def test_frozen_broker_returns_as_another_incarnation(cluster: Cluster) -> None:
    await cluster.start()
    node = cluster.brokers["b1"].node
    incarnation = node.incarnation
    await cluster.freeze("b1", 7)
    assert {slot.primary for slot in cluster.slots()} == {"b2", "b3"}
    assert cluster.brokers["b2"].node.peers.up() == ["b3"]
    await cluster.until(cluster.is_whole)
    assert node.incarnation > incarnation
