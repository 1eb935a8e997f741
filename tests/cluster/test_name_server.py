"""Real processes that know each other by host names, while their name server fails."""

import asyncio

import pytest

import mq9
from meta_service.api.nodes import MEMBERS_FILE
from mq9.common.net.address_book import ADDRESSES_FILE
from tests.cluster.named_hosts import (
    BROKERS,
    DOMAIN,
    METAS,
    NO_SUCH_NAME,
    REFUSED,
    SERVER_FAILURE,
    SILENT,
    NamedCluster,
    NamedNetwork,
)
from tests.cluster.namespaces import unavailable
from tests.meta.cluster import until

pytestmark = pytest.mark.anyio

MAILBOXES = [f"box.{number}" for number in range(12)]


@pytest.fixture
def network(tmp_path):
    if reason := unavailable():
        pytest.skip(reason)
    with NamedNetwork(tmp_path) as network:
        yield network


async def check_messages_are_confirmed(cluster, replicas):
    await cluster.settled(replicas=replicas)
    async with mq9.connect(cluster.running[0].url) as client:
        for mailbox in MAILBOXES:
            await client.mailbox_create(mailbox, exist_ok=True)
            await client.send(mailbox, b"hello")


async def wait_for_stored_addresses(cluster):
    def has_names(directory, names):
        path = directory / ADDRESSES_FILE
        return path.exists() and all(f"{name}.{DOMAIN}" in path.read_text() for name in names)

    async def are_stored():
        metas = all(has_names(cluster.metas.data(name), {*METAS} - {name}) for name in METAS)
        return metas and all(
            has_names(broker.data_dir, {*METAS, *BROKERS} - {name})
            and (broker.data_dir / MEMBERS_FILE).exists()
            for name, broker in cluster.brokers.items()
        )

    await until("all processes to store their addresses", are_stored)


@pytest.mark.parametrize(
    "fault",
    [
        pytest.param(SILENT, id="silent"),
        pytest.param(NO_SUCH_NAME, id="no such name", marks=pytest.mark.long),
        pytest.param(SERVER_FAILURE, id="server failure", marks=pytest.mark.long),
        pytest.param(REFUSED, id="refused", marks=pytest.mark.long),
    ],
)
async def test_lost_machine_with_the_name_server_stops_no_other(tmp_path, network, fault):
    async with NamedCluster(tmp_path, network) as cluster:
        await wait_for_stored_addresses(cluster)
        leader = await cluster.metas.leader()
        network.name_server.fault = fault
        cluster.kill(leader, "b0")
        await check_messages_are_confirmed(cluster, replicas=2)

        # Each process starts again, and has only its data directory.
        cluster.kill(*{*METAS} - {leader}, "b1", "b2")
        await asyncio.to_thread(cluster.start)
        await check_messages_are_confirmed(cluster, replicas=3)


async def test_new_addresses_are_followed(tmp_path, network):
    """The former addresses drop packets. Afterwards, the majorities need both moved processes."""
    async with NamedCluster(tmp_path, network, configured=("n0",)) as cluster:
        await wait_for_stored_addresses(cluster)
        cluster.kill("n1", "b1")
        network.renumber("n1")
        cluster.move_broker("b1")
        await asyncio.to_thread(cluster.start, "n1", "b1")
        await cluster.settled()
        await cluster.metas.leader()
        cluster.kill("n0", "b0")
        await check_messages_are_confirmed(cluster, replicas=2)
