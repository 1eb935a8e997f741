"""A task that a worker of release 0.10 has begun keeps its answers and its subtasks."""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import mq9
from tests.support.releases import BY_NAME, ROOT, packages_of, running_in
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(120, func_only=True)]

WORKER = """
import asyncio, dataclasses, sys, mq9

@dataclasses.dataclass
class Guest:
    name: str
    nights: int = 1

@dataclasses.dataclass
class Mail:
    to: set[int]

async def book(has_step: bool, task):
    if has_step:
        await task.step("load", lambda: None)
    await task.call(sys.argv[3], Mail({8, 1}))
    sizes = await task.ask("Size?", type=tuple[int, int])
    guests = [await task.ask("Who?", type=Guest) for _ in range(3)]
    return [sizes, [guest.nights for guest in guests]]

async def main():
    async with mq9.connect(sys.argv[1]) as client, client.work(sys.argv[2], book):
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


@asynccontextmanager
async def worker_in(packages: Path, *arguments: str) -> AsyncIterator[None]:
    command = [*running_in(packages), sys.executable, "-c", WORKER, *arguments]
    process = await asyncio.create_subprocess_exec(*command, stdin=asyncio.subprocess.PIPE)
    try:
        yield
    finally:
        await process.communicate(b"")


async def next_question(task: mq9.Task) -> mq9.Question:
    async for part in task.stream(questions=True):
        if part.kind == "question":
            question: mq9.Question = part.value
            return question
    raise AssertionError("the task has ended")


async def answer(task: mq9.Task, *values: object) -> None:
    for value in values:
        assert await task.answer(value, question=await next_question(task))


async def test_verdicts_and_subtasks_stay(shared_server: ServerProcess, tmp_path: Path) -> None:
    mails: list[object] = []
    mistyped = {"name": "Ana", "night": 3}
    async with mq9.connect(shared_server.url) as client:
        box, mailer = [await client.mailbox_create(ttl_s=600) for _ in range(2)]
        arguments = shared_server.url, str(box), str(mailer.send_address)
        tasks = [await client.submit(box, has_step) for has_step in (False, True)]
        async with client.work(mailer, lambda mail: mails.append(mail)):  # noqa: PLW0108
            async with worker_in(packages_of(BY_NAME["0.10"], tmp_path), *arguments):
                for task in tasks:
                    await answer(task, [1, 2], mistyped, mistyped)
                    await next_question(task)
            async with worker_in(ROOT, *arguments):
                for task in tasks:
                    await answer(task, mistyped)
                    assert "`nights`" in (await next_question(task)).refusal
                    await answer(task, {"name": "Ana", "nights": 3})
                    assert await task.result() == [[1, 2], [1, 1, 3]]
    assert mails == [{"to": [8, 1]}] * 2


OLD_CALLER = """
import sys, mq9

with mq9.connect_sync(sys.argv[1]) as client:
    print([step.result for step in client.task(sys.argv[2]).steps() if step.kind == "answer"])
"""


async def test_old_caller_reads_a_no_as_false(shared_server: ServerProcess, tmp_path: Path) -> None:
    async def refund(_order: str, task: mq9.RunningTask) -> bool:
        return await task.approve("Refund?", name="refund")

    async with mq9.connect(shared_server.url) as client:
        box = await client.mailbox_create("refunds.of.old.callers", ttl_s=600, public=True)
        async with client.work(box, refund):
            task = await client.submit(box, "order 7")
            await answer(task, False)
            await task.result()
        assert [step.answered is not None for step in await task.steps()] == [True]
    old = running_in(packages_of(BY_NAME["0.10"], tmp_path))
    command = [*old, sys.executable, "-c", OLD_CALLER, shared_server.url, task.id]
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    assert (await process.communicate())[0] == b"[False]\n"
