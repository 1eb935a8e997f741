"""Tasks that outlive a release or a worker, and those with long journals."""

import asyncio
import threading
from contextlib import nullcontext
from dataclasses import field, make_dataclass
from typing import Any

import pytest

import mq9
from mq9.client.durable.running_task import PARK_ROWS_MIN
from mq9.testing.server import MemoryServer
from sdk.conformance.stepping import DAY_S, model, until
from tests.client.clocked_client import client, clocked

pytestmark = [pytest.mark.anyio, pytest.mark.slow]
__all__ = ["client", "clocked"]  # fixtures


def release(bank: list[str], *fields: Any) -> Any:
    """The function of a shop whose invoices have these further fields."""
    invoice = make_dataclass("Invoice", [("customer", str), *fields])

    async def charge(order: Any) -> Any:
        bank.append(order.customer)
        return order

    async def function(_: str, task: mq9.RunningTask) -> None:
        async def branch(name: str) -> None:
            await task.step(
                f"charge {name}", charge, invoice(name, *[""] * len(fields)), type=invoice
            )

        await task.on_abort("refund", bank.append, "refund")
        await asyncio.gather(branch("ann"), branch("bob"))
        await task.wait_for("booked")

    return function


async def waiting_task(client: mq9.Client, function: Any) -> mq9.Task:
    async with client.work("box", function):
        await until(task := await client.submit("box", "go"), waiting_code="signal")
    return task


async def test_new_optional_field_repeats_no_payment(client: mq9.Client) -> None:
    bank: list[str] = []
    task, new = (
        await waiting_task(client, release(bank)),
        release(bank, ("note", str, field(default=""))),
    )
    [report], [strict] = (
        await client.check_replay("box", new),
        await client.check_replay("box", new, strict=True),
    )
    assert (report.problem, report.warnings) == ("", ())
    assert "charge" in strict.problem
    async with client.work("box", new):
        await task.signal("booked")
        await task.result()
    assert bank == ["ann", "bob"]
    assert not [each for each in await task.steps() if each.kind == "warning"]


async def other_input(_: int) -> None:
    """The task has a text."""


@pytest.mark.parametrize(
    "bad",
    [release([], ("carrier", str)), other_input, lambda text: text.missing],
    ids=["type", "input", "bug"],
)
async def test_bad_release_pauses_until_the_rollback(client: mq9.Client, bad: Any) -> None:
    bank: list[str] = []
    task = await waiting_task(client, release(bank))
    assert await client.check_replay("box", release(bank)) == [mq9.ReplayReport(task.id)]
    assert (await client.check_replay("box", bad))[0].problem
    async with client.work("box", bad):
        await task.signal("booked")
        await until(task, waiting_code="paused", failed_attempts=0)
    async with client.work("box", release(bank)):
        await task.result()
    assert bank == ["ann", "bob"]


async def test_clean_up_waits_for_a_step_in_a_thread(
    clocked: MemoryServer, client: mq9.Client
) -> None:
    has_begun, may_end, is_cancelled, is_deleted = (
        threading.Event(),
        threading.Event(),
        asyncio.Event(),
        threading.Event(),
    )

    async def function(_: str, task: mq9.RunningTask) -> None:
        await task.on_abort("delete", is_deleted.set)
        try:
            await task.step("create", lambda: has_begun.set() or may_end.wait(30))
        finally:
            is_cancelled.set()

    async with client.work("box", function, concurrency=2, ack_wait_s=600):
        task = await client.submit("box", "go")
        await asyncio.to_thread(has_begun.wait, 30)
        await task.cancel()
        await is_cancelled.wait()
        clocked.advance(5)
        assert not await asyncio.to_thread(is_deleted.wait, 0.3)
        may_end.set()
        assert await asyncio.to_thread(is_deleted.wait, 30)


async def test_earlier_signal_wins_after_an_outage(
    clocked: MemoryServer, client: mq9.Client
) -> None:
    async def function(_: str, task: mq9.RunningTask) -> Any:
        return await next(asyncio.as_completed([task.sleep("deadline", 60), task.wait_for("paid")]))

    early, late = await waiting_task(client, function), await waiting_task(client, function)
    await early.signal("paid")
    clocked.advance(61)
    await late.signal("paid")
    async with client.work("box", function):
        assert [await early.result(), await late.result()] == [True, None]


@pytest.mark.parametrize("form", ["async", "thread", "inside with"])
async def test_long_run_continues_without_a_replay(
    clocked: MemoryServer, client: mq9.Client, form: str
) -> None:
    starts, may_help = [], asyncio.Event()

    def calls(task: Any) -> Any:
        starts.append(1)
        for _ in range(PARK_ROWS_MIN):
            yield task.step("think", model)
        task.send("other", "note")
        yield task.wait_for("paid")
        yield task.ask("Go on?")
        yield task.ask("Go on?")
        yield task.sleep("night", DAY_S)
        yield task.call("other", "help")

    async def function(_: str, task: mq9.RunningTask) -> list[Any]:
        return [await each for each in calls(task)]

    async def guarded(text: str, task: mq9.RunningTask) -> list[Any]:
        with nullcontext():
            return await function(text, task)

    async def helper(text: str) -> Any:
        return text == "help" and await may_help.wait()

    work = {"async": function, "thread": lambda _, task: list(calls(task)), "inside with": guarded}[
        form
    ]
    async with client.work("box", work), client.work("other", helper) as other:
        await until(task := await client.submit("box", "go"), waiting_code="signal")
        await task.signal("paid", 5)
        for answer in "ab":
            await until(task, state="input-required")
            await task.answer(answer)
        await until(task, waiting_code="sleep")
        clocked.advance(DAY_S)
        await until(task, waiting_code="children")
        may_help.set()
        assert (await task.result())[-5:] == [5, "a", "b", None, True]
    assert (len(starts) > 1, other.processed_count) == (form == "inside with", 2)


async def test_evicted_and_retried_runs_replay(client: mq9.Client) -> None:
    client.cached_runs, texts = 1, []

    async def function(_: str, task: mq9.RunningTask) -> str:
        texts.append([await task.step("think", model) for _ in range(PARK_ROWS_MIN)][-1])
        text = texts[-1]
        await task.wait_for("go")
        return text

    async with client.work("box", function):
        await until(evicted := await client.submit("box", "a"), waiting_code="signal")
        await until(retried := await client.submit("box", "b"), waiting_code="signal")
        await retried.cancel()
        await retried.retry(from_step="")
        await until(retried, waiting_code="signal")
        await evicted.signal("go")
        assert await evicted.result() == texts[0]
    async with client.work("box", function):
        await retried.signal("go")
        assert await retried.result() == texts[2] != texts[1]


async def test_save_frees_the_journal_of_a_loop(client: mq9.Client) -> None:
    """The step before the snapshot stays, and a later clean-up finds its state."""
    keys, undone = [], asyncio.Queue()

    async def function(_: str, task: mq9.RunningTask) -> None:
        await task.step("plan", lambda: keys.append(task.step_key))
        texts = task.snapshot or []
        while len(texts) < 6:
            texts.append(await task.call("other", await task.wait_for("message"), name="echo"))
            await task.step("reply", lambda: keys.append(task.step_key))
            await task.save(texts)
        await task.on_abort("undo", undone.put, "".join(texts))
        await task.wait_for("end")

    async with client.work("box", function), client.work("other", lambda text: text):
        task, sizes = await client.submit("box", "go"), []
        for text in "abcdef":
            await until(task, waiting_code="signal")
            sizes.append(len(await task.steps()))
            await task.signal("message", text)
        await until(task, waiting_code="signal")
        await task.cancel()
        assert await undone.get() == "abcdef"
    assert (len(keys), len(set(keys)), len(set(sizes[1:]))) == (7, 7, 1)


async def test_retry_without_its_snapshot_keeps_the_keys(client: mq9.Client) -> None:
    keys = []

    def pay() -> None:
        keys.append(mq9.current_task().step_key)
        if len(keys) == 2:
            raise mq9.TaskFailed("declined")

    async def function(_: str, task: mq9.RunningTask) -> None:
        for turn in range(task.snapshot or 0, 3):
            await task.step("pay", pay)
            await task.save(turn + 1)

    async with client.work("box", function):
        await until(task := await client.submit("box", "go"), state="failed")
        await task.retry()
        await task.result()
    assert list(map(keys.index, keys)) == [0, 1, 1, 3]
