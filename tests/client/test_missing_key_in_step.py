"""After `on_abort`, a key that is missing inside a step fails neither the step nor its task."""

import pytest

import mq9
from mq9.errors import error

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("attempts", [None, 1])
async def test_step_waits_for_its_key(
    client: mq9.Client, box: str, attempts: int | None, is_nested: bool
) -> None:
    async def order(_: str, task: mq9.RunningTask) -> str:
        async def notify() -> str:
            if task.message.attempt == 1:
                raise error("NO_KEY", reason="the list of agents is outdated")
            return "notified"

        async def as_step() -> str:
            return await task.step(mq9.StepOptions("notify", attempts=attempts), notify)

        await task.on_abort("refund", str)
        try:
            return await (task.step("outer", as_step) if is_nested else as_step())
        finally:
            await task.step("log", str)

    async with client.work(box, order):
        task = await client.submit(box, "lamp")
        assert await task.result() == "notified"
    status = await task.status()
    assert (status.attempt, status.failed_attempts) == (2, 0)
