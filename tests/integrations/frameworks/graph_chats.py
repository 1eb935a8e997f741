"""Conversations with a graph of LangGraph, whose model is that of model_server.py."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from langchain_openai import ChatOpenAI

import mq9
from tests.integrations.frameworks.model_server import ModelServer
from tests.support.server import ServerProcess


def model_of(models: ModelServer) -> ChatOpenAI:
    return ChatOpenAI(model="small", base_url=models.url, api_key="none", max_retries=0)


@asynccontextmanager
async def chat_with(server: ServerProcess, work: Any, cached_runs: int = 0) -> AsyncIterator[Any]:
    """Yields a function for one turn, which returns the result and the final page."""

    async def say(payload: Any, *, answer: Any = True) -> tuple[Any, list[mq9.Part]]:
        task = await client.submit(address, payload, session=session, context=1024)
        async for part in task.stream(questions=True):
            if part.kind == "question":
                await task.answer(answer, question=part.value)
        return await task.result(), [
            part async for part in task.stream(typed=True) if part.kind not in ("result", "restart")
        ]

    async with mq9.connect(server.url) as client:
        client.cached_runs = cached_runs
        address, session = (
            await client.mailbox_create(ttl_s=3600, max_deliver=1),
            await client.mailbox_create(ttl_s=3600),
        )
        async with client.work(address, work):
            yield say
