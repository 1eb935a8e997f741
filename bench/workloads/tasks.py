"""The workloads of the Python client's tasks: live output, typed results and replays."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

import pydantic

import mq9
from bench.workloads.servers import Server

_TOKEN: Final = "word "  # noqa: S105  # a part of a text
_TOKENS: Final = 200  # In each answer.
_TOKEN_S: Final = 0.01
_STEPS: Final = 10
_REPLAYS: Final = 3
_SENTENCE: Final = 'The agent said "so", and then looked for one more source.\n'
_ANSWER: Final = (40 * _SENTENCE)[:2000]


async def _tokens(phase: float) -> AsyncIterator[str]:
    """Yield an answer. Answers with different phases from 0 to 1 do not write at one moment."""
    await asyncio.sleep(phase * _TOKEN_S)
    for _ in range(_TOKENS):
        yield _TOKEN
        await asyncio.sleep(_TOKEN_S)


async def live_tokens(server: Server, answers: int) -> float:
    """Return the server's CPU time for a token that reaches the caller of its task."""

    async def write(number: int, task: mq9.RunningTask) -> None:
        async for token in _tokens(number / answers):
            task.emit(token)

    async def read(number: int) -> None:
        task = await caller.submit(address, number)
        parts = [part.value async for part in task.stream() if part.kind != "result"]
        assert "".join(parts) == _TOKEN * _TOKENS

    worker, caller = await server.connect(), await server.connect()
    address = await worker.mailbox_create("box")
    async with worker.work(address, write, concurrency=answers):
        with server.measure(answers * _TOKENS) as cost:
            await asyncio.gather(*map(read, range(answers)))
    return cost.server_s


async def published_tokens(server: Server, answers: int) -> float:
    """Return the server's CPU time for a token as a core NATS message to one subscriber."""

    async def publish(number: int) -> None:
        await reader.subscribe(f"answer.{number}")
        async for token in _tokens(number / answers):
            await writer.publish(f"answer.{number}", token.encode())

    writer, reader = await server.connect_nats(), await server.connect_nats()
    with server.measure(answers * _TOKENS) as cost:
        await asyncio.gather(*map(publish, range(answers)))
    return cost.server_s


class Hit(pydantic.BaseModel):
    id: int
    title: str
    score: float
    tags: list[str]


def _hits(count: int) -> list[Hit]:
    return [
        Hit(id=number, title=f"{number} {_SENTENCE}", score=number / 7, tags=["a", "b"])
        for number in range(count)
    ]


async def typed_result(server: Server, records: int) -> float:
    """Return the worker's CPU time for a step that returns pydantic records."""
    hits = _hits(records)

    async def search() -> list[Hit]:
        return hits

    return await _run_steps(server, search)


async def converted_result(server: Server, records: int) -> float:
    """Like `typed_result`, but the program encodes, decodes and compares the records itself."""
    hits, adapter = _hits(records), pydantic.TypeAdapter(list[Hit])

    async def search() -> str:
        text = adapter.dump_json(hits).decode()
        assert adapter.validate_json(text) == hits
        return text

    return await _run_steps(server, search)


async def _run_steps(server: Server, search: Callable[[], Awaitable[object]]) -> float:
    async def agent(steps: int, task: mq9.RunningTask) -> None:
        for _ in range(steps):
            await task.step("search", search)

    client = await server.connect()
    address = await client.mailbox_create("box")
    async with client.work(address, agent):
        await (await client.submit(address, 1)).result()  # The first call inspects the function.
        with server.measure(_STEPS) as cost:
            await (await client.submit(address, _STEPS)).result()
    return cost.client_s


async def _call_model(_history: list[dict[str, str]]) -> str:
    return _ANSWER


async def _converse(turns: int, task: mq9.RunningTask) -> None:
    history: list[dict[str, str]] = []
    for _ in range(turns):
        answer = await task.step("model", _call_model, history)
        history.append({"role": "assistant", "content": answer})
    for _ in range(_REPLAYS + 1):
        await task.approve("Run the tool?", name="tool")


async def replay(server: Server, turns: int) -> float:
    """Return the worker's CPU time for a replay of turns that get the history as an argument."""
    client = await server.connect()
    client.cached_runs = 0  # So each answer causes a replay.
    address = await client.mailbox_create("box")
    async with client.work(address, _converse):
        task = await client.submit(address, turns)
        parts = task.stream(questions=True)
        questions = (part.value.id async for part in parts if part.kind == "question")
        question = await anext(questions)
        with server.measure(_REPLAYS) as cost:
            for _ in range(_REPLAYS):
                await asyncio.sleep(0.3)  # The worker suspends the task.
                await task.answer(True, question=question)
                question = await anext(questions)
    return cost.client_s
