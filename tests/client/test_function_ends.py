"""Whatever a function does ends one attempt, and not the worker. What it has finished is not thrown away."""

import asyncio
import functools
import logging
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

import pytest

import mq9
from mq9.client.agents.workers import WATCH_AFTER_S
from mq9.client.consumers.leases import Lease
from mq9.errors import error
from mq9.testing import simulate
from tests.support.real_time import pause_for

pytestmark = pytest.mark.anyio

DEADLINE_S = 60  # only a failing test reaches it


@pytest.fixture
async def box(client: mq9.Client) -> mq9.Mailbox:
    """A mailbox whose failed messages come back at once, twice."""
    return await client.mailbox_create(ttl_s=600, retry_delay_s=[0], max_deliver=2)


async def _cancel_other() -> None:
    other = asyncio.create_task(asyncio.Event().wait())
    other.cancel()
    await other


async def _cancel_itself() -> None:
    task = asyncio.current_task()
    assert task is not None
    task.cancel()
    await asyncio.Event().wait()


async def _cancel_itself_at_the_end() -> None:
    task = asyncio.current_task()
    assert task is not None
    task.cancel()
    raise ValueError("the cancellation has not arrived yet")


async def _exit() -> None:
    sys.exit(3)


class Unprintable(Exception):
    def __str__(self) -> NoReturn:
        raise ValueError("no text")


async def _raise_without_text() -> None:
    raise Unprintable


async def _next() -> None:
    next(iter([]))


async def test_async_functions(client: mq9.Client, box: mq9.Mailbox) -> None:
    functions = [
        _cancel_other,
        _cancel_itself,
        _cancel_itself_at_the_end,
        _exit,
        _raise_without_text,
        _next,
    ]

    async def run(index: int, task: mq9.RunningTask) -> str:
        if task.message.attempt == 1:
            await functions[index]()
        return "done"

    async with asyncio.timeout(DEADLINE_S), client.work(box, run) as worker:
        tasks = []
        # one at a time: a slow worker returns a message that waits, which is an attempt too
        for index in range(len(functions)):
            tasks.append(await client.submit(box, index))
            assert await tasks[-1].result() == "done"
        assert worker.is_running
        events = [[event async for event in task.events()] for task in tasks]
    assert [each[2].reason for each in events] == [
        "RuntimeError: the function ended with CancelledError",
        "RuntimeError: the function ended with CancelledError",
        "ValueError: the cancellation has not arrived yet",
        "RuntimeError: the function ended with SystemExit: 3",
        "Unprintable, whose text raises ValueError",
        "RuntimeError: coroutine raised StopIteration",
    ]


async def test_functions_without_async(client: mq9.Client, box: mq9.Mailbox) -> None:
    exceptions: list[BaseException] = [
        StopIteration(),
        SystemExit(3),
        KeyboardInterrupt(),
        asyncio.CancelledError(),
        GeneratorExit(),
    ]

    def run(index: int, task: mq9.SyncRunningTask) -> str:
        if task.message.attempt == 1:
            raise exceptions[index]
        return "done"

    async with asyncio.timeout(DEADLINE_S), client.work(box, run):
        tasks = [await client.submit(box, index) for index in range(len(exceptions))]
        assert [await task.result() for task in tasks] == ["done"] * len(tasks)


async def test_async_function_behind_a_decorator(client: mq9.Client, box: mq9.Mailbox) -> None:
    """It looks like a function without `async`, but awaits the calls of its task on the event loop."""

    def traced(function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def call(*arguments: Any) -> Any:
            return function(*arguments)

        return call

    @traced
    async def run(text: str, task: mq9.RunningTask) -> str:
        await task.progress("started")
        return text + str(await task.ask("More?"))

    async with asyncio.timeout(DEADLINE_S), client.work(box, run):
        task = await client.submit(box, "a")
        async for event in task.events():
            if event.state == "input-required":
                await task.answer(5)
        assert await task.result() == "a5"


async def test_question_that_json_changes_is_asked_once(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    async def run(_: str, task: mq9.RunningTask) -> Any:
        return await task.ask({1: ("a", "b"), "photo": None})

    async with asyncio.timeout(DEADLINE_S), client.work(box, run):
        task = await client.submit(box, "go")
        async for event in task.events():
            if event.state == "input-required":
                assert event.value == {"1": ["a", "b"], "photo": None}
                assert await task.answer(False)
        assert await task.result() is False
        assert (await task.status()).attempt == 2


@pytest.mark.slow
async def test_suspended_function_finishes_its_cleanup(caplog: pytest.LogCaptureFixture) -> None:
    """The worker watches a long run, and so learns at the question that its lease is gone."""
    cleanups = []

    async def function(_: str, task: mq9.RunningTask) -> bool:
        if not cleanups:
            await pause_for(WATCH_AFTER_S + 0.1)
        try:
            return await task.approve("Ship it?")
        finally:
            await pause_for(0.1)
            cleanups.append(task.is_suspended)

    assert (await simulate(function, "order", answers={"Ship it?": True})).result is True
    assert (cleanups, caplog.messages) == ([True, False], [])


async def test_calls_that_cannot_work_say_so(client: mq9.Client, box: mq9.Mailbox) -> None:
    """After the end of the function, in another event loop, and with values that JSON cannot represent."""
    kept: list[mq9.RunningTask] = []

    async def run(_: str, task: mq9.RunningTask) -> None:
        kept.append(task)
        for call in (task.save, task.progress, task.ask):
            with pytest.raises(mq9.RequestError, match="a complex"):
                await call({"x": 1j})
        with pytest.raises(mq9.RequestError, match="another event loop"):
            await asyncio.to_thread(lambda: asyncio.run(task.save(1)))

    async with asyncio.timeout(DEADLINE_S), client.work(box, run):
        assert await (await client.submit(box, "go")).result() is None
        (task,) = kept
        for call in (task.save, task.progress, task.ask):
            with pytest.raises(mq9.RequestError, match="after the function had ended"):
                await call(1)
        with pytest.raises(mq9.RequestError, match="after the function had ended"):
            task.send(box, "x")


@pytest.mark.parametrize(
    ("function", "reason"),
    [
        (lambda: None, "needs one parameter for the payload"),
        (lambda a, b, c: (a, b, c), "it has 3"),
        ("the result of a call", "without calling it"),
        (type("Agent", (), {})(), "this Agent is not a function.*agent_worker"),
    ],
)
async def test_wrong_function_is_rejected_at_once(
    client: mq9.Client, function: Any, reason: str
) -> None:
    with pytest.raises(mq9.RequestError, match=reason):
        client.work("box", function)


async def test_forgotten_await_is_reported(client: mq9.Client) -> None:
    with pytest.warns(RuntimeWarning, match="the function for box never ran: write `await`"):
        client.work("box", print)


async def test_result_that_cannot_be_sent_fails_at_once(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    """Also the messages of a function: the message becomes a dead letter, and is not processed again."""
    results: list[Any] = [object(), Path("no-such-file")]

    async def run(index: int, task: mq9.RunningTask) -> Any:
        if index == 2:
            task.send("no.such.mailbox", "x")
        return results[index] if index < 2 else None

    reasons = ["a object (result)", "no-such-file", "no.such.mailbox does not exist"]
    async with asyncio.timeout(DEADLINE_S), client.work(box, run):
        for index, reason in enumerate(reasons):
            task = await client.submit(box, index)
            with pytest.raises(mq9.TaskFailed) as caught:
                await task.result()
            assert reason in caught.value.reason
            assert (await task.status()).attempt == 1


async def test_two_tasks_that_fetch_the_same_messages(
    client: mq9.Client, caplog: pytest.LogCaptureFixture
) -> None:
    box = await client.mailbox_create(ttl_s=600)

    async def fetch() -> list[int]:
        return [message.msg_id for message in await client.fetch(box, group_name="g")]

    await client.send(box, "x")
    with caplog.at_level(logging.WARNING, "mq9.client"):
        assert await fetch() == await fetch() == [1]  # a program that repeats a failed step
        await client.nack(box, "g", 1)
        assert await asyncio.create_task(fetch()) == [1]
        assert not caplog.messages
        assert await fetch() == await asyncio.create_task(fetch()) == [1]
    assert [message for message in caplog.messages if "two tasks of this program" in message]


class FullBroker:
    """Rejects the first requests because it has no capacity."""

    timeout_s = 5.0

    def __init__(self, code: str) -> None:
        self.failures = [error(code, name="box", reason="100 messages") for _ in range(2)]
        self.requests: list[dict[str, Any]] = []

    def next_id(self) -> str:
        return "id"

    @property
    def channel(self):
        return self

    async def command(
        self, name: str, arguments: object, fields: dict[str, Any], *_: object
    ) -> dict[str, Any]:
        if self.failures:
            raise self.failures.pop()
        self.requests.append(fields)
        return {}


@pytest.mark.parametrize("code", ["MAILBOX_FULL", "STORAGE_FULL", "INTERNAL"])
async def test_finished_function_waits_for_capacity(code: str) -> None:
    """Its work is not repeated. But while it runs, the function gets the error, and can decide itself."""
    lease = Lease("box", "g", 30, lambda *_: None)
    message = mq9.Message(1, b"go", mq9.Priority.NORMAL, 0, task="box/t", attempt=1)
    broker = FullBroker(code)
    task = mq9.RunningTask(broker, message, lambda: lease)  # type: ignore[arg-type]
    with pytest.raises(mq9.Mq9Error) as caught:
        await task.progress("half")
    assert caught.value.code == code
    task.end()
    assert await task.complete("done")
    assert [(fields["state"], bytes(fields["result"])) for fields in broker.requests] == [
        ("completed", b'"done"')
    ]
