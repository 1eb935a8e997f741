"""A worker that is running when its mailbox is paused."""

import asyncio

import pytest

import mq9
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


async def at_rest(task: mq9.Task) -> None:
    """Wait until the pause holds the task back, or it has ended."""
    async for _ in task.events():
        if (await task.status()).waiting_code == "delivery_paused":
            return


@pytest.mark.parametrize("cached_runs", [0, 1])
@pytest.mark.parametrize("kind", ["sleep", "signal"])
async def test_loop_suspends_at_its_next_wait(
    server: ServerProcess, kind: str, cached_runs: int
) -> None:
    rounds: list[int] = []

    async def pay(number: int) -> None:
        rounds.append(number)
        if number == 1:
            await client.command("MAILBOX.PAUSE", box, fields={})

    async def loop(_: str, task: mq9.RunningTask) -> None:
        for number in range(4):
            await task.step("pay", pay, number)
            if kind == "sleep":
                await task.sleep("rest", 0.01)
            else:
                assert await task.wait_for("next") == number

    async with mq9.connect(server.url) as client:
        client.cached_runs, client.linger_s = cached_runs, 0.05
        box = await client.mailbox_create(max_deliver=1)
        task = await client.submit(box, "go")
        for number in range(4):
            await task.signal("next", number)
        async with client.work(box, loop, strict=True):
            await at_rest(task)
            assert rounds == [0, 1]
            await client.command("MAILBOX.RESUME", box, fields={})
            await task.result()
    assert rounds == [0, 1, 2, 3]


async def test_prefetched_tasks_wait_and_use_no_attempt(server: ServerProcess) -> None:
    started: list[int] = []
    is_paused = asyncio.Event()

    async def record(number: int, task: mq9.RunningTask) -> None:
        assert task.message.deliveries == 1
        started.append(number)
        if len(started) == 60:
            await client.command("MAILBOX.PAUSE", box, fields={})
            is_paused.set()

    async with mq9.connect(server.url) as client:
        box = await client.mailbox_create(max_deliver=1)
        tasks = await asyncio.gather(*(client.submit(box, each) for each in range(80)))
        async with client.work(box, record, concurrency=1):
            await is_paused.wait()
            for task in tasks:
                await at_rest(task)
            assert len(started) < 65  # A delivery can still be on its way to the worker.
            await client.command("MAILBOX.RESUME", box, fields={})
            await asyncio.gather(*(each.result() for each in tasks))
    assert sorted(started) == list(range(80))
