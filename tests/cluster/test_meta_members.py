"""A broker's session finds real meta nodes that its `--meta` does not name, and no foreign ones."""

import socket
from contextlib import asynccontextmanager

import pytest

from broker_node.cluster.membership.broker_session import BrokerSession
from broker_node.mailbox.reports.lag_reporter import LagReporter
from broker_node.storage.memory_store import MemoryStore
from meta_service.api.client import Access, MetaClient
from meta_service.api.nodes import MEMBERS_FILE, MetaNodes
from mq9.common.base.clock import SystemClock
from mq9.common.config.settings import Settings
from mq9.common.net.address_book import AddressBook
from mq9.errors import UnavailableError
from tests.meta.cluster import MetaCluster, Place, until
from tests.support.certificates import Authority
from tests.support.ports import free_ports

pytestmark = pytest.mark.anyio

ONE_BROKER = {"slots": 4, "replication_factor": 1, "min_in_sync": 1}


class IgnoredEvents:
    def on_view_changed(self, delta):
        pass

    def on_lease_changed(self, is_valid):
        pass


@asynccontextmanager
async def started_session(directory, address, token=""):
    clock = SystemClock()
    settings = Settings(node_id="b", meta=address, data_dir=str(directory), cluster_token=token)
    reporter = LagReporter(MemoryStore(), clock)
    session = BrokerSession(settings, clock, b"disk", reporter, IgnoredEvents())
    await session.start("127.0.0.1:9324", "127.0.0.1:4222")
    try:
        yield session
    finally:
        await session.close()


async def wait_for_stored_members(directory):
    async def are_stored():
        return (directory / MEMBERS_FILE).exists()

    await until("the file with the members", are_stored)


async def wait_for_renewal(session):
    """Wait for the reply to a heartbeat that is sent after this call."""
    lease = session._lease
    earlier_until_s = SystemClock().monotonic_s() + session.lease_s

    async def is_renewed():
        assert session.failure is None
        return session.has_meta_lease() and lease.until_s > earlier_until_s

    await until("a renewal of the lease", is_renewed)


@pytest.mark.parametrize("foreign_token", ["ours", "theirs"])
async def test_broker_ignores_another_cluster_at_its_only_address(tmp_path, foreign_token):
    async with MetaCluster(tmp_path / "ours", token="ours", peer_wait_s=0.5, **ONE_BROKER) as ours:
        await ours.leader()
        address = ours.address("n0")
        # Only the API has the old address. At the old Raft port, the node would refuse to start.
        (raft_port,) = free_ports(1)
        places = {"n0": Place("127.0.0.1", raft_port, ours.places["n0"].api_port)}
        foreign = MetaCluster(tmp_path / "theirs", places=places, token=foreign_token, **ONE_BROKER)
        async with started_session(tmp_path, address, "ours") as session:
            cluster_id = session.cluster_id
            await wait_for_stored_members(tmp_path)
            ours.kill("n0")
            await wait_for_renewal(session)
        async with foreign, foreign.client() as foreign_client:

            async def is_founded():
                return bool((await foreign_client.view()).config.cluster_id)

            await until("the other cluster", is_founded)
            async with started_session(tmp_path, address, "ours") as session:
                assert session.cluster_id == cluster_id
                await wait_for_renewal(session)
                # For a while, only the other cluster replies.
                ours.kill()
                with pytest.raises(UnavailableError):
                    await session.client.view(deadline_s=1)
                ours.start("n1", "n2")
                await wait_for_renewal(session)
            assert not (await foreign_client.view()).brokers


async def test_certificate_must_contain_the_name_that_was_dialled(tmp_path):
    """Each name has an address that refuses, and one of the other family that works."""
    authority = Authority(tmp_path / "tls")
    pair = authority.issue("node", hosts=["meta.test"])
    access = Access(
        tls_ca=pair.ca.read_bytes(), tls_key=pair.key.read_bytes(), tls_cert=pair.cert.read_bytes()
    )
    ips = ("::1", "127.0.0.1") if socket.has_ipv6 else ("127.0.0.1",)
    book = AddressBook(resolver=lambda _, on_result: on_result(ips))
    async with MetaCluster(tmp_path, size=1, **pair.settings()) as cluster:
        port = cluster.places["n0"].api_port
        nodes = MetaNodes([f"meta.test:{port}"], book)
        async with MetaClient(nodes, access, deadline_s=30) as client:
            await client.view()
            with pytest.raises(UnavailableError):
                await client.status(f"other.test:{port}")
