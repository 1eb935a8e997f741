"""Tasks: a caller submits work, and a plain function does it, also after crashes."""

import asyncio
import threading
from typing import Any

import pytest

import mq9
from mq9.errors import error
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio

DEADLINE_S = 30  # only a failing test reaches it


@pytest.fixture
async def box(client: mq9.Client) -> mq9.Mailbox:
    """A mailbox whose failed messages come back at once, three times."""
    return await client.mailbox_create(ttl_s=600, retry_delay_s=[0], max_deliver=3)


async def _events(task: mq9.Task) -> list[tuple[str, Any]]:
    return [(event.state, event.value) async for event in task.events()]


async def test_result_of_a_function(client: mq9.Client, box: mq9.Mailbox) -> None:
    async def add(numbers: list[int]) -> dict[str, int]:
        return {"sum": sum(numbers)}

    async with asyncio.timeout(DEADLINE_S), client.work(box, add):
        task = await client.submit(box.send_address, [1, 2])
        assert await task.result() == {"sum": 3}
        status = await client.task(task.id).status()
        assert (status.state, status.result, status.attempt, status.has_ended) == (
            "completed",
            {"sum": 3},
            1,
            True,
        )
        assert await _events(task) == [
            ("submitted", [1, 2]),
            ("working", None),
            ("completed", None),
        ]
    (listed,) = (await client.task_list(box, state="completed")).tasks
    assert (listed.id, listed.state) == (task.id, "completed")
    assert (await client.mailbox_info(box)).groups[0].lag == 0


async def test_object_with_an_async_call(client: mq9.Client, box: mq9.Mailbox) -> None:
    """It runs on the event loop, like an `async` function. In a thread, its first `await` of the task would never return."""

    class Upper:
        async def __call__(self, text: str, task: mq9.RunningTask) -> str:
            await task.progress("working")
            return text.upper()

    async with asyncio.timeout(DEADLINE_S), client.work(box, Upper()):
        assert await (await client.submit(box.send_address, "go")).result() == "GO"


async def test_progress_snapshot_and_retry(client: mq9.Client, box: mq9.Mailbox) -> None:
    async def count(_: str, task: mq9.RunningTask) -> list[int]:
        numbers = task.snapshot or []
        while len(numbers) < 4:
            numbers.append(len(numbers))
            await task.progress(len(numbers))
            await task.save(numbers)
            if len(numbers) == 2:
                raise ConnectionError("the model does not answer")
        return numbers

    async with asyncio.timeout(DEADLINE_S), client.work(box, count):
        task = await client.submit(box.send_address, "go")
        assert await task.result() == [0, 1, 2, 3]
    assert [value for state, value in await _events(task) if state == "working"] == [
        None,
        1,
        2,
        None,
        3,
        4,
    ]
    assert [event.reason async for event in task.events() if event.reason] == ["ConnectionError"]
    of_owner = client.task(task.id.replace(box.send_address, box))
    assert (await of_owner.attempts())[0].reason == "ConnectionError: the model does not answer"


async def test_question_and_answer(client: mq9.Client, box: mq9.Mailbox) -> None:
    """The function runs again with the same input, and gets the answers of all its questions."""
    inputs: list[tuple[str, Any]] = []

    async def book(city: str, task: mq9.RunningTask) -> str:
        inputs.append((city, task.snapshot))
        await task.save("searched")
        day = await task.ask("Which day?")
        people = await task.ask({"text": "How many people?", "max": 4})
        if len(inputs) == 3:
            raise ConnectionError("try again")
        return f"{city}, {day}, {people}"

    async with asyncio.timeout(DEADLINE_S), client.work(box, book):
        task = await client.submit(box.send_address, "Paris")
        async for event in task.events():
            if event.state == "input-required":
                await task.answer("Monday" if event.value == "Which day?" else [2, "adults"])
        assert await task.result() == "Paris, Monday, [2, 'adults']"
        # another program sees the same questions, and answers too late
        async for event in client.task(task.id).events():
            assert event.state != "input-required" or not await task.answer("Tuesday")
    assert inputs == [
        ("Paris", None),
        ("Paris", "searched"),
        ("Paris", "searched"),
        ("Paris", "searched"),
    ]


async def test_cancellation_stops_the_function(client: mq9.Client, box: mq9.Mailbox) -> None:
    started, stopped = asyncio.Event(), asyncio.Event()

    async def wait(_: str) -> None:
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            stopped.set()

    async with asyncio.timeout(DEADLINE_S), client.work(box, wait):
        task = await client.submit(box.send_address, "go")
        await started.wait()
        await task.cancel("too late")
        await stopped.wait()
        with pytest.raises(mq9.TaskFailed, match="too late") as failure:
            await task.result()
        assert failure.value.state == "canceled"
        assert not await task.answer("hello?")


async def test_cancellation_reaches_a_thread(client: mq9.Client, box: mq9.Mailbox) -> None:
    """A thread cannot be stopped, so it gets the error from its next call."""
    errors: list[type] = []

    def work(_: str, task: mq9.SyncRunningTask) -> None:
        try:
            while True:
                task.progress("working")
        except mq9.TaskEnded as ended:
            errors.append(type(ended))
            raise

    async with asyncio.timeout(DEADLINE_S):
        async with client.work(box, work):
            task = await client.submit(box.send_address, "go")
            async for event in task.events():
                if event.value == "working":
                    break
            await task.cancel()
        assert errors == [mq9.TaskEnded]


async def test_task_that_fails(client: mq9.Client, box: mq9.Mailbox) -> None:
    runs: list[str] = []

    async def fail(payload: str) -> None:
        runs.append(payload)
        if payload == "final":
            raise mq9.TaskFailed("there is no such city")
        raise ConnectionError("no answer")

    async with asyncio.timeout(DEADLINE_S), client.work(box, fail):
        final, temporary = (
            await client.submit(box.send_address, "final"),
            await client.submit(box, "temporary"),
        )
        with pytest.raises(mq9.TaskFailed, match="there is no such city"):
            await final.result()
        with pytest.raises(mq9.TaskFailed, match="ConnectionError: no answer"):
            await temporary.result()
    assert sorted(runs) == ["final", "temporary", "temporary", "temporary"]


async def test_invalid_input_fails_at_once(client: mq9.Client, box: mq9.Mailbox) -> None:
    async def add(numbers: list[int]) -> int:
        return sum(numbers)

    async with asyncio.timeout(DEADLINE_S), client.work(box, add):
        with pytest.raises(mq9.TaskFailed, match="invalid input: Expected `int`"):
            await (await client.submit(box.send_address, ["one"])).result()


async def test_messages_are_sent_with_the_result(client: mq9.Client, box: mq9.Mailbox) -> None:
    """A run that fails sends nothing."""
    out = await client.mailbox_create(ttl_s=600)
    runs: list[int] = []

    async def copy(text: str, task: mq9.RunningTask) -> None:
        runs.append(1)
        task.send(out.send_address, text, tags=["copy"], priority="urgent")
        task.send(out.send_address, b"\xff")
        if len(runs) % 2:
            raise ConnectionError

    async with asyncio.timeout(DEADLINE_S):
        async with client.work(box, copy) as consumer:
            await (await client.submit(box.send_address, "task")).result()
            await client.send(box, "message")
            while consumer.processed_count < 2:
                await client.mailbox_info(box)
        payloads = [
            (message.payload, message.tags, message.priority) for message in await client.query(out)
        ]
        copies = [(text, ["copy"], "urgent") for text in (b"task", b"message")]
        assert payloads == [copies[0], (b"\xff", [], "normal"), copies[1], (b"\xff", [], "normal")]


async def test_repeated_submit_finds_the_task(client: mq9.Client, box: mq9.Mailbox) -> None:
    first = await client.submit(box.send_address, "order", msg_id="order-17")
    again = await client.submit(box.send_address, "order", msg_id="order-17")
    assert first.id == again.id
    with pytest.raises(mq9.RequestTimeout):
        await first.result(timeout_s=0.1)


async def test_timeout_names_the_last_problem(client: mq9.Client) -> None:
    box = await client.mailbox_create()  # without the short `retry_delay` of the other tests

    async def square(number: int) -> int:
        if number < 0:
            raise ValueError("it is negative")
        return number * number

    async with asyncio.timeout(DEADLINE_S), client.work(box, square):
        assert await (await client.submit(box.send_address, 5)).result() == 25
        task = await client.submit(box, -5)
        while not (await task.status()).reason:
            pass
        with pytest.raises(
            mq9.RequestTimeout, match=r"the task is submitted; .*ValueError: it is negative"
        ):
            await task.result(timeout_s=0)


async def test_session_contains_the_conversation(client: mq9.Client, box: mq9.Mailbox) -> None:
    session = await client.mailbox_create(ttl_s=600)

    async def upper(text: str) -> str:
        return text.upper()

    async with asyncio.timeout(DEADLINE_S), client.work(box, upper):
        await (
            await client.submit(box.send_address, "hello", session=session.send_address)
        ).result()
    copies = await client.query(session)
    assert [copy.text for copy in copies if copy.tags != ["task"]] == ["hello"]
    assert [copy.json()["state"] for copy in copies if copy.tags == ["task"]] == [
        "submitted",
        "working",
        "completed",
    ]


@pytest.mark.slow
async def test_capability_selects_an_agent(server: ServerProcess) -> None:
    """On a server without other agents, which could get the rejected task."""

    async def translate(text: str) -> str:
        if text == "impossible":
            raise mq9.TaskFailed("not for me", state="rejected")
        return {"bonjour": "hello"}[text]

    need = mq9.Capability("puts French greetings\ninto English")
    async with (
        asyncio.timeout(DEADLINE_S),
        mq9.connect(server.url) as client,
        mq9.connect(server.url) as worker,
        worker.agent("capability.test", "Translates French greetings into English") as me,
        me.work(translate),
    ):
        task = await client.submit(need, "bonjour")
        assert task.id.startswith("capability.test/")
        assert await task.result() == "hello"
        with pytest.raises(mq9.TaskFailed) as failure:
            await (await client.submit(need, "impossible")).result()
        assert failure.value.state == "rejected"


def test_sync_caller_and_worker(shared_server: ServerProcess) -> None:
    def greet(name: str, task: mq9.SyncRunningTask) -> str:
        task.progress("thinking")
        return f"{task.ask('Which greeting?')}, {name}"

    with mq9.connect_sync(shared_server.url) as client:
        box = client.mailbox_create(ttl_s=600)
        task = client.submit(box, "Ada")
        worker = threading.Thread(target=client.work, args=[box, greet])
        worker.start()
        for event in task.events():
            if event.state == "input-required":
                task.answer("Hello")
        assert client.task(task.id).result(timeout_s=DEADLINE_S) == "Hello, Ada"
        assert task.status().state == "completed"
        assert [each.id for each in client.task_list(box).tasks] == [task.id]
        client.submit(box, "Bob").cancel()
    worker.join(DEADLINE_S)
    assert not worker.is_alive()


class _RestartingBroker:
    """A client whose calls fail twice, each after its own deadline."""

    def __init__(self) -> None:
        self.failures = 2

    async def command(self, *_: object, **__: object) -> dict[str, Any]:
        if self.failures:
            self.failures -= 1
            raise error("TIMEOUT", seconds=35)
        event = {"generation": 1, "state": "completed", "time_ms": 1}
        return {
            **event,
            "attempt": 1,
            "created_ms": 1,
            "updated_ms": 1,
            "result": "done",
            "events": [event],
        }


async def test_caller_waits_longer_than_a_restart() -> None:
    assert await mq9.Task(_RestartingBroker(), "box/task").result() == "done"  # type: ignore[arg-type]
    assert [event.state async for event in mq9.Task(_RestartingBroker(), "box/task").events()] == [
        "completed"
    ]  # type: ignore[arg-type]
    with pytest.raises(mq9.RequestTimeout):
        await mq9.Task(_RestartingBroker(), "box/task").result(timeout_s=0)  # type: ignore[arg-type]
