"""Real brokers that all crash: the replicas compare their logs, and an operator decides only if the newest data is gone."""

import asyncio
import json
import shutil
from pathlib import Path

import pytest

from tests.cluster.mailbox_per_slot import SLOTS, check_texts, send
from tests.cluster.processes import Cluster, cluster_command
from tests.meta.cluster import until

pytestmark = [pytest.mark.slow, pytest.mark.anyio, pytest.mark.timeout(300)]


def new_cluster(directory: Path) -> Cluster:
    return Cluster(directory, metas=1, meta_settings={"slots": SLOTS})


async def test_old_copy_of_a_volume_does_not_erase_the_others(tmp_path: Path) -> None:
    """The old copy returns first, and one intact broker stays off."""
    async with new_cluster(tmp_path) as cluster:
        await send(cluster, "old", create=True)
        directory = cluster.brokers["b0"].data_dir
        assert cluster.brokers["b0"].stop() == 0
        shutil.copytree(directory, tmp_path / "snapshot")
        await asyncio.to_thread(cluster.start, "b0")
        await cluster.settled()
        await send(cluster, "new")
        await cluster.settled()
        cluster.kill(*cluster.names)
        cluster.wipe("b0")
        (tmp_path / "snapshot").rename(directory)
        await asyncio.to_thread(cluster.start, "b0")
        await asyncio.to_thread(cluster.start, "b1")
        await cluster.settled()
        await check_texts(cluster, "old", "new")


async def test_operator_elects_leaders_for_all_lost_slots(tmp_path: Path) -> None:
    async with new_cluster(tmp_path) as cluster:
        await send(cluster, "on three disks", create=True)
        await cluster.settled()
        cluster.kill("b2")
        await send(cluster, "on two disks")
        cluster.kill("b0", "b1")
        await asyncio.to_thread(cluster.start, "b2")

        async def names_the_remedy() -> bool:
            problems = json.loads((await cluster_command(cluster, "status", "--json")).stdout)[
                "problems"
            ]
            return any(
                "wait for the data of b0, b1" in each and "elect all" in each for each in problems
            )

        await until("the status to name the missing brokers", names_the_remedy, 60)
        assert (await cluster_command(cluster, "elect", "all")).returncode == 2
        assert (
            "no broker with the name b0 is running"
            in (await cluster_command(cluster, "elect", "all", "b0", "--lose-data")).stderr
        )
        for name in ("b0", "b1"):
            cluster.wipe(name)
        await asyncio.to_thread(cluster.start, "b0", "b1")

        async def have_all_reported() -> bool:
            return all(
                slot.lost_disk and len(slot.reports) == 3 for slot in (await cluster.view()).slots
            )

        await until("the reports", have_all_reported, 60)
        done = await cluster_command(cluster, "elect", "all", "--lose-data")
        assert (done.returncode, done.stdout) == (
            0,
            f"{SLOTS} slots have a new leader: b2 leads {SLOTS}\n",
        ), done.stderr
        await cluster.settled()
        await check_texts(cluster, "on three disks")
        assert (
            await cluster_command(cluster, "elect", "all", "--lose-data")
        ).stdout == "all slots have a leader\n"
