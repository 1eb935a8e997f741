"""Real brokers that all crash: the replicas compare their logs, and an operator decides only if the newest data is gone."""

from __future__ import annotations

import asyncio
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import mq9
from broker_node.storage.layout import slot_of
from tests.cluster.processes import Cluster
from tests.meta.cluster import until
from tests.support.server import environment

pytestmark = [pytest.mark.slow, pytest.mark.anyio, pytest.mark.timeout(300)]

SLOTS = 6
# one in each slot
BOXES = list(
    {slot_of(f"box{number}".encode(), SLOTS): f"box{number}" for number in range(100)}.values()
)


def new_cluster(directory: Path) -> Cluster:
    return Cluster(directory, metas=1, meta_settings={"slots": SLOTS})


async def send(cluster: Cluster, text: str, *, create: bool = False) -> None:
    async with mq9.connect([broker.url for broker in cluster.running], timeout_s=60) as client:
        for box in BOXES:
            if create:
                await client.mailbox_create(box)
            await client.send(box, text)


async def check_texts(cluster: Cluster, *texts: str) -> None:
    async with mq9.connect([broker.url for broker in cluster.running], timeout_s=60) as client:
        for box in BOXES:
            assert tuple(message.text for message in await client.query(box)) == texts


async def command(cluster: Cluster, *words: str) -> subprocess.CompletedProcess[str]:
    values = cluster.brokers["b0"].values
    variables = environment(
        {
            name: value
            for name, value in values.items()
            if name == "meta" or name.startswith("cluster_")
        }
    )
    run = [sys.executable, "-m", "mq9.cli", "cluster", *words, "--timeout", "60"]
    return await asyncio.to_thread(
        subprocess.run, run, env=variables, capture_output=True, text=True
    )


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
            problems = json.loads((await command(cluster, "status", "--json")).stdout)["problems"]
            return any(
                "wait for the data of b0, b1" in each and "elect all" in each for each in problems
            )

        await until("the status to name the missing brokers", names_the_remedy, 60)
        assert (await command(cluster, "elect", "all")).returncode == 2
        assert (
            "no broker with the name b0 is running"
            in (await command(cluster, "elect", "all", "b0", "--lose-data")).stderr
        )
        for name in ("b0", "b1"):
            cluster.wipe(name)
        await asyncio.to_thread(cluster.start, "b0", "b1")

        async def have_all_reported() -> bool:
            return all(
                slot.lost_disk and len(slot.reports) == 3 for slot in (await cluster.view()).slots
            )

        await until("the reports", have_all_reported, 60)
        done = await command(cluster, "elect", "all", "--lose-data")
        assert (done.returncode, done.stdout) == (
            0,
            f"{SLOTS} slots have a new leader: b2 leads {SLOTS}\n",
        ), done.stderr
        await cluster.settled()
        await check_texts(cluster, "on three disks")
        assert (
            await command(cluster, "elect", "all", "--lose-data")
        ).stdout == "all slots have a leader\n"
