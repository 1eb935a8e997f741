"""Finished work is not thrown away, and work is not repeated for nothing."""

from typing import Any

import pytest

from sdk.conformance.driver import NAN, DriverError

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]


@pytest.fixture
async def box(client: Any) -> str:
    """A mailbox whose failed messages come back at once, twice."""
    address: str = (
        await client.mailbox_create(ttl_s=600, retry_delay_s=[0], max_deliver=2)
    ).address
    return address


async def test_result_that_cannot_be_stored(client: Any, box: str) -> None:
    """W1: the task fails at once. The reason names the place in the value."""
    worker = await client.work(box)
    task = await client.submit(box, "go")
    await (await worker.event("run")).finish({"score": NAN})
    with pytest.raises(DriverError, match=r"(?s)TaskFailed: .*score"):
        await task.result()
    assert (await task.status()).attempt == 1


async def test_long_reason(client: Any, box: str) -> None:
    """W2: the reason is shortened to 1024 bytes, and ends with a complete character."""
    worker = await client.work(box)
    task = await client.submit(box, "go")
    await (await worker.event("run")).fail("x" + "é" * 3000, state="failed")
    with pytest.raises(DriverError, match="TaskFailed"):
        await task.result()
    status = await task.status()
    assert (status.state, status.attempt, status.reason) == ("failed", 1, "x" + "é" * 511)


async def test_try_again_later(client: Any, box: str) -> None:
    """W3: a function that cannot work now uses up no attempt. The caller sees the reason."""
    worker = await client.work(box)
    task = await client.submit(box, "go")
    for _ in range(4):
        await (await worker.event("run")).fail("the model is busy", delay_s=0)
    await (await worker.event("run")).finish("done")
    assert await task.result() == "done"
    loop = await task.events()
    events = [await loop.next() for _ in range(3)]
    assert (events[2].state, events[2].reason) == ("submitted", "the model is busy")
    await loop.leave()


async def test_abrupt_end(client: Any, box: str) -> None:
    """W4: whatever ends a function ends one attempt. The worker continues."""
    worker = await client.work(box)
    task = await client.submit(box, "go")
    await (await worker.event("run")).fail("bye", abrupt=True)
    await (await worker.event("run")).finish("done")
    assert await task.result() == "done"


async def test_patience_of_an_agent(client: Any) -> None:
    """A2: the messages of an agent survive an outage of another service for an hour."""
    agent = await client.agent("conformance.patient", "Waits")
    assert (await client.mailbox_info(agent.address)).max_deliver == 20
    await agent.close()
