"""The code of a program gets the same objects as without mq9, and each agent of a task gets its own responses and history."""

import asyncio
from typing import TYPE_CHECKING, Any

import agents
import pydantic
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import (
    HumanInTheLoopMiddleware,
    ModelRetryMiddleware,
    dynamic_prompt,
    wrap_model_call,
)
from langchain.agents.structured_output import ToolStrategy
from pydantic_ai import direct
from pydantic_ai.capabilities import Hooks
from pydantic_ai.messages import ModelRequest, ModelResponse, TextPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.test import TestModel as ScriptedModel

import mq9
from mq9.integrations import openai_agents as for_openai
from mq9.integrations import pydantic_ai as for_pydantic
from mq9.integrations.langgraph import graph_worker
from mq9.integrations.langgraph.guardrails import can_refuse_text
from mq9.testing import simulate
from tests.integrations.frameworks.conversations import Chat, chat  # noqa: F401  # a fixture
from tests.integrations.frameworks.graph_chats import model_of
from tests.integrations.frameworks.model_server import ModelServer, plan
from tests.integrations.frameworks.openai_models import agent
from tests.integrations.frameworks.oracle.chats import items_of
from tests.integrations.frameworks.replay import twice

if TYPE_CHECKING:
    from typing import Any as OnlyForTypeCheckers

# ruff: noqa: F811  # the tests use this fixture
pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(120, func_only=True)]


class Order(pydantic.BaseModel):
    text: str


def look(text: str) -> Order:
    """Read an order."""
    return Order(text=text)


async def test_openai_result_and_verdict_keep_their_class(chat: Chat) -> None:
    check = agents.output_guardrail(
        lambda _, __, output: agents.GuardrailFunctionOutput(output, tripwire_triggered=False)
    )
    fields = {
        "output_type": Order,
        "tool_use_behavior": "stop_on_first_tool",
        "output_guardrails": [check],
    }
    first = agent(chat, tools=[agents.function_tool(look)], **fields)

    async def run() -> Any:
        result = await for_openai.run_agent(first, plan([("look", "7")]))
        return [result.final_output, result.output_guardrail_results[0].output.output_info]

    assert await twice(run) == [Order(text="7")] * 2


async def test_pydantic_hook_gets_the_class_of_a_result() -> None:
    async def redact(_: Any, *, result: Any, **__: Any) -> Any:
        return "hidden" if isinstance(result, Order) else result

    first = pydantic_ai.Agent(
        ScriptedModel(), tools=[look], capabilities=[Hooks(after_tool_execute=redact)]
    )

    async def run() -> Any:
        return (await for_pydantic.run_agent(first, "go")).output

    assert "hidden" in await twice(run)


async def both(function: Any, early: str) -> list[Any]:
    """Two branches. One begins late, as after a slow request outside a step."""
    has_ended = asyncio.Event()

    async def branch(topic: str) -> Any:
        if topic != early:
            await has_ended.wait()
        result = await function(topic)
        has_ended.set()
        return result

    return await asyncio.gather(*map(branch, ("tea", "coffee")))


async def test_agents_with_one_prompt_keep_their_responses() -> None:
    model = FunctionModel(lambda _, info: ModelResponse([TextPart(info.instructions or "")]))
    early_topics = ["tea", "coffee"]

    async def write(topic: str) -> Any:
        return (
            await for_pydantic.run_agent(
                pydantic_ai.Agent(model, instructions=topic), "go", stream=False
            )
        ).output

    async def run() -> Any:
        return await both(write, early_topics.pop())

    assert await twice(run) == ["tea", "coffee"]


async def test_parallel_requests_of_a_hook_keep_their_responses() -> None:
    echo = FunctionModel(
        lambda messages, _: ModelResponse([TextPart(str(vars(messages[0].parts[0])["content"]))])
    )
    early_topics = ["tea", "coffee"]

    async def ask(topic: str) -> Any:
        return (await direct.model_request(echo, [ModelRequest.user_text_prompt(topic)])).text

    async def instructions() -> str:
        return " ".join(await both(ask, early_topics[-1]))

    async def run() -> Any:
        result = await for_pydantic.run_agent(
            pydantic_ai.Agent(echo, instructions=instructions), "go", stream=False
        )
        early_topics.pop()
        return vars(result.all_messages()[0])["instructions"]

    assert await twice(run) == "tea coffee"


async def test_second_agent_of_a_task_does_not_replace_the_history(chat: Chat) -> None:
    async def work(prompt: str) -> None:
        await for_openai.run_agent(agent(chat), prompt)
        await for_openai.run_agent(agent(chat, "moderator"), f"check {prompt}")

    await chat.serve(lambda _: work)
    await chat.seen("one")
    assert await chat.seen("two") == ["check one", "check two"]
    assert [each.text for each in items_of(chat.models.requests[-2]) if each.role == "user"] == [
        "one",
        "two",
    ]


async def test_structured_response_of_a_graph_is_its_result(models: ModelServer) -> None:
    graph = create_agent(model_of(models), response_format=ToolStrategy(Order))
    assert (await simulate(graph_worker(graph), plan([("Order", "7")]))).result == {"text": "7"}


@pytest.mark.parametrize(("chars", "is_cut"), [(40_000, False), (200_000, True)])
async def test_large_approval_of_langchain_fits(
    models: ModelServer, chars: int, is_cut: bool
) -> None:
    graph, asked = (
        create_agent(
            model_of(models), [look], middleware=[HumanInTheLoopMiddleware({"look": True})]
        ),
        [],
    )
    prompt = plan([("look", {"text": "x" * chars, "path": "/a"})])
    outcome = await simulate(
        graph_worker(graph), prompt, answers=lambda question: asked.append(question) or False
    )
    (question,) = (each.value if isinstance(each, mq9.Question) else each for each in asked)
    assert (outcome.state, question["action_requests"][0]["args"]["path"], "cut" in question) == (
        "completed",
        "/a",
        is_cut,
    )


def test_wrapper_that_sees_the_response_holds_the_text(models: ModelServer) -> None:
    @wrap_model_call
    async def guard(request: Any, handler: OnlyForTypeCheckers) -> Any:
        return "4111" not in str(response := await handler(request)) and response

    @wrap_model_call
    def choose(request: Any, handler: Any) -> Any:
        return handler(request.override(tools=[]))

    @dynamic_prompt
    def greet(request: Any) -> str:
        return str(request.state)

    graphs = [
        create_agent(model_of(models), middleware=[each])
        for each in (guard, choose, greet, ModelRetryMiddleware())
    ]
    assert list(map(can_refuse_text, graphs)) == [True, False, False, False]
