"""Live output: a function emits parts, and callers read them."""

from typing import Any

import pytest

from sdk.conformance.driver import Driver, DriverError
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]


async def take(loop: Any, count: int) -> list[tuple[str, Any]]:
    parts = [await loop.next() for _ in range(count)]
    return [(part.kind, part.value) for part in parts]


async def test_parts_arrive_before_the_result(client: Any, box: str) -> None:
    """O1: parts keep their order and their type, and arrive while the function runs. The result is the last item."""
    task = await client.submit(box, "go")
    run = await (await client.work(box)).event("run")
    loop = await task.stream()
    await run.emit("Grüße\n")
    first = await loop.next()
    assert (first.kind, first.text, first.omitted) == ("part", "Grüße\n", 0)
    values = [{"tool": [1, None]}, "5", 5]
    for value in values:
        await run.emit(value)
    await run.finish("done")
    assert await take(loop, 4) == [*(("part", value) for value in values), ("result", "done")]
    assert await loop.next() is None


async def test_new_attempt_makes_parts_void(client: Any, box: str) -> None:
    """O2: the reader learns that a new attempt has begun. A task that fails raises an error after its last parts."""
    task = await client.submit(box, "go", retry_delay_s=[0])
    worker = await client.work(box)
    run, loop = await worker.event("run"), await task.stream()
    await run.emit("first")
    assert await take(loop, 1) == [("part", "first")]
    await run.fail("no answer")
    run = await worker.event("run")
    await run.emit("second")
    await run.fail("no such city", state="failed")
    assert await take(loop, 2) == [("restart", None), ("part", "second")]
    with pytest.raises(DriverError, match="TaskFailed: no such city"):
        await loop.next()


async def test_late_reader_gets_a_summary(sdk: Driver, server: ServerProcess) -> None:
    """O3: after a restart of the broker, a reader gets the joined text, the number of other parts, and the result."""
    client = await sdk.connect(server.url)
    box = (await client.mailbox_create(ttl_s=600)).address
    task = await client.submit(box, "go")
    run = await (await client.work(box)).event("run")
    for value in ("Hello, ", {"tool": 1}, "world"):
        await run.emit(value)
    await run.finish(3)
    assert await task.result() == 3
    server.restart()
    loop = await task.stream()
    summary = await loop.next()
    assert (summary.kind, summary.text, summary.omitted) == ("summary", "Hello, world", 1)
    assert await take(loop, 1) == [("result", 3)]
