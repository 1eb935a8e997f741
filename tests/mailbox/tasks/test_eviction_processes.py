"""A default agent works on far beyond the size of its mailbox, with a real server and a real disk."""

import asyncio
import os
from typing import Any

import pytest

import mq9
from mq9.common.config.limits import MAILBOX_BYTES_MAX

pytestmark = pytest.mark.anyio
CALLERS = 32


async def read(_page: int) -> str:
    return os.urandom(25_000).hex()


async def research(number: int, task: mq9.RunningTask) -> int:
    for page in range(2):
        await task.step("read", read, page)
    return -number


async def complete(url: str, numbers: range) -> list[str]:
    """Tasks with 100 KB of steps each. Returns their ids."""
    waiting, ids = iter(numbers), []

    async def call() -> None:
        for number in waiting:
            task = await client.submit("researcher", number, msg_id=f"topic-{number}")
            assert await task.result() == -number
            ids.append(task.id)

    async with (
        mq9.connect(url) as client,
        client.agent("researcher") as me,
        me.work(research, concurrency=CALLERS),
    ):
        await asyncio.gather(*(call() for _ in range(CALLERS)))
    return ids


@pytest.mark.slow
async def test_agent_outlasts_its_mailbox_and_a_crash(start_server: Any) -> None:
    server = start_server(max_mailbox_bytes=8 << 20)
    first = await complete(server.url, range(200))
    server.kill()
    server.start()
    assert set(await complete(server.url, range(400))) > set(first), (
        "a repeated submit gets its task and its result"
    )


@pytest.mark.long
async def test_default_agent_completes_100_000_tasks_on_a_bounded_disk(start_server: Any) -> None:
    server, sizes = start_server(), []
    for first in range(0, 100_000, 20_000):
        await complete(server.url, range(first, first + 20_000))
        sizes.append(sum(each.stat().st_blocks * 512 for each in server.data_dir.rglob("*")))
    print("MiB on disk after each 20,000 tasks:", [each >> 20 for each in sizes])  # noqa: T201
    assert max(sizes) < 2 * MAILBOX_BYTES_MAX
