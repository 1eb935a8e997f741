"""An operator decides a pause, finds replay warnings, and corrects an input."""

from pathlib import Path
from typing import Any

import pytest

import mq9
from mq9.testing.server import MemoryServer
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.sealed import PLANNER, TRANSLATOR
from sdk.conformance.stepping import client, clocked, new_box, run_step, until
from tests.support.pausing import PAUSE, report

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]
__all__ = ["client", "clocked"]  # fixtures

SEALS = pytest.mark.parametrize("seal", [{}, {"seal_for": "translator"}], ids=["plain", "sealed"])


async def report_next(server: MemoryServer, box: str, **fields: Any) -> None:
    """A worker without a function takes the next task, and sends this update."""
    async with mq9.connect(server.url, **TRANSLATOR) as worker:
        await report(worker, box, **fields)


async def test_decision_names_its_pause(clocked: MemoryServer, client: Any) -> None:
    """S70: a late decision does not reach the next pause."""
    box = await new_box(client)
    await client.submit(box, "order", msg_id="order-1")
    await report_next(clocked, box, pause=PAUSE)
    [seen] = (await client.task_list(box, waiting="paused")).tasks
    assert (seen.pause.expected, seen.pause.actual) == (PAUSE["expected"], PAUSE["actual"])
    assert seen.pause.decisions == ["accept", "run"]

    task = await client.task(f"{box}/{seen.id.rpartition('/')[2]}")
    assert (await task.status()).pause.actual == PAUSE["actual"]
    await task.decide("accept", generation=seen.generation)
    await report_next(clocked, box, pause=PAUSE)
    with pytest.raises(DriverError, match="TaskChanged"):
        await task.decide("run", generation=seen.generation)

    counted = await client.task_bulk(box, "run", waiting="paused", dry_run=True)
    assert (counted.total, counted.done) == (1, 0)
    assert (
        await client.task_bulk(box, "run", waiting="paused", until=counted.started_ms)
    ).done == 1
    steps = await task.steps()
    assert [(each.kind, each.name) for each in steps] == [("repair", "accept"), ("repair", "run")]


async def test_filter_for_warnings(clocked: MemoryServer, client: Any) -> None:
    """S71: it also finds tasks that have completed."""
    box = await new_box(client)
    warned, _ = await client.submit(box, "a"), await client.submit(box, "b")
    await report_next(clocked, box, state="completed", steps=[{"kind": "warning", "name": "w"}])
    [found] = (await client.task_list(box, warnings=True)).tasks
    assert (found.id, found.warnings) == (warned.id, 1)
    assert (await client.task_count(box, warnings=True)).total == 1


@SEALS
async def test_corrected_input(clocked: MemoryServer, sdk: Driver, seal: dict[str, str]) -> None:
    """S72: the payment is not repeated, and the same id gets the result."""
    caller = await sdk.connect(clocked.url, **PLANNER)
    agent = await sdk.connect(clocked.url, **TRANSLATOR)
    box = await new_box(agent)
    task, worker = await caller.submit(box, "Mian Street", **seal), await agent.work(box)
    run = await worker.event("run")
    await run_step(run, "charge", "receipt")
    await run_step(run, "label", "to Mian Street")
    await run.fail("no such street", state="failed")
    await until(task, state="failed")

    with pytest.raises(DriverError, match="choose what stays"):
        await task.retry(input="Main Street")
    if seal:
        short = await caller.task(task.id.rsplit(".", 2)[0])
        with pytest.raises(DriverError, match="complete id"):
            await short.retry(input="Main Street", keep_steps=True)
    await task.retry(input={"street": "Main"}, from_step="label")
    run = await worker.event("run")
    assert (run.value, await run.step("charge")) == ({"street": "Main"}, "receipt")
    await run_step(run, "label", "to Main Street")
    await run.fail("no house number", state="failed")
    await until(task, state="failed")

    await task.retry(input=7, keep_steps=True)
    run = await worker.event("run")
    outcomes = [run.value, await run.step("charge"), await run.step("label")]
    await run.finish(outcomes)
    assert await task.result() == [7, "receipt", "to Main Street"]


async def test_corrected_input_gives_no_item_another_result(client: Any) -> None:
    """S74: without an answer in the journal too, the call neither runs nor gets `for cy`."""
    box = await new_box(client)
    task, worker = await client.submit(box, ["ann", "cy"]), await client.work(box)
    run = await worker.event("run")
    for payee in run.value:
        await run_step(run, "pay", f"for {payee}", input=payee)
    await run.fail("wrong payee", state="failed")
    await until(task, state="failed")

    await task.retry(input=["ann", "di"], keep_steps=True)
    run = await worker.event("run")
    assert await run.step("pay", input="ann") == "for ann"
    assert await run.step("pay", input="di") is None
    await until(task, waiting_code="paused")


async def test_corrected_input_takes_no_old_approval(client: Any) -> None:
    """S74: the question has a name, which alone would keep its answer."""
    box = await new_box(client)
    task, worker = await client.submit(box, 5), await client.work(box)
    run = await worker.event("run")
    await run_step(run, "check", "valid")
    await run.ask("Pay 5?", name="approval")
    await until(task, state="input-required")
    await task.answer("yes")
    run = await worker.event("run")
    await run.step("check")
    assert await run.ask("Pay 5?", name="approval") == "yes"
    await run_step(run, "reserve", "reserved")
    await run.fail("wrong amount", state="failed")
    await until(task, state="failed")

    await task.retry(input=5000, keep_steps=True)
    run = await worker.event("run")
    await run.step("check")
    assert await run.ask("Pay 5000?", name="approval") is None
    await until(task, waiting_code="paused")


@SEALS
async def test_corrected_input_with_files(
    clocked: MemoryServer, sdk: Driver, seal: dict[str, str], tmp_path: Path
) -> None:
    """S72: a file in a field, and then a file that is too large for a message."""
    caller = await sdk.connect(clocked.url, **PLANNER)
    agent = await sdk.connect(clocked.url, **TRANSLATOR)
    box, scan = await new_box(agent), tmp_path / "scan"
    task, worker = await caller.submit(box, "no scan", **seal), await agent.work(box)
    await (await worker.event("run")).fail("no scan", state="failed")
    await until(task, state="failed")

    scan.write_bytes(b"page 1")
    await task.retry(input={"scan": scan})
    run = await worker.event("run")
    assert await sdk.call("", "read_file", run.value["scan"]) == b"page 1"
    await run.fail("incomplete", state="failed")
    await until(task, state="failed")

    content = bytes(range(256)) * 5000
    scan.write_bytes(content)
    await task.retry(input=scan)
    run = await worker.event("run")
    assert run.value == content
    await run.finish("filed")
    assert await task.result() == "filed"


@SEALS
async def test_worker_reads_a_decision(
    clocked: MemoryServer, sdk: Driver, seal: dict[str, str]
) -> None:
    """S73: the row is not sealed, and its token belongs to no call of this function."""
    caller = await sdk.connect(clocked.url, **PLANNER)
    agent = await sdk.connect(clocked.url, **TRANSLATOR)
    box = await new_box(agent)
    task, worker = await caller.submit(box, "order", **seal), await agent.work(box)
    run = await worker.event("run")
    await run_step(run, "charge", "receipt")
    await run.fail("out of stock", state="failed")
    await until(task, state="failed")
    await worker.drain()

    await task.retry()
    await report_next(clocked, box, pause=PAUSE)
    async with mq9.connect(clocked.url) as operator:
        assert (await operator.task_bulk(box, "run", waiting="paused")).done == 1
    run = await (await agent.work(box)).event("run")
    await run.finish(await run.step("charge"))
    assert await task.result() == "receipt"
