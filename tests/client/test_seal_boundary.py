"""The calls between a sealed task and a plain one need a choice, and are never silent."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import mq9
from tests.support.keys import make_keys
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


@pytest.fixture
async def client(shared_server: ServerProcess, tmp_path: Path) -> AsyncIterator[mq9.Client]:
    async with mq9.connect(shared_server.url, **make_keys(tmp_path).options("planner")) as client:
        yield client


@pytest.fixture
async def parent(client: mq9.Client) -> AsyncIterator[str]:
    """An agent whose subtask asks a question. The input has the options of the subtask."""
    top, leaf = [await client.mailbox_create(ttl_s=600) for _ in range(2)]

    async def delegate(options: dict[str, Any], task: mq9.RunningTask) -> Any:
        return await task.call(leaf, "trip", name="leaf", **options)

    async def ask(text: str, task: mq9.RunningTask) -> Any:
        return await task.ask("Which day?")

    async with client.work(top, delegate), client.work(leaf, ask):
        yield top


async def question_id(client: mq9.Client, task: mq9.Task) -> str:
    """Wait for a question. The short id of a sealed task also shows the hidden ones."""
    same = client.task(f"{task.reader.address}/{task.reader.name}")
    async for part in same.stream(questions=True):
        if part.kind == "question":
            return str(part.value.id)
    raise AssertionError("the task has not asked")


async def test_answer_to_a_hidden_question_raises(client: mq9.Client, parent: str) -> None:
    task = await client.submit(parent, {"plain": True}, seal_for="planner")
    for question in (await question_id(client, task), "0123456789abcdef.1", "nonsense"):
        with pytest.raises(mq9.RequestError, match="not the id of a question"):
            await task.answer("Monday", question=question)


async def test_second_answer_returns_false(client: mq9.Client, parent: str) -> None:
    task = await client.submit(parent, {"seal_for": "planner"}, seal_for="planner")
    question = await question_id(client, task)
    assert await task.answer("Monday", question=question)
    assert await task.result() == "Monday"
    assert not await client.task(task.id).answer("Friday", question=question)


@pytest.mark.parametrize("call", ["answer", "signal", "retry", "send", "many", "schedule"])
async def test_call_of_the_client_needs_a_choice(
    client: mq9.Client, parent: str, call: str
) -> None:
    plain, box = await client.submit(parent, {}), await client.mailbox_create(ttl_s=600)
    other, question = await client.mailbox_create(ttl_s=600), await question_id(client, plain)
    if call == "retry":
        await plain.cancel()

    async def pass_on(text: str) -> None:
        calls = {
            "answer": lambda: plain.answer(text, question=question),
            "signal": lambda: plain.signal("note", text),
            "retry": lambda: plain.retry(input={"tags": [text]}, from_step=""),
            "send": lambda: client.send(other, text),
            "many": lambda: client.submit_many(other, [text]),
            "schedule": lambda: client.schedule(other, "0 0 1 1 *", text),
        }
        with pytest.raises(mq9.RequestError, match="would send plain text"):
            await calls[call]()
        with mq9.plain_text():
            await calls[call]()
        await client.send(other, "public", plain=True)

    async with client.work(box, pass_on):
        await (await client.submit(box, "confidential", seal_for="planner")).result(timeout_s=30)


@pytest.mark.parametrize("call", ["call", "routed", "file", "step"])
async def test_unchosen_plain_text_fails_the_task(client: mq9.Client, call: str) -> None:
    box, other = [await client.mailbox_create(ttl_s=600) for _ in range(2)]

    async def pass_on(text: str, task: mq9.RunningTask) -> None:
        calls = {
            "call": lambda: task.call(other, text),
            "routed": lambda: task.call(mq9.Capability(text), text),
            "file": lambda: task.call(other, {"scan": mq9.File(text.encode())}),
            "step": lambda: task.step("tell", lambda: task.send(other, text)),
        }
        await calls[call]()

    async with client.work(box, pass_on):
        task = await client.submit(box, "confidential", seal_for="planner")
        with pytest.raises(mq9.TaskFailed, match="would send plain text"):
            await task.result(timeout_s=30)
    assert (await client.mailbox_info(other)).bytes == 0
