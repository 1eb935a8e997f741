"""`MemoryServer.elapse` lets time pass for a task, however late the task begins to wait."""

import asyncio
from datetime import timedelta

import pytest

import mq9
from mq9.testing.server import MemoryServer

DAY = timedelta(days=1)


@pytest.fixture
def mq9_server():
    with MemoryServer() as server:
        yield server


@pytest.mark.anyio
async def test_time_passes_through_the_waits_of_a_tree(mq9_server):
    days, may_begin = [], asyncio.Event()

    async def child(_, task):
        await task.sleep("night", DAY)

    async def parent(_, task):
        await may_begin.wait()
        await task.call("child", "", name="child")
        await task.step("note", days.append, 1)
        await task.ask("Go on?", timeout_s=DAY, default=True)
        await task.step("note", days.append, 2)
        return await task.wait_for("paid", timeout_s=DAY, default="unpaid")

    async with mq9.connect(mq9_server.url) as client:
        for address, function in (("parent", parent), ("child", child)):
            client.work(await client.mailbox_create(address), function).start()
        task = await client.submit("parent", "")
        passing = asyncio.create_task(mq9_server.elapse(task, 2.5 * DAY))
        assert (await task.status()).state in ("submitted", "working")
        may_begin.set()
        await passing
        assert (days, (await task.status()).waiting_code) == ([1, 2], "signal")
        await mq9_server.elapse(task, DAY / 2)
        assert (await task.status()).result == "unpaid"
        assert {attempt.outcome for attempt in await task.attempts()} <= {
            "waiting",
            "input-required",
            "completed",
        }


def test_task_without_a_worker_is_an_error(mq9_server):
    with mq9.connect_sync(mq9_server.url) as client:
        jobs = client.mailbox_create("jobs")
        mq9_server.elapse_sync(client.submit(jobs, "", delay_s=DAY), DAY / 2)
        task = client.submit(jobs, "")
        with pytest.raises(
            TimeoutError,
            match=r"does not wait after 0\.05 s: a task of jobs is submitted; .*worker",
        ):
            mq9_server.elapse_sync(task, DAY, timeout_s=0.05)
