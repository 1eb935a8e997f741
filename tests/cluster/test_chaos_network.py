"""Brokers and meta nodes on separate hosts, with broken links. Their clients can reach all brokers."""

from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.cluster.faults import AFTER_SESSION_S, SENDS
from tests.cluster.load import Load, pause
from tests.cluster.namespaces import Network, unavailable
from tests.cluster.processes import Cluster
from tests.cluster.replicas import wait_until_equal

pytestmark = pytest.mark.anyio

DAY_S: Final = 86_400

NetworkFault = Callable[[Cluster, Load, Network], Awaitable[None]]


@pytest.fixture(scope="module", autouse=True)
def _namespaces() -> None:
    reason = unavailable()
    if reason:
        pytest.skip(reason)


@pytest.fixture
def network() -> Iterator[Network]:
    with Network(["n0", "n1", "n2", "b0", "b1", "b2"]) as network:
        yield network


async def isolate_owner(cluster: Cluster, load: Load, network: Network) -> None:
    """The owner of a mailbox loses all connections for longer than its session, also those of clients."""
    name = await cluster.owner(load.mailboxes[0])
    network.isolate(name)
    await pause(AFTER_SESSION_S)
    await load.acknowledged(SENDS)
    assert await cluster.owner(load.mailboxes[0]) != name
    network.rejoin(name)
    await cluster.settled()


async def isolate_owner_in_cluster(cluster: Cluster, load: Load, network: Network) -> None:
    """Clients can reach the owner of a mailbox, but no other process of the cluster can."""
    name = await cluster.owner(load.mailboxes[0])
    others = [each for each in (*cluster.metas.names, *cluster.names) if each != name]
    for other in others:
        network.block(name, other)
        network.block(other, name)
    await pause(AFTER_SESSION_S)
    await load.acknowledged(SENDS)
    assert await cluster.owner(load.mailboxes[0]) != name
    for other in others:
        network.unblock(name, other)
        network.unblock(other, name)
    await cluster.settled()


async def isolate_owner_from_meta(cluster: Cluster, load: Load, network: Network) -> None:
    """The owner of a mailbox cannot reach the meta service, but its clients and replicas."""
    name = await cluster.owner(load.mailboxes[0])
    for meta in cluster.metas.names:
        network.block(name, meta)
    await pause(AFTER_SESSION_S)
    await load.acknowledged(SENDS)
    assert await cluster.owner(load.mailboxes[0]) != name
    for meta in cluster.metas.names:
        network.unblock(name, meta)
    await cluster.settled()


async def block_replies_to_owner(cluster: Cluster, load: Load, network: Network) -> None:
    """The owner of a mailbox can send to its replicas, but gets no replies. It hands its slots over."""
    name = await cluster.owner(load.mailboxes[0])
    others = [each for each in cluster.names if each != name]
    for other in others:
        network.block(other, name)
    await pause(AFTER_SESSION_S)
    await load.acknowledged(SENDS)
    for other in others:
        network.unblock(other, name)
    await cluster.settled()


async def block_replies_of_one_replica(cluster: Cluster, load: Load, network: Network) -> None:
    """The owner of a mailbox gets no replies from one replica.

    Requests of this broker's clients for the mailbox wait.
    """
    name = await cluster.owner(load.mailboxes[0])
    other = next(each for each in cluster.names if each != name)
    network.block(other, name)
    await pause(AFTER_SESSION_S)
    network.unblock(other, name)
    await cluster.settled()


async def block_in_one_direction(
    cluster: Cluster, load: Load, network: Network, pairs: list[tuple[str, str]]
) -> None:
    """Packets of each pair are lost in this direction only, for longer than a session. Messages are accepted meanwhile."""
    for sender, receiver in pairs:
        network.block(sender, receiver)
    await pause(AFTER_SESSION_S)
    await load.acknowledged(SENDS)
    for sender, receiver in pairs:
        network.unblock(sender, receiver)
    await cluster.settled()


async def block_all_from_owner(cluster: Cluster, load: Load, network: Network) -> None:
    """The owner of a mailbox receives everything, but the other processes of the cluster receive nothing from it."""
    name = await cluster.owner(load.mailboxes[0])
    others = [each for each in (*cluster.metas.names, *cluster.names) if each != name]
    await block_in_one_direction(cluster, load, network, [(name, other) for other in others])


async def block_all_to_owner(cluster: Cluster, load: Load, network: Network) -> None:
    """The other processes receive everything from the owner of a mailbox, but it receives nothing from them."""
    name = await cluster.owner(load.mailboxes[0])
    others = [each for each in (*cluster.metas.names, *cluster.names) if each != name]
    await block_in_one_direction(cluster, load, network, [(other, name) for other in others])


async def block_meta_leader_in_one_direction(
    cluster: Cluster, load: Load, network: Network
) -> None:
    """The leader of the meta service can send, but not receive, and then the next one can receive, but not send."""
    leader = await cluster.metas.leader()
    others = [each for each in (*cluster.metas.names, *cluster.names) if each != leader]
    await block_in_one_direction(cluster, load, network, [(other, leader) for other in others])
    leader = await cluster.metas.leader()
    others = [each for each in (*cluster.metas.names, *cluster.names) if each != leader]
    await block_in_one_direction(cluster, load, network, [(leader, other) for other in others])


async def flap_links(cluster: Cluster, load: Load, network: Network) -> None:
    """Links break and return, sometimes before and sometimes after the end of a session."""
    for number in range(6):
        name = cluster.names[number % 3]
        network.isolate(name)
        await pause(0.3 if number % 2 else AFTER_SESSION_S / 2)
        network.rejoin(name)
        await load.acknowledged(SENDS // 4)
    await cluster.settled()


async def isolate_meta_leader(cluster: Cluster, load: Load, network: Network) -> None:
    """The leader of the meta service loses all connections. Messages do not wait for it."""
    leader = await cluster.metas.leader()
    network.isolate(leader)
    await load.acknowledged(SENDS)
    await cluster.metas.leader(other_than=leader)
    network.rejoin(leader)
    await cluster.settled()


async def run_faults(directory: Path, network: Network, faults: tuple[NetworkFault, ...]) -> None:
    async with Cluster(directory, network=network, dedup_window_s=DAY_S) as cluster:
        load = Load(cluster)
        await load.begin()
        try:
            await load.acknowledged(SENDS)
            for fault in faults:
                await fault(cluster, load, network)
                await load.acknowledged(SENDS)
            await load.finish()
        finally:
            await load.disconnect()
        tally = await load.check(", ".join(fault.__name__ for fault in faults))
        tally.check()
        assert tally.acknowledged > SENDS * len(faults), str(tally)
        await wait_until_equal(cluster)


@pytest.mark.slow
async def test_acknowledged_messages_survive_broken_links(tmp_path: Path, network: Network) -> None:
    await run_faults(tmp_path, network, (isolate_owner_in_cluster, block_replies_to_owner))


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "fault",
    [
        isolate_owner,
        isolate_owner_in_cluster,
        isolate_owner_from_meta,
        block_replies_to_owner,
        block_replies_of_one_replica,
        block_all_from_owner,
        block_all_to_owner,
        block_meta_leader_in_one_direction,
        flap_links,
        isolate_meta_leader,
    ],
    ids=lambda fault: fault.__name__,
)
async def test_acknowledged_messages_survive_repeated_network_faults(
    tmp_path: Path, network: Network, fault: NetworkFault
) -> None:
    await run_faults(tmp_path, network, (fault,) * 4)
