"""What ends an attempt and what does not: a paused process, a cancellation, a new message with the same key."""

from typing import Any

import pytest

import mq9
from sdk.conformance.driver import Driver
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]


async def test_a_paused_worker(
    sdk: Driver, client: Any, box: str, shared_server: ServerProcess
) -> None:
    """J1: a paused process gets no further attempt, although it waits for messages. When it continues, it gets work again."""
    worker = await client.work(box, concurrency=2, ack_wait_s=2)
    async with mq9.connect(shared_server.url) as other:
        task = await other.submit(box, "first", max_deliver=2)
        await worker.event("run")
        with sdk.paused():
            async for event in task.events():
                if event.reason:
                    break
            async with other.work(box, lambda _: "of the healthy worker"):
                assert await task.result(timeout_s=20) == "of the healthy worker"
        await other.send(box, "second")
    assert (await worker.event("run")).value == "second"


async def test_a_cancellation_frees_the_fair_key(client: Any) -> None:
    """J2: the next task of a fair key does not wait for the lease of a canceled one."""
    box = (await client.mailbox_create(ttl_s=600, key_limit=1)).address
    worker = await client.work(box, ack_wait_s=600)
    first, second = [await client.submit(box, value, fair_key="a") for value in ("first", "second")]
    run = await worker.event("run")
    await first.cancel()
    await run.event("stopped")
    await (await worker.event("run")).finish("done")
    assert await second.result() == "done"


async def test_a_key_replaces_only_what_waits(client: Any) -> None:
    """J3: the function for a replaced message continues, and the next one gets the newest message of the key."""
    box = (await client.mailbox_create(ttl_s=600, key_limit=1)).address
    worker = await client.work(box, group_name="g", concurrency=2)
    await client.send(box, "one", key="k", fair_key="a")
    run = await worker.event("run")
    for value in ("two", "three"):
        await client.send(box, value, key="k", fair_key="a")
    await client.ack(box, "g", run.message.msg_id, outcome="working", fence=run.message.fence)
    await run.finish(None)
    assert (await worker.event("run")).value == "three"
