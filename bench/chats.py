"""What mq9 adds to the agent of a framework: the stored bytes of a long chat, and the CPU time of a long turn.

    python -m bench.chats [bytes|cpu] [FRAMEWORK...]

The agents are those of tests/integrations/frameworks/oracle, and chats.mjs. Each runs in its own process, apart from the model
and the caller.
"""

import asyncio
import multiprocessing
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from itertools import cycle, islice
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

import mq9
from bench.hardware import print_hardware
from mq9.testing.server import MemoryServer

FRAMEWORKS: Final = ("openai_agents", "pydantic_ai", "langgraph", "ai_sdk")
PROMPT_BYTES, ANSWER_PARTS, PART_BYTES = 200, 10, 150
TOOL_CALLS, APPROVALS = 200, 10
_HERE: Final = Path(__file__).parent
_TESTS: Final = "tests.integrations.frameworks"
_SEED: Final = 8  # the chat API, without hooks and output guardrails
_chats: Final = import_module(f"{_TESTS}.oracle.chats")
_models: Final = import_module(f"{_TESTS}.model_server")

Worker = Callable[[str], float]  # see `_work`


async def _work(framework: str, model_url: str, url: str, pipe: Connection) -> None:
    """For each prompt from the pipe, run the agent without mq9, unless it is empty. The reply is the CPU time so far."""
    subject = import_module(f"{_TESTS}.oracle.with_{framework}").Subject
    async with (
        mq9.connect(url) as client,
        client.work("agent", subject(_chats.Chat(_SEED), model_url).work),
    ):
        while True:
            if prompt := await asyncio.to_thread(pipe.recv):
                chat = _chats.Chat(_SEED)
                chat.approves = lambda _: True
                await subject(chat, model_url).plain(prompt)
            pipe.send(time.process_time())


def _run_worker(*arguments: Any) -> None:
    asyncio.run(_work(*arguments))


@contextmanager
def _python_worker(framework: str, model_url: str, url: str) -> Iterator[Worker]:
    pipe, other_end = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(
        target=_run_worker, args=(framework, model_url, url, other_end)
    )
    process.start()
    other_end.close()

    def cpu_s(prompt: str) -> float:
        pipe.send(prompt)
        return float(pipe.recv())

    try:
        yield cpu_s
    finally:
        process.kill()
        process.join()


@contextmanager
def _node_worker(model_url: str, url: str) -> Iterator[Worker]:
    """It runs in the folder of the built client, which has the packages."""
    folder = import_module("sdk.conformance.document_programs").source("js")
    command = [
        "node",
        "--input-type=module",
        "--eval",
        (_HERE / "chats.mjs").read_text(),
        model_url,
        url,
    ]
    with subprocess.Popen(
        command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:

        def cpu_s(prompt: str) -> float:
            assert process.stdout is not None
            print(prompt, file=process.stdin, flush=True)
            return float(process.stdout.readline())

        try:
            yield cpu_s
        finally:
            process.kill()


def _prose() -> Iterator[str]:
    """The characters of three conversations, for ever. No turn repeats a sentence, so each compresses like ordinary text."""
    lines = [
        line
        for file in sorted((_HERE / "data/context").glob("*.txt"))
        for line in file.read_text().splitlines()
    ]
    return cycle(" ".join(line.partition(" | ")[2] for line in lines if line.isascii()))


async def _stored_bytes(server: MemoryServer, client: mq9.Client, model: Any, _: Worker) -> str:
    text = _prose()
    model.turn_of = lambda _: _models.Turn(
        "model", ["".join(islice(text, PART_BYTES)) for _ in range(ANSWER_PARTS)], []
    )
    session, lines = await client.mailbox_create(), []
    for turn in range(1, 201):
        await (
            await client.submit(
                "agent", "".join(islice(text, PROMPT_BYTES)), session=session, context=1024
            )
        ).result()
        assert sum(each.role == "user" for each in _chats.items_of(model.requests.pop())) == turn
        if turn in (20, 200):
            server.advance(1)  # the broker packs the last tasks
            text_bytes = turn * (PROMPT_BYTES + ANSWER_PARTS * PART_BYTES)
            kept, tasks = [
                (await client.mailbox_info(each)).bytes / text_bytes for each in (session, "agent")
            ]
            lines.append(
                f"{turn} turns: session {kept:.2f} + tasks {tasks:.2f} = {kept + tasks:.2f} times the text"
            )
    return "; ".join(lines)


async def _cpu_time(_: MemoryServer, client: mq9.Client, model: Any, worker: Worker) -> str:
    async def cpu_s(prompt: str = "") -> float:
        return await asyncio.to_thread(worker, prompt)

    async def measure(count: int) -> tuple[float, float]:
        names = [
            "look" if (number + 1) % (TOOL_CALLS // APPROVALS) else "send"
            for number in range(count)
        ]
        model.default_plan = _models.plan(
            *[[(name, str(number))] for number, name in enumerate(names)]
        )
        start_s, alone_s = await cpu_s(), await cpu_s("Go.")
        task = await client.submit(
            "agent", "Go.", session=await client.mailbox_create(), context=1024
        )
        async for part in task.stream(questions=True):
            if part.kind == "question":
                await task.answer(True, question=part.value)
        assert (await task.status()).usage.model_calls == count + 1
        return alone_s - start_s, await cpu_s() - alone_s

    await measure(1)  # loads modules
    alone_s, worker_s = await measure(TOOL_CALLS)
    return f"alone {alone_s:.1f} s, as a worker {worker_s:.1f} s: {worker_s / alone_s:.2f} times"


async def _measure(framework: str, part: Callable[..., Awaitable[object]]) -> None:
    with MemoryServer() as server, _models.ModelServer() as model:
        async with mq9.connect(server.url, timeout_s=60) as client:
            await client.mailbox_create("agent", max_deliver=1)
            start = _node_worker if framework == "ai_sdk" else partial(_python_worker, framework)
            with start(model.url, server.url) as worker:
                print(f"{framework}: {await part(server, client, model, worker)}", flush=True)


async def main() -> None:
    parts = {"bytes": _stored_bytes, "cpu": _cpu_time}
    if set(sys.argv[1:]) - {*parts, *FRAMEWORKS}:
        sys.exit(__doc__)
    print_hardware()
    for framework in [each for each in FRAMEWORKS if each in sys.argv] or FRAMEWORKS:
        for part in [each for each in parts if each in sys.argv] or parts:
            await _measure(framework, parts[part])


if __name__ == "__main__":
    asyncio.run(main())
