"""A cluster with much data gets a broker, loses a disk and drains a broker, while a client sends. Each step prints its cost.

MQ9_LARGE_MESSAGES=20000 pytest -s -m long tests/cluster/test_large_cluster.py    # smaller than the default of 2 GB
"""

import asyncio
import os
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

import mq9
from meta_service.api.v1 import meta_pb2 as meta
from tests.cluster.load import pause
from tests.cluster.processes import Cluster
from tests.meta.cluster import until

pytestmark = [pytest.mark.long, pytest.mark.anyio, pytest.mark.timeout(4 * 3600)]

MESSAGES = int(os.environ.get("MQ9_LARGE_MESSAGES", "1000000"))
PAYLOAD_BYTES = 2200
BOXES = [f"box{number}" for number in range(100)]
STEP_S = 3600
ASK_S = 0.5  # frequent questions would take processor time from the cluster


class Steps:
    """`sent` has the confirmed messages of each mailbox."""

    def __init__(self, cluster: Cluster, client: mq9.Client) -> None:
        self.cluster = cluster
        self.client = client
        self.sent: Counter[str] = Counter()

    async def send(self, box: str) -> float:
        """Returns how long the client has waited."""
        began_s = time.monotonic()
        await self.client.send(box, os.urandom(PAYLOAD_BYTES))
        self.sent[box] += 1
        return time.monotonic() - began_s

    async def copied(self) -> Counter[str]:
        """By process, because a restarted broker counts from zero."""
        pages = filter(None, [await self.cluster.varz(name) for name in self.cluster.names])
        return Counter({page["server_id"]: page["cluster"]["copied_bytes"] for page in pages})

    async def view(self) -> meta.Delta:
        """The copies can make the machine so busy that the meta service needs seconds."""
        await pause(ASK_S)
        async with self.cluster.client(STEP_S) as client:
            return await client.view()

    async def is_at_rest(self) -> bool:
        view = await self.view()
        async with self.cluster.client() as client:
            jobs = (await client.status(client.leader, timeout_s=STEP_S)).jobs
        return not jobs and all(
            slot.primary and len(slot.isr) == len(slot.replicas) == 3 for slot in view.slots
        )

    async def measure(self, name: str, step: Callable[[], Awaitable[object]]) -> None:
        before, began_s, longest_s = await self.copied(), time.monotonic(), 0.0

        async def run() -> None:
            await step()
            await until(f"the end of the {name}", self.is_at_rest, STEP_S)

        running = asyncio.create_task(run())
        while not running.done():
            longest_s = max(longest_s, *await asyncio.gather(*map(self.send, BOXES[::10])))
            await asyncio.wait([running], timeout=0.05)
        await running
        megabytes = (await self.copied() - before).total() / 1e6
        print(  # noqa: T201  # the result
            f"{name}: {time.monotonic() - began_s:.0f} s, {megabytes:.0f} MB in snapshots, longest wait {longest_s:.1f} s"
        )

    async def holds(self, name: str) -> int:
        return sum(name in slot.replicas and name in slot.isr for slot in (await self.view()).slots)

    async def join(self) -> None:
        async def has_share() -> bool:
            return await self.holds("b3") >= self.cluster.slots // 2

        self.cluster.add("b3")
        await asyncio.to_thread(self.cluster.start, "b3")
        await until("b3 to get its share", has_share, STEP_S)

    async def lose_disk(self) -> None:
        async def is_fenced() -> bool:
            return any(
                broker.id == "b1" and broker.state == meta.FENCED
                for broker in (await self.view()).brokers
            )

        self.cluster.kill("b1")
        self.cluster.wipe("b1")
        await until("the end of the session", is_fenced, 60)
        await asyncio.to_thread(self.cluster.start, "b1")

    async def drain(self) -> None:
        async def is_empty() -> bool:
            return not await self.holds("b2")

        async with self.cluster.client(STEP_S) as client:
            await client.admin(meta.AdminRequest(drain=meta.Drain(node="b2")))
        await until("b2 to give all slots away", is_empty, STEP_S)


async def test_join_lost_disk_and_drain_keep_all_messages(tmp_path: Path) -> None:
    async with (
        Cluster(tmp_path, metas=1, meta_settings={"slots": 256}) as cluster,
        mq9.connect(cluster.brokers["b0"].url, timeout_s=120) as client,
    ):
        steps = Steps(cluster, client)
        await asyncio.gather(*map(client.mailbox_create, BOXES))
        for _ in range(MESSAGES // (5 * len(BOXES))):
            await asyncio.gather(*map(steps.send, 5 * BOXES))
        await steps.measure("join", steps.join)
        await steps.measure("lost disk", steps.lose_disk)
        await steps.measure("drain", steps.drain)
        assert {box: (await client.mailbox_info(box)).messages for box in BOXES} == steps.sent
