"""The oracle is the framework without mq9: requests, effects, questions and results must be equal."""

from collections.abc import Callable
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

import mq9
from tests.integrations.frameworks.oracle.chats import SECRET, Chat, SeededModel
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(180, func_only=True)]
SUBJECTS = sorted(each.stem for each in Path(__file__).parent.glob("with_*.py"))
SEEDS = [seed if seed == 3 else pytest.param(seed, marks=pytest.mark.long) for seed in range(100)]


async def next_question(task: mq9.Task, page: list[str]) -> Any:
    """None if the task has its result. `page` gets all text that a reader sees, also before a restart."""
    async for part in task.stream(questions=True):
        if part.kind == "question":
            return part.value
        if part.kind != "result":
            page.append(part.text)
    return None


async def answer(task: mq9.Task, question: Any, chat: Chat) -> None:
    assert await task.answer(chat.approves(question.value["arguments"]["text"]), question=question)


def worker(client: mq9.Client, address: str, new_subject: Callable[[], Any]) -> Any:
    return client.work(address, new_subject().work)


async def finish(
    task: mq9.Task, chat: Chat, new_worker: Callable[[], Any], *, is_cold: bool
) -> str:
    """Answer all questions. Returns the text that a reader has seen."""
    page: list[str] = []
    while True:
        async with new_worker():
            while (question := await next_question(task, page)) and not is_cold:
                await answer(task, question, chat)
        if question is None:
            return "".join(page)
        await answer(task, question, chat)  # for a new worker with a new agent


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("module", SUBJECTS)
async def test_chat_is_the_same_as_without_mq9(
    module: str, seed: int, shared_server: ServerProcess
) -> None:
    subject = import_module(f"{__package__}.{module}").Subject
    with SeededModel() as model:
        model.seed, right = seed, Chat(seed)
        alone = subject(right, model.url)
        turns = [(prompt, await alone.plain(prompt), model.take()) for prompt in right.prompts]
        async with mq9.connect(shared_server.url) as client:
            for is_cold in (False, True):
                chat, page = Chat(seed), ""
                address = await client.mailbox_create(ttl_s=3600, max_deliver=1)
                session = await client.mailbox_create(ttl_s=3600)
                new_worker = partial(worker, client, address, partial(subject, chat, model.url))
                for prompt, result, requests in turns:
                    task = await client.submit(address, prompt, session=session, context=1024)
                    page += await finish(task, chat, new_worker, is_cold=is_cold)
                    assert model.take() == requests
                    assert await task.result() == result
                    assert (await task.status()).usage.model_calls == len(requests)
                assert (chat.effects, chat.questions) == (right.effects, right.questions)
                assert not (chat.has_guardrail and SECRET in page)
