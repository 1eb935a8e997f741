"""A member of a cluster that cannot recover in its process exits, and its next start joins again."""

from __future__ import annotations

import asyncio
import errno
import shutil
from pathlib import Path

import pytest

from broker_node.storage.journal import JOURNAL_FILE
from tests.cluster.processes import Cluster
from tests.cluster.test_elections import SLOTS, check_texts, command, send
from tests.storage.test_failing_disk import library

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
        assert (await command(cluster, "rebuild")).returncode == 0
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
