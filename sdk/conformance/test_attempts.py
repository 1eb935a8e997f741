"""Time limits and retries for each attempt."""

import time
from typing import Any

import pytest

from sdk.conformance.driver import DriverError

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]


async def test_time_limit_stops_the_function(client: Any, box: str) -> None:
    """I1: the client stops the function at the limit, the attempt fails, and the worker continues with the next message."""
    # long, so that no renewal of the lease finds the end
    worker = await client.work(box, ack_wait_s=600)
    task = await client.submit(box, "slow", attempt_timeout_s=1, max_deliver=1)
    run = await worker.event("run")
    await run.event("stopped")
    with pytest.raises(DriverError, match="TaskFailed: the attempt took longer than 1 s"):
        await task.result()
    await client.send(box, "next")
    assert (await worker.event("run")).value == "next"


async def test_message_has_its_own_retries(client: Any) -> None:
    """I2: the pauses of a message replace those of the mailbox, and it can have fewer attempts."""
    box = (await client.mailbox_create(ttl_s=600, max_deliver=10, retry_delay_s=[3600])).address
    task = await client.submit(box, "x", max_deliver=2, retry_delay_s=[0])
    worker = await client.work(box)
    for _ in range(2):
        await (await worker.event("run")).fail("no answer")
    with pytest.raises(DriverError, match="no answer"):
        await task.result()
    assert (await task.status()).attempt == 2


async def test_again_at_a_time(client: Any, box: str) -> None:
    """I3: a function can name the time of the next run, which uses up no attempt."""
    task = await client.submit(box, "quota", max_deliver=1)
    worker = await client.work(box)
    await (await worker.event("run")).fail("at once", at={"$time": time.time() - 3600})
    await (await worker.event("run")).fail("tomorrow", at={"$time": time.time() + 86_400})
    loop = await task.events()
    while (await loop.next()).reason != "tomorrow":
        pass
    await client.send(box, "next")
    assert (await worker.event("run")).value == "next"
    assert (await task.status()).state == "submitted"
