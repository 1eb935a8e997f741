"""Each time runs once while real brokers are killed, and after a single broker has become several workers."""

import asyncio
from pathlib import Path
from typing import Final

import pytest

import mq9
from tests.cli.conftest import Cli
from tests.cli.sample_data import running
from tests.cluster.processes import Cluster
from tests.conftest import MakeServer
from tests.meta.cluster import until

pytestmark = [pytest.mark.anyio, pytest.mark.timeout(300)]

BOXES: Final = [f"box{number}" for number in range(8)]
WAIT_S: Final = 120  # only a failing test reaches it


async def set_schedules(url: str) -> dict[str, int]:
    """Returns the first time of each mailbox."""
    async with mq9.connect(url) as client:
        for box in BOXES:
            await client.mailbox_create(box)
        return {box: (await client.schedule(box, 1, "tick", missed="all")).next_ms for box in BOXES}


async def check_after_next_runs(url: str, first_ms: dict[str, int]) -> None:
    """Wait until each schedule has run again. Then each mailbox has each of its times once, in their order."""
    async with mq9.connect(url, timeout_s=WAIT_S) as client:

        async def runs() -> list[int]:
            return [(await client.schedule_list(box))[0].runs for box in BOXES]

        async def has_run() -> bool:
            return all(now > earlier for now, earlier in zip(await runs(), before, strict=True))

        before = await runs()
        await until("the next runs", has_run, WAIT_S)
        for box, earlier in zip(BOXES, before, strict=True):
            due_ms = [int(each.headers["mq9-due"]) for each in await client.query(box, limit=1000)]
            assert due_ms == [
                first_ms[box] + 1000 * number for number in range(max(len(due_ms), earlier + 1))
            ]


@pytest.mark.slow
async def test_broker_is_killed(start_server: MakeServer) -> None:
    server = start_server()
    first_ms = await set_schedules(server.url)
    await check_after_next_runs(server.url, first_ms)
    server.kill()
    await asyncio.to_thread(server.start)
    await check_after_next_runs(server.url, first_ms)


@pytest.mark.long
async def test_leaders_are_killed(tmp_path: Path) -> None:
    async with Cluster(tmp_path, metas=1) as cluster:
        await cluster.settled()
        first_ms = await set_schedules(cluster.running[0].url)
        for box in BOXES[:3]:
            leader = await cluster.owner(box)
            await asyncio.to_thread(cluster.kill, leader)
            await check_after_next_runs(cluster.running[0].url, first_ms)
            await asyncio.to_thread(cluster.start, leader)
            await cluster.settled()
        await check_after_next_runs(cluster.running[0].url, first_ms)


@pytest.mark.long
async def test_verify_and_conversion_to_workers(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with running(data) as server:
        first_ms = await set_schedules(server.url)
        await check_after_next_runs(server.url, first_ms)
    Cli(None).ok("verify", str(data))
    with running(data, "--workers", "2") as server:
        await check_after_next_runs(server.url, first_ms)
