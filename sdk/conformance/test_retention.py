"""How long finished tasks stay, and accepted work in a full mailbox."""

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import mq9
from mq9.testing.server import MemoryServer
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.stepping import new_box, run_step
from tests.support.eviction import MAILBOX_BYTES, PIECE, old_task

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

PAYLOAD_MAX = 128 * 1024
LARGE = "x" * 200_000  # needs an upload


@pytest.fixture(scope="module")
def small() -> Iterator[MemoryServer]:
    with MemoryServer(max_mailbox_bytes=MAILBOX_BYTES, max_payload=PAYLOAD_MAX) as server:
        yield server


@pytest.fixture
async def client(small: MemoryServer, sdk: Driver) -> Any:
    return await sdk.connect(small.url)


async def test_retention_of_an_agent(sdk: Driver, client: Any) -> None:
    """Q4: an agent sets both options, an update keeps the one that it does not name, and 0 restores the default."""
    agent = await client.agent(f"keeper-{sdk.language}", task_keep_s=3600, retention="forever")
    info = await client.mailbox_info(agent.address)
    assert (info.task_keep_s, info.retention) == (3600, "forever")
    info = await client.mailbox_update(agent.address, retention="until_acked")
    assert (info.task_keep_s, info.retention) == (3600, "until_acked")
    info = await client.mailbox_update(agent.address, task_keep_s=0)
    assert (info.task_keep_s, info.retention) == (0, "until_acked")
    await agent.close()


async def test_caller_learns_of_an_eviction(small: MemoryServer, client: Any) -> None:
    """Q5: a trimmed task still has its result."""
    async with mq9.connect(small.url) as other:
        trimmed, evicted = [
            await client.task((await old_task(other, state)).id) for state in ("trimmed", "evicted")
        ]
    assert await trimmed.result() == "old"
    for call in (trimmed.steps, evicted.result, evicted.status):
        with pytest.raises(DriverError) as caught:
            await call()
        assert (caught.value.kind, caught.value.code) == ("NotFound", "TASK_EVICTED")


async def fill(client: Any, box: str) -> None:
    """No worker gets delayed messages, and the broker cannot reclaim them."""
    sends = [client.send(box, PIECE, delay_s=3600) for _ in range(MAILBOX_BYTES // len(PIECE) + 1)]
    outcomes = await asyncio.gather(*sends, return_exceptions=True)
    failures = str([each for each in outcomes if isinstance(each, BaseException)])
    assert "MAILBOX_FULL" in failures, failures


async def test_uploads_of_accepted_work(client: Any, tmp_path: Path) -> None:
    """Q6: a step, a snapshot, the inputs of subtasks, and results. Uploads for new work get no overdraft."""
    file = tmp_path / "scan.pdf"
    file.write_text(LARGE)
    box, other = await new_box(client), await new_box(client)
    task = await client.submit(box, "go")
    for each in (box, other):
        await fill(client, each)
    for call, payload in (
        (client.send, file),
        (client.submit, file),
        (client.submit, {"scan": file}),
    ):
        with pytest.raises(DriverError, match="MAILBOX_FULL"):
            await call(box, payload)
    assert (await client.mailbox_info(box)).bytes <= MAILBOX_BYTES
    worker, specialist = await client.work(box), await client.work(other)
    run = await worker.event("run")
    assert await run_step(run, "think", LARGE) == LARGE
    await run.save(LARGE)
    for payload in (file, {"scan": file}):
        child = await run.submit(other, payload)
        await (await specialist.event("run")).finish(LARGE)
        assert await (await client.task(child.id)).result() == LARGE
    await run.finish({"report": file})
    assert (await task.result())["report"]["$stored"]["size"] == len(LARGE)
