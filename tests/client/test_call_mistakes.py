"""A durable call without `await`, or with a wrong option."""

import asyncio
import inspect
import secrets
from contextlib import suppress

import pytest

import mq9
from mq9.testing import simulate, simulate_crashes

pytestmark = [pytest.mark.anyio, pytest.mark.filterwarnings("ignore:coroutine .* never awaited")]

ACTIONS = {
    "step": lambda task, paid: task.step("pay", paid.append, 1),
    "subtask": lambda task, _: task.call("bank", 1),
    "items": lambda task, paid: task.map("all", lambda n: task.step("pay", paid.append, n), [1]),
    "save": lambda task, _: task.save("approved"),
    "return": lambda *_: asyncio.to_thread(int),
}


async def settled(task):
    """Return the status at the end of the first attempt."""
    async with asyncio.timeout(60):
        while True:
            status = await task.status()
            if status.state not in ("submitted", "working") or status.waiting_code in (
                "paused",
                "retry",
            ):
                return status


@pytest.mark.parametrize("action", ACTIONS)
@pytest.mark.parametrize("method", ["approve", "ask"])
async def test_question_without_await_pauses(client, box, method, action):
    paid = []

    async def refund(_, task):
        if getattr(task, method)("Refund?"):
            with suppress(Exception):
                await ACTIONS[action](task, paid)
                if action != "return":
                    paid.append("went on")

    async with client.work(box, refund):
        status = await settled(await client.submit(box, "order"))
    assert (status.waiting_code, paid) == ("paused", [])
    assert "lacks `await`" in status.reason


async def test_corrected_function_asks_and_pays(client, box):
    done, is_corrected = [], False

    async def refund(_, task):
        await task.step("check", done.append, "check")
        if await task.approve("Refund?") if is_corrected else task.approve("Refund?"):
            await task.step("pay", done.append, "pay")

    async with client.work(box, refund):
        task = await client.submit(box, "order")
        assert (await settled(task)).waiting_code == "paused"
        is_corrected = True
        await task.resume()
        assert (await settled(task)).state == "input-required"
        await task.answer(True)
        status = await settled(task)
    assert (status.state, status.warnings, done) == ("completed", 0, ["check", "pay"])


@pytest.mark.parametrize("use", ["awaited", "gathered", "canceled", "closed"])
async def test_kept_question_stops_nothing(use):
    async def prepare(task):
        question = task.approve("Refund?")
        if use == "closed":
            return question.close()
        if use == "canceled":
            branch = asyncio.create_task(question)
            branch.cancel()
            return await asyncio.wait([branch])
        await task.step("look", int)
        return await (question if use == "awaited" else asyncio.gather(question))

    async def refund(_, task):
        await prepare(task)
        return await task.step("pay", str, "paid")

    report = await simulate_crashes(refund, answers={"Refund?": True})
    assert (report.outcome.result, report.notices) == ("paid", [])


async def test_optional_question_can_be_tested_before_it_is_awaited():
    """Until its `await`, this right function does the same as one that has forgotten it."""

    async def refund(amount, task):
        approval = task.approve("Refund?") if amount > 100 else None
        if approval:
            await task.step("notify the reviewer", int)
            return await approval
        return True

    assert (await simulate(refund, 500, answers={"Refund?": False})).result is False


async def test_question_left_by_an_error_gets_only_a_notice(client, box):
    async def review(task):
        question = task.approve("Refund?")
        if await task.step("amount", int) == 0:
            raise LookupError
        await question

    async def refund(_, task):
        with suppress(LookupError):
            await review(task)
        await task.step("close", int)

    async with client.work(box, refund):
        status = await settled(await client.submit(box, "order"))
    assert (status.state, status.warnings) == ("completed", 1)


@pytest.mark.parametrize("name", [None, "payment"])
async def test_varying_approval_is_not_told_to_get_a_name(client, box, name):
    async def function(_, task):
        await task.approve(f"Pay {secrets.token_hex()}?", name=name)

    async with client.work(box, function):
        task = await client.submit(box, "order")
        while (status := await settled(task)).state == "input-required":
            await task.answer(True, question=(await task.tree())[0].question)
    assert "make it in a step" in status.reason + status.pause.actual


async def test_agent_without_async_with_says_so(client):
    me = client.agent(f"Agent {secrets.token_hex(4)}")
    for use in (lambda: me.work(lambda _: None), me.receive, lambda: client.submit(me.address, 1)):
        with pytest.raises(mq9.NotFound, match=r"async with client\.agent"):
            await use()


def test_synchronous_agent_without_with_says_so(shared_server):
    name = f"clerk{secrets.token_hex(4)}"
    with mq9.connect_sync(shared_server.url) as client:
        block = client.agent(name)
        with pytest.raises(AttributeError, match=r"`with client\.agent"):
            block.work(str)
        with pytest.raises(mq9.NotFound, match=r"with client\.agent"):
            client.submit(name, 1)
        assert block(lambda: client.send(name, "inside a decorated function"))() == 1


DROPPED = {
    "step": ("mail", int),
    "sleep": ("night", 60),
    "wait_for": ("packed",),
    "on_abort": ("undo", int),
    "call": ("bank", 1),
    "save": (1,),
    "now": (),
}


@pytest.mark.parametrize("has_step", [False, True])
@pytest.mark.parametrize("method", DROPPED)
async def test_other_dropped_call_gets_a_notice(method, has_step):
    async def order(_, task):
        getattr(task, method)(*DROPPED[method])
        if has_step:
            await task.step("pay", int)

    report = await simulate_crashes(order)
    assert report.outcome.state == "completed"
    (notice,) = report.notices
    assert f"`{method}` was never awaited" in notice


async def test_dropped_result_of_a_subtask_gets_a_notice():
    async def order(_, task):
        (await task.submit("bank", 1, name="pay")).result()

    (notice,) = (await simulate_crashes(order, subtasks={"bank": lambda _: 1})).notices
    assert "`result` was never awaited" in notice


async def test_methods_stay_coroutine_functions():
    async def function(_, task):
        return inspect.iscoroutinefunction(task.ask)

    assert (await simulate(function)).result is True


def pay():
    return "paid"


WRONG = {
    "ask": lambda task: task.ask("?", timeout=5),
    "ask position": lambda task: task.ask("?", ["a"]),
    "choices": lambda task: task.ask("?", choices=5),
    "approve": lambda task: task.approve("?", default=False),
    "sleep": lambda task: task.sleep("night", seconds=5),
    "wait_for": lambda task: task.wait_for("packed", timeout=5),
    "map": lambda task: task.map("all", str, [1], concurrency=2),
    "limit": lambda task: task.map("all", str, [1], limit="2"),
    "items": lambda task: task.map("all", str, 1),
    "key": lambda task: task.map("all", str, [1], key="id"),
    "as_completed": lambda task: task.as_completed("all", str, [1], concurrency=2),
    "timeout": lambda task: task.timeout("offer", seconds=5),
    "submit": lambda task: task.submit(task.id.split("/")[0], 1, urgency=1),
    "call": lambda task: task.call(task.id.split("/")[0], 1, name="n", urgency=1),
    "priority": lambda task: task.call(task.id.split("/")[0], 1, priority="hot"),
    "send": lambda task: task.send("bank", 1, urgency=1),
    "headers": lambda task: task.send("bank", 1, headers="text"),
    "emit": lambda task: task.emit("text", kind="text"),
    "step": lambda task: task.step("pay", pay, retries=3),
    "tries": lambda task: task.step("pay", pay, attempts=9, timeout=3),
    "no name": lambda task: task.step(pay),
    "StepOptions": lambda task: task.step(mq9.StepOptions("pay", retries=3), pay),
}


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("mistake", WRONG)
async def test_wrong_option_fails_the_first_attempt(client, box, mistake, is_async):
    def in_thread(_, task):
        return WRONG[mistake](task)

    async def on_loop(_, task):
        await WRONG[mistake](task)

    async with client.work(box, on_loop if is_async else in_thread):
        status = await settled(await client.submit(box, "order"))
    assert (status.state, status.attempt) == ("failed", 1), status.reason


async def test_type_error_inside_a_step_is_retried():
    replies = [[], None]

    def function(_, task):
        return task.step("count", lambda extra: len(replies.pop()) + extra, extra=1)

    assert (await simulate(function, attempts=2)).result == 1


@pytest.mark.parametrize("is_async", [False, True])
async def test_error_in_the_items_of_a_fan_out_is_retried(is_async):
    replies = ["7", "busy"]

    def numbers():
        yield int(replies.pop())

    def in_thread(_, task):
        return task.map("all", lambda number: task.step("show", str, number), numbers())

    async def on_loop(_, task):
        return await in_thread(_, task)

    assert (await simulate(on_loop if is_async else in_thread, attempts=2)).result == ["7"]
