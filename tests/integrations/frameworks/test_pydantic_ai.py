"""What only Pydantic AI has: results of many types, exceptions that control the agent, and toolsets."""

import asyncio
import secrets
from datetime import date
from typing import Any

import pytest
from pydantic import BaseModel
from pydantic_ai import (
    Agent,
    BinaryContent,
    FunctionToolset,
    ModelRetry,
    RunContext,
    ToolReturn,
    UnexpectedModelBehavior,
)
from pydantic_ai.exceptions import ApprovalRequired, CallDeferred
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

import mq9
from mq9.integrations.pydantic_ai import Budget, agent_worker, run_agent
from mq9.testing import simulate, simulate_crashes
from tests.integrations.frameworks.replay import twice

pytestmark = pytest.mark.anyio
IMAGE = BinaryContent(bytes(range(256)), media_type="image/png")


class Model(FunctionModel):
    """Calls these tools, one in each response, and then gives a new text. It has no streams."""

    def __init__(self, *tools: str, arguments: Any = None) -> None:
        self.requests: list[Any] = []

        def respond(messages: list[Any], _: Any) -> ModelResponse:
            self.requests.append(messages[-1].parts)
            turn = len(messages) // 2
            return ModelResponse(
                [
                    ToolCallPart(tools[turn], arguments)
                    if turn < len(tools)
                    else TextPart(secrets.token_hex())
                ]
            )

        super().__init__(respond)


async def output_of(agent: Agent[Any, Any], **options: Any) -> Any:
    return (await run_agent(agent, "go", stream=False, **options)).output


@pytest.mark.parametrize(
    "result", [IMAGE, ["a scan", IMAGE], ToolReturn("a scan", content=[IMAGE])]
)
async def test_model_gets_the_file_of_a_tool(result: Any) -> None:
    def scan() -> Any:
        return result

    control, model = Model("scan"), Model("scan")
    await Agent(control, tools=[scan]).run("go")
    await twice(lambda: output_of(Agent(model, tools=[scan])))
    assert [
        repr(IMAGE.data) in repr([each.content for each in parts]) for parts in model.requests
    ] == [False, True]
    assert [type(each) for each in model.requests[1]] == [
        type(each) for each in control.requests[1]
    ]


async def test_structured_output_keeps_its_type() -> None:
    class Trip(BaseModel):
        day: date

    agent = Agent(Model("final_result", arguments={"day": "2030-01-02"}), output_type=Trip)
    assert await twice(lambda: output_of(agent)) == Trip(day=date(2030, 1, 2))
    assert (await simulate(agent_worker(agent, stream=False), "go")).result == {"day": "2030-01-02"}


async def test_retry_of_a_tool_reaches_the_model_once() -> None:
    model, tries = Model("find", "find"), []

    def find(context: RunContext[None]) -> str:
        tries.append(context.retry)
        if not context.retry:
            raise ModelRetry("use the full name")
        return "found"

    await twice(lambda: output_of(Agent(model, tools=[find])))
    assert (tries, [parts[0].content for parts in model.requests]) == (
        [0, 1],
        ["go", "use the full name", "found"],
    )


async def test_tool_can_need_an_approval_or_another_program() -> None:
    model = Model("pay", "locate")

    def pay(context: RunContext[None]) -> str:
        if not context.tool_call_approved:
            raise ApprovalRequired
        return "paid"

    def locate() -> str:
        raise CallDeferred({"device": "phone"})

    worker = agent_worker(Agent(model, tools=[pay, locate]), stream=False)
    outcome = await simulate(
        worker, "go", answers=lambda question: "approve" in question or "Lisbon"
    )
    assert [each.value for each in outcome.questions] == [
        {"approve": "pay", "arguments": {}},
        {"call": "locate", "arguments": {}, "metadata": {"device": "phone"}},
    ]
    assert [parts[0].content for parts in model.requests] == ["go", "paid", "Lisbon"]


async def test_no_crash_repeats_a_call_of_a_dynamic_toolset() -> None:
    model, calls = Model("look", "look"), []
    agent = Agent(model, deps_type=list)

    @agent.toolset
    def of_user(context: RunContext[list[str]]) -> FunctionToolset[Any]:
        def look() -> None:
            context.deps.append("look")

        return FunctionToolset([look])

    effects = {"tools": lambda: len(calls), "models": lambda: len(model.requests)}
    report = await simulate_crashes(
        agent_worker(agent, deps=calls, stream=False), "go", effects=effects
    )
    assert (len(report.crashes) > 5, report.repeats) == (True, [])


async def test_agent_that_gives_up_gets_no_second_attempt() -> None:
    agent = Agent(Model("missing", "missing", "missing"))
    outcome = await simulate(agent_worker(agent, stream=False), "go", attempts=5)
    assert (outcome.state, outcome.runs, "exceeded max retries" in outcome.reason) == (
        "failed",
        1,
        True,
    )

    async def with_a_handler() -> str:
        with pytest.raises(UnexpectedModelBehavior) as caught:
            await output_of(agent)
        return caught.value.message

    assert "missing" in await twice(with_a_handler)


async def test_agents_at_the_same_time_keep_their_responses() -> None:
    model = Model()
    agent = Agent(model)

    async def both() -> list[str]:
        runs = (run_agent(agent, topic, stream=False) for topic in ("tea", "coffee", "tea"))
        return sorted(each.output for each in await asyncio.gather(*runs))

    assert (len(set(await twice(both))), len(model.requests)) == (3, 3)


@pytest.mark.parametrize(
    ("make", "text"),
    [
        (lambda: agent_worker(Model()), "needs an Agent of Pydantic AI"),
        (lambda: agent_worker(Agent(Model()), budget=20), "needs a Budget"),
        (lambda: agent_worker(Agent(Model()), tools_with_steps=[print]), "needs a list"),  # type: ignore[list-item]
        (lambda: Budget(tokens="5k"), "whole number"),
    ],
)
def test_mistake_is_found_before_the_first_task(make: Any, text: str) -> None:
    with pytest.raises(mq9.RequestError, match=text):
        make()
