"""Idioms whose path does not follow from the outcomes alone: sets, timeouts that cancel nothing, and pools."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import make_dataclass
from itertools import count
from typing import Any

import pytest

import mq9
from mq9.testing import After, ScriptError, simulate
from mq9.testing.simulation import QUIET_S
from sdk.conformance.stepping import DAY_S
from tests.support.real_time import block_for, pause_for

pytestmark = pytest.mark.anyio

SHUFFLED = "paused: a set, `wait` or `as_completed`"


async def echo(value: Any) -> Any:
    return value


async def all_completed(*coroutines: Any) -> None:
    branches = [asyncio.create_task(each) for each in coroutines]
    try:
        for ready in asyncio.as_completed(branches):
            await ready
    finally:
        for branch in branches:
            branch.cancel()


async def test_item_of_a_set_gets_no_receipt_of_another() -> None:
    orders = [[0, 8], [8, 0]]  # they collide in a set, so the first one stays first

    async def function(_: None, task: mq9.RunningTask) -> None:
        for item in set(orders.pop()):
            assert await task.step("pay", echo, item) == item
            await task.sleep("night", DAY_S)

    with pytest.raises(ScriptError, match=SHUFFLED):
        await simulate(function)


@pytest.mark.parametrize("is_nested", [False, True])
async def test_set_is_seen_through_as_completed(is_nested: bool) -> None:
    orders = [[0, 8], [8, 0]]
    receipts = set()

    async def function(_: None, task: mq9.RunningTask) -> None:
        async def act(name: str, item: int) -> None:
            receipts.add((item, await task.step(name, echo, item)))

        async def handle(item: int) -> None:
            await all_completed(act("pay", item), act("ship", item))

        async def worker() -> None:
            for item in set(orders.pop()):
                await (all_completed(handle(item)) if is_nested else handle(item))
                await task.sleep("night", DAY_S)

        await asyncio.gather(worker())

    with pytest.raises(ScriptError, match=SHUFFLED):
        await simulate(function)
    assert receipts == {(8, 8)}


async def test_result_of_wait_gets_no_approval_of_another() -> None:
    choices = [max, min]  # as from `done.pop()`

    async def function(_: None, task: mq9.RunningTask) -> None:
        done, _pending = await asyncio.wait(
            [asyncio.create_task(task.step("offer", echo, each)) for each in (5, 9000)]
        )
        await task.ask(choices.pop()(each.result() for each in done), name="approval")

    with pytest.raises(ScriptError, match=SHUFFLED):
        await simulate(function, answers={"approval": True})


def limited_offers(task: mq9.RunningTask) -> Any:
    """A replay starts them in another order, as `as_completed` does with coroutines."""
    limit = asyncio.Semaphore(1)

    async def offer(euros: int) -> Any:
        async with limit:
            return await task.step("offer", echo, euros)

    prices = sorted([5, 9000], reverse=task.message.attempt != 1)
    return asyncio.as_completed([asyncio.create_task(offer(each)) for each in prices])


@pytest.mark.slow
async def test_semaphore_gives_no_approval_to_another_offer() -> None:
    async def function(_: None, task: mq9.RunningTask) -> None:
        await task.ask(await next(limited_offers(task)), name="approval")

    with pytest.raises(ScriptError, match=r"paused: .* differs in `question`"):
        await simulate(function, answers={"approval": True})


@pytest.mark.slow
async def test_step_may_get_all_offers_in_another_order() -> None:
    async def function(_: None, task: mq9.RunningTask) -> Any:
        total = await task.step("total", sum, [await each for each in limited_offers(task)])
        await task.sleep("night", DAY_S)
        return total

    assert (await simulate(function)).result == 9005


@pytest.mark.parametrize("form", ["wait", "shield"])
async def test_timeout_that_cancels_no_step_replays(form: str) -> None:
    is_notified, seen = asyncio.Event(), []

    async def function(_: None, task: mq9.RunningTask) -> None:
        slow = asyncio.create_task(task.step("model", is_notified.wait))
        with suppress(TimeoutError):
            await (
                asyncio.wait([slow], timeout=0.1)
                if form == "wait"
                else asyncio.wait_for(asyncio.shield(slow), 0.1)
            )
        seen.append(slow.done())
        await task.step("notify", echo, "this takes longer")
        is_notified.set()
        await slow
        await task.sleep("night", DAY_S)

    await simulate(function)
    assert seen == [False, False]


async def in_block(awaitable, timeout_s):
    async with asyncio.timeout(timeout_s):
        await awaitable


async def in_set(awaitable, timeout_s):
    await asyncio.wait([asyncio.ensure_future(awaitable)], timeout=timeout_s)


@pytest.mark.slow
@pytest.mark.parametrize("limited", [in_block, asyncio.wait_for])
async def test_short_timeout_around_a_signal_fires(client: mq9.Client, limited) -> None:
    async def function(_: str, task: mq9.RunningTask) -> str:
        with suppress(TimeoutError):
            await limited(task.wait_for("paid"), 0.4)
        await task.sleep("grace", 0.2)
        return "expired"

    client.linger_s = 0.03
    address = await client.mailbox_create()
    async with client.work(address, function):
        assert await (await client.submit(address, "order")).result(timeout_s=60) == "expired"


@pytest.mark.parametrize("limited", [in_block, in_set, asyncio.wait_for])
async def test_timeout_that_cannot_fire_is_reported(
    caplog: pytest.LogCaptureFixture, limited
) -> None:
    async def function(_: None, task: mq9.RunningTask) -> None:
        async def work() -> None:
            await task.step("model", echo, "text")
            await task.sleep("night", DAY_S)

        await limited(work(), 3600)

    assert (await simulate(function)).elapsed_s == DAY_S
    assert "its asyncio timeout cannot fire" in caplog.text


@pytest.mark.parametrize(
    ("limited", "call", "delay_s"),
    [
        (in_block, "answer", DAY_S),
        (in_block, "signal", 60),
        (in_set, "subtask", DAY_S),
        (in_set, "signal", 60),
        (asyncio.wait_for, "signal", DAY_S),
        (asyncio.wait_for, "subtask", 60),
    ],
)
async def test_timeout_around_a_wait_outlasts_its_run(
    caplog: pytest.LogCaptureFixture, limited, call: str, delay_s: int
) -> None:
    async def function(_: None, task: mq9.RunningTask) -> None:
        calls = {
            "answer": task.ask,
            "signal": task.wait_for,
            "subtask": lambda name: task.call(name, "", name=name),
        }
        with suppress(TimeoutError):
            await limited(calls[call]("paid"), 3600)
        await task.sleep("night", 2 * DAY_S)

    paid = {"paid": After(delay_s, True)}
    outcome = await simulate(function, answers=paid, signals=paid, subtasks=paid)
    assert outcome.elapsed_s - 2 * DAY_S == pytest.approx(min(delay_s, 3600), abs=30)
    assert "replay of task" not in caplog.text


@pytest.mark.slow
async def test_stalled_simulation_skips_no_timeout() -> None:
    async def function(_: None, task: mq9.RunningTask) -> None:
        # This blocks the event loop after the wait has begun, and before the run suspends.
        asyncio.get_running_loop().call_later(0.01, block_for, 2 * QUIET_S)
        await in_set(task.call("paid", "", name="paid"), 3600)

    outcome = await simulate(function, subtasks={"paid": After(DAY_S, True)})
    assert outcome.elapsed_s == pytest.approx(3600, abs=30)


@pytest.mark.parametrize("form", ["wait", "shield"])
async def test_timeout_without_any_call_replays(form: str) -> None:
    is_late, seen = asyncio.Event(), []

    async def function(_: None, task: mq9.RunningTask) -> None:
        slow = asyncio.create_task(task.step("model", is_late.wait))
        with suppress(TimeoutError):
            await (
                asyncio.wait([slow], timeout=0.1)
                if form == "wait"
                else asyncio.wait_for(asyncio.shield(slow), 0.1)
            )
        seen.append(slow.done())
        is_late.set()
        await slow
        await task.sleep("night", DAY_S)

    await simulate(function)
    assert seen == [False, False]


@pytest.mark.slow
@pytest.mark.parametrize("rival", ["steps", "sleeps", "subtask"])
async def test_question_and_its_rival_do_not_block_each_other(
    client: mq9.Client, rival: str
) -> None:
    is_asked = asyncio.Event()

    async def function(_: str, task: mq9.RunningTask) -> bool:
        stop = asyncio.create_task(task.ask("Stop?", name="stop"))
        if rival == "subtask":
            await asyncio.wait(
                [stop, asyncio.create_task(task.call(other, "", name="check"))],
                return_when="FIRST_COMPLETED",
            )
        while rival != "subtask" and not stop.done():
            await (
                task.step("work", pause_for, 0.01) if rival == "steps" else task.sleep("tick", 0.02)
            )
        return stop.done()

    async def check(_: str) -> None:
        await is_asked.wait()

    client.linger_s = 0.03
    address, other = await client.mailbox_create(), await client.mailbox_create()
    async with client.work(address, function), client.work(other, check), asyncio.timeout(60):
        task = await client.submit(address, "order")
        async for part in task.stream(questions=True):
            if part.kind == "question":
                is_asked.set() if rival == "subtask" else await task.answer(
                    True, question=part.value.id
                )
        assert await task.result() is (rival != "subtask")


@pytest.mark.parametrize("bug", [ValueError, NotImplementedError])
async def test_release_that_raises_uses_no_attempts(bug: type[Exception]) -> None:
    runs = count(1)

    async def function(_: None, task: mq9.RunningTask) -> None:
        if next(runs) > 1:
            raise bug
        await task.sleep("night", DAY_S)

    with pytest.raises(ScriptError, match="paused: the function raises"):
        await simulate(function)


async def test_step_in_a_pool_finds_its_task() -> None:
    def function(_: None, task: mq9.SyncRunningTask) -> Any:
        with ThreadPoolExecutor() as pool:
            return pool.submit(task.step, "pay", lambda: mq9.current_task().id == task.id).result()

    assert (await simulate(function)).result is True


# --- Releases ---------------------------------------------------------------------------------------------------


async def title(_: str) -> str:
    return "title"


async def summary(_: str) -> str:
    return "summary"


@pytest.mark.parametrize("form", ["loop", "gather"])
async def test_step_gets_no_result_of_another_function(form: str) -> None:
    async def function(_: None, task: mq9.RunningTask) -> Any:
        prompts = [title, summary] if task.message.attempt == 1 else [summary, title]
        steps = (task.step("model", each, "bees") for each in prompts)
        texts = await asyncio.gather(*steps) if form == "gather" else [await each for each in steps]
        await task.sleep("night", DAY_S)
        return texts

    assert (await simulate(function)).result == ["summary", "title"]


async def test_renamed_function_keeps_its_result() -> None:
    async def function(_: None, task: mq9.RunningTask) -> str:
        text = await task.step("model", title if task.message.attempt == 1 else summary, "bees")
        await task.sleep("night", DAY_S)
        return text

    assert (await simulate(function)).result == "title"


async def test_renamed_step_does_not_pay_again() -> None:
    payments: list[str] = []

    async def function(_: None, task: mq9.RunningTask) -> None:
        await task.step("charge" if task.message.attempt == 1 else "pay", payments.append, "lamp")
        await task.sleep("night", DAY_S)

    with pytest.raises(ScriptError, match="paused: a recorded step would run again"):
        await simulate(function)
    assert payments == ["lamp"]


async def test_new_optional_field_repeats_no_step_and_no_subtask() -> None:
    async def function(_: None, task: mq9.RunningTask) -> Any:
        added = [] if task.message.attempt == 1 else [("coupon", str, ""), ("note", str, "")]
        lines = list(map(make_dataclass("Line", ["item", *added]), ["lamp", "chair"]))
        reserved = await asyncio.gather(*(task.step("reserve", echo, each) for each in lines))
        return reserved, await task.call("bank", {"lines": lines})

    outcome = await simulate(function, subtasks={"bank": After(DAY_S, "paid")})
    assert (outcome.result, len(outcome.subtasks)) == (
        [[{"item": "lamp"}, {"item": "chair"}], "paid"],
        1,
    )


# --- State that a replay does not have --------------------------------------------------------------------------


async def test_step_that_changes_its_argument_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    await simulate(lambda _, task: task.step("model", list.append, [], "hello"))
    assert "a step changes its arguments" in caplog.text


async def test_snapshot_with_numbers_as_keys_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    await simulate(lambda _, task: task.save({"paid": {7: True}}))
    assert "a replay gets them as text" in caplog.text


@pytest.mark.parametrize("in_branch", [True, False])
async def test_end_of_a_sleep_in_a_branch_is_stored_first(
    client: mq9.Client, in_branch: bool
) -> None:
    """It is the only open call, but the function can be about to make another one."""

    async def work(_: str, task: mq9.RunningTask) -> list[str]:
        sleep = task.sleep("pause", 0.001)
        await (asyncio.create_task(sleep) if in_branch else sleep)
        return [row.kind for row in task.open_run().store.rows]

    box = await client.mailbox_create()
    async with client.work(box, work):
        assert (
            await (await client.submit(box, "go")).result() == ["sleep", "calls"][: 1 + in_branch]
        )
