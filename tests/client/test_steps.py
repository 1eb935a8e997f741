"""What only the Python client has for steps and waits: types, arguments, asyncio and threads."""

import asyncio
import gc
import sqlite3
import threading
import weakref
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import httpx
import pytest
from pydantic import BaseModel

import mq9
from mq9.testing.server import MemoryServer
from sdk.conformance.stepping import DAY_S, model
from tests.client.clocked_client import client, clocked

__all__ = ["client", "clocked"]  # fixtures

pytestmark = pytest.mark.anyio


@dataclass
class Draft:
    text: str
    due: datetime
    pages: dict[int, tuple[str, ...]]


@dataclass
class Refusal:
    why: str


class Review(BaseModel):
    stars: int


async def result_of(client: mq9.Client, function: Callable[..., Any]) -> Any:
    async with client.work("box", function):
        return await (await client.submit("box", "go")).result(timeout_s=30)


async def after_a_day(
    clocked: MemoryServer, client: mq9.Client, function: Callable[..., Any]
) -> Any:
    """The result of a function that sleeps once."""
    async with client.work("box", function):
        task = await client.submit("box", "go")
        await clocked.elapse(task, DAY_S)
        return await task.result(timeout_s=30)


async def test_results_have_their_declared_types(clocked: MemoryServer, client: mq9.Client) -> None:
    runs = []

    async def write(topic: str, *, words: int) -> Draft:
        return Draft(f"{topic} {words} {model()}", datetime.now(UTC), {1: ("a",)})

    def decide() -> Draft | Refusal:
        return Refusal(model())

    async def function(topic: str, task: mq9.RunningTask) -> None:
        results = await asyncio.gather(
            task.step("draft", write, topic, words=5),
            task.step("decide", decide),
            task.step("review", lambda: Review(stars=3), type=Review),
            task.step("undeclared", lambda: Refusal("plain")),
        )
        runs.append(results)
        await task.sleep("day", timedelta(days=1))

    await after_a_day(clocked, client, function)
    first, second = runs
    assert first == second
    assert (first[0].text[:4], first[0].pages, type(first[1])) == ("go 5", {1: ("a",)}, Refusal)
    assert first[2:] == [Review(stars=3), {"why": "plain"}]


async def test_arguments_that_differ_in_each_run(clocked: MemoryServer, client: mq9.Client) -> None:
    """The steps of the function itself keep their order, so they do not need equal arguments."""
    sent = []

    async def function(_: str, task: mq9.RunningTask) -> list[int]:
        numbers = [
            await task.step("send", lambda *what: sent.append(what) or len(sent), model(), object())
            for _ in range(2)
        ]
        await task.sleep("day", DAY_S)
        return numbers

    assert (await after_a_day(clocked, client, function), len(sent)) == ([1, 2], 2)


async def test_branch_never_gets_the_step_of_another_one(client: mq9.Client) -> None:
    """In the second attempt, the other branch is the first one to call a step with this name."""
    calls = []

    async def read(page: str) -> str:
        calls.append(page)
        return f"{page}: {model()}"

    async def function(_: str, task: mq9.RunningTask) -> list[str]:
        async def branch(page: str) -> str:
            return await mq9.current_task().step("read", read, page)

        if task.message.deliveries == 1:
            await asyncio.create_task(branch("b"))
            raise RuntimeError("crash")
        return await asyncio.gather(branch("a"), branch("b"))

    assert [text[0] for text in await result_of(client, function)] == ["a", "b"]
    assert calls == ["b", "a"]


async def test_steps_beside_an_exception_are_stored(client: mq9.Client) -> None:
    """`gather` raises while its other branches still run."""
    has_failed, calls = asyncio.Event(), []

    async def slow() -> None:
        calls.append(model())
        await has_failed.wait()

    async def flaky() -> None:
        if not has_failed.is_set():
            raise RuntimeError("overloaded")

    async def function(_: str, task: mq9.RunningTask) -> None:
        try:
            await asyncio.gather(task.step("slow", slow), task.step("flaky", flaky))
        finally:
            has_failed.set()

    await result_of(client, function)
    assert len(calls) == 1


async def test_step_beside_an_unnamed_question(client: mq9.Client) -> None:
    sent = []

    async def function(_: str, task: mq9.RunningTask) -> Any:
        async def notify() -> None:
            await task.step("draft", model)
            await task.step("e-mail", sent.append, "please look")

        return (await asyncio.gather(task.ask("Send?"), notify()))[0]

    async with client.work("box", function):
        task = await client.submit("box", "go")
        await anext(part async for part in task.stream(questions=True))
        assert sent == ["please look"]
        await task.answer("yes")
        assert (await task.result(), sent) == ("yes", ["please look"])


@pytest.mark.parametrize("form", ["gather", "task group", "background", "except Exception"])
async def test_no_construct_hides_a_wait(
    clocked: MemoryServer, client: mq9.Client, caplog: pytest.LogCaptureFixture, form: str
) -> None:
    """The code behind the wait runs once, and the log has no error."""
    passed = []

    async def function(_: str, task: mq9.RunningTask) -> None:
        sleep = task.sleep("day", DAY_S)
        if form == "gather":
            await asyncio.gather(sleep, return_exceptions=True)
        elif form == "task group":
            async with asyncio.TaskGroup() as group:
                group.create_task(sleep)
        elif form == "background":
            awake = asyncio.Event()
            asyncio.create_task(sleep).add_done_callback(
                lambda done: done.cancelled() or awake.set()
            )
            await awake.wait()
        else:
            try:
                await sleep
            except Exception:  # noqa: BLE001  # as frameworks do
                passed.append("caught")
        passed.append(task.message.attempt)

    await after_a_day(clocked, client, function)
    gc.collect()
    assert (passed, caplog.messages) == ([2], [])


async def test_function_without_async(clocked: MemoryServer, client: mq9.Client) -> None:
    """Its steps run in its own thread, which some libraries need."""
    keys, threads = [], set()

    def tool(database: sqlite3.Connection, text: str) -> str:
        keys.append(mq9.current_task().step_key)
        return database.execute("select ?", (text,)).fetchone()[0]

    def function(_: str, task: mq9.SyncRunningTask) -> list[Any]:
        with closing(sqlite3.connect(":memory:")) as database:
            text = task.step("query", tool, database, model())
        threads.add(
            task.step("limited", threading.get_ident, timeout_s=30) == threading.get_ident()
        )
        echo = task.call("other", text, name="echo")
        task.sleep("day", DAY_S)
        return [text == echo, task.wait_for("paid", timeout_s=0, default="unpaid")]

    async with client.work("other", lambda text: text):
        assert await after_a_day(clocked, client, function) == [True, "unpaid"]
    assert (len(keys), threads) == (1, {False})


async def test_clean_up_without_async(clocked: MemoryServer, client: mq9.Client) -> None:
    booked, undone = [], asyncio.Queue()

    def function(_: str, task: mq9.SyncRunningTask) -> None:
        booked.append(booking := task.step("book", model))
        task.on_abort("cancel", undone.put, booking)
        task.ask("Pay?")

    async with client.work("box", function):
        task = await client.submit("box", "go")
        await anext(part async for part in task.stream(questions=True))
        await task.cancel()
        assert [await undone.get()] * 2 == booked


@pytest.mark.parametrize("is_async", [True, False])
async def test_own_loop_over_the_output_of_a_child(client: mq9.Client, is_async: bool) -> None:
    has_read = asyncio.Event()

    async def child(_: str, task: mq9.RunningTask) -> None:
        task.emit("wrong" if task.message.deliveries == 1 else "right")
        if task.message.deliveries == 1:
            await has_read.wait()
            raise RuntimeError("overloaded")

    async def parent(_: str, task: mq9.RunningTask) -> None:
        task.emit("<")
        async for part in (await task.submit("other", "go")).stream():
            task.emit(part.text.upper())

    def sync_parent(_: str, task: mq9.SyncRunningTask) -> None:
        task.emit("<")
        for part in task.submit("other", "go").stream():
            task.emit(part.text.upper())

    async with client.work("other", child), client.work("box", parent if is_async else sync_parent):
        page = ""
        async for part in (await client.submit("box", "go")).stream():
            page = "" if part.kind == "restart" else page + part.text
            if page == "<WRONG":
                has_read.set()
    assert page == "<RIGHT"


async def test_changed_snapshot_object_is_not_stored_with_a_wait(
    clocked: MemoryServer, client: mq9.Client
) -> None:
    """The next run appends the result of the step again."""

    async def function(_: str, task: mq9.RunningTask) -> int:
        if task.snapshot is None:
            await task.step("greet", model)
            await task.save([])
            raise RuntimeError("crash")
        task.snapshot.append(await task.step("reply", model))
        await task.sleep("day", DAY_S)
        return len(task.snapshot)

    assert await after_a_day(clocked, client, function) == 1


async def count_words(text: str) -> int:
    return len(text.split())


MISTAKES: dict[str, Callable[[mq9.RunningTask], Any]] = {
    "the function itself, and then its arguments": lambda task: task.step(
        "count", count_words("one two")
    ),
    "needs a name first": lambda task: task.sleep(5),
    "either a duration or `at`": lambda task: task.sleep("day"),
    "has no time zone": lambda task: task.sleep("day", at=datetime(2030, 1, 1)),  # noqa: DTZ001  # the mistake
    "needs `attempts`": lambda task: task.step("draft", model, retry_delay_s=1),
    "JSON has no form for the Client": lambda task: task.step("draft", model, type=httpx.Client),
    "`ask` cannot be inside a step": lambda task: task.step("tool", task.ask, "Go on?"),
    "JSON cannot represent": lambda task: task.progress(object()),
    "8 levels of subtasks": lambda task: task.call("box", "deeper"),
}


@pytest.mark.parametrize("reason", MISTAKES)
async def test_mistakes_fail_the_task_at_once(client: mq9.Client, reason: str) -> None:
    attempts = set()

    async def function(_: str, task: mq9.RunningTask) -> None:
        attempts.add(task.message.attempt)
        await MISTAKES[reason](task)

    with pytest.raises(mq9.TaskFailed, match=reason):
        await result_of(client, function)
    assert attempts == {1}


async def test_message_without_a_task(client: mq9.Client) -> None:
    """The same function can also get plain messages. Its steps then only run."""
    results = asyncio.Queue()

    async def function(text: str, task: mq9.RunningTask) -> None:
        results.put_nowait(await task.step("shout", str.upper, text))

    async with client.work("box", function):
        await client.send("box", "hello")
        assert await results.get() == "HELLO"
    with pytest.raises(mq9.RequestError, match="needs the function of a worker"):
        mq9.current_task()


async def test_steps_show_results_without_the_notes_of_the_journal(client: mq9.Client) -> None:
    async def approve(_: str, task: mq9.RunningTask) -> bool:
        with suppress(ValueError):
            await task.step("parse", int, "many")
        return await task.ask("Send?", type=bool, name="approval")

    async with client.work("box", approve):
        task = await client.submit("box", "go")
        await anext(part async for part in task.stream(questions=True))
        await task.answer(True)
        await task.result()
    assert [(step.name, step.result) for step in await task.steps()] == [
        ("parse", None),
        ("approval", True),
    ]


@pytest.mark.parametrize("in_branches", [False, True])
async def test_ended_run_is_freed_without_a_collection(
    client: mq9.Client, in_branches: bool
) -> None:
    runs = []

    async def double(number: int) -> int:
        return 2 * number

    async def work(number: int, task: mq9.RunningTask) -> list[int]:
        runs.append(weakref.ref(task.open_run()))
        if in_branches:
            return await asyncio.gather(*(task.step("double", double, each) for each in (1, 2)))
        return [await task.step("double", double, each) for each in (1, 2)]

    box = await client.mailbox_create()
    gc.disable()
    try:
        async with client.work(box, work):
            for number in range(5):
                assert await (await client.submit(box, number)).result() == [2, 4]
            # The worker and the connection's timers can still refer to a run, but no cycle does.
            remaining = [run for run in runs if run() is not None]
            gc.collect(0)
            assert all(run() is not None for run in remaining)
    finally:
        gc.enable()
