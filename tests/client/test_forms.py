"""The explicit forms in `async` functions, and the reports about native timeouts."""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import make_dataclass
from itertools import count

import anyio
import anyio.lowlevel
import numpy as np
import pytest

import mq9
from mq9.testing import After, ScriptError, simulate, simulate_crashes
from tests.support.keys import make_keys

pytestmark = pytest.mark.anyio

HOUR_S, DAY_S = 3600, 86_400


async def echo(value):
    return value


def results_of(outcome, name):
    return [step.result for step in outcome.steps if step.name == name and not step.error]


async def test_waiting_items_keep_their_places():
    async def function(_, task):
        async def order(hours):
            await task.sleep("delivery", hours * HOUR_S)
            return await task.step("pay", lambda: hours)

        return await task.map("orders", order, (each for each in (5, 1, 1, 2)), limit=2)

    outcome = await simulate(function)
    assert (outcome.result, results_of(outcome, "pay")) == ([5, 1, 1, 2], [1, 1, 2, 5])
    assert outcome.elapsed_s == 5 * HOUR_S


async def test_items_and_limit_may_be_reordered_in_a_replay():
    async def function(_, task):
        is_first = task.message.attempt == 1
        items = sorted("abcd", reverse=not is_first)
        results = await task.map(
            "pay", lambda item: task.step("pay", lambda: item), items, limit=3 if is_first else 1
        )
        await task.sleep("night", DAY_S)
        return results

    outcome = await simulate(function)
    assert (outcome.result, len(results_of(outcome, "pay"))) == (list("dcba"), 4)


def releases_of_a_fan_out(later_ids, *, adds_key, adds_field):
    async def function(_, task):
        is_later = task.message.attempt > 1
        added = [("note", str, "")] if is_later and adds_field else []
        line = make_dataclass("Line", ["id", "cents", *added])
        lines = [line(each, 5) for each in (later_ids if is_later else "ab")]
        key = (lambda each: each.id) if is_later and adds_key else None
        paid = await task.map("lines", lambda each: task.step("pay", echo, each.id), lines, key=key)
        await task.sleep("night", DAY_S)
        return paid

    return function


@pytest.mark.parametrize(("adds_key", "adds_field"), [(True, False), (False, True), (True, True)])
async def test_release_can_add_a_key_or_a_field_to_items(adds_key, adds_field):
    outcome = await simulate(releases_of_a_fan_out("ba", adds_key=adds_key, adds_field=adds_field))
    assert (outcome.result, results_of(outcome, "pay")) == (["b", "a"], ["a", "b"])


@pytest.mark.parametrize("later_ids", ["ac", "a", "abc"])
async def test_added_key_and_field_hide_no_other_item(later_ids):
    with pytest.raises(ScriptError, match="the items of a fan-out have changed"):
        await simulate(releases_of_a_fan_out(later_ids, adds_key=True, adds_field=True))


async def step_keys_in_a_fan_out(token):
    async def pay(*_):
        return mq9.current_task().step_key

    async def function(_, task):
        async def order(item):
            return [await task.step("pay", pay, item, token) for _ in range(2)]

        return await task.map("orders", order, ["a", "a", "b"], limit=2)

    return [key for keys in (await simulate(function)).result for key in keys]


async def test_step_keys_of_items_do_not_depend_on_a_token():
    """Simulations share their task id, so the second is like a run after a crash without rows."""
    keys = await step_keys_in_a_fan_out("first token")
    assert (await step_keys_in_a_fan_out("fresh token"), len(set(keys))) == (keys, 6)


async def test_other_items_pause_the_task():
    async def function(_, task):
        await task.map("pay", lambda item: task.step("pay", echo, item), [task.message.attempt])
        await task.sleep("night", DAY_S)

    with pytest.raises(ScriptError, match="the items of a fan-out have changed"):
        await simulate(function)


@pytest.mark.parametrize(
    ("items", "options", "reason"),
    [
        ([1, 2, 3], {"key": lambda item: item % 2}, "items 0 and 2 of 'pay' have the same key"),
        ([object()], {}, "pass a `key`"),
        ({1, 2}, {}, "pass sorted(items)"),
        ("text", {}, "needs a list"),
        (count(), {}, "up to 50000 items"),
        ([1], {"limit": 0}, "`limit` must be"),
    ],
)
async def test_invalid_fan_out_fails_before_any_item(items, options, reason):
    outcome = await simulate(mapping(items, options), attempts=3)
    assert (outcome.state, outcome.runs, outcome.steps) == ("failed", 1, [])
    assert reason in outcome.reason


def mapping(items, options):
    async def function(_, task):
        await task.map("pay", echo, items, **options)

    return function


@pytest.mark.parametrize("error", [ConnectionError("down"), mq9.RetryLater(5)])
async def test_passing_error_repeats_only_its_own_step(error):
    tries, has_failed = Counter(), asyncio.Event()

    async def pay(item):
        tries[item] += 1
        if item == 1 and tries[item] == 1:
            has_failed.set()
            raise error
        if item == 2:
            await has_failed.wait()
            for _ in range(300):  # it still runs when the fan-out stops
                await anyio.lowlevel.checkpoint()
        return item

    async def function(_, task):
        async def order(item):
            return await task.step("ship", echo, await task.step("pay", pay, item))

        async with (
            task.timeout("all", DAY_S),
            task.as_completed("orders", order, range(5), limit=3) as results,
        ):
            seen = [await task.step("log", echo, result) async for _, result in results]
        await task.sleep("night", DAY_S)
        return seen

    outcome = await simulate(function, attempts=2)
    assert outcome.result == results_of(outcome, "log")
    assert (sorted(outcome.result), tries) == ([0, 1, 2, 3, 4], {0: 1, 1: 2, 2: 1, 3: 1, 4: 1})


async def test_failed_item_leads_to_the_compensation_of_all():
    async def function(_, task):
        async def book(hours):
            await task.on_abort("cancel", echo, hours)
            await task.sleep("confirmation", hours * HOUR_S)
            raise mq9.TaskFailed("sold out")

        await task.map("trip", book, [9, 1, 5], limit=2)

    outcome = await simulate(function)
    assert (outcome.reason, outcome.elapsed_s) == ("sold out", HOUR_S)
    assert [step.result for step in outcome.cleanup] == [1, 9]


@pytest.mark.slow
async def test_nested_forms_survive_a_crash_after_each_row():
    async def function(_, task):
        async def shop(hours):
            with suppress(TimeoutError):
                async with task.timeout("shop", 2 * HOUR_S):
                    await task.sleep("offer", hours * HOUR_S)
                    return await task.map("parts", lambda n: task.step("buy", echo, n), [hours])
            return "late"

        seen = []
        with suppress(TimeoutError):
            async with (
                task.timeout("all", 2.5 * HOUR_S),
                task.as_completed("shops", shop, {1, 3}) as results,
            ):
                async for _, result in results:
                    seen.append(result)
                await task.wait_for("never")
        await task.sleep("night", DAY_S)
        return seen

    report = await simulate_crashes(function)
    assert report.outcome.result == [[1], "late"]
    assert (report.repeats, report.differences) == ([], [])


async def test_timeout_replays_although_the_code_is_faster():
    async def function(_, task):
        try:
            async with task.timeout("fetch", 0.01):
                if task.message.attempt == 1:
                    await asyncio.Event().wait()
            path = "fetched"
        except TimeoutError:
            path = "expired"
        await task.sleep("night", DAY_S)
        return path

    outcome = await simulate(function)
    assert (outcome.result, outcome.runs) == ("expired", 2)


async def defer(delay_s):
    raise mq9.RetryLater(delay_s)


async def defer_in_a_step(task, delay_s):
    await task.step("poll", defer, delay_s)


async def defer_after_a_step(task, delay_s):
    await task.step("poll", echo, "pending")
    await defer(delay_s)


async def defer_in_an_item(task, delay_s):
    await task.map("polls", defer, [delay_s])


async def defer_in_a_task_group(_, delay_s):
    async with asyncio.TaskGroup() as group:
        group.create_task(defer(delay_s))


async def defer_in_a_longer_timeout(task, delay_s):
    async with task.timeout("inner", 2 * HOUR_S):
        await defer(delay_s)


@pytest.mark.parametrize("delay_s", [0.4 * HOUR_S, DAY_S])
@pytest.mark.parametrize(
    "block",
    [
        defer_in_a_step,
        defer_after_a_step,
        defer_in_an_item,
        defer_in_a_task_group,
        defer_in_a_longer_timeout,
    ],
)
async def test_retry_later_does_not_postpone_a_timeout(block, delay_s):
    async def function(_, task):
        assert task.message.attempt < 10
        try:
            async with task.timeout("export", HOUR_S):
                await block(task, delay_s)
        except TimeoutError:
            await task.sleep("night", DAY_S)
            return "expired"

    outcome = await simulate(function)
    assert (outcome.result, outcome.elapsed_s) == ("expired", pytest.approx(HOUR_S + DAY_S, abs=60))


async def test_retry_later_does_not_postpone_it_in_a_thread():
    def function(_, task):
        assert task.message.attempt < 10
        try:
            with task.timeout("export", HOUR_S):
                raise mq9.RetryLater(DAY_S)
        except TimeoutError:
            return "expired"

    outcome = await simulate(function)
    assert (outcome.result, outcome.elapsed_s) == ("expired", pytest.approx(HOUR_S, abs=60))


async def test_handled_retry_later_replays_after_the_deadline():
    async def function(_, task):
        try:
            async with task.timeout("export", HOUR_S):
                await defer(60)
        except mq9.RetryLater:
            path = await task.step("fallback", echo, "handled")
        await task.sleep("night", DAY_S)
        return path

    outcome = await simulate(function)
    assert (outcome.result, outcome.runs) == ("handled", 2)


async def test_no_step_starts_after_the_deadline():
    started = []

    async def function(_, task):
        async with task.timeout("offer", at=(await task.now()).timestamp() - 1):
            await task.step("pay", started.append, "paid")

    outcome = await simulate(function, attempts=5)
    assert (outcome.state, outcome.runs, started) == ("failed", 1, [])
    assert "the timeout 'offer' has expired" in outcome.reason


async def test_save_is_refused_only_inside_a_form():
    async def function(_, task):
        async with task.timeout("first", DAY_S):
            await task.map("none", echo, [])
        await task.save(1)
        async with task.timeout("second", DAY_S):
            await task.save(2)

    outcome = await simulate(function)
    assert "`save` cannot be inside" in outcome.reason
    assert results_of(outcome, "second:start")


async def test_round_after_a_timeout_and_a_save_runs_its_steps():
    charges = []

    def charge():
        charges.append(len(charges) + 1)
        return charges[-1]

    async def function(_, task):
        receipts = [*(task.snapshot or []), await task.step("charge", charge)]
        async with task.timeout("confirmation", DAY_S):
            await task.step("confirm", bool)
        if len(receipts) == 3:
            return receipts
        await task.save(receipts)
        raise mq9.RetryLater(1)

    assert (await simulate(function)).result == charges == [1, 2, 3]


async def test_forms_inside_a_step_store_nothing():
    async def function(_, task):
        async def work():
            async with task.timeout("limit", DAY_S):
                return await task.map("items", echo, [2, 1], limit=1)

        return await task.step("work", work)

    assert (await simulate(function)).steps == [("work", [2, 1], "")]


@pytest.mark.parametrize(
    ("answer", "expected"), [(True, True), (False, False), (After(DAY_S, True), False)]
)
async def test_approval_is_true_only_for_a_timely_yes(answer, expected):
    async def function(_, task):
        return await task.approve("Refund?", timeout_s=HOUR_S)

    assert (await simulate(function, answers={"Refund?": answer})).result is expected


async def test_values_replay_in_branches():
    runs = []

    async def function(_, task):
        async def draw(_item):
            return await task.now(), await task.uuid(), (await task.random()).random()

        runs.append(await task.map("draws", draw, range(3)))
        await task.sleep("night", DAY_S)
        return (await task.now() - runs[0][0][0]).total_seconds()

    assert (await simulate(function)).result == pytest.approx(DAY_S, abs=60)
    assert runs[0] == runs[1]
    assert len({draw[1] for draw in runs[0]}) == len({draw[2] for draw in runs[0]}) == 3


async def ask_in_helper(task):
    return await task.ask("Refund?", type=bool)


async def around_helper(_, task):
    return await asyncio.wait_for(ask_in_helper(task), HOUR_S)


async def with_move_on_after(_, task):
    with anyio.move_on_after(HOUR_S):
        return await task.ask("Refund?", type=bool)


async def with_fail_after(_, task):
    with anyio.fail_after(HOUR_S):
        return (await asyncio.gather(task.approve("Refund?")))[0]


@pytest.mark.parametrize("function", [around_helper, with_move_on_after, with_fail_after])
async def test_unseen_timeout_warns_and_pauses_at_its_deadline(function, caplog):
    assert (await simulate(function, answers={"Refund?": After(60, True)})).result is True
    assert "task.timeout" in caplog.text
    with pytest.raises(ScriptError, match=r"paused: a native timeout.*task\.timeout"):
        await simulate(function, answers={"Refund?": After(DAY_S, True)})


async def test_timeout_around_more_code_stays_a_limit_of_each_run(caplog):
    async def function(_, task):
        async with asyncio.timeout(HOUR_S):
            await task.step("draft", echo, "text")
            return await task.approve("Refund?")

    assert (await simulate(function, answers={"Refund?": After(DAY_S, True)})).result is True
    assert "task.timeout" in caplog.text


async def test_program_without_a_native_timeout_gets_no_warning(caplog):
    async def function(_, task):
        with anyio.move_on_after(HOUR_S) as earlier:
            await task.step("draft", echo, "text")
        with anyio.CancelScope():
            async with task.timeout("offer", 2 * DAY_S):
                return await ask_in_helper(task) and not earlier.cancel_called

    async with asyncio.timeout(HOUR_S):  # around the worker
        assert (await simulate(function, answers={"Refund?": After(DAY_S, True)})).result is True
    assert "replay of task" not in caplog.text


async def paused(task):
    while (status := await task.status()).waiting_code != "paused":
        assert not status.has_ended


@pytest.mark.slow
@pytest.mark.parametrize("repair", ["resume", "release"])
async def test_pause_for_a_native_timeout_can_be_repaired(client, box, repair):
    async def native(_, task):
        # The task pauses at this deadline, but the first run must suspend before it.
        return await asyncio.wait_for(ask_in_helper(task), 2)

    async def durable(_, task):
        with suppress(TimeoutError):
            async with task.timeout("approval", 0.1):
                return await ask_in_helper(task)
        return "expired"

    task = await client.submit(box, "order")
    async with client.work(box, native, version="1"):
        await paused(task)
        if repair == "resume":
            await task.resume()
            while (await task.status()).state != "input-required":
                pass
            await task.answer(True)
            assert await task.result() is True
            return
    async with client.work(box, durable, version="2"):
        assert await task.result() == "expired"


@pytest.mark.slow
async def test_approval_of_a_sealed_task_expires(shared_server, tmp_path):
    async def function(_, task):
        return await task.map("all", lambda item: task.approve(item, timeout_s=0.2), ["Refund?"])

    options = make_keys(tmp_path).options("translator")
    async with mq9.connect(shared_server.url, **options) as client:
        box = await client.mailbox_create()
        async with client.work(box, function):
            task = await client.submit(box, "order", seal_for="translator")
            assert await task.result() == [False]


async def test_numbers_of_numpy_are_different_keys():
    async def double(_, task):
        return await task.map(
            "ids", lambda each: task.step("echo", echo, 2 * int(each)), np.arange(3), key=abs
        )

    assert (await simulate(double, "go")).result == [0, 2, 4]
