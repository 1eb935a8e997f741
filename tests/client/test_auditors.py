"""A function in a consumer group of its own sees an agent's tasks, and never takes one."""

import asyncio

import pytest

import mq9

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


async def test_auditor_that_starts_before_the_agent_takes_no_task(client: mq9.Client) -> None:
    audited: asyncio.Queue[str] = asyncio.Queue()

    async def audit(order: str) -> None:
        audited.put_nowait(order)

    async def refund(order: str) -> str:
        return f"refunded {order}"

    async with (
        asyncio.timeout(20),
        client.agent("audited.refunds") as me,
        client.work(me.address, audit, group_name="auditors"),
    ):
        task = await client.submit(me.address, "order 7")
        await client.send(me.address, "note")
        assert await audited.get() == "note"  # The group has passed the task.
        async with me.work(refund, group_name="refunders"):
            assert await task.result() == "refunded order 7"
        assert await audited.get() == "order 7"


async def test_consumer_beside_the_agent_takes_no_task(client: mq9.Client) -> None:
    async def refund(order: str) -> str:
        return f"refunded {order}"

    async with asyncio.timeout(20), client.agent("shared.refunds") as me:
        async with me.work(refund):
            await (await client.submit(me.address, "order 6")).result()
        task = await client.submit(me.address, "order 7")
        await client.send(me.address, "note")
        async with client.consume(me.address) as consumer:
            messages = aiter(consumer)
            assert (await anext(messages)).text == "note"
            waiting = asyncio.ensure_future(anext(messages))  # It is first in the line.
            async with me.work(refund):
                assert await task.result() == "refunded order 7"
                for order in ("order 8", "order 9"):
                    task = await client.submit(me.address, order)
                    assert await task.result() == f"refunded {order}"
            assert waiting.cancel()
