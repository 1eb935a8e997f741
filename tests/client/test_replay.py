"""A replay observes what the first run has observed: with concurrency, with errors, and in threads."""

import asyncio
import json
import os
import subprocess
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from http import HTTPStatus
from itertools import count
from pathlib import Path
from typing import Any, TypedDict
from urllib.parse import urlsplit

import httpx
import pytest
from pydantic import BaseModel, ValidationError

import mq9
from mq9.client.inspection.stacks import awaits_jobs
from mq9.client.replay.stored_errors import NotStored, restored_error, stored_error
from mq9.testing import ScriptError, simulate
from sdk.conformance.stepping import DAY_S, model
from tests.support.real_time import block_for

pytestmark = pytest.mark.anyio


class DeclinedError(Exception):
    """Its constructor cannot be called with its `args`."""

    def __init__(self, *, euros: Decimal) -> None:
        super().__init__(f"{euros} euros")
        self.euros, self.status = euros, HTTPStatus.PAYMENT_REQUIRED


class Shop:
    """Each effect in `failing` fails once."""

    def __init__(self, *failing: str) -> None:
        self.done: list[str] = []
        self._failing = set(failing)

    async def do(self, what: str) -> str:
        if what in self._failing:
            self._failing.remove(what)
            raise DeclinedError(euros=Decimal(5))
        self.done.append(what)
        return what


# --- Concurrency ------------------------------------------------------------------------------------------------


async def test_approval_belongs_to_the_first_offer() -> None:
    is_decided = asyncio.Event()

    async def offer(euros: int) -> int:
        if euros > 5:
            await is_decided.wait()
        return euros

    async def function(_: None, task: mq9.RunningTask) -> Any:
        euros = await next(
            asyncio.as_completed(
                [task.step("offer", offer, each) for each in (9000, 8000, 5, 7000)]
            )
        )
        is_decided.set()
        return await task.ask(euros, name="approval", type=bool) and euros

    assert (await simulate(function, answers={"approval": True})).result == 5


async def test_other_winner_after_io_pauses_the_task() -> None:
    runs = count(1)

    async def function(_: None, task: mq9.RunningTask) -> None:
        winner = next(runs)

        async def offer(number: int) -> int:
            await task.step("offer", str, number)
            await (
                asyncio.to_thread(block_for, 0.05) if number == winner else asyncio.Event().wait()
            )
            return number

        await task.ask(await next(asyncio.as_completed([offer(1), offer(2)])), name="approval")

    with pytest.raises(ScriptError, match="paused: the input of a call has changed"):
        await simulate(function, answers={"approval": True})


async def test_paid_order_does_not_expire_in_a_replay() -> None:
    async def function(_: None, task: mq9.RunningTask) -> bool:
        deadline, paid = (
            asyncio.create_task(task.sleep("deadline", DAY_S)),
            asyncio.create_task(task.wait_for("paid")),
        )
        first, _others = await asyncio.wait([deadline, paid], return_when=asyncio.FIRST_COMPLETED)
        await task.sleep("delivery", 2 * DAY_S)
        return first == {paid}

    assert (await simulate(function, signals={"paid": True})).result is True


async def test_branches_keep_their_letters_and_subtasks() -> None:
    has_bob = asyncio.Event()

    async def load(name: str) -> None:
        await has_bob.wait() if name == "ann" else has_bob.set()

    async def function(_: None, task: mq9.RunningTask) -> list[Any]:
        limit = asyncio.Semaphore(1)

        async def branch(customer: list[str]) -> list[str]:
            await task.step("load", load, customer[0])
            async with limit:
                return [
                    await task.step("write", lambda: customer[0]),
                    await task.call("echo", customer[0], name="read"),
                ]

        letters = await asyncio.gather(branch(["ann"]), branch(["bob"]))
        await task.sleep("night", DAY_S)
        return letters

    assert (await simulate(function, subtasks={"echo": lambda text: text})).result == [
        ["ann", "ann"],
        ["bob", "bob"],
    ]


@pytest.mark.parametrize(
    "form", ["loop", "gather", pytest.param("semaphore", marks=pytest.mark.slow)]
)
async def test_items_in_another_order_keep_their_results(form: str) -> None:
    """As from a set."""
    shop = Shop()

    async def function(_: None, task: mq9.RunningTask) -> bool:
        items, limit = list("abc" if task.message.attempt == 1 else "cab"), asyncio.Semaphore(1)

        def write(item: str) -> Any:
            return task.step("write", lambda: shop.do(item))

        async def limited(item: str) -> Any:
            async with limit:
                return await write(item)

        if form == "loop":
            results = [await write(each) for each in items]
        else:
            results = await asyncio.gather(*map(write if form == "gather" else limited, items))
        await task.sleep("night", DAY_S)
        return results == items

    assert ((await simulate(function)).result, sorted(shop.done)) == (True, list("abc"))


async def test_added_step_before_a_save_repeats_nothing() -> None:
    shop = Shop()

    async def function(_: None, task: mq9.RunningTask) -> None:
        for name in "ab" if task.message.attempt == 1 else "nab":
            await task.step(name, shop.do, name)
            await task.save(name)
        await task.sleep("night", DAY_S)

    assert ((await simulate(function)).elapsed_s, shop.done) == (DAY_S, list("abn"))


async def test_step_that_timed_out_does_not_run_again() -> None:
    tries = []

    async def hang() -> None:
        tries.append(1)
        await asyncio.Event().wait()

    async def function(_: None, task: mq9.RunningTask) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(0.05):
                await task.step("large model", hang)
        await task.sleep("night", DAY_S)

    assert (await simulate(function)).state == "completed"
    assert len(tries) <= 1  # on a slow machine, the timeout can precede the step


async def test_stop_button_does_not_cut_off_its_function() -> None:
    async def function(_: None, task: mq9.RunningTask) -> None:
        stop = asyncio.create_task(task.wait_for("stop"))
        await asyncio.to_thread(block_for, 0.1)  # such as opening a connection
        await task.step("think", model)
        stop.cancel()

    outcome = await simulate(function)
    assert (outcome.state, outcome.runs) == ("completed", 1)


async def test_threads_keep_their_results_and_their_winner() -> None:
    is_decided, seen = threading.Event(), []

    def function(_: None, task: mq9.SyncRunningTask) -> None:
        def branch(name: str) -> str:
            with task.branch(name):
                return task.step(
                    "ask", lambda: name if name == "fast" or is_decided.wait(30) else ""
                )

        with ThreadPoolExecutor() as pool:
            futures = [pool.submit(branch, name) for name in ("slow", "fast")]
            winner = task.first("race", futures)
            is_decided.set()
        seen.append([winner, *(each.result() for each in futures)])
        task.sleep("night", DAY_S)

    await simulate(function)
    assert seen == [[1, "slow", "fast"]] * 2


# --- Errors -----------------------------------------------------------------------------------------------------


async def test_fallback_stays_also_in_the_clean_up() -> None:
    shop = Shop("card")

    async def function(_: None, task: mq9.RunningTask) -> None:
        try:
            way = await task.step("pay", shop.do, "card")
        except DeclinedError as failure:
            way = await task.step("pay", shop.do, f"debit {failure.euros}")
        await task.on_abort("refund", shop.do, f"refund {way}")
        await task.sleep("night", DAY_S)
        raise mq9.TaskFailed("out of stock")

    await simulate(function)
    assert shop.done == ["debit 5", "refund debit 5"]


async def undo_in_finally(task: mq9.RunningTask, shop: Shop) -> None:
    try:
        await asyncio.gather(task.step("ship", shop.do, "ship"))
    finally:
        await task.step("refund", shop.do, "refund")


async def undo_after_a_join(task: mq9.RunningTask, shop: Shop) -> None:
    [result] = await asyncio.gather(task.step("ship", shop.do, "ship"), return_exceptions=True)
    if isinstance(result, Exception):
        await task.step("refund", shop.do, "refund")
        raise result


async def undo_in_a_branch(task: mq9.RunningTask, shop: Shop) -> None:
    await asyncio.gather(undo_after_a_join(task, shop))


async def undo_in_new_branches(task: mq9.RunningTask, shop: Shop) -> None:
    async def undo() -> None:
        await task.step("refund", shop.do, "refund")

    try:
        await asyncio.gather(task.step("ship", shop.do, "ship"))
    except DeclinedError:
        async with asyncio.TaskGroup() as group:
            group.create_task(undo())
        raise


@pytest.mark.parametrize(
    "order", [undo_in_finally, undo_after_a_join, undo_in_a_branch, undo_in_new_branches]
)
async def test_refunded_order_does_not_ship(order: Any) -> None:
    shop = Shop("ship")
    outcome = await simulate(lambda _, task: order(task, shop), attempts=3)
    assert (outcome.state, outcome.runs, shop.done) == ("failed", 1, ["refund"])
    assert "give the step `attempts`" in outcome.reason


@pytest.mark.parametrize("form", ["gather", "task group", "one by one"])
async def test_error_beside_other_branches_is_retried(form: str) -> None:
    shop = Shop("b1")

    async def function(_: None, task: mq9.RunningTask) -> None:
        limit = asyncio.Semaphore(2)

        async def branch(item: str) -> None:
            async with limit:
                for turn in "12":
                    assert await task.step("do", shop.do, item + turn) == item + turn

        if form == "gather":
            await asyncio.gather(*map(branch, "abc"))
        elif form == "task group":
            async with asyncio.TaskGroup() as group:
                for item in "abc":
                    group.create_task(branch(item))
        else:
            for each in [asyncio.create_task(branch(item)) for item in "abc"]:
                await each
        await task.sleep("night", DAY_S)

    assert (await simulate(function, attempts=2)).state == "completed"
    assert sorted(shop.done) == ["a1", "a2", "b1", "b2", "c1", "c2"]


@pytest.mark.parametrize("batches", [["abc"], ["ab", "c"]], ids=["semaphore", "batches"])
async def test_next_item_handles_no_error(batches: list[str]) -> None:
    shop = Shop("a")

    async def function(_: None, task: mq9.RunningTask) -> None:
        limit, results = asyncio.Semaphore(1), []

        async def branch(item: str) -> None:
            async with limit:
                await asyncio.wait_for(
                    task.step("do" if len(batches) > 1 else item, shop.do, item), 60
                )

        for batch in batches:
            results += await asyncio.gather(*map(branch, batch), return_exceptions=True)
        for failure in filter(None, results):
            raise failure

    assert ((await simulate(function, attempts=2)).state, shop.done) == ("completed", list("bca"))


async def test_next_job_of_a_pool_handles_no_error() -> None:
    tries = []

    def send(item: str) -> str:
        tries.append(item)
        if tries == ["a"]:
            raise ConnectionError
        return item

    def function(_: None, task: mq9.SyncRunningTask) -> list[str]:
        with ThreadPoolExecutor(1) as pool:
            futures = [pool.submit(task.step, "send", send, item) for item in "ab"]
        return [each.result() for each in futures]

    assert ((await simulate(function, attempts=2)).result, tries) == (["a", "b"], ["a", "b", "a"])


async def test_refund_in_a_pool_is_final() -> None:
    done = []

    def ship(thread: int) -> None:
        while not awaits_jobs(thread):
            os.sched_yield()
        done.append("ship")
        raise ConnectionError

    def function(_: None, task: mq9.SyncRunningTask) -> None:
        with ThreadPoolExecutor(1) as pool:
            if failure := pool.submit(task.step, "ship", ship, threading.get_ident()).exception():
                pool.submit(task.step, "refund", done.append, "refund").result()
                raise failure

    assert ((await simulate(function, attempts=2)).state, done) == ("failed", ["ship", "refund"])


async def test_progress_resets_the_attempts() -> None:
    shop = Shop(*"abcdefg")

    async def function(_: None, task: mq9.RunningTask) -> list[str]:
        return [await task.step("do", shop.do, each) for each in "abcdefg"]

    assert (await simulate(function, attempts=2)).result == shop.done == list("abcdefg")


async def test_random_names_do_not_retry_for_ever() -> None:
    numbers = count()

    async def function(_: None, task: mq9.RunningTask) -> None:
        number = next(numbers)
        await task.step(f"think {number}", str, number)
        raise ConnectionError

    outcome = await simulate(function, attempts=2)
    assert (outcome.runs, "must not be random" in outcome.reason) == (6, True)


@pytest.mark.parametrize(
    "failure",
    [
        DeclinedError(euros=Decimal("1.50")),
        FileNotFoundError(2, "No such file", "a.txt"),
        KeyError(("a", 1)),
        json.JSONDecodeError("no value", "{", 1),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"),
        subprocess.CalledProcessError(3, ["ls"], b"out"),
        ExceptionGroup("two", [ValueError(1), ExceptionGroup("one", [TimeoutError(2)])]),
        mq9.TaskFailed("no", state="rejected"),
    ],
    ids=lambda each: type(each).__name__,
)
def test_exception_keeps_its_class_and_fields(failure: Exception) -> None:
    restored = replayed(failure)
    assert [view(restored) for view in (type, str, repr, vars)] == [
        view(failure) for view in (type, str, repr, vars)
    ]


def test_http_error_keeps_its_response_but_no_secret() -> None:
    request = httpx.Request(
        "GET", "http://ann:secret@127.0.0.1?key=secret", headers={"Authorization": "secret"}
    )
    response = httpx.Response(
        429, json={"why": "busy"}, headers={"Retry-After": "3"}, request=request
    )
    stored = json.dumps(
        stored_error(httpx.HTTPStatusError("busy", request=request, response=response))
    )
    failure = restored_error(json.loads(stored))
    restored = failure.response
    assert failure.request.url == "http://127.0.0.1"
    assert (restored.status_code, restored.json(), restored.headers["Retry-After"]) == (
        429,
        {"why": "busy"},
        "3",
    )
    assert "secret" not in stored


class Account:
    def __init__(self) -> None:
        self.balance, self.password, self.settings = 5, "secret", {"api_key": "secret"}


def replayed(failure: Exception) -> Any:
    return restored_error(json.loads(json.dumps(stored_error(failure))))


@pytest.mark.parametrize(
    "value",
    [
        list(range(300)),
        "x" * 40_000,
        [[[[[[[[1]]]]]]]],
        {(HTTPStatus.OK, 2)},
        Counter("aab"),
        urlsplit("http://127.0.0.1/a"),
        Path("/a/b"),
        float("inf"),
        Account,
    ],
    ids=lambda each: type(each).__name__,
)
def test_field_of_an_exception_keeps_its_value(value: Any) -> None:
    assert repr(replayed(ValueError(value)).args[0]) == repr(value)


def test_object_of_the_program_keeps_its_fields_but_no_secret() -> None:
    [account] = replayed(ValueError(Account())).args
    assert (type(account), account.balance) == (Account, 5)
    assert "secret" not in json.dumps(stored_error(ValueError(Account())))


@pytest.mark.parametrize(
    "use", [str, lambda each: each == "", lambda each: getattr(each, "lower", None)]
)
def test_field_that_is_too_large_raises(use: Any) -> None:
    with pytest.raises(NotStored):
        use(replayed(ValueError("x" * 300_000)).args[0])


def test_validation_error_keeps_its_errors() -> None:
    with pytest.raises(ValidationError) as caught:
        Verdict.model_validate({"decision": 1})
    assert replayed(caught.value).errors() == caught.value.errors()


def test_class_of_a_function_is_that_of_each_run() -> None:
    def run() -> type[Exception]:
        class LocalError(Exception):
            pass

        return LocalError

    kinds = [run(), run()]
    assert all(isinstance(replayed(kinds[0]()), each) for each in kinds)


# --- Types and options ------------------------------------------------------------------------------------------


@dataclass
class Approve:
    reason: str


@dataclass
class Reject:
    reason: str


class Verdict(BaseModel):
    decision: Approve | Reject


@dataclass
class Escalate(Reject):
    to: str = ""


class Note(TypedDict):
    reason: str


class SignedNote(Note):
    by: str


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Approve | Reject | None, Reject("forged")),
        (Approve | Reject | None, None),
        (list[Approve] | list[Reject], [Reject("forged")]),
        (str | Decimal, Decimal(5)),
        (dict[str, str] | Reject, Reject("forged")),
        (Reject | dict[str, str], {"reason": "forged"}),
        (Reject, Escalate("forged", "ann")),
        (Verdict, Verdict(decision=Reject("forged"))),
        (dict[str, tuple[Reject, ...]], {"a": (Reject("late"), Escalate("forged"))}),
        (Note | SignedNote, {"reason": "forged", "by": "ann"}),
    ],
)
async def test_member_of_a_union_keeps_its_type(kind: Any, value: Any) -> None:
    seen = []

    async def function(_: None, task: mq9.RunningTask) -> None:
        seen.append(await task.step("judge", lambda: value, type=kind))
        await task.sleep("night", DAY_S)

    await simulate(function)
    assert seen == [value, value]


@pytest.mark.parametrize("call", ["signal", "answer", "step"])
@pytest.mark.parametrize(
    "value", [Reject("forged"), Escalate("forged")], ids=["ambiguous", "distinct"]
)
async def test_object_from_json_becomes_no_other_member(call: str, value: Reject) -> None:
    async def function(_: None, task: mq9.RunningTask) -> str:
        kind = Approve | Reject | Escalate
        if call == "step":
            return type(await task.step("verdict", vars, value, type=kind)).__name__
        return type(
            await (task.ask if call == "answer" else task.wait_for)("verdict", type=kind)
        ).__name__

    if call == "step" and type(value) is Reject:  # it has acted, so its task does not fail
        with pytest.raises(ScriptError, match=r"paused.*cannot tell the members"):
            await simulate(function)
        return
    outcome = await simulate(function, signals={"verdict": value}, answers={"verdict": value})
    assert (
        outcome.result == "Escalate"
        if type(value) is Escalate
        else "cannot tell the members" in outcome.reason
    )


async def test_function_cannot_change_a_stored_answer() -> None:
    async def function(_: None, task: mq9.RunningTask) -> Any:
        last = (await task.ask("Which?")).pop()
        await task.ask("Sure?")
        return last

    assert (await simulate(function, answers={"Which?": [1, 2, 3], "Sure?": "yes"})).result == 3


async def test_step_swallows_no_keyword_silently(caplog: pytest.LogCaptureFixture) -> None:
    def search_web(timeout_s: int = 5) -> int:
        return timeout_s

    def function(_: None, task: mq9.SyncRunningTask) -> list[int]:
        return [
            task.step(name, search_web, timeout_s=600)
            for name in ("search", mq9.StepOptions("search", attempts=2))
        ]

    assert (await simulate(function)).result == [5, 600]
    assert "`timeout_s` is an option of the step, so search_web does not get it" in caplog.text


async def test_key_replaces_the_arguments() -> None:
    shop = Shop()

    async def function(_: None, task: mq9.RunningTask) -> list[str]:
        async def branch(key: str) -> str:
            return await task.step(mq9.StepOptions("pay", key=key), shop.do, model())

        results = await asyncio.gather(*map(branch, "ab"))
        await task.sleep("night", DAY_S)
        return results

    assert (await simulate(function)).result == shop.done
