"""No task stays half done: not for a question, an upgrade, or a worker that drains."""

import asyncio
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import mq9
from mq9.client.durable.draining import expected_s
from mq9.client.runs.history import digest, input_json
from mq9.testing.server import MemoryServer
from sdk.conformance.stepping import clocked, until

pytestmark = [pytest.mark.anyio, pytest.mark.slow]
__all__ = ["clocked"]  # a fixture


@pytest.fixture
async def client(clocked: MemoryServer) -> AsyncIterator[mq9.Client]:
    async with mq9.connect(clocked.url) as client:
        for name in ("box", "expert"):
            await client.mailbox_create(name, retry_delay_s=[0])
        yield client


async def without_names(_: str, task: mq9.RunningTask) -> Any:
    replies: asyncio.Queue[Any] = asyncio.Queue()

    async def deliver(reply: Any) -> None:
        replies.put_nowait(await reply)

    calls = (task.ask("Which?"), task.call("expert", "Which?"))
    branches = [asyncio.create_task(deliver(each)) for each in calls]
    reply = await replies.get()
    for branch in branches:
        branch.cancel()
    return reply


def in_threads(_: str, task: mq9.SyncRunningTask) -> Any:
    pool = ThreadPoolExecutor(2)
    both = [
        pool.submit(task.ask, "Which?", name="person"),
        pool.submit(task.call, "expert", "Which?", name="agent"),
    ]
    pool.shutdown(wait=False)
    return both[task.first("first", both)].result()


@pytest.mark.parametrize("function", [without_names, in_threads])
async def test_subtask_wins_against_a_question(client: mq9.Client, function: Any) -> None:
    async with client.work("box", function):
        task = await client.submit("box", "go")
        await until(task, state="input-required")
        async with client.work("expert", lambda _: "the blue one"):
            assert await task.result(timeout_s=30) == "the blue one"


async def test_approval_of_release_0_6_is_not_asked_again(client: mq9.Client) -> None:
    key = f"{digest('', input_json(['Refund?']))}.0"
    row = {"kind": "answer", "name": "approval", "key": key, "place": 1, "ref": 7}

    async def function(_: str, task: mq9.RunningTask) -> str:
        if task.message.attempt == 1:  # it leaves the row of that release, which has no verdict
            await task.update(steps=[row | {"value": {"result": "LGTM"}}])
            raise RuntimeError("upgrade")
        return "refunded" if await task.ask("Refund?", name="approval") else "declined"

    async with client.work("box", function):
        assert await (await client.submit("box", "go")).result(timeout_s=30) == "refunded"


@pytest.mark.parametrize("has_time", [True, False])
async def test_draining_thread_continues_while_it_has_time(
    client: mq9.Client, has_time: bool
) -> None:
    has_begun, may_end, turns = threading.Event(), threading.Event(), []

    def think(turn: int) -> None:
        turns.append(turn)
        has_begun.set()
        may_end.wait(30)

    def function(_: str, task: mq9.SyncRunningTask) -> None:
        for turn in range(3):
            task.step("think", think, turn)

    async with client.work("box", function) as worker:
        task = await client.submit("box", "go")
        await asyncio.to_thread(has_begun.wait, 30)
        worker.expect_stop(600 if has_time else 0)
        worker.stop_fetching()
        may_end.set()
    assert turns == ([0, 1, 2] if has_time else [0])
    async with client.work("box", function):
        await task.result()
    assert (turns, (await task.status()).failed_attempts) == ([0, 1, 2], 0)


def test_short_step_can_follow_a_long_one() -> None:
    assert [expected_s(name, 60, "think") for name in ("think", "store")] == [60, 10]
