"""Tasks, sessions and agents. Workers and callers can be programs in different languages."""

import asyncio
from typing import Any

import pytest

import mq9
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.stepping import events
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]


@pytest.fixture
async def box(client: Any) -> str:
    """A mailbox whose failed messages come back at once, twice."""
    address: str = (
        await client.mailbox_create(ttl_s=600, retry_delay_s=[0], max_deliver=2)
    ).address
    return address


async def test_result(client: Any, box: str) -> None:
    """S1: the function gets what the sender sent. The caller gets what it returns, also later, by the id of the task."""
    worker = await client.work(box)
    task: Any = None
    for payload in ("text", {"a": [1, None]}, [1, "b"], b"\xff", "{not JSON", "5"):
        task = await client.submit(box, payload)
        run = await worker.event("run")
        assert (run.value, run.task) == (payload, task.id)
        await run.finish({"done": [1]})
        assert await task.result() == {"done": [1]}
    status = await (await client.task(task.id)).status()
    assert (status.state, status.result, status.attempt, status.has_ended) == (
        "completed",
        {"done": [1]},
        1,
        True,
    )
    assert await events(task) == [("submitted", "5"), ("working", None), ("completed", None)]
    assert (await client.mailbox_info(box)).groups[0].lag == 0


async def test_progress_and_retry(client: Any, box: str) -> None:
    """S2: after a failure, the next run finds the saved state. The caller sees the progress of all runs."""
    task = await client.submit(box, "go")
    worker = await client.work(box)
    run = await worker.event("run")
    await run.progress(1)
    await run.save({"step": 1})
    await run.fail("no answer")
    run = await worker.event("run")
    assert run.snapshot == {"step": 1}
    await run.progress("half")
    await run.finish(None)
    expected = [
        ("submitted", "go"),
        ("working", None),
        ("working", 1),
        ("submitted", None),
        ("working", None),
    ]
    assert await events(task) == [*expected, ("working", "half"), ("completed", None)]


async def test_question(client: Any, box: str) -> None:
    """S3: no worker waits for the answer. The function runs again with the same input, and gets the answers of all questions."""
    task = await client.submit(box, "Paris")
    worker = await client.work(box)
    questions = {"Which day?": "Monday", "How many?": {"adults": 2}}
    run: Any = None
    for number in range(3):
        run = await worker.event("run")
        assert (run.value, run.snapshot) == ("Paris", "searched" if number else None)
        await run.save("searched")
        for question in [*questions][:number]:
            assert await run.ask(question) == questions[question]
        if number < 2:
            await run.ask([*questions][number])
            loop = await task.events()
            while (event := await loop.next()).value != [*questions][
                number
            ] or event.state != "input-required":
                pass
            assert await task.answer(questions[event.value])
            assert not await task.answer("too late")
    await run.finish("booked")
    assert await task.result() == "booked"


async def test_options_apply_after_an_answer(client: Any, box: str) -> None:
    """S3: the run after an answer has the time limit and the attempts of its task."""
    options = {
        "attempt_timeout_s": 3,
        "max_deliver": 1,
        "priority": "urgent",
        "tags": ["a"],
        "fair_key": "acme",
    }
    task = await client.submit(box, "Paris", **options)
    worker = await client.work(box)
    await (await worker.event("run")).ask("Which day?")
    assert await task.answer("Monday")
    await (await worker.event("run")).event("stopped")
    with pytest.raises(DriverError, match="TaskFailed: the attempt took longer than 3 s"):
        await task.result()
    answer = (await client.query(box))[-1]
    assert (answer.payload, answer.priority, answer.tags, answer.headers["mq9-fair-key"]) == (
        b"Monday",
        "urgent",
        ["a"],
        "acme",
    )


async def test_answer_to_an_old_question(client: Any, box: str) -> None:
    """S3: an answer is only for the question that the program has read last."""
    task = await client.submit(box, "Paris")
    worker = await client.work(box)
    await (await worker.event("run")).ask("Which day?")
    assert await task.answer("Monday")
    run = await worker.event("run")
    await run.ask("Which day?")
    await run.ask("How many?")
    other = await client.task(task.id)
    loop = await other.events()
    while (await loop.next()).value != "Which day?":
        pass
    assert not await other.answer("Tuesday")


async def test_failures(client: Any, box: str) -> None:
    """S4: a final failure ends the task at once, other errors after max_deliver attempts."""
    worker = await client.work(box)
    final = await client.submit(box, "x")
    await (await worker.event("run")).fail("no such city", state="rejected")
    with pytest.raises(DriverError, match=r"TaskFailed: no such city \(TASK_FAILED\)"):
        await final.result()
    assert (await final.status()).state == "rejected"
    temporary = await client.submit(box, "x")
    for _ in range(2):
        await (await worker.event("run")).fail("no answer")
    with pytest.raises(DriverError, match="Error: no answer"):
        await temporary.result()


async def test_cancellation(client: Any, box: str) -> None:
    """S5: it stops the function, and the worker continues with the next message."""
    # long, so that no renewal of the lease finds the cancellation
    worker = await client.work(box, ack_wait_s=600)
    task = await client.submit(box, "x")
    run = await worker.event("run")
    await task.cancel("too late")
    await run.event("stopped")
    with pytest.raises(DriverError, match="TaskFailed: too late"):
        await task.result()
    assert not await task.answer("hello?")
    await client.send(box, "next")
    assert (await worker.event("run")).value == "next"


async def test_messages_with_the_result(client: Any, box: str) -> None:
    """S6: a run sends its messages only if it succeeds, for a task and for an ordinary message."""
    out = (await client.mailbox_create(ttl_s=600)).address
    worker = await client.work(box)
    task = await client.submit(box, "task")
    for fails in (True, False):
        run = await worker.event("run")
        await run.send(out, "from a task", tags=["copy"], priority="urgent")
        await run.send(out, b"\xff")
        await (run.fail("no answer") if fails else run.finish(None))
    await task.result()
    await client.send(box, "message")
    run = await worker.event("run")
    await run.send(out, "from a message")
    await run.finish(None)
    await worker.drain()
    sent = [
        (message.payload, message.tags, message.priority) for message in await client.query(out)
    ]
    assert sent == [
        (b"from a task", ["copy"], "urgent"),
        (b"\xff", [], "normal"),
        (b"from a message", [], "normal"),
    ]


async def test_session_and_repeated_submit(client: Any, box: str) -> None:
    """S7: the session contains the conversation. The same `msg_id` finds the same task."""
    session = await client.mailbox_create(ttl_s=600)
    worker = await client.work(box)
    first, second = [
        await client.submit(box, "hello", session=session.send_address, msg_id=f"id-{box}")
        for _ in range(2)
    ]
    assert first.id == second.id
    await (await worker.event("run")).finish("bye")
    await first.result()
    copies = await client.query(session.address)
    assert [copy.payload for copy in copies if copy.tags != ["task"]] == [b"hello"]
    assert len([copy for copy in copies if copy.tags == ["task"]]) == 3
    with pytest.raises(DriverError, match="RequestTimeout"):
        await (await client.submit(box, "nobody")).result(timeout_s=0.1)


async def test_context(client: Any, box: str) -> None:
    """G2: the recipient gets earlier messages of the session, and its function still has them after a question."""
    talk = (await client.mailbox_create(ttl_s=600)).address
    other = await client.mailbox_create(ttl_s=600)
    await client.send(other.address, "A train to Zürich at nine", session=talk)
    task = await client.submit(box, "Change it to the evening one.", session=talk, context=4096)
    worker = await client.work(box)
    first = await worker.event("run")
    await first.ask("Which day?")
    assert await task.answer("Monday")
    second = await worker.event("run")
    for message in (first.message, second.message):
        (earlier,) = message.context
        assert earlier.pop("time_ms") > 0
        assert earlier == {
            "id": 1,
            "to": other.send_address,
            "role": "caller",
            "text": "A train to Zürich at nine",
            "cut": False,
            "summary": False,
        }
        assert (message.context_omitted, "mq9-context" in message.headers) == (0, False)
    await second.finish(None)


async def test_agent(client: Any, shared_server: ServerProcess, sdk: Driver) -> None:
    """A1: others find an agent by what it can do, until it closes."""
    name = f"conformance.{sdk.language}"
    program = await sdk.connect(shared_server.url)
    agent = await program.agent(name, f"Juggles {sdk.language} teapots")
    assert agent.address == name
    await agent.report(status="busy")
    worker = await agent.work()
    task = await client.submit(mq9.Capability(f"juggle {sdk.language} teapots"), "three")
    await (await worker.event("run")).finish("juggled")
    assert await task.result() == "juggled"
    (found,) = (await client.agent_discover(name, keywords=True, limit=1)).agents
    assert (found["name"], found["report"]["status"]) == (name, "busy")
    await agent.close()
    assert not [
        each
        for each in (await client.agent_discover(name, keywords=True)).agents
        if each["name"] == name
    ]
    # as an offline candidate, it would compete with the agent of the next language
    await program.agent_unregister(name=name)


async def test_worker_in_another_language(
    client: Any, box: str, shared_server: ServerProcess
) -> None:
    """S3, S8: a Python worker continues a task that a worker of this SDK has started, with its questions and its state."""
    task = await client.submit(box, {"city": "Paris"})
    worker = await client.work(box)
    run = await worker.event("run")
    await run.save({"step": 1})
    await run.ask({"text": "Which day?"})
    await worker.stop()

    async def book(order: dict[str, str], running: mq9.RunningTask) -> list[Any]:
        return [
            order["city"],
            running.snapshot,
            await running.ask({"text": "Which day?"}),
            await running.ask("How many?"),
        ]

    async with (
        asyncio.timeout(30),
        mq9.connect(shared_server.url) as python,
        python.work(box, book),
    ):
        assert await task.answer("Monday")
        loop = await task.events()
        while (event := await loop.next()).value != "How many?":
            pass
    assert event.state == "input-required"
    assert await task.answer([2])
    worker = await client.work(box)
    run = await worker.event("run")
    assert (run.value, run.snapshot) == ({"city": "Paris"}, {"step": 1})
    assert [await run.ask({"text": "Which day?"}), await run.ask("How many?")] == ["Monday", [2]]
    await run.finish(None)
