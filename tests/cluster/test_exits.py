"""A member of a cluster that cannot recover in its process exits, and its next start joins again."""

import asyncio
import errno
import shutil
import subprocess
from pathlib import Path

import pytest

from broker_node.storage.journal import JOURNAL_FILE
from tests.cluster.mailbox_per_slot import SLOTS, check_texts, send
from tests.cluster.processes import Cluster, cluster_command
from tests.meta.cluster import until
from tests.storage.failing_calls import library

__all__ = ["library"]  # a fixture

pytestmark = [pytest.mark.slow, pytest.mark.anyio, pytest.mark.timeout(300)]


async def restart_after_exit(cluster: Cluster, name: str, cause: str) -> None:
    assert await asyncio.to_thread(cluster.process(name).wait, 60) == 1
    assert cause in cluster.brokers[name].log.splitlines()[-1]
    await asyncio.to_thread(cluster.start, name)
    await cluster.settled()


async def test_broker_from_before_a_rebuild_gets_its_copies(tmp_path: Path) -> None:
    async with Cluster(tmp_path, metas=1, meta_settings={"slots": SLOTS}) as cluster:
        await send(cluster, "old", create=True)
        cluster.kill("n0", "b0")
        cluster.wipe("b0")
        shutil.rmtree(cluster.metas.data("n0"))
        await asyncio.to_thread(cluster.start, "n0", "b0")
        assert (await cluster_command(cluster, "rebuild")).returncode == 0
        await restart_after_exit(cluster, "b0", "joins it at its next start")
        assert all("b0" in slot.isr for slot in (await cluster.view()).slots)
        await check_texts(cluster, "old")


async def test_broker_with_a_failed_disk_exits(tmp_path: Path, library: Path) -> None:
    cluster, order = (
        Cluster(tmp_path, metas=1, brokers=2, meta_settings={"slots": SLOTS}),
        tmp_path / "order",
    )
    broker = cluster.add("b2")
    healthy, broker.command = (
        broker.command,
        ["env", f"LD_PRELOAD={library}", f"MQ9_FAIL={order}", *broker.command],
    )
    async with cluster:
        await send(cluster, "old", create=True)
        order.write_text(f"{JOURNAL_FILE} sync {errno.EIO}\n")
        await send(cluster, "new")
        broker.command = healthy
        await restart_after_exit(cluster, "b2", "storage failed")
        await check_texts(cluster, "old", "new")


async def test_only_replica_with_a_failed_disk_keeps_running(tmp_path: Path, library: Path) -> None:
    """No other broker could take over. Without its directory, the broker does exit."""
    settings = {"slots": SLOTS, "replication_factor": 1, "min_in_sync": 1}
    cluster, order = (
        Cluster(tmp_path, metas=1, brokers=0, meta_settings=settings),
        tmp_path / "order",
    )
    broker = cluster.add("b0")
    broker.command = ["env", f"LD_PRELOAD={library}", f"MQ9_FAIL={order}", *broker.command]

    async def has_new_session() -> bool:
        return "incarnation 2" in broker.log

    try:
        await asyncio.to_thread(cluster.start)
        await cluster.settled()
        order.write_text(f"{JOURNAL_FILE} sync {errno.EIO}\n")
        with broker.raw() as client:
            assert client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "box"})["error"]
        await until("a session after the failed commit", has_new_session)
        assert "no write is accepted any more" in broker.log
        with pytest.raises(subprocess.TimeoutExpired):
            await asyncio.to_thread(broker.process.wait, 2)

        broker.data_dir.rename(tmp_path / "elsewhere")
        assert await asyncio.to_thread(broker.process.wait, 60) == 1
        assert "not a member of the cluster any more" in broker.log
    finally:
        cluster.finish(check=False)
