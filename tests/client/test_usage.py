"""Steps count their calls of models, and the broker adds them up for a tree of tasks."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

import mq9
from mq9.testing import simulate
from mq9.testing.server import MemoryServer

pytestmark = pytest.mark.anyio


@pytest.fixture
async def client() -> AsyncIterator[mq9.Client]:
    with MemoryServer() as server:
        async with mq9.connect(server.url) as connected:
            await connected.mailbox_create("box", max_deliver=1)
            yield connected


def think(tokens: Any = 10) -> None:
    mq9.current_task().count_model_call("small", input_tokens=tokens, output_tokens=1)


async def test_task_has_the_sum_of_its_tree(client: mq9.Client) -> None:
    async def branch(depth: int, task: mq9.RunningTask) -> None:
        await task.step("think", think)
        await asyncio.gather(
            *(task.call("box", depth - 1, name=side) for side in ("left", "right") if depth)
        )

    async with client.work("box", branch):
        task = await client.submit("box", 2)
        await task.result()
    assert (await task.status()).usage == mq9.Usage(7, 70, 7)
    assert [node.usage for node in await task.tree()] == [mq9.Usage(1, 10, 1)] * 7


async def test_retry_keeps_the_usage_of_dropped_steps(client: mq9.Client) -> None:
    failures = [mq9.TaskFailed("bad draft")]

    async def write(_: str, task: mq9.RunningTask) -> None:
        await task.step("think", think)
        if failures:
            raise failures.pop()

    async with client.work("box", write):
        task = await client.submit("box", "tea")
        with pytest.raises(mq9.TaskFailed):
            await task.result()
        await task.retry(from_step="think")
        await task.result()
    assert (await task.status()).usage == mq9.Usage(2, 20, 2)
    assert [(step.model, step.usage) for step in await task.steps()] == [
        ("small", mq9.Usage(1, 10, 1))
    ]


@pytest.mark.parametrize("tokens", [-1, 1.5, "10", None, 1 << 32])
async def test_wrong_number_of_tokens_fails_the_task(tokens: Any) -> None:
    async def write(_: str, task: mq9.RunningTask) -> None:
        await task.step("think", think, tokens)

    assert "a number of tokens is not valid" in (await simulate(write, "tea")).reason


async def test_count_outside_a_step_is_refused() -> None:
    async def write(_: str) -> None:
        think()

    assert "inside the step" in (await simulate(write, "tea")).reason
