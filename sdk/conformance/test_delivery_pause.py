"""A worker that is running when its mailbox is paused."""

import asyncio
from typing import Any

import pytest

from sdk.conformance.stepping import new_box, run_step, until

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

WARM_UP_TASKS = 30  # A worker prefetches only after it has seen that its tasks are fast.


@pytest.mark.parametrize("kind", ["sleep", "signal"])
async def test_short_wait_suspends(client: Any, kind: str) -> None:
    """J4: the task continues after the pause, with its step and its signal, in the same attempt."""

    async def wait(run: Any) -> Any:
        return await (run.sleep("rest", 0.01) if kind == "sleep" else run.wait_for("next"))

    box = await new_box(client, max_deliver=1)
    task, worker = await client.submit(box, "go"), await client.work(box)
    run = await worker.event("run")
    await run_step(run, "pay", "paid")
    await task.signal("next", "value")
    await client.mailbox_pause(box)
    await wait(run)
    await until(task, waiting_code="delivery_paused")

    await client.mailbox_resume(box)
    run = await worker.event("run")
    await run.finish([await run.step("pay"), await wait(run)])
    assert await task.result() == ["paid", "value" if kind == "signal" else None]


async def test_prefetched_tasks_go_back(client: Any) -> None:
    """J5: they use no attempt, and each runs once after the pause."""
    box = await new_box(client, max_deliver=1)
    numbers = list(range(WARM_UP_TASKS + 15))
    tasks = [await client.submit(box, number) for number in numbers]
    worker = await client.work(box, concurrency=1)
    started: list[int] = []

    async def finish_all() -> None:
        for _ in tasks:
            run = await worker.event("run")
            started.append(run.value)
            if len(started) == WARM_UP_TASKS:
                await client.mailbox_pause(box)
            await run.finish("done")

    async def is_at_rest(task: Any) -> bool:
        status = await task.status()
        return bool(status.has_ended or status.waiting_code == "delivery_paused")

    async with asyncio.TaskGroup() as group:
        group.create_task(finish_all())
        await tasks[WARM_UP_TASKS - 1].result()
        for task in tasks:
            while not await is_at_rest(task):
                continue
        # One reply can be on its way. Its first task starts, and the others go back.
        assert len(started) <= WARM_UP_TASKS + 1
        await client.mailbox_resume(box)
    assert {await task.result() for task in tasks} == {"done"}
    assert sorted(started) == numbers
