"""A worker that lacks a key leaves a task that has begun to another one: docs/design/encryption.md.

The translator has an old and a new key. Each mailbox permits only one failed attempt.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from typing import Any

import pytest

import mq9
from mq9.testing.server import MemoryServer
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.sealed import AGENTS, PLANNER, TRANSLATOR, VECTORS
from sdk.conformance.stepping import begin_step, clocked, run_step, until

__all__ = ["clocked"]

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

KEYS = VECTORS["keys"]
PLANNER_LINE, OLD_LINE, NEW_LINE, _ = VECTORS["agents"]
SIGNS_WITH_NEW_KEY: dict[str, Any] = {"key": f"{KEYS['new']}\n{KEYS['old']}", "agents": AGENTS}
KNOWS_ONLY_OLD_KEY = PLANNER | {"agents": f"{PLANNER_LINE}\n{OLD_LINE}"}
KNOWS_NOBODY = PLANNER | {"agents": PLANNER_LINE}


class Shop:
    """A mailbox with one task, and workers with different keys."""

    def __init__(self, sdk: Driver, server: MemoryServer, operator: mq9.Client, box: str) -> None:
        self.sdk, self.url, self.operator, self.box = sdk, server.url, operator, box
        self._server = server

    @asynccontextmanager
    async def worker(self, keys: dict[str, Any]) -> AsyncIterator[Any]:
        self._server.advance(30)  # A released task is due again.
        client = await self.sdk.connect(self.url, **keys)
        yield await client.work(self.box)
        await client.close()

    async def until_released(self, task: mq9.Task, call: Awaitable[Any] | None = None) -> None:
        """Wait until a worker has released the task for a key. `call` is that of its function."""
        pending = asyncio.ensure_future(call) if call else None
        async for event in task.events():
            assert event.state != "failed", event.reason
            if event.reason.startswith(("NOT_SEALED", "NO_KEY")):
                break
        assert pending is None or await pending is None, "the function must get no outcome"
        assert not (await task.status()).failed_attempts


@pytest.fixture
async def shop(clocked: MemoryServer, sdk: Driver) -> AsyncIterator[Shop]:
    async with mq9.connect(clocked.url) as operator:
        box = await operator.mailbox_create(ttl_s=600, max_deliver=1)
        yield Shop(sdk, clocked, operator, str(box))


async def paid(worker: Any, *, is_replay: bool = True) -> Any:
    """Return the next run, after its payment."""
    run = await worker.event("run")
    await run.on_abort("refund")
    assert await (run.step("pay") if is_replay else run_step(run, "pay", "paid")) == "paid"
    return run


async def begin(shop: Shop, keys: dict[str, Any], task: mq9.Task) -> None:
    async with shop.worker(keys) as worker:
        await (await paid(worker, is_replay=False)).wait_for("packed")
        await until(task, waiting_code="signal")


async def finish(shop: Shop, keys: dict[str, Any], task: mq9.Task) -> None:
    async with shop.worker(keys) as worker:
        run = await paid(worker)
        await run.finish(await run.wait_for("packed"))
        assert await task.result() == "shipped"
    assert len((await shop.operator.task_list(shop.box)).tasks) == 1, "there is no clean-up"


@pytest.mark.parametrize(
    "keys",
    [
        pytest.param({}, id="all"),
        pytest.param(TRANSLATOR | {"agents": NEW_LINE}, id="sender"),
        pytest.param({"key": KEYS["old"], "agents": AGENTS}, id="own"),
        pytest.param({"key": KEYS["new"], "agents": f"{PLANNER_LINE}\n{NEW_LINE}"}, id="row"),
    ],
)
async def test_key_of_the_input_or_the_journal(shop: Shop, keys: dict[str, Any]) -> None:
    """X12: the task waits, and continues without a redrive."""
    async with mq9.connect(shop.url, **PLANNER) as caller:
        task = await caller.submit(shop.box, "lamp", seal_for="translator")
        await begin(shop, TRANSLATOR, task)
        await task.signal("packed", "shipped")
        async with shop.worker(keys):
            await shop.until_released(task)
        await finish(shop, TRANSLATOR, task)


@pytest.mark.parametrize("is_forged", [False, True])
async def test_key_of_a_signal(shop: Shop, is_forged: bool) -> None:
    """X12: the wait does not ignore the signal, which holds up no valid one either."""
    sender_keys = {"key": KEYS["stranger"], "agents": AGENTS} if is_forged else SIGNS_WITH_NEW_KEY
    async with (
        mq9.connect(shop.url, **TRANSLATOR) as caller,
        mq9.connect(shop.url, **sender_keys) as sender,
    ):
        task = await caller.submit(shop.box, "lamp", seal_for="planner")
        await begin(shop, PLANNER, task)
        await sender.task(task.id).signal("packed", "stolen" if is_forged else "shipped")
        async with shop.worker(KNOWS_ONLY_OLD_KEY) as worker:
            await shop.until_released(task, (await paid(worker)).wait_for("packed"))
        if is_forged:
            await task.signal("packed", "shipped")
        await finish(shop, PLANNER, task)


async def test_key_of_an_answer(shop: Shop) -> None:
    """X12: the caller has rotated its key since the question."""
    async with (
        mq9.connect(shop.url, **TRANSLATOR) as caller,
        mq9.connect(shop.url, **SIGNS_WITH_NEW_KEY) as later,
    ):
        task = await caller.submit(shop.box, "lamp", seal_for="planner")
        async with shop.worker(KNOWS_ONLY_OLD_KEY) as worker:
            await (await worker.event("run")).ask("Colour?")
            await until(task, state="input-required")
            await later.task(task.id).answer("red")
            await shop.until_released(task)
        async with shop.worker(PLANNER) as worker:
            run = await worker.event("run")
            await run.finish(await run.ask("Colour?"))
            assert await task.result() == "red"


@pytest.mark.parametrize("keys", [KNOWS_NOBODY, KNOWS_ONLY_OLD_KEY], ids=["recipient", "result"])
async def test_key_of_a_subtask(shop: Shop, keys: dict[str, Any]) -> None:
    """X12: the function gets no error, which it could take for the failure of the subtask."""
    other = str(await shop.operator.mailbox_create(ttl_s=600))
    options = {"seal_for": "translator", "name": "ship"}
    task = await shop.operator.submit(shop.box, "lamp")
    async with mq9.connect(shop.url, **SIGNS_WITH_NEW_KEY) as carrier:
        async with shop.worker(PLANNER) as worker:
            await (await paid(worker, is_replay=False)).call(other, "lamp", **options)
            await until(task, waiting_code="children")
        async with carrier.work(other, lambda item: f"shipped {item}"), shop.worker(keys) as worker:
            await shop.until_released(task, (await paid(worker)).call(other, "lamp", **options))
    async with shop.worker(PLANNER) as worker:
        run = await paid(worker)
        await run.finish(await run.call(other, "lamp", **options))
        assert await task.result() == "shipped lamp"


async def test_key_of_a_started_subtask_without_a_clean_up(shop: Shop) -> None:
    """X12: the name is no typing error, because an earlier worker has sealed for it."""
    other = str(await shop.operator.mailbox_create(ttl_s=600))
    options = {"seal_for": "translator", "name": "ship"}
    task = await shop.operator.submit(shop.box, "lamp")
    async with shop.worker(PLANNER) as worker:
        await (await worker.event("run")).call(other, "lamp", **options)
        await until(task, waiting_code="children")
    async with (
        mq9.connect(shop.url, **TRANSLATOR) as carrier,
        carrier.work(other, lambda item: item),
        shop.worker(KNOWS_NOBODY) as worker,
    ):
        await shop.until_released(task, (await worker.event("run")).call(other, "lamp", **options))


async def test_begun_task_waits_for_the_choice_of_plain_text(shop: Shop) -> None:
    """X11: the first run stores what a client of release 0.11 stores without `plain`."""
    notes, other = [str(await shop.operator.mailbox_create(ttl_s=600)) for _ in range(2)]

    async def until_signal(worker: Any, *, is_replay: bool = True, **choice: bool) -> Any:
        run = await paid(worker, is_replay=is_replay)
        await run.send(notes, "paid", **choice)
        await run.submit(other, "lamp", name="pack", **choice)
        await run.wait_for("packed")
        return run

    async with mq9.connect(shop.url, **PLANNER) as caller:
        task = await caller.submit(shop.box, "lamp", seal_for="translator")
        async with shop.worker(TRANSLATOR) as worker:
            await until_signal(worker, is_replay=False, plain=True)
            await until(task, waiting_code="signal")
        await task.signal("packed")
        async with shop.worker(TRANSLATOR) as worker:
            run = await until_signal(worker)
            await shop.until_released(task, run.submit(other, "secret", name="ship"))
        assert "plain" in (await task.status()).reason
        assert [each.text for each in await caller.query(other)] == ["lamp"]
        async with shop.worker(TRANSLATOR) as worker:
            run = await until_signal(worker)
            await run.submit(other, "secret", name="ship", plain=True)
            await run.finish("shipped")
            assert await task.result() == "shipped"
        assert [each.text for each in await caller.query(notes)] == ["paid"]


async def test_outdated_replica_leaves_new_tasks_to_others(shop: Shop) -> None:
    """X12: the other replica is busy, so the outdated one gets the tasks first."""
    is_free = asyncio.Event()

    async def ship(item: int) -> int:
        await is_free.wait()
        return item

    async with (
        mq9.connect(shop.url, **TRANSLATOR) as caller,
        mq9.connect(shop.url, **PLANNER) as current,
        current.work(shop.box, ship, concurrency=1),
    ):
        tasks = [await caller.submit(shop.box, item, seal_for="planner") for item in range(50)]
        await until(tasks[0], state="working")
        outdated = await shop.sdk.connect(shop.url, **KNOWS_NOBODY)
        await outdated.work(shop.box)
        await shop.until_released(tasks[-1])
        is_free.set()
        assert [await task.result() for task in tasks] == list(range(50))
        for item in range(5):  # Now both replicas are idle.
            assert await (await caller.submit(shop.box, item, seal_for="planner")).result() == item


async def test_key_of_a_clean_up(shop: Shop) -> None:
    """X12: a clean-up waits in its first attempt."""
    async with mq9.connect(shop.url, **TRANSLATOR) as caller:
        task = await caller.submit(shop.box, "lamp", seal_for="planner")
        await begin(shop, PLANNER, task)
        await task.cancel()
    tasks = (await shop.operator.task_list(shop.box)).tasks
    [cleanup] = [shop.operator.task(each.id) for each in tasks if each.state != "canceled"]
    async with shop.worker(KNOWS_NOBODY):
        await shop.until_released(cleanup)


async def test_new_task_of_a_stranger_fails_again_after_a_retry(shop: Shop) -> None:
    """X12: a redrive does not make it a task that has begun."""
    async with mq9.connect(shop.url, **TRANSLATOR) as caller, shop.worker(KNOWS_NOBODY):
        task = await caller.submit(shop.box, "lamp", seal_for="planner")
        await until(task, state="failed", attempt=1)
        [listed] = (await shop.operator.task_list(shop.box)).tasks
        await shop.operator.task(listed.id).retry()
        await until(task, state="failed", attempt=2)


async def test_key_inside_a_step(shop: Shop) -> None:
    """X12: the step records no failed try, which would be its last one."""
    task = await shop.operator.submit(shop.box, "lamp")
    async with shop.worker(KNOWS_NOBODY) as worker:
        call, attempt = await begin_step(await paid(worker, is_replay=False), "notify", attempts=1)
        with pytest.raises(DriverError, match="NO_KEY"):
            await attempt.submit(shop.box, "x", seal_for="translator", msg_id="m")
        await attempt.rethrow()
        await shop.until_released(task, call)
    async with shop.worker(PLANNER) as worker:
        run = await paid(worker)
        await run.finish(await run_step(run, "notify", "sent"))
        assert await task.result() == "sent"
