"""A worker that drains hands its task over between two steps, or else finishes it."""

import asyncio
from typing import Any

import pytest

import mq9
from mq9.testing.server import MemoryServer
from sdk.conformance.driver import DEADLINE_S, Driver
from sdk.conformance.stepping import begin_step, client, clocked, model, new_box, run_step

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]
__all__ = ["client", "clocked"]  # fixtures


async def drain_during_a_step(run: Any, drain: Any, result: str) -> asyncio.Future[Any]:
    """Begin to drain while the step `first` runs, and let this step end. Returns the draining."""
    call, attempt = await begin_step(run, "first")
    draining: asyncio.Future[Any] = asyncio.ensure_future(drain)
    assert not (await asyncio.wait([draining], timeout=0.3))[0]
    await attempt.finish(result)
    await call
    return draining


async def until_successor(clocked: MemoryServer, task_id: str) -> None:
    """Wait until the broker knows another worker for this task."""
    address, _, name = task_id.rpartition("/")
    async with asyncio.timeout(DEADLINE_S), mq9.connect(clocked.url) as observer:
        while True:
            fields = {"limit": 0, "queue": True}
            if (await observer.command("TASK.GET", address, name, fields=fields))["successor"]:
                return


async def test_drain_hands_over_between_steps(clocked: MemoryServer, client: Any) -> None:
    """S36: the running step is stored. The successor begins the next one, without an attempt."""
    box, text = await new_box(client, max_deliver=1), model()
    task, old = await client.submit(box, "go"), await client.work(box)
    run = await old.event("run")
    new = await client.work(box)
    await until_successor(clocked, f"{box}/{task.id.rpartition('/')[2]}")
    draining = await drain_during_a_step(run, old.drain(), text)
    await asyncio.gather(run.step("second"), draining)

    run = await new.event("run")
    await run.finish([await run.step("first"), await run_step(run, "second", 2)])
    assert await task.result() == [text, 2]


async def test_drain_without_a_successor_finishes(client: Any) -> None:
    """S36: a worker of another group is no successor."""
    box, text = await new_box(client), model()
    task, worker = await client.submit(box, "go"), await client.work(box)
    run = await worker.event("run")
    await client.work(box, group_name="observers", deliver="latest")
    draining = await drain_during_a_step(run, worker.drain(), text)
    await run.finish([await run_step(run, "second", 2), await run_step(run, "third", 3)])
    await draining
    assert (await task.result(), (await task.status()).attempt) == ([2, 3], 1)


async def test_drain_begins_no_step_without_time(
    clocked: MemoryServer, sdk: Driver, client: Any
) -> None:
    """S36: the first step takes more than half of the time, so the second one would not end."""
    box, old = await new_box(client, max_deliver=1), await sdk.connect(clocked.url)
    task = await client.submit(box, "go")
    run = await (await old.work(box)).event("run")
    call, attempt = await begin_step(run, "first")
    await asyncio.wait([call], timeout=3)
    draining = asyncio.ensure_future(old.drain(timeout_s=4))
    await asyncio.wait([draining], timeout=0.3)
    await attempt.finish(1)
    await call
    await asyncio.gather(run.step("second"), draining)
    assert [each.name for each in await task.steps() if each.kind == "step"] == ["first"]

    run = await (await client.work(box)).event("run")
    await run.finish([await run.step("first"), await run_step(run, "second", 2)])
    assert await task.result() == [1, 2]
