"""Real brokers whose meta service loses its data: it is restored while they run, or rebuilt from their disks."""

import asyncio
import shutil
from pathlib import Path

import pytest

from broker_node.cluster.membership.first_broker import set_users
from meta_service.api.v1 import meta_pb2 as meta
from tests.cli.cluster_up import end, start
from tests.cluster.mailbox_per_slot import SLOTS, check_texts, send
from tests.cluster.processes import Cluster, cluster_command
from tests.meta.cluster import until

pytestmark = [pytest.mark.slow, pytest.mark.anyio, pytest.mark.timeout(300)]

USERS = "anyone may manage, send, receive >\n"


def copies(cluster: Cluster) -> int:
    return cluster.log().count("sending a snapshot")


async def test_running_brokers_teach_a_restored_service(tmp_path: Path) -> None:
    async with Cluster(tmp_path, metas=1, meta_settings={"slots": SLOTS}) as cluster:
        await send(cluster, "old", create=True)
        cluster.kill("n0")
        shutil.copytree(cluster.metas.data("n0"), tmp_path / "backup")
        cluster.add("b3")
        await asyncio.to_thread(cluster.start, "n0", "b3")

        async def has_share() -> bool:
            return any("b3" in slot.replicas for slot in (await cluster.view()).slots)

        await until("b3 to get slots", has_share, 120)
        await cluster.settled()
        await send(cluster, "new")
        cluster.kill("n0")
        shutil.rmtree(cluster.metas.data("n0"))
        (tmp_path / "backup").rename(cluster.metas.data("n0"))
        await asyncio.to_thread(cluster.start, "n0")
        await until("the service to learn of b3", has_share, 60)
        await cluster.settled()
        await send(cluster, "newest")
        await check_texts(cluster, "old", "new", "newest")
        assert "has learned the newer one" in cluster.log()


async def test_one_command_rebuilds_the_service_with_its_users(tmp_path: Path) -> None:
    """One broker runs all the time, and the others start afterwards."""
    async with Cluster(tmp_path, meta_settings={"slots": SLOTS}) as cluster:
        async with cluster.client() as client:
            await set_users(client, USERS, "")
        await send(cluster, "old", create=True)
        before, copied = (await cluster.view()).config, copies(cluster)
        assert (
            "needs meta nodes with empty directories"
            in (await cluster_command(cluster, "rebuild")).stderr
        )
        cluster.kill(*cluster.metas.names, "b1", "b2")
        for name in cluster.metas.names:
            shutil.rmtree(cluster.metas.data(name))
        await asyncio.to_thread(cluster.start, *cluster.metas.names)
        assert "run `mq9 cluster rebuild`" in str(
            await asyncio.to_thread(cluster.brokers["b1"].start_error)
        )
        assert (await cluster_command(cluster, "rebuild")).returncode == 0
        await asyncio.to_thread(cluster.start, "b1", "b2")
        await cluster.settled()
        cluster.kill("n1")
        await asyncio.to_thread(cluster.start, "n1")
        await send(cluster, "new")
        await check_texts(cluster, "old", "new")
        view = await cluster.view()
        assert (view.config.cluster_id, view.config.access, copies(cluster)) == (
            before.cluster_id,
            USERS,
            copied,
        )
        assert [broker.state for broker in view.brokers] == [meta.ALIVE] * 3


def test_local_cluster_rebuilds_its_service_by_itself(tmp_path: Path) -> None:
    up = start(tmp_path / "cluster", nodes=1)
    try:
        up.ok("cluster", "copy-rate", "1")
    finally:
        end(up)
    shutil.rmtree(up.directory / "meta1")
    up = start(tmp_path / "cluster", nodes=1)
    try:
        assert up.status()["cluster"]["copy_bytes_per_s"] == 1 << 20
    finally:
        end(up)
