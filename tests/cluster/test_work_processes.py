"""Task groups, fair keys, live output, delays and schedules together, while the leader of their mailbox is killed."""

import asyncio
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any, Final

import pytest

import mq9
from tests.cluster.load import pause
from tests.cluster.processes import Cluster

pytestmark = [pytest.mark.anyio, pytest.mark.long, pytest.mark.timeout(300)]

KEYS: Final = ("anna", "ben", "carla")
TASKS: Final = 60  # of each key


async def kill_leaders(cluster: Cluster, box: str, group: mq9.TaskGroup) -> int:
    """Kill the leader twice while the tasks of the group end. Returns how many have ended."""
    ended = 0
    async for _ in group.as_completed():
        ended += 1
        if ended in (TASKS // 6, TASKS // 2):
            name = await cluster.owner(box)
            cluster.kill(name)
            await asyncio.to_thread(cluster.start, name)
    return ended


async def test_work_survives_killed_leaders(tmp_path: Path) -> None:
    started: dict[str, list[int]] = defaultdict(list)
    running: Counter[str] = Counter()
    highest = 0

    async def work(job: dict[str, Any], task: mq9.RunningTask) -> int:
        nonlocal highest
        running[job["key"]] += 1
        try:
            highest = max(highest, running[job["key"]])
            started[job["key"]].append(job["number"])
            task.emit(f"part of {job['number']}")
            await pause(0.05)
        finally:
            running[job["key"]] -= 1
        return 2 * int(job["number"])

    async with Cluster(tmp_path) as cluster:
        urls = [broker.url for broker in cluster.brokers.values()]
        async with (
            mq9.connect(urls, timeout_s=60) as caller,
            mq9.connect(urls[::-1], timeout_s=60) as worker,
        ):
            box = await caller.mailbox_create("work", key_limit=1)
            await caller.schedule(box, "@yearly", "never")
            later = await caller.submit(box, {"key": "later", "number": 7}, delay_s=3600)
            jobs = {
                key: [{"key": key, "number": number} for number in range(TASKS)] for key in KEYS
            }
            groups = [
                await caller.submit_many(box, jobs[key], fair_key=key, msg_id=key) for key in KEYS
            ]
            async with worker.work(box, work, concurrency=8):
                ended = await kill_leaders(cluster, box, groups[0])
                results = await asyncio.gather(*[group.results() for group in groups])
                await later.move(delay_s=0)
                assert [part.text async for part in later.stream()] == ["part of 7", ""]
            assert results == [[2 * number for number in range(TASKS)]] * len(KEYS)
            assert (ended, highest) == (TASKS, 1)
            assert all(started[key] == sorted(started[key]) for key in KEYS)
            assert (
                await caller.submit_many(box, jobs["anna"], fair_key="anna", msg_id="anna")
            ).id == groups[0].id
            assert [schedule.cron for schedule in await caller.schedule_list(box)] == ["@yearly"]
