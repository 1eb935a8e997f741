"""A long queue on a link is no failure of the broker at its other end."""

from broker_node.base.callbacks import ignore_result
from broker_node.storage.interface import Table
from broker_node.storage.records import with_checksum
from tests.cluster.simulation import Simulation
from tests.cluster.single_replicator import SLOT, SingleReplicator


def test_full_links_cost_no_leader_and_no_replica() -> None:
    world = Simulation(seed=1)
    world.calm_down()
    before = [(slot.epoch, slot.ver) for slot in world.view.slots.values()]
    for link in world.links.values():
        link.is_congested = True
    for _ in range(20):
        for broker in world.brokers.values():
            for partition in broker.partitions.values():
                partition.write()
        world.run(world.now_s + 0.5)
    assert len(world.written) == 20 * len(before)
    assert [(slot.epoch, slot.ver) for slot in world.view.slots.values()] == before


def test_forwarded_messages_are_no_load_of_their_leader() -> None:
    """Otherwise the clients of other brokers would always come before those of the leader."""
    broker = SingleReplicator()
    broker.start()
    broker.tick(50)
    replicator, commit = broker.replicator, broker.replicator.leaders[SLOT].commit
    for number, size in enumerate((10_000, 500_000)):
        key, own_bytes = SLOT.to_bytes(2) + number.to_bytes(15), replicator.uncommitted_bytes
        commit.batch.put(Table.MESSAGE, key, with_checksum(key, bytes(size)))
        commit.then(ignore_result)
    replicator.count_as_forwarded(replicator.uncommitted_bytes - own_bytes)
    assert 10_000 < replicator.load_bytes < 11_000
    broker.tick(1)
    assert (replicator.load_bytes, replicator.uncommitted_bytes, replicator._forwarded_bytes) == (
        0,
        0,
        0,
    )
