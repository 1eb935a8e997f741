"""Brings finished tasks under pressure, with the Python client."""

from collections.abc import Awaitable, Callable
from typing import Final

import mq9

MAILBOX_BYTES: Final = 1024 * 1024  # `max_mailbox_bytes` of the servers
PIECE: Final = "x" * 50_000


async def work(value: str, task: mq9.RunningTask) -> str:
    """Stores a large step, and live output."""
    await task.step("think", lambda: PIECE)
    task.emit("thinking")
    return value


async def state_of(client: mq9.Client, task: mq9.Task) -> str:
    """`whole`, `trimmed` or `evicted`. This does not count as a read of the result."""
    address, _, name = task.id.rpartition("/")
    try:
        reply = await client.command(
            "TASK.GET", address, name.partition(".")[0], fields={"why": True}
        )
    except mq9.NotFound as failure:
        if failure.code != "TASK_EVICTED":
            raise
        return "evicted"
    return "trimmed" if reply.get("trimmed") else "whole"


async def press_until(
    client: mq9.Client, task: mq9.Task, state: str, press: Callable[[], Awaitable[object]]
) -> None:
    """Repeat `press`, which stores about one PIECE."""
    for _ in range(5 * MAILBOX_BYTES // len(PIECE)):
        if await state_of(client, task) == state:
            return
        await press()
    raise AssertionError(f"the task is not {state}")


async def old_task(client: mq9.Client, state: str) -> mq9.Task:
    """A task with the result "old" in a new mailbox, `trimmed` or `evicted` because of later ones."""
    box = await client.mailbox_create(state, exist_ok=True)

    async def run(value: str) -> mq9.Task:
        task = await client.submit(box, value)
        await task.result()
        return task

    async with client.work(box, work):
        task = await run("old")
        await press_until(client, task, state, lambda: run(PIECE if state == "evicted" else "new"))
    return task
