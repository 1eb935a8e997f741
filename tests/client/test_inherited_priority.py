"""The client's option `inherit_priority` reaches the subtasks."""

import pytest

import mq9

pytestmark = pytest.mark.anyio


async def test_children_inherit_unless_they_choose(client: mq9.Client, box: str) -> None:
    children = await client.mailbox_create(ttl_s=600)

    async def parent(_: str, task: mq9.RunningTask) -> list[str]:
        await task.submit(children, "inherits")
        await task.submit(children, "chooses", priority="normal")
        await task.submit(children, "declines", inherit_priority=False)
        return [str(each.priority) for each in await client.query(children)]

    async with client.work(box, parent):
        task = await client.submit(box, "job", priority="critical", inherit_priority=True)
        assert await task.result(timeout_s=60) == ["critical", "normal", "normal"]
