"""What only the Python client has for subtasks, files, questions and names. The conformance suite tests the rest."""

import asyncio
import io
import secrets
from dataclasses import dataclass
from enum import Enum
from typing import Any

import pytest
from pydantic import BaseModel

import mq9
from mq9.integrations.tools import AgentTools
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


@dataclass
class Ticket:
    subject: str
    scan: mq9.File | None = None


class Form(BaseModel):
    subject: str
    scan: mq9.File


class Size(Enum):
    SMALL = 1
    LARGE = 2


async def test_typed_files(client: mq9.Client, box: mq9.Mailbox) -> None:
    second, third = await client.mailbox_create(ttl_s=60), await client.mailbox_create(ttl_s=60)
    report = io.BytesIO()

    async def first(ticket: Ticket, task: mq9.RunningTask) -> Any:
        return await task.call(second, ticket)

    def middle(form: Form, task: mq9.SyncRunningTask) -> Any:
        return {
            "form": form,
            "text": task.submit(third, form.scan).result(),
            "empty": report,
            "large": "x" * 1_100_000,
        }

    def last(scan: mq9.File) -> str:
        return f"{scan.name} {scan.media_type} {scan.read().decode()}"

    async with client.work(box, first), client.work(second, middle), client.work(third, last):
        task = await client.submit(
            box, Form(subject="refund", scan=mq9.File(b"30", name="a.txt", media_type="text/plain"))
        )
        result = await task.result(timeout_s=20)
    assert result["text"] == "a.txt text/plain 30"
    assert [await each.aread() for each in (result["form"]["scan"], result["empty"])] == [
        b"30",
        b"",
    ]
    assert report.closed
    with pytest.raises(mq9.RequestError, match="32 files"):
        await client.submit(box, [mq9.File(b"") for _ in range(33)])


def test_recursion_with_one_thread(shared_server: ServerProcess) -> None:
    with mq9.connect_sync(shared_server.url) as client:
        box = client.mailbox_create(ttl_s=60)

        def fibonacci(number: int, task: mq9.SyncRunningTask) -> int:
            children = [task.submit(box, number - step) for step in (1, 2) if number > 1]
            return sum(child.result() for child in children) or number

        task = client.submit(box, 7)
        client.work(box, fibonacci, until_empty=True, max_wait_s=0.05)
        assert (task.result(timeout_s=0), len(task.tree())) == (13, 41)


async def test_concurrency_returns_after_a_child(client: mq9.Client, box: mq9.Mailbox) -> None:
    running: set[str] = set()

    async def count(has_child: bool, task: mq9.RunningTask) -> int:
        running.add(task.id)
        await (task.call(box, payload=False) if has_child else task.progress(1))
        running.remove(task.id)
        return len(running)

    async with client.work(box, count):
        await (await client.submit(box, payload=True)).result()
        assert await (await client.submit_many(box, [False] * 5)).results() == [0] * 5


async def test_typed_answers(client: mq9.Client, box: mq9.Mailbox) -> None:
    async def order(_: str, task: mq9.RunningTask) -> str:
        return repr([await task.ask("Size?", type=Size), await task.ask("What?", type=Ticket)])

    answers, asked = [2, {"wrong": 1}, {"subject": "tea"}], []
    async with client.work(box, order):
        task = await client.submit(box, "go")
        async for part in task.stream(questions=True):
            if part.kind == "question":
                assert part.sse.startswith(
                    f'id: {part.cursor}\nevent: question\ndata: {{"id":"{part.value.id}","value":'
                )
                asked.append(part.value.choices or part.value.type)
                assert await task.answer(answers.pop(0), question=part.value)
    assert (asked, part.value) == ([[1, 2], "object", "object"], repr([Size.LARGE, Ticket("tea")]))


async def test_model_answers_no_to_a_child(client: mq9.Client, box: mq9.Mailbox) -> None:
    async def refund(step: str, task: mq9.RunningTask) -> Any:
        return (
            await task.call(box, "child")
            if step == "parent"
            else repr(await task.ask("Refund?", type=bool))
        )

    async with (
        client.work(box, refund),
        AgentTools(client, f"model{secrets.token_hex(4)}", "Asks", may_approve=True) as tools,
    ):
        state = await tools.ask_agent(box, "parent")
        assert (state["question"], state["answer"]) == ("Refund?", "JSON of the type boolean")
        assert (await tools.ask_agent(state["task"], "false"))["result"] == "False"


@pytest.mark.parametrize("form", ["desk-{}", "desk{}"])
async def test_name_follows_its_agent(
    client: mq9.Client, shared_server: ServerProcess, form: str
) -> None:
    name = form.format(secrets.token_hex(4))
    async with mq9.connect(shared_server.url) as owner:
        for _ in range(2):
            async with owner.agent(name, mailbox=f"inbox.{secrets.token_hex(4)}") as me:
                await asyncio.gather(*(client.send(name, number) for number in range(5)))
                assert [each.value for each in await client.query(name)] == [*range(5)]
            await owner.mailbox_remove(me.address)
    with pytest.raises(mq9.NotFound):
        await client.send(name, "late")
