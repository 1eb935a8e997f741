"""Tasks whose stored journal has format 1 in part (docs/design/replay.md#format-1).

No client writes this format, and the digests in rows differ by language. So each test lets the
client run one task, and gives its rows to a second task in the form of that format.
"""

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import mq9
from mq9.testing.server import MemoryServer
from sdk.conformance.driver import DriverError
from sdk.conformance.stepping import begin_step, client, clocked, new_box, run_step, until

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]
__all__ = ["client", "clocked"]  # fixtures

type Rows = list[dict[str, Any]]

FIELDS_OF_FORMAT_1 = ("kind", "name", "key", "place", "value", "error")
MARKER = {"kind": "step", "name": "fraud check", "key": "patch"}


async def rows_after(client: Any, url: str, act: Callable[[Any], Awaitable[None]]) -> Rows:
    """The rows that the client stores for the calls of `act`."""
    box = await new_box(client)
    await client.submit(box, "order")
    worker = await client.work(box)
    await act(await worker.event("run"))
    async with mq9.connect(url) as python:
        (task,) = (await python.command("TASK.LIST", box, fields={}))["tasks"]
        reply = await python.command("TASK.STEPS", box, task["task"], fields={"values": True})
    return [row for row in reply["steps"] if row["kind"] != "calls"]


def without_order(row: dict[str, Any]) -> dict[str, Any]:
    return {name: row[name] for name in FIELDS_OF_FORMAT_1 if name in row}


def with_order(row: dict[str, Any]) -> dict[str, Any]:
    return without_order(row) | {"order": row["order"]}


async def task_with(client: Any, url: str, rows: Rows) -> tuple[Any, Any]:
    """A task whose first attempt has stored these rows, and a worker for its next attempt."""
    box = await new_box(client)
    task = await client.submit(box, "order")
    async with mq9.connect(url) as python:
        fields = {"group_name": "default", "deliver": "earliest", "config": {"fence": True}}
        (message,) = (await python.command("MSG.FETCH", box, fields=fields))["messages"]
        update = {"fence": message["fence"], "steps": rows}
        await python.command("TASK.UPDATE", box, message["task"], fields=update)
        await python.nack(box, "default", message["msg_id"])
    return task, await client.work(box)


async def test_concurrent_steps_run_once(clocked: MemoryServer, client: Any) -> None:
    """S16: the first row names both calls, and no event has the end of the second one."""

    async def reserve_and_pay(run: Any) -> None:
        reserving, reservation = await begin_step(await run.branch(), "reserve")
        await run_step(await run.branch(), "pay", "receipt")
        await reservation.finish("stock")
        await reserving

    pay, reserve = await rows_after(client, clocked.url, reserve_and_pay)
    task, worker = await task_with(client, clocked.url, [with_order(pay), without_order(reserve)])

    async def replay() -> Any:
        run = await worker.event("run")
        assert await (await run.branch()).step("pay") == "receipt"
        assert await (await run.branch()).step("reserve") == "stock"
        return run

    run = await replay()
    await run_step(run, "pack", "parcel")
    await run.wait_for("shipped")
    await until(task, waiting_code="signal")
    await task.signal("shipped")

    run = await replay()
    assert await run.step("pack") == "parcel"
    await run.wait_for("shipped")
    await run.finish("done")
    assert await task.result() == "done"
    names = [each.name for each in await task.steps() if each.kind == "step"]
    assert names == ["pay", "reserve", "pack"]


async def test_failed_step_runs_again(clocked: MemoryServer, client: Any) -> None:
    """S32: the journal has the error, but not the event that has made it void."""

    async def fail_to_pay(run: Any) -> None:
        call, attempt = await begin_step(run, "pay")
        await attempt.fail("the bank is down")
        with pytest.raises(DriverError, match="the bank is down"):
            await call

    (failure,) = await rows_after(client, clocked.url, fail_to_pay)
    rows = [with_order(failure), without_order(failure)]
    task, worker = await task_with(client, clocked.url, rows)
    run = await worker.event("run")
    await run.finish(await run_step(run, "pay", "receipt"))
    assert await task.result() == "receipt"


@pytest.mark.parametrize("has_marker", [True, False])
async def test_marker_row_selects_the_path(
    clocked: MemoryServer, client: Any, has_marker: bool
) -> None:
    """S34: a task keeps its path, also after it has suspended again."""

    async def charge_and_pack(run: Any) -> None:
        await run_step(run, "charge", "receipt")
        await run_step(run, "pack", "parcel")

    charge, pack = map(without_order, await rows_after(client, clocked.url, charge_and_pack))
    rows = [charge, MARKER, pack] if has_marker else [charge, pack]
    task, worker = await task_with(client, clocked.url, rows)

    async def replay() -> Any:
        run = await worker.event("run")
        assert await run.step("charge") == "receipt"
        assert await run.patched("fraud check") is has_marker
        assert await run.step("pack") == "parcel"
        await run.wait_for("shipped")
        return run

    await replay()
    await until(task, waiting_code="signal")
    await task.signal("shipped")
    await (await replay()).finish("done")
    assert await task.result() == "done"
