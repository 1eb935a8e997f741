"""`simulate_crashes` finds what a function repeats after a crash, and blames no correct function."""

import asyncio
import gc
import secrets
import sys
import threading
import weakref

import pytest

from mq9.testing import ScriptError, simulate_crashes, simulate_crashes_sync
from tests.cluster.load import pause
from tests.support.real_time import block_for


class World:
    def __init__(self):
        self.emails, self.prompts = [], []
        self.effects = {
            "e-mails": lambda: len(self.emails),
            "model calls": lambda: len(self.prompts),
        }

    def model(self, prompt):
        self.prompts.append(prompt)
        return secrets.token_hex(4)

    async def slow_model(self, prompt):
        text = self.model(prompt)
        await pause(0.03)
        return text

    def send_email(self, text):
        self.emails.append(text)


@pytest.fixture
def world():
    return World()


def called(report):
    return [call.split()[1] for call in report.calls]


@pytest.mark.anyio
async def test_correct_function_repeats_nothing(world):
    async def deliver(text, task):
        if await task.ask(f"Send {text}?", name="approval"):
            await task.step("send", world.send_email, text)

    async def function(_, task):
        texts = await asyncio.gather(
            task.step("plan", world.model, "plan"), task.step("draft", world.slow_model, "draft")
        )
        await task.call("reader", texts[0], name="read")
        await deliver(texts[1], task)
        task.send("log", texts[1])
        await task.sleep("night", 3600)

    script = {"answers": {"approval": True}, "subtasks": {"reader": "notes"}}
    report = await simulate_crashes(function, effects=world.effects, **script)
    assert (report.repeats, report.calls, report.differences, report.outcome.state) == (
        [],
        [],
        [],
        "completed",
    )
    assert [point.split()[0] for point in report.crashes] == [
        "step",
        "step",
        "subtask",
        "result",
        "answer",
        "step",
        "sleep",
        "calls",  # the end of the sleep
        "the",
    ]
    # the row of `send` leaves with the end of a run
    assert len(world.emails) == 1 + len(report.crashes) + 1


@pytest.mark.parametrize("has_async", [True, False])
def test_effect_outside_of_a_step_is_reported(world, has_async):
    async def function(_, task):
        world.send_email(await task.step("draft", world.model, "draft"))
        await task.step("summary", world.model, "summary")

    def without_async(_, task):
        world.send_email(task.step("draft", world.model, "draft"))
        task.step("summary", world.model, "summary")

    report = simulate_crashes_sync(function if has_async else without_async, effects=world.effects)
    assert {(each.what, each.times, each.expected) for each in report.repeats} == {
        ("e-mails", 2, 1)
    }
    assert called(report) == ["World.send_email"]
    assert "e-mails: 2 and not 1, with a crash after step 'summary' (row 2)" in str(report)
    assert "outside of a step: test_simulated_crashes.py:" in str(report)


def test_finalizers_are_no_calls_of_the_function():
    class Cycle:
        def __init__(self):
            self.itself = self

    references = []

    def finalize(reference):
        references.remove(reference)

    async def function(_, task):
        references.append(weakref.ref(Cycle(), finalize))
        gc.collect(0)
        await task.step("draft", str)

    def measure_collection(_phase, _details):
        pass

    gc.callbacks.append(measure_collection)
    try:
        assert simulate_crashes_sync(function).calls == []
    finally:
        gc.callbacks.remove(measure_collection)


def test_model_outside_of_a_step_repeats_a_subtask(world):
    async def function(_, task):
        await task.call("reader", await world.slow_model("plan"))

    hook = sys.getprofile()
    report = simulate_crashes_sync(function, subtasks={"reader": "notes"})
    assert report.repeats == [("subtasks for reader", "the last line", 2, 1)]
    assert (called(report), sys.getprofile()) == (["World.slow_model"], hook)


def test_gap_in_the_script_names_the_crash(world):
    async def function(_, task):
        world.model("plan")
        await task.step("draft", str)
        if len(world.prompts) > 2:
            await task.ask("Again?")

    with pytest.raises(ScriptError, match="only with a crash after step 'draft'"):
        simulate_crashes_sync(function)


def test_function_with_a_bug_is_no_success():
    with pytest.raises(ScriptError, match="failed without any crash: ZeroDivisionError"):
        simulate_crashes_sync(lambda number: 1 / number, 0)


@pytest.mark.parametrize("is_deterministic", [True, False])
def test_first_run_is_the_oracle_for_branches(world, is_deterministic):
    customers = [["ann"], ["bob"]]

    async def function(_, task):
        if not is_deterministic:
            customers.reverse()
        letters = await asyncio.gather(
            *(task.step("write", lambda each=each: world.model(each)) for each in customers)
        )
        return {each[0]: letter for each, letter in zip(customers, letters, strict=True)}

    report = simulate_crashes_sync(function)
    assert (
        ("another result than the first run" in str(report))
        == bool(report.differences)
        == (not is_deterministic)
    )


def test_pause_after_a_crash_is_reported(world):
    async def function(_, task):
        async def branch():
            await task.step("send", world.send_email, secrets.token_hex(4))

        await asyncio.gather(branch(), branch())

    report = simulate_crashes_sync(function)
    assert "the state paused" in [each.what for each in report.repeats]
    assert "the task is paused" in report.differences[0]


@pytest.mark.anyio
async def test_items_that_complete_apart_are_no_repeat():
    """Without a crash, items share a row. All other simulations have the limit 1, so none do."""
    limits = iter([3])

    async def function(_, task):
        async def double(number):
            return 2 * number

        return await task.map("items", double, [1, 2, 3], limit=next(limits, 1))

    report = await simulate_crashes(function)
    assert [step.name for step in report.outcome.steps].count("items:done") < 3
    assert (report.outcome.result, report.repeats) == ([2, 4, 6], [])
    assert report.crashes[-1] == "the last line"


@pytest.mark.parametrize("has_threads", [False, True])
def test_crash_lets_the_running_steps_of_a_fan_out_end(has_threads):
    """The first item's step ends, and so causes a crash, only once the second one has paid."""
    payments, second_has_paid = [], threading.Event()

    def pay(number):
        if number == 1:
            assert second_has_paid.wait(60)
            second_has_paid.clear()
        payments.append(number)
        if number == 2:
            second_has_paid.set()
            block_for(0.05)  # Its reply is still on the way at the crash.

    def in_threads(_, task):
        task.map("items", lambda number: task.step("pay", pay, number), [1, 2])

    async def on_loop(_, task):
        await task.map("items", lambda number: task.step("pay", pay, number), [1, 2])

    function = in_threads if has_threads else on_loop
    report = simulate_crashes_sync(function, effects={"payments": lambda: len(payments)})
    assert report.repeats == []


@pytest.mark.slow
@pytest.mark.anyio
async def test_crash_cancels_a_step_that_waits_for_another_item():
    """The crash stops the item that would end the step. The inner fan-out must cancel it."""
    waiting = []

    async def wait_for(event):
        waiting.append(event)
        try:
            await event.wait()
        finally:
            waiting.remove(event)

    async def function(_, task):
        is_prepared = asyncio.Event()

        async def item(role):
            if role == "waits":
                return await task.step("wait", lambda: wait_for(is_prepared))
            await task.step("prepare", pause, 0.1)
            await task.step("check", bool)
            return is_prepared.set()

        await task.map("outer", lambda _: task.map("inner", item, ["waits", "prepares"]), [1])

    await simulate_crashes(function)
    assert waiting == []


@pytest.mark.anyio
async def test_step_with_the_name_of_a_fan_out_row_is_counted():
    payments = iter([1])

    async def function(_, task):
        await task.step("pay:start", lambda: {"keys": ["a"]})
        for number in range(next(payments, 2)):
            await task.step("pay:done", str, number)

    report = await simulate_crashes(function)
    assert {each.what for each in report.repeats} == {"the step 'pay:done'"}
