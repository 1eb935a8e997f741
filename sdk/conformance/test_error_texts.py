"""A worker says whether a reason has the text of an exception, which outsiders must not get."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

import mq9
from mq9.testing.server import MemoryServer
from sdk.conformance.driver import NAN, Driver, DriverError
from sdk.conformance.stepping import begin_step, client, clocked, new_box, run_step, until

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]
__all__ = ["client", "clocked"]  # fixtures

KEY = "key-93f1"
# The broker would take this for an exception, if the client did not say that it is none.
DELIBERATE = "ValidationError: no stock"

type Outsider = Callable[[Any], Awaitable[str]]


@pytest.fixture
async def outsider(clocked: MemoryServer) -> AsyncIterator[Outsider]:
    """Returns all that a page learns of a task's reasons."""
    async with mq9.connect(clocked.url) as page:

        async def read(task: Any) -> str:
            address, _, name = task.id.rpartition("/")
            fields = {"redact": True, "why": True, "details": True}
            reply = await page.command("TASK.GET", address, name, fields=fields)
            assert KEY not in repr({**reply, "input": None})
            return str(reply.get("reason", ""))

        yield read


async def whole_reason(task: Any) -> str:
    """Wait until a task has failed, and return the reason that a reader gets."""
    await until(task, state="failed")
    return str((await task.status()).reason)


async def fail_step(run: Any, text: str, *, attempts: int | None = 1, **how: Any) -> None:
    call, attempt = await begin_step(run, "pay", **{"attempts": attempts} if attempts else {})
    await attempt.fail(text, **how)
    with pytest.raises(DriverError, match=text):
        await call


@pytest.mark.parametrize("how", [{"state": "failed"}, {"delay_s": 3600}], ids=["final", "later"])
async def test_own_text_arrives_whole(client: Any, outsider: Outsider, how: dict[str, Any]) -> None:
    """W5: that of a `TaskFailed`, and that of a `RetryLater`."""
    box = await new_box(client)
    task, worker = await client.submit(box, "go"), await client.work(box)
    await (await worker.event("run")).fail(DELIBERATE, **how)
    await until(task, reason=DELIBERATE)
    assert await outsider(task) == DELIBERATE


@pytest.mark.parametrize("is_replayed", [False, True], ids=["new", "replayed"])
@pytest.mark.parametrize("is_deliberate", [False, True], ids=["raised", "deliberate"])
async def test_last_failure_of_a_step(
    client: Any, outsider: Outsider, is_deliberate: bool, is_replayed: bool
) -> None:
    """W5: the journal keeps whether it is deliberate."""
    box = await new_box(client)
    task, worker = await client.submit(box, "go"), await client.work(box)
    run = await worker.event("run")
    text = DELIBERATE if is_deliberate else KEY
    how: dict[str, Any] = {"state": "failed"} if is_deliberate else {}
    await fail_step(run, text, **how)
    if is_replayed:
        await run_step(run, "note", None)
        await run.fail("crash")
        run = await worker.event("run")
        with pytest.raises(DriverError, match=text):
            await run.step("pay", attempts=1)
        await run.step("note")
    await run.rethrow()
    assert text in await whole_reason(task)
    shown = await outsider(task)
    assert shown == text if is_deliberate else shown.startswith("the step pay has failed in try 1")


async def test_error_after_a_reaction(client: Any, outsider: Outsider) -> None:
    """W5: the client makes it final, with advice."""
    box = await new_box(client)
    task, worker = await client.submit(box, "go"), await client.work(box)
    run = await worker.event("run")
    await fail_step(run, KEY, attempts=None)
    await run_step(run, "refund", None)
    await run.rethrow()
    assert KEY in await whole_reason(task)
    assert await outsider(task)


async def test_deferral_that_names_a_step(client: Any, sdk: Driver, outsider: Outsider) -> None:
    """W5: Go and Rust name the step that must run again by the text of its error."""
    if sdk.language not in ("go", "rust"):
        # Their exceptions have causes, so no text of a failed step needs to be in the reason.
        pytest.skip("the client names a step by the cause of the deferral")
    box = await new_box(client)
    task, worker = await client.submit(box, "go"), await client.work(box)
    run = await worker.event("run")
    await fail_step(run, KEY, attempts=None)
    await run.fail(f"busy: Error: {KEY}", delay_s=3600)
    await until(task, reason=f"busy: Error: {KEY}")
    assert await outsider(task) == "Error"


async def test_pause(client: Any, clocked: MemoryServer, outsider: Outsider) -> None:
    """W5: the error of a replay is not in its reason, or the client marks that."""
    box = await new_box(client)
    task, worker = await client.submit(box, "go"), await client.work(box, version="v1")
    run = await worker.event("run")
    await run_step(run, "pay", None)
    await run.sleep("nap", 3600)
    await until(task, waiting_code="sleep")
    await worker.stop()
    worker = await client.work(box, version="v2")
    clocked.advance(3601)
    await (await worker.event("run")).fail(KEY, state="failed")
    await until(task, waiting_code="paused")
    assert KEY in repr(await task.status())
    assert (await outsider(task)).startswith("paused: the function ")


@pytest.mark.parametrize("is_deliberate", [False, True], ids=["raised", "deliberate"])
async def test_failed_compensation(
    client: Any, clocked: MemoryServer, outsider: Outsider, is_deliberate: bool
) -> None:
    """W5: its reason is raised if that of one of its steps is."""
    box = await new_box(client)
    task, worker = await client.submit(box, "go"), await client.work(box)
    run = await worker.event("run")
    await run.on_abort("undo", attempts=1)
    await run_step(run, "pay", None)
    await run.fail("no money", state="failed")
    await until(task, has_ended=True)
    clocked.advance(2)
    run = await worker.event("run")
    await run.on_abort("undo", attempts=1)
    await run.step("pay")
    await run.step("never runs")
    text = DELIBERATE if is_deliberate else KEY
    await (await worker.event("cleanup")).fail(text, **{"state": "failed"} if is_deliberate else {})
    [listed] = [each for each in (await client.task_list(box)).tasks if each.id != task.id]
    cleanup = await client.task(f"{box}/{listed.id.rpartition('/')[2]}")
    assert text in await whole_reason(cleanup)
    shown = await outsider(cleanup)
    assert shown.startswith("the clean-up is not complete: undo: ")
    assert shown.endswith(DELIBERATE) is is_deliberate


@pytest.mark.parametrize("is_deliberate", [False, True], ids=["raised", "deliberate"])
async def test_error_of_a_subtask(client: Any, outsider: Outsider, is_deliberate: bool) -> None:
    """W5: the parent passes on the text of a `TaskFailed`, or else the class."""
    box, other = await new_box(client), await new_box(client, max_deliver=1)
    task, worker = await client.submit(box, "go"), await client.work(box)
    child = await client.work(other)
    run = await worker.event("run")
    call = asyncio.ensure_future(run.call(other, "go"))
    text = DELIBERATE if is_deliberate else KEY
    await (await child.event("run")).fail(text, **{"state": "failed"} if is_deliberate else {})
    with pytest.raises(DriverError, match="subtask of"):
        await call
    await run.rethrow()
    await whole_reason(task)
    shown = await outsider(task)
    assert shown.startswith("subtask of ")
    assert shown.endswith(DELIBERATE) is is_deliberate


async def test_result_that_cannot_be_stored(client: Any, outsider: Outsider) -> None:
    """W5: the error can come from the program's own classes."""
    box = await new_box(client)
    task, worker = await client.submit(box, "go"), await client.work(box)
    await (await worker.event("run")).finish({KEY: NAN})
    assert KEY in await whole_reason(task)
    assert (await outsider(task)).startswith("the function has ended, but its result cannot be")
