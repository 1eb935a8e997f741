"""What a function finds after the error of an agent, in the first run and in a replay."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import agents
import pytest
from pydantic_ai import Agent, RunContext
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.exceptions import FallbackExceptionGroup, ModelHTTPError
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel

import mq9
from mq9.integrations import openai_agents
from mq9.integrations.pydantic_ai import run_agent
from tests.integrations.frameworks.replay import twice

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


async def caught(
    run: Callable[[], Awaitable[Any]], kind: type[Exception], look: Callable[[Any], Any]
) -> Any:
    """Return what `look` sees of the error, which must be the same in a replay."""

    async def work() -> Any:
        with pytest.raises(kind) as raised:
            await run()
        await mq9.current_task().step("backup", str)
        return look(raised.value)

    return await twice(work)


def down_once() -> FunctionModel:
    failures = [ModelHTTPError(503, "small")]

    async def respond(*_: Any) -> ModelResponse:
        if failures:
            raise failures.pop()
        return ModelResponse([TextPart("up again")])

    return FunctionModel(respond)


async def test_error_keeps_its_conversation() -> None:
    agent = Agent(down_once())
    prompt = await caught(
        lambda: run_agent(agent, "hello", stream=False),
        ModelHTTPError,
        lambda failure: failure.conversation.messages[0].parts[0].content,
    )
    assert prompt == "hello"


async def test_error_of_all_fallback_models_keeps_its_members() -> None:
    agent = Agent(FallbackModel(down_once(), down_once()))
    statuses = await caught(
        lambda: run_agent(agent, "hello", stream=False),
        FallbackExceptionGroup,
        lambda group: [each.status_code for each in group.exceptions],
    )
    assert statuses == [503, 503]


async def test_sibling_of_a_failed_tool_keeps_its_context() -> None:
    calls, contexts = [], []
    has_reserved = asyncio.Event()

    class Watcher(AbstractCapability[Any]):
        async def after_tool_execute(self, ctx: Any, *, result: Any, **_: Any) -> Any:
            has_reserved.set()
            return result

    async def respond(*_: Any) -> ModelResponse:
        return ModelResponse([ToolCallPart("pay", {}), ToolCallPart("reserve", {})])

    async def pay() -> None:
        calls.append("pay")
        await has_reserved.wait()
        raise ConnectionError("down")

    async def reserve(ctx: RunContext[dict[str, int]]) -> None:
        calls.append("reserve")
        ctx.deps["seat"] = 7

    async def run() -> None:
        contexts.append({})
        agent = Agent(FunctionModel(respond), tools=[pay, reserve], deps_type=dict)
        await run_agent(agent, "book", stream=False, deps=contexts[-1], capabilities=[Watcher()])

    assert await caught(run, ConnectionError, str) == "down"
    assert (sorted(calls), contexts) == (["pay", "reserve"], [{"seat": 7}] * 2)


async def test_timeout_of_the_openai_sdk_is_replayed() -> None:
    class Silent(agents.Model):
        stream_response = None

        async def get_response(self, *_: Any, **__: Any) -> Any:
            await asyncio.Event().wait()

    timeouts_s = iter([0.05, 3600])

    async def run() -> None:
        settings = agents.ModelSettings(timeout=next(timeouts_s))
        agent = agents.Agent("first", model=Silent(), model_settings=settings)
        config = agents.RunConfig(tracing_disabled=True)
        await openai_agents.run_agent(agent, "hello", stream=False, run_config=config)

    seen = await caught(
        run, agents.ModelTimeoutError, lambda each: (each.timeout_seconds, each.run_data.input)
    )
    assert seen == (0.05, "hello")
