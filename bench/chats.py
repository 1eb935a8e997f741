"""What mq9 adds to the agent of a framework: the stored bytes of a long chat, and the CPU time of a long turn.

    python -m bench.chats [bytes|cpu] [FRAMEWORK...]

The agents are those of tests/integrations/frameworks/oracle. Each runs in its own process, apart from the model and the caller.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import secrets
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from multiprocessing.connection import Connection
from typing import Any, Final

import mq9
from mq9.testing.server import MemoryServer

FRAMEWORKS: Final = ("openai_agents", "pydantic_ai", "langgraph")
PROMPT_BYTES, ANSWER_BYTES = 200, 1500
TOOL_CALLS, APPROVALS = 200, 10
_TESTS: Final = "tests.integrations.frameworks"
_SEED: Final = 8  # the chat API, without hooks and output guardrails
_chats: Final = import_module(f"{_TESTS}.oracle.chats")
_models: Final = import_module(f"{_TESTS}.model_server")


async def _work(framework: str, model_url: str, url: str, pipe: Connection) -> None:
    """For each prompt from the pipe, run the agent without mq9, unless it is empty. The reply is the CPU time so far."""
    subject = import_module(f"{_TESTS}.oracle.with_{framework}").Subject
    async with mq9.connect(url) as client, client.work("agent", subject(_chats.Chat(_SEED), model_url).work):
        while True:
            if prompt := await asyncio.to_thread(pipe.recv):
                chat = _chats.Chat(_SEED)
                chat.approves = lambda _: True
                await subject(chat, model_url).plain(prompt)
            pipe.send(time.process_time())


def _run_worker(*arguments: Any) -> None:
    asyncio.run(_work(*arguments))


@contextmanager
def _worker(framework: str, model_url: str, url: str) -> Iterator[Connection]:
    pipe, other_end = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(target=_run_worker, args=(framework, model_url, url, other_end))
    process.start()
    other_end.close()
    try:
        yield pipe
    finally:
        process.kill()
        process.join()


async def _stored_bytes(client: mq9.Client, model: Any, _: Connection) -> str:
    model.turn_of = lambda _: _models.Turn("model", [secrets.token_hex(ANSWER_BYTES // 20) for _ in range(10)], [])
    session, lines = await client.mailbox_create(), []
    for turn in range(1, 201):
        await (await client.submit("agent", secrets.token_hex(PROMPT_BYTES // 2), session=session, context=1024)).result()
        assert sum(each.role == "user" for each in _chats.items_of(model.requests.pop())) == turn
        if turn in (20, 200):
            text_bytes = turn * (PROMPT_BYTES + ANSWER_BYTES)
            kept, tasks = [(await client.mailbox_info(each)).bytes / text_bytes for each in (session, "agent")]
            lines.append(f"{turn} turns: session {kept:.2f}, tasks {tasks:.2f} times the text")
    return "; ".join(lines)


async def _cpu_time(client: mq9.Client, model: Any, pipe: Connection) -> str:
    async def cpu_s(prompt: str = "") -> float:
        pipe.send(prompt)
        return float(await asyncio.to_thread(pipe.recv))

    async def measure(count: int) -> tuple[float, float]:
        names = ["look" if (number + 1) % (TOOL_CALLS // APPROVALS) else "send" for number in range(count)]
        model.default_plan = _models.plan(*[[(name, str(number))] for number, name in enumerate(names)])
        start_s, alone_s = await cpu_s(), await cpu_s("Go.")
        task = await client.submit("agent", "Go.", session=await client.mailbox_create(), context=1024)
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
            with _worker(framework, model.url, server.url) as pipe:
                print(f"{framework}: {await part(client, model, pipe)}", flush=True)


async def main() -> None:
    parts = {"bytes": _stored_bytes, "cpu": _cpu_time}
    if set(sys.argv[1:]) - {*parts, *FRAMEWORKS}:
        sys.exit(__doc__)
    for framework in [each for each in FRAMEWORKS if each in sys.argv] or FRAMEWORKS:
        for part in [each for each in parts if each in sys.argv] or parts:
            await _measure(framework, parts[part])


if __name__ == "__main__":
    asyncio.run(main())
