"""A replay restores what a skipped step of Pydantic AI has changed outside its result."""

from __future__ import annotations

from typing import Any

import pytest
from pydantic import BaseModel, HttpUrl
from pydantic_ai import Agent, RunContext, Tool
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

import mq9
from mq9.integrations.pydantic_ai import agent_worker, run_agent
from mq9.testing import simulate
from tests.integrations.frameworks.replay import twice

pytestmark = pytest.mark.anyio


class Refund(BaseModel, extra="allow"):
    amount: int
    receipt: HttpUrl | None = None
    reason: str | None = None


def calling(tool: str, **arguments: Any) -> FunctionModel:
    """A model that calls one tool, and answers with its result."""

    def respond(messages: list[Any], _: Any) -> ModelResponse:
        if len(messages) == 1:
            return ModelResponse([ToolCallPart(tool, arguments, "call")])
        return ModelResponse([TextPart(messages[-1].parts[0].content)])

    return FunctionModel(respond)


def cap(_: RunContext[Any], refund: Refund, notes: list[str]) -> None:
    refund.amount = min(refund.amount, 100)
    refund.receipt, refund.fee = HttpUrl("https://shop.example/7"), 0
    notes.append("capped")


async def cap_later(ctx: RunContext[Any], refund: Refund, notes: list[str]) -> None:
    cap(ctx, refund, notes)


@pytest.mark.parametrize("validator", [cap, cap_later])
@pytest.mark.parametrize("requires_approval", [False, True])
async def test_retried_tool_gets_validated_arguments(
    validator: Any, requires_approval: bool
) -> None:
    received = []

    def pay(refund: Refund, notes: list[str]) -> str:
        received.append((refund.model_dump(mode="json", exclude_unset=True), notes))
        if len(received) == 1:
            raise mq9.RetryLater(0)
        return "paid"

    tool = Tool(pay, args_validator=validator, requires_approval=requires_approval)
    agent = Agent(calling("pay", refund={"amount": 900}, notes=[]), tools=[tool])
    outcome = await simulate(agent_worker(agent, stream=False), "go", answers=lambda _: True)
    assert outcome.state == "completed", outcome.reason
    changed = {"amount": 100, "receipt": "https://shop.example/7", "fee": 0}
    assert received == [(changed, ["capped"])] * 2


@pytest.mark.parametrize(("amount", "validations"), [(900, 2), (50, 1)])
async def test_validator_runs_again_only_for_changed_arguments(
    amount: int, validations: int
) -> None:
    seen, failures = [], [mq9.RetryLater(0)]

    def limit(_: RunContext[Any], refund: Refund) -> None:
        seen.append(refund.amount)
        refund.amount = min(refund.amount, 100)

    def pay(refund: Refund) -> str:
        if failures:
            raise failures.pop()
        return f"paid {refund.amount}"

    agent = Agent(
        calling("pay", refund={"amount": amount}), tools=[Tool(pay, args_validator=limit)]
    )

    async def output() -> str:
        return (await run_agent(agent, "go", stream=False)).output

    assert await twice(output) == f"paid {min(amount, 100)}"
    assert seen == [amount] * validations


@pytest.mark.parametrize("interruptions", [0, 1])
async def test_usage_of_tools_that_a_tool_calls_is_that_of_a_plain_run(interruptions: int) -> None:
    agent, failures = Agent(calling("batch")), []

    @agent.tool
    async def send(ctx: RunContext[Any]) -> str:
        return (await Agent("test").run("Write it.", usage=ctx.usage)).output

    @agent.tool
    async def batch(ctx: RunContext[Any]) -> str:
        for number in range(2):
            await ctx.tool_manager.handle_call(ToolCallPart("send", {}, f"inner {number}"))
        if failures:
            raise failures.pop()
        return "sent"

    async def durable_usage() -> Any:
        return (await run_agent(agent, "go", stream=False)).usage

    plain = (await agent.run("go")).usage
    assert (plain.requests, plain.tool_calls) == (4, 3)
    failures += [mq9.RetryLater(0)] * interruptions
    assert await twice(durable_usage) == plain
