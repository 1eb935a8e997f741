"""What a task waits for behind `asyncio.shield`."""

import asyncio

import pytest

from mq9.client.inspection.stacks import Survey


@pytest.mark.anyio
async def test_shield_of_another_task_hides_only_its_inner_task():
    released, is_waiting = asyncio.Event(), asyncio.Event()
    shielded = asyncio.shield(released.wait())

    async def wait():
        is_waiting.set()
        await shielded

    waiter = asyncio.create_task(wait())
    await is_waiting.wait()
    survey = Survey()
    survey.add_tasks([waiter])
    released.set()
    await waiter
    assert (survey.has_join, survey.is_queued, survey.is_busy) == (True, True, False)
