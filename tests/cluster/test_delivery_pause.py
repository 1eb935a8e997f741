"""A pause survives the loss of its leader, and holds back the consumers of all protocols."""

import asyncio
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

import mq9
from tests.cluster.processes import Cluster
from tests.protocols.speakers import SPEAKERS, Letter, Nats
from tests.support.server import HOST

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

TOKEN = "the-token-of-this-test"


@pytest.mark.timeout(600)
@pytest.mark.parametrize("count", [200, pytest.param(10_000, marks=pytest.mark.long)])
async def test_each_task_runs_once_after_a_failover(tmp_path: Path, count: int) -> None:
    runs: list[tuple[int, int]] = []

    async def record(number: int, task: mq9.RunningTask) -> None:
        runs.append((number, task.message.deliveries))

    async with Cluster(tmp_path, metas=1) as cluster:
        leader = await cluster.owner("box")
        urls = [f"nats://{HOST}:{each.port}" for each in cluster.running]
        async with mq9.connect(",".join(urls), timeout_s=60) as client:
            await client.mailbox_create("box", max_deliver=1)
            tasks = []
            for start in range(0, count, 200):
                numbers = range(start, start + 200)
                tasks += await asyncio.gather(*(client.submit("box", each) for each in numbers))
            await client.mailbox_pause("box")
            async with client.work("box", record, concurrency=100):
                assert await client.fetch("box", group_name="other", max_wait_s=1) == []
                cluster.kill(leader)
                assert await client.fetch("box", group_name="other", max_wait_s=1) == []
                assert (await tasks[0].status()).waiting_code == "delivery_paused"
                assert runs == []
                await client.mailbox_resume("box")
                for start in range(0, count, 200):
                    batch = tasks[start : start + 200]
                    await asyncio.gather(*(each.result(timeout_s=60) for each in batch))
    assert sorted(runs) == [(number, 1) for number in range(count)]


async def test_consumers_of_other_protocols_wait(tmp_path: Path) -> None:
    settings = {f"{name}_port": 0 for name in SPEAKERS}
    async with Cluster(tmp_path, metas=1, token=TOKEN, **settings) as cluster:
        broker = cluster.running[0]
        ports = {name: int(str(broker.values[f"{name}_port"])) for name in SPEAKERS}
        await asyncio.to_thread(_check_consumers, Nats(broker.port, TOKEN), ports)


def _check_consumers(operator: Nats, ports: dict[str, int]) -> None:
    """Each protocol has a mailbox with its name."""
    readers = {name: kind(ports[name], TOKEN) for name, kind in SPEAKERS.items()}
    for box in readers:
        operator.call("mailbox_create", box)
        operator.call("mailbox_pause", box)
        operator.write(box, Letter(b"work", {"origin": "test"}))
    http = readers.pop("http")  # Its request does not stay open.
    with ThreadPoolExecutor(len(readers)) as threads:
        reads = [threads.submit(reader.read, box, 1) for box, reader in readers.items()]
        early = [*http.read("http", 1), *wait(reads, timeout=3).done]
        for box in SPEAKERS:
            operator.call("mailbox_resume", box)
        found = [http.read("http", 1), *(each.result() for each in reads)]
    assert early == []
    assert [letter.payload for [letter] in found] == [b"work"] * len(SPEAKERS)
