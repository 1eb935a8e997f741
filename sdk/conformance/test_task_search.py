"""Tasks are found, repaired and deleted by the ids of their callers. docs/design/tasks.md#search has the protocol."""

import asyncio
from typing import Any

import pytest

from mq9.testing.server import MemoryServer
from sdk.conformance.broker import scripted_broker
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.sealed import PLANNER, TRANSLATOR
from sdk.conformance.stepping import (
    DAY_S,
    begin_step,
    client,
    clocked,
    model,
    new_box,
    run_step,
    until,
)
from tests.support.nats_server import NatsServer

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]
__all__ = ["client", "clocked"]  # fixtures

ORDER = "order/4007 *.>%é"  # a subject cannot contain it


async def test_id_of_the_caller(clocked: MemoryServer, client: Any) -> None:
    """S41: the id finds an open task after the deduplication window. A deleted task is gone. An id can equal that of a task."""
    box = await new_box(client)
    task = await client.submit(box, "a lamp", msg_id=ORDER, tags=["eu"])
    clocked.advance(3 * DAY_S)
    found = await client.find_task(box, ORDER)
    assert found.id == task.id == (await client.submit(box, "a lamp", msg_id=ORDER)).id
    assert await found.resume() is False
    await found.cancel()
    await until(task, state="canceled", msg_id=ORDER, tags=["eu"])
    await found.delete()
    with pytest.raises(DriverError, match="NotFound"):
        await client.find_task(box, ORDER)
    assert await client.query(box) == []

    name = (await client.submit(box, "a chair")).id.rpartition("/")[2]
    follow_up = await client.submit(box, "a cushion", msg_id=name)
    assert (await client.find_task(box, name)).id == follow_up.id


@pytest.mark.parametrize("seal", [{}, {"seal_for": "translator"}], ids=["plain", "sealed"])
async def test_signal_or_submit(clocked: MemoryServer, sdk: Driver, seal: dict[str, str]) -> None:
    """S42: the first call starts the task, a repeated signal counts once, and an ended task does not start again."""
    caller, agent = (
        await sdk.connect(clocked.url, **PLANNER),
        await sdk.connect(clocked.url, **TRANSLATOR),
    )
    box, item = await new_box(agent), {"name": "Tür\r\n\x7f🚪"}
    options = {"msg_id": ORDER, "signal": "add", **seal}
    signals: list[dict[str, Any]] = [
        {"value": item, "signal_id": "a"},
        {"value": item, "signal_id": "a"},
        {"value": 2},
        {"value": 2},
    ]
    ids = {
        (await caller.signal_or_submit(box, number, **options, **each)).id
        for number, each in enumerate(signals)
    }
    task = await caller.find_task(box, ORDER, **seal)
    assert ids == {task.id}
    run = await (await agent.work(box)).event("run")
    await run.finish([run.value, *[await run.wait_for("add", timeout_s=0) for _ in signals]])
    assert await task.result() == [0, item, 2, 2, None]
    with pytest.raises(DriverError, match="TASK_ENDED"):
        await caller.signal_or_submit(box, "again", **options)


async def test_search_and_repair(client: Any) -> None:
    """S43, S44: tasks with the same error are counted and retried together, and keep their steps."""
    box = await new_box(client)
    worker, texts = await client.work(box), {}
    for number, reason in enumerate(
        ["card 4007 was declined", "card 4008 was declined", "out of stock"]
    ):
        task = await client.submit(
            box, f"lamp {number}", msg_id=f"order-{number}", tags=["eu", f"shop-{number}"]
        )
        run = await worker.event("run")
        texts[run.value] = await run_step(run, "draft", model())
        await run.fail(reason, state="failed")
        await until(task, state="failed")

    [found] = (await client.task_list(box, tags=["eu", "shop-1"], error="DECLINED")).tasks
    assert (found.msg_id, found.input_preview) == ("order-1", "lamp 1")
    count = await client.task_count(box, tags=["eu"])
    assert (count.total, count.states, [each.count for each in count.errors]) == (
        3,
        {"failed": 3},
        [2, 1],
    )
    for is_dry, done in ((True, 0), (False, 2)):
        result = await client.task_bulk(
            box, "retry", error_group=count.errors[0].group, dry_run=is_dry
        )
        assert (result.total, result.done, result.failures) == (2, done, [])
    for _ in range(2):
        run = await worker.event("run")
        assert await run.step("draft") == texts[run.value]
        await run.finish(None)
    assert (await client.task_bulk(box, "delete", state=["failed"])).done == 1
    assert (await client.task_count(box)).total == 2


async def test_empty_filter_does_not_widen_a_bulk_operation(client: Any) -> None:
    """S44: an empty value is refused, also beside a filter that matches."""
    box = await new_box(client)
    task = await client.submit(box, "a lamp", tags=["eu"])
    texts: list[Any] = [
        {"tags": ["eu"], name: ""}
        for name in ("msg_id", "session", "waiting", "error", "error_group")
    ]
    lists: list[Any] = [{}, {"state": ["submitted"], "tags": []}, {"state": [], "tags": ["eu"]}]
    for filters in lists + texts:
        with pytest.raises(DriverError, match=r"INVALID_(REQUEST|ADDRESS)"):
            await client.task_bulk(box, "cancel", **filters)
    assert (await task.status()).state == "submitted"


async def test_cursors(sdk: Driver, nats_server: NatsServer) -> None:
    """S44: the client repeats its request with each cursor, keeps the pause of the rate limit, and returns the last reply."""
    pages: list[dict[str, Any]] = [
        {"total": 5, "next": "a"},
        {"total": 9, "done": 4, "next": "b", "pause_ms": 100},
        {"total": 9, "done": 9},
    ]
    now_s = asyncio.get_running_loop().time
    async with scripted_broker(nats_server) as broker:
        caller = await sdk.connect(nats_server.url)
        broker.replies.extend(
            {"error": "", "done": 0, "failed": 0, "states": {}, **page} for page in pages * 2
        )
        started_s = now_s()
        result = await caller.task_bulk("box", "cancel", waiting="signal", on_progress=True)
        assert now_s() - started_s >= 0.09
        assert (result.total, result.done, result.progress) == (9, 9, [0, 4, 9])
        assert (await caller.task_count("box", waiting="signal")).total == 9
    bodies = [request["body"] for request in broker.requests]
    assert [(body["filter"], body.get("after")) for body in bodies] == [
        ({"waiting": "signal"}, each) for each in (None, *"ab")
    ] * 2


async def test_running_step_and_retry_by_number(client: Any) -> None:
    """S45: the status names a long step while it runs. A number selects one of several steps with the same name."""
    box, kept = await new_box(client), model()
    task, worker = await client.submit(box, "go"), await client.work(box)
    run = await worker.event("run")
    await run_step(run, "model", kept)
    call, attempt = await begin_step(run, "model")
    await until(task, running=["model"])
    await attempt.finish(model())
    await call
    assert (await task.status()).running == []
    await run.fail("a bad text", state="failed")
    await until(task, state="failed")
    await task.retry(
        from_step=[each.number for each in await task.steps() if each.kind == "step"][1]
    )
    run = await worker.event("run")
    assert [await run.step("model"), await run_step(run, "model", "new")] == [kept, "new"]


@pytest.mark.parametrize("hold_key", [False, True], ids=["backoff", "hold_key"])
async def test_one_task_for_a_key(clocked: MemoryServer, client: Any, hold_key: bool) -> None:
    """S46: a task keeps its key during the backoff of a step, and with `hold_key` during a sleep."""
    box = await new_box(client, key_limit=1, hold_key=hold_key)
    first, second = [
        await client.submit(box, payload, fair_key="ann") for payload in ("first", "second")
    ]
    worker = await client.work(box, concurrency=1)
    run = await worker.event("run")
    await client.submit(box, "other", fair_key="bob")  # with a backlog, the run suspends at once
    if hold_key:
        await run.sleep("day", DAY_S)
    else:
        call, attempt = await begin_step(run, "pay", attempts=2, retry_delay_s=[DAY_S])
        await attempt.fail("busy")
        await call
    await (await worker.event("run")).finish(None)
    await until(first, waiting_code="sleep")
    await until(second, state="submitted", waiting_code="key_in_use")
    clocked.advance(DAY_S)
    for payload in ("first", "second"):
        run = await worker.event("run")
        assert run.value == payload
        if payload == "first":
            await (
                run.sleep("day", DAY_S)
                if hold_key
                else run_step(run, "pay", None, attempts=2, retry_delay_s=[DAY_S])
            )
        await run.finish(None)
