"""Provider errors and live output in LangChain and Pydantic AI."""

from dataclasses import dataclass
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import ModelFallbackMiddleware
from langgraph.types import interrupt
from openai import AsyncOpenAI
from pydantic_ai import Agent, CustomEvent, RunContext, Tool
from pydantic_ai.messages import ModelRequest
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

import mq9
from mq9.integrations.langgraph import Budget, graph_worker
from mq9.integrations.pydantic_ai import agent_worker
from tests.integrations.frameworks.graph_chats import chat_with, model_of
from tests.integrations.frameworks.model_server import ModelServer, plan
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


def pydantic_model(models: ModelServer) -> OpenAIChatModel:
    client = AsyncOpenAI(base_url=models.url, api_key="none", max_retries=0)
    return OpenAIChatModel("small", provider=OpenAIProvider(openai_client=client))


def pydantic_fallback(models: ModelServer, **options: Any) -> Any:
    return agent_worker(
        Agent(FallbackModel(pydantic_model(models), pydantic_model(models))), **options
    )


def langchain_fallback(models: ModelServer, **options: Any) -> Any:
    return graph_worker(
        create_agent(model_of(models), middleware=[ModelFallbackMiddleware(model_of(models))]),
        **options,
    )


@pytest.mark.parametrize("make", [pydantic_fallback, langchain_fallback])
async def test_truncated_stream_is_billed_and_falls_back(
    make: Any, shared_server: ServerProcess, models: ModelServer
) -> None:
    models.truncated.add("model 0")
    async with chat_with(shared_server, make(models)) as say:
        result, page = await say("Hello.")
    assert ("".join(part.text for part in page), len(models.calls)) == (result, 2)
    models.truncated.add("model 0")
    async with chat_with(shared_server, make(models, budget=Budget(model_calls=1))) as say:
        with pytest.raises(mq9.TaskFailed, match="budget of 1"):
            await say("Hello.")


@pytest.mark.parametrize("make", [pydantic_fallback, langchain_fallback])
async def test_next_attempt_waits_for_retry_after(
    make: Any, shared_server: ServerProcess, models: ModelServer
) -> None:
    models.outcomes, models.error_headers = {"model 0": [429, 429]}, {"Retry-After": "3000"}
    async with mq9.connect(shared_server.url) as client:
        address = await client.mailbox_create(ttl_s=3600, retry_delay_s=[0])
        async with client.work(address, make(models)):
            limited = await client.submit(address, "first")
            for text in ("second", "third"):
                await (await client.submit(address, text)).result()
            assert ((await limited.status()).failed_attempts, len(models.calls)) == (1, 4)


async def test_budget_stops_a_subagent_with_approvals(
    shared_server: ServerProcess, models: ModelServer
) -> None:
    def publish(text: str) -> str:
        """Publishes."""
        return str(interrupt(text))

    async def delegate(text: str) -> str:
        """Delegates."""
        return str(await helper.ainvoke({"messages": [plan(*[[("publish", text)]] * 6)]}))

    helper, graph = (create_agent(model_of(models), [each]) for each in (publish, delegate))
    async with chat_with(shared_server, graph_worker(graph, budget=Budget(model_calls=4))) as say:
        with pytest.raises(mq9.TaskFailed, match="budget of 4"):
            await say(plan([("delegate", "a")]))
    assert len(models.calls) == 4


@dataclass(kw_only=True)
class Progress(CustomEvent, name="progress"):
    percent: int


async def test_page_has_each_event_once_after_a_replay(
    shared_server: ServerProcess, models: ModelServer
) -> None:
    async def look(run: RunContext[None], text: str) -> str:
        await run.emit(Progress(percent=50))
        return text

    agent = Agent(
        pydantic_model(models),
        name="shop",
        tools=[look, Tool(look, name="send", requires_approval=True)],
    )
    async with chat_with(shared_server, agent_worker(agent)) as say:
        _, page = await say(plan([("look", "a")], [("send", "b")]), answer=False)
    assert {part.source for part in page} == {"shop"}
    assert [(part.type, part.value) for part in page if part.type != "text"] == [
        ("tool_call", {"name": "look", "arguments": {"text": "a"}}),
        ("custom", {"name": "progress", "data": {"percent": 50}}),
        ("tool_result", {"name": "look", "output": "a"}),
        ("tool_call", {"name": "send", "arguments": {"text": "b"}}),
        ("tool_result", {"name": "send", "denied": True}),
    ]


async def test_message_history_is_never_ignored(
    shared_server: ServerProcess, models: ModelServer
) -> None:
    history = [ModelRequest.user_text_prompt("example")]
    async with chat_with(
        shared_server, agent_worker(Agent(pydantic_model(models)), message_history=history)
    ) as say:
        await say("one")
        await say("two")
        assert [
            each["content"] for each in models.requests[-1]["messages"] if each["role"] == "user"
        ] == [
            "example",
            "one",
            "two",
        ]
        history[0] = ModelRequest.user_text_prompt("another")
        with pytest.raises(mq9.TaskFailed, match="conversation=False"):
            await say("three")


async def test_system_prompt_outlasts_a_failed_first_turn(
    shared_server: ServerProcess, models: ModelServer
) -> None:
    models.outcomes = {"model 0": [500]}
    async with chat_with(
        shared_server, agent_worker(Agent(pydantic_model(models), system_prompt="Be brief."))
    ) as say:
        with pytest.raises(mq9.TaskFailed):
            await say("one")
        await say("two")
    assert [each["content"] for each in models.requests[-1]["messages"]] == [
        "Be brief.",
        "one",
        "two",
    ]


@pytest.mark.parametrize(("limit", "runs"), [(None, 1), (1, 2)])
async def test_long_run_stays_in_memory_unless_it_blocks(
    limit: Any, runs: int, shared_server: ServerProcess, models: ModelServer
) -> None:
    async def look(text: str) -> str:
        return text

    async def work(prompt: str) -> None:
        prompts.append(prompt)
        await agent_worker(agent)(prompt)

    prompts: list[str] = []
    agent = Agent(
        pydantic_model(models),
        tools=[look, Tool(look, name="send", requires_approval=True)],
        max_concurrency=limit,
    )
    async with chat_with(shared_server, work, cached_runs=1) as say:
        await say(plan([("look", "a")] * 50, [("send", "b")]))
    assert len(prompts) == runs
