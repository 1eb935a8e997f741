"""The four rules with real programs: arguments that vary, releases, pauses and their decisions."""

import asyncio
import inspect
import secrets
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from itertools import count

import pytest

import mq9
from mq9.client.inspection.stacks import Survey, calling_line, can_win
from mq9.client.replay.calls import Call, record_of
from mq9.client.replay.journal import Journal, Row
from mq9.client.replay.machine import Replay
from mq9.testing import After, ScriptError, simulate
from mq9.testing.simulation import Simulation
from sdk.conformance.stepping import DAY_S, until
from tests.support.real_time import block_for, pause_for

pytestmark = pytest.mark.anyio


@dataclass
class Api:
    url: str
    token: str


class Bank:
    def __init__(self):
        self.paid = []

    async def pay(self, api, invoice):
        self.paid.append(invoice)
        return invoice

    async def charge(self, invoice):
        return await self.pay(None, invoice)

    async def settle(self, number):
        return await self.pay(None, number)


def new_api():
    return Api("payments", secrets.token_hex(4))


async def limited(function, items):
    limit = asyncio.Semaphore(2)

    async def branch(item):
        async with limit:
            return await function(item)

    return await asyncio.gather(*map(branch, items))


# --- Arguments that vary --------------------------------------------------------------------------


@pytest.mark.parametrize("varying", ["run", "call"])
async def test_fresh_token_repeats_no_payment(varying):
    bank = Bank()

    async def function(invoices, task):
        api = new_api()

        def pay(invoice):
            return task.step("pay", bank.pay, api if varying == "run" else new_api(), invoice)

        paid = await limited(pay, invoices)
        await task.sleep("night", DAY_S)
        return paid

    assert (await simulate(function, [1, 2, 3, 4, 5])).result == bank.paid == [1, 2, 3, 4, 5]


async def test_rows_that_expire_keep_their_receipts():
    """A commit of SQLAlchemy empties the `__dict__` of all rows of its session."""
    charged = []

    class Order:
        def __init__(self, number):
            self.id, self.load = number, lambda: number

    async def charge(orders, order):
        charged.append(order.load())
        for each in orders():
            vars(each).pop("id", None)
        return order.load()

    async def function(_, task):
        orders = [Order(number) for number in range(6)]
        receipts = await limited(partial(task.step, "charge", charge, orders.copy), orders)
        await task.sleep("night", DAY_S)
        return receipts

    assert (await simulate(function)).result == charged == list(range(6))


@pytest.mark.parametrize("has_scopes", [True, pytest.param(False, marks=pytest.mark.slow)])
async def test_threads_with_a_token_need_scopes(has_scopes):
    paid = []

    def pay(_api, invoice):
        paid.append(invoice)
        return invoice

    def function(invoices, task):
        def branch(invoice):
            if not has_scopes:
                return task.step("pay", pay, new_api(), invoice)
            with task.branch(str(invoice)):
                return task.step("pay", pay, new_api(), invoice)

        with ThreadPoolExecutor() as pool:
            results = list(pool.map(branch, invoices))
        task.sleep("night", DAY_S)
        return results

    if has_scopes:
        assert (await simulate(function, [1, 2])).result == [1, 2]
    else:
        pause = r"'pay' at test_replay_rules.py:\d+, which differs in `_api.token`$"
        with pytest.raises(ScriptError, match=pause):
            await simulate(function, [1, 2])
    assert sorted(paid) == [1, 2]


def test_pause_names_no_line_that_the_client_has_called():
    """The line of a thread is read from another one, at any moment of its call."""
    lines = []

    def called_by_the_client():
        with ThreadPoolExecutor() as pool:
            lines.append(pool.submit(calling_line, threading.get_ident(), None).result())
        yield from ()

    Survey().add_tasks(called_by_the_client())
    assert lines == [f"test_replay_rules.py:{inspect.currentframe().f_lineno - 1}"]


async def test_time_in_a_payload_starts_no_second_subtask():
    clock, shipped = count(), []

    async def function(_, task):
        await task.step("reserve", str, 7)
        await task.call("warehouse", {"order": 7, "at": next(clock)})
        await task.sleep("night", DAY_S)

    with pytest.raises(ScriptError, match=r"differs in `payload.at`$"):
        await simulate(function, subtasks={"warehouse": lambda order: shipped.append(order)})  # noqa: PLW0108  # a worker needs a signature
    assert shipped == [{"order": 7, "at": 0}]


@pytest.mark.parametrize("is_durable", [True, False])
async def test_time_in_a_question_ends_in_a_pause(is_durable):
    clock = count()

    async def function(_, task):
        if is_durable:
            await task.step("look up", str, 7)
        await task.ask(f"Refund at {next(clock)}?", type=bool)

    answers = {f"Refund at {number}?": True for number in range(2)}
    with pytest.raises(ScriptError, match="paused: the input of a call has changed"):
        await simulate(function, answers=answers)


# --- Releases -------------------------------------------------------------------------------------


async def with_scope(task, bank, invoice):
    with task.branch(str(invoice)):
        return await task.step("pay", bank.charge, invoice)


RELEASES = {
    "keyword": lambda task, bank, each: task.step("pay", bank.charge, invoice=each),
    "function": lambda task, bank, each: task.step("pay", bank.settle, each),
    "closure": lambda task, bank, each: task.step("pay", lambda: bank.charge(each)),
    "key": lambda task, bank, each: task.step(
        mq9.StepOptions("pay", key=str(each)), bank.charge, each
    ),
    "scope": with_scope,
}


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("in_branches", [True, False])
async def test_refactoring_repeats_and_pauses_nothing(release, in_branches, caplog):
    bank = Bank()

    async def function(invoices, task):
        async def pay(invoice):
            if task.message.attempt == 1:
                return await task.step("pay", bank.charge, invoice)
            return await RELEASES[release](task, bank, invoice)

        if in_branches:
            paid = await asyncio.gather(*map(pay, invoices))
        else:
            paid = [await pay(each) for each in invoices]
        await task.sleep("night", DAY_S)
        return paid

    assert (await simulate(function, [1, 2, 3])).result == bank.paid == [1, 2, 3]
    assert "replay of task" not in caplog.text


async def test_new_spelling_swaps_no_equal_calls():
    """One call is recorded before the release, and an equal one after it."""

    async def charge(account, amount):
        return f"{account()} paid {amount}"

    async def function(_, task):
        lock = asyncio.Lock()

        async def pay(name):
            async with lock:
                if task.message.attempt == 1:
                    receipt = await task.step("pay", charge, lambda: name, 5)
                else:
                    receipt = await task.step("pay", charge, lambda: name, amount=5)
                await task.sleep(name, DAY_S)
                return receipt

        return await asyncio.gather(pay("ann"), pay("bob"))

    assert (await simulate(function)).result == ["ann paid 5", "bob paid 5"]


async def test_renamed_step_with_a_token_does_not_pay_again():
    bank = Bank()

    async def function(_, task):
        await task.step("charge" if task.message.attempt == 1 else "pay", bank.pay, new_api(), 7)
        await task.sleep("night", DAY_S)

    with pytest.raises(ScriptError, match="under another name"):
        await simulate(function)
    assert bank.paid == [7]


async def test_subtask_keeps_its_child_in_a_new_scope():
    async def function(_, task):
        await task.step("reserve", str, 7)
        if task.message.attempt == 1:
            return await task.call("warehouse", 7)
        with task.branch("shipping"):
            return await task.call("warehouse", 7)

    outcome = await simulate(function, subtasks={"warehouse": After(DAY_S, "shipped")})
    assert (outcome.result, len(outcome.subtasks)) == ("shipped", 1)


# --- Errors ---------------------------------------------------------------------------------------


def failing_once(calls, name):
    async def work():
        calls.append(name)
        if calls.count(name) == 1:
            raise ConnectionError(name)
        return name

    return work


async def test_retry_later_calls_the_model_again():
    calls = []

    async def function(_, task):
        try:
            await task.step("model", failing_once(calls, "model"))
        except ConnectionError:
            await task.step("tell", calls.append, "busy")
            raise mq9.RetryLater(1) from None
        await task.step("tell", calls.append, "done")

    assert (await simulate(function)).state == "completed"
    assert calls == ["model", "busy", "model", "done"]


@pytest.mark.parametrize("has_token", [False, True])
async def test_retry_later_repeats_no_step_in_finally(has_token):
    bank, calls = Bank(), []

    async def function(_, task):
        try:
            try:
                await task.step("model", failing_once(calls, "model"))
            finally:
                await task.step("pay", bank.pay, new_api() if has_token else None, 7)
        except ConnectionError:
            raise mq9.RetryLater(1) from None

    with pytest.raises(ScriptError, match=r"api\.token") if has_token else nullcontext():
        assert (await simulate(function)).state == "completed"
    assert (calls, bank.paid) == (["model", "model"], [7])


async def test_except_inside_finally_is_no_fallback():
    bank, calls, receipts = Bank(), [], {}

    async def receipt(task):
        try:
            return receipts[7]
        except KeyError:
            return await task.step("pay", bank.pay, new_api(), 7)

    async def function(_, task):
        try:
            try:
                await task.step("model", failing_once(calls, "model"))
            finally:
                await receipt(task)
        except ConnectionError:
            raise mq9.RetryLater(1) from None

    with pytest.raises(ScriptError, match=r"api\.token"):
        await simulate(function)
    assert bank.paid == [7]


async def test_failed_fallback_lets_the_first_model_run_again():
    calls = []

    async def function(_, task):
        try:
            return await task.step("large", failing_once(calls, "large"))
        except ConnectionError:
            return await task.step("small", failing_once(calls, "small"))

    assert (await simulate(function, attempts=2)).result == "large"
    assert calls == ["large", "small", "large"]


async def test_failed_fallback_holds_up_no_later_fan_out():
    """The fallback is in no exception handler, so nothing retires its record."""
    calls = []

    async def ask(prompt):
        calls.append(prompt)
        if len(calls) <= 2:
            raise ConnectionError
        return prompt

    async def function(_, task):
        for model in ("large", "small"):
            with suppress(ConnectionError):
                await task.step("ask", ask, model)
                break
        else:
            raise mq9.RetryLater(1)
        return await asyncio.gather(task.step("ask", ask, "a"), task.step("ask", ask, "b"))

    assert (await simulate(function)).result == ["a", "b"]
    assert calls == ["large", "small", "large", "a", "b"]


async def test_retry_later_of_a_step_keeps_an_earlier_fallback():
    calls = []

    async def ship():
        calls.append("ship")
        if calls.count("ship") == 1:
            raise mq9.RetryLater(1)

    async def function(_, task):
        try:
            await task.step("card", failing_once(calls, "card"))
        except ConnectionError:
            await task.step("debit", calls.append, "debit")
        await task.step("ship", ship)

    assert (await simulate(function)).state == "completed"
    assert calls == ["card", "debit", "ship", "ship"]


# --- Decisions, with a broker ---------------------------------------------------------------------


async def decide(client, box, task, decision):
    """Only the owner of the mailbox may."""
    owned = client.task(f"{box}/{task.id.rpartition('/')[2]}")
    await owned.decide(decision, generation=(await owned.status()).generation)


@pytest.mark.slow
@pytest.mark.parametrize("decision", ["accept", "run"])
async def test_one_decision_holds_for_a_fan_out(client, decision):
    prompts, keys = [], set()

    async def write(prompt):
        prompts.append(prompt)
        keys.add(mq9.current_task().step_key)
        return prompt

    async def function(_, task):
        async def branch(number):
            return await task.step("write", write, f"{number} {secrets.token_hex(4)}")

        texts = await asyncio.gather(*map(branch, range(100)))
        for _ in range(2):
            await task.wait_for("go")
        return texts

    client.linger_s = client.cached_runs = 0
    box = await client.mailbox_create()
    async with client.work(box, function):
        submitted = await client.submit(box, "go")
        await until(submitted, waiting_code="signal")
        await submitted.signal("go")
        await until(submitted, waiting_code="paused")
        await decide(client, box, submitted, decision)
        await until(submitted, waiting_code="signal")
        await submitted.signal("go")
        assert await submitted.result() == prompts[-100:]
    assert len(prompts) == len(keys) == (100 if decision == "accept" else 200)


@pytest.mark.slow
async def test_accept_finds_the_running_subtask(client):
    clock, orders, may_end = count(), [], asyncio.Event()

    async def ship(order):
        orders.append(order)
        await may_end.wait()
        return order["at"]

    async def function(_, task):
        await task.step("reserve", str, 7)
        child = await task.submit(warehouse, {"order": 7, "at": next(clock)})
        await task.wait_for("go")
        may_end.set()
        return await child.result()

    client.linger_s = 0
    box, warehouse = await client.mailbox_create(), await client.mailbox_create()
    async with client.work(box, function), client.work(warehouse, ship):
        submitted = await client.submit(box, "go")
        await until(submitted, waiting_code="signal")
        await submitted.signal("go")
        await until(submitted, waiting_code="paused")
        await decide(client, box, submitted, "accept")
        assert (await submitted.result(), len(orders)) == (0, 1)


@pytest.mark.slow
async def test_inserted_call_repeats_no_payment_with_a_token(client):
    bank, invoices = Bank(), ["ann"]

    async def function(_, task):
        receipts = [await task.step("pay", bank.pay, new_api(), each) for each in invoices]
        await task.wait_for("go")
        return receipts

    client.linger_s = 0
    box = await client.mailbox_create()
    async with client.work(box, function):
        submitted = await client.submit(box, "go")
        await until(submitted, waiting_code="signal")
        invoices.insert(0, "fee")
        await submitted.signal("go")
        for decision, differing in ("run", "`api.token`, `invoice`"), ("accept", "`api.token`"):
            await until(submitted, waiting_code="paused")
            status = await client.task(f"{box}/{submitted.id.rpartition('/')[2]}").status()
            assert "at test_replay_rules.py:" in status.pause.actual
            assert status.pause.actual.endswith(f"which differs in {differing}")
            await decide(client, box, submitted, decision)
        assert await submitted.result() == ["fee", "ann"]
    assert bank.paid == ["ann", "fee"]


# --- Recorded values ------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("value", ["uuid", "now", "random"])
async def test_branches_do_not_swap_recorded_values_after_io(value):
    async def function(_, task):
        async def branch():
            await asyncio.to_thread(int)
            return await getattr(task, value)()

        await asyncio.gather(branch(), branch())
        await task.sleep("night", DAY_S)

    with pytest.raises(ScriptError, match="cannot be told apart"):
        await simulate(function)


async def test_recorded_values_replay_in_lockstep_and_in_a_fan_out():
    runs = []

    async def function(_, task):
        async def item(_number):
            await asyncio.to_thread(int)
            return await task.uuid()

        in_lockstep = await asyncio.gather(task.uuid(), task.uuid())
        runs.append([*in_lockstep, *await task.map("ids", item, [1, 2])])
        await task.sleep("night", DAY_S)

    await simulate(function)
    first, *replays = runs
    assert replays[-1] == first


# --- Size -----------------------------------------------------------------------------------------


def fan_out_of(size, token, rows):
    """Run a fan-out with a limit of ten on the machine, and return how many calls it executes."""
    replay, items, executed = Replay(Journal(rows)), iter(range(size)), 0

    def admit():
        if (item := next(items, None)) is not None:
            args = {"item": str(item), "token": token}
            replay.call(Call("step", "pay", f"{item}-{token}", args=args, forked=True))

    for _ in range(10):
        admit()
    while replay.open:
        if (call := replay.to_deliver()) is not None:
            assert record_of(call).began.args["item"] == call.args["item"]
            admit()
            continue
        calls = replay.to_execute()
        assert calls
        for call in calls:
            executed += 1
            replay.end(call)
            replay.stored(call)
            rows.append(Row("step", "pay", order=replay.take_events(), number=len(rows) + 1))
    return executed


@pytest.mark.long
def test_largest_journal_replays_with_another_token():
    """Work that grows with the square of the size would take hours."""
    rows = []
    assert [fan_out_of(50_000, token, rows) for token in "aab"] == [50_000, 0, 0]


@pytest.mark.slow
async def test_frozen_worker_does_not_give_up_on_a_call():
    async def function(_, task):
        loop, is_ready, bank = asyncio.get_running_loop(), asyncio.Event(), Bank()

        def freeze():
            block_for(1.2)  # longer than a replay waits for a call
            loop.call_later(0.2, is_ready.set)

        async def late_branch():
            await is_ready.wait()
            return await task.step("late", bank.charge, 1)

        if task.message.attempt == 1:
            is_ready.set()
        else:
            loop.call_later(0.05, freeze)
        paid = await asyncio.gather(late_branch(), task.step("early", bank.settle, 2))
        await task.sleep("night", DAY_S)
        return paid

    simulation = Simulation(function, {})
    assert (await simulation.run(None)).result == [1, 2]
    assert not [row for row in simulation.stand_in.root.rows if row["kind"] == "warning"]


async def test_io_that_ends_in_one_iteration_swaps_no_closures():
    async def function(_, task):
        replies = [asyncio.Future(), asyncio.Future()]

        async def branch(item):
            await replies[item[0]]
            return await task.step("write", lambda: item[0])

        def reply():
            for each in replies if task.message.attempt == 1 else reversed(replies):
                each.set_result(None)

        # No stack leads to these branches.
        branches = [asyncio.create_task(branch([index])) for index in range(2)]
        asyncio.get_running_loop().call_soon(reply)
        for ready in asyncio.as_completed(branches):
            await ready
        await task.sleep("night", DAY_S)
        return [each.result() for each in branches]

    with pytest.raises(ScriptError, match="paused"):
        await simulate(function)


@pytest.mark.parametrize(("timeout_s", "has_winners"), [(None, False), (DAY_S, True)])
async def test_wait_for_all_is_a_race_only_with_a_timeout(timeout_s, has_winners):
    async def branch():
        return can_win(asyncio.current_task())

    (done,), _ = await asyncio.wait([asyncio.create_task(branch())], timeout=timeout_s)
    assert done.result() == has_winners


async def first_of_as_completed(branches):
    winner, *_ = [await each for each in asyncio.as_completed(branches)]
    return winner


async def first_of_wait(branches):
    done, _ = await asyncio.wait(branches, return_when=asyncio.FIRST_COMPLETED)
    await asyncio.gather(*branches)
    return done.pop().result()


async def first_in_list(branches):
    await asyncio.wait(branches)
    return branches[0].result()


@pytest.mark.slow
@pytest.mark.parametrize("is_scoped", [False, True])
@pytest.mark.parametrize("first_of", [first_of_as_completed, first_of_wait, first_in_list])
async def test_added_step_gives_no_receipt_to_another_winner(first_of, is_scoped):
    """A release delays the winner, and all branches end before the function acts on the race."""
    bank, hotels, runs = Bank(), Bank(), count()

    async def function(_, task):
        is_released = next(runs) > 0

        async def quote(hotel):
            with task.branch(hotel) if is_scoped else nullcontext():
                if is_released and hotel == "a":
                    await task.step("check", len, hotel)
                await task.step("quote", hotels.charge, hotel)
                if hotel == "b":
                    await task.step("confirm", repr, hotel)
            return hotel

        winner = await first_of([asyncio.create_task(quote(each)) for each in "ab"])
        assert await task.step("book", bank.pay, new_api(), winner) == winner
        await task.sleep("night", DAY_S)

    is_race = first_of is not first_in_list
    with pytest.raises(ScriptError, match="`invoice`") if is_race else nullcontext():
        await simulate(function)
    assert bank.paid == ["a"]


@pytest.mark.slow
@pytest.mark.parametrize("first_of", [first_of_as_completed, first_of_wait])
@pytest.mark.parametrize("make_api", [str, new_api], ids=["equal", "token"])
async def test_other_winner_in_a_branch_is_no_other_item(first_of, make_api):
    """A queued branch elsewhere must not let a second booking pass the gate."""
    bank, runs = Bank(), count()

    async def function(_, task):
        fastest = "a" if next(runs) == 0 else "b"
        has_winner, limit = asyncio.Event(), asyncio.Semaphore(1)

        async def quote(hotel):
            await task.step("quote", Bank().pay, make_api(), hotel)
            if hotel != fastest:
                await has_winner.wait()
                # The race sees its winner first. A thread could end lockstep here, and the token
                # would then pause the task before the gate.
                for _ in range(3):
                    await pause_for(0)
            has_winner.set()
            return hotel

        async def book():
            async with limit:
                winner = await first_of([asyncio.create_task(quote(each)) for each in "ab"])
                await task.step("book", bank.charge, winner)

        async def queued():
            async with limit:
                await task.step("notify", str, "done")

        await asyncio.gather(task.step("book", bank.charge, "flight"), book(), queued())
        await task.sleep("night", DAY_S)

    with pytest.raises(ScriptError, match="differs in `invoice`"):
        await simulate(function)
    assert bank.paid == ["flight", "a"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("return_when", "is_quoted"), [(asyncio.FIRST_COMPLETED, False), (asyncio.ALL_COMPLETED, True)]
)
async def test_new_item_behind_wait_passes_the_gate(return_when, is_quoted):
    """The replay admits another item. Either its race is new too, or it has no race."""
    bank, runs = Bank(), count()

    async def function(_, task):
        is_first_run, limit = next(runs) == 0, asyncio.Semaphore(1)

        async def quote(city):
            await task.step("quote", str, city)

        async def book(city):
            stops = is_first_run and city == "c"
            async with limit:
                if is_quoted or not stops:
                    await asyncio.wait([asyncio.create_task(quote(city))], return_when=return_when)
                if stops:
                    raise mq9.RetryLater(1)
                return await task.step("book", bank.charge, city)

        return await asyncio.gather(*map(book, "abc" if is_first_run else "acb"))

    assert (await simulate(function)).result == ["a", "c", "b"]
    assert bank.paid == ["a", "b", "c"]


@pytest.mark.slow
async def test_no_fallback_follows_a_withheld_outcome():
    """The step has no arguments and follows I/O, so its replay waits for a twin."""
    bank, runs = Bank(), count()

    async def function(_, task):
        is_first_run, has_called = next(runs) == 0, asyncio.Event()

        async def pay_by_card():
            await asyncio.to_thread(str)
            has_called.set()
            return await task.step("card", lambda: bank.charge("card"))

        async def timer():
            """Fires only in the replay, as soon as the step waits."""
            await (asyncio.Future() if is_first_run else has_called.wait())

        branches = [asyncio.create_task(each()) for each in (pay_by_card, timer)]
        _, (loser,) = await asyncio.wait(branches, return_when=asyncio.FIRST_COMPLETED)
        loser.cancel()
        if is_first_run:
            raise mq9.RetryLater(1)
        if loser is branches[0]:
            await task.step("debit", bank.settle, "debit")

    with pytest.raises(ScriptError, match="does not cancel the same calls"):
        await simulate(function)
    assert bank.paid == ["card"]
