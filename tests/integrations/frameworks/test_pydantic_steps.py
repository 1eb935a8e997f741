"""A replay restores what a skipped step of Pydantic AI has changed outside its result, or stops."""

from typing import Any
from uuid import uuid4

import pytest
from pydantic import BaseModel, Field, computed_field
from pydantic_ai import Agent, RunContext, Tool
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

import mq9
from mq9.integrations.pydantic_ai import agent_worker, run_agent
from mq9.testing import simulate
from tests.integrations.frameworks.replay import twice

pytestmark = pytest.mark.anyio


class Refund(BaseModel):
    amount: int

    @computed_field
    def reference(self) -> str:
        return uuid4().hex  # It varies, although nobody changes the argument.


def calling(tool: str, **arguments: Any) -> FunctionModel:
    """A model that calls one tool, and answers with its result."""

    def respond(messages: list[Any], _: Any) -> ModelResponse:
        if len(messages) == 1:
            return ModelResponse([ToolCallPart(tool, arguments, "call")])
        return ModelResponse([TextPart(messages[-1].parts[0].content)])

    return FunctionModel(respond)


def cap(_: RunContext[Any], refund: Refund, notes: list[str]) -> None:
    refund.amount = min(refund.amount, 100)


async def add_note(_: RunContext[Any], refund: Refund, notes: list[str]) -> None:
    notes.append("checked")


def shop(validator: Any, amount: int, paid: list[Any], failures: int, **options: Any) -> Any:
    def pay(refund: Refund, notes: list[str]) -> str:
        paid.append((refund.amount, notes))
        if len(paid) <= failures:
            raise mq9.RetryLater(0)
        return "paid"

    tool = Tool(pay, args_validator=validator, **options)
    return Agent(calling("pay", refund={"amount": amount}, notes=[]), tools=[tool])


CHANGES = [(cap, (100, [])), (add_note, (900, ["checked"]))]


@pytest.mark.parametrize(("validator", "changed"), CHANGES)
@pytest.mark.parametrize("requires_approval", [False, True])
async def test_tool_is_not_retried_without_its_validators_change(
    validator: Any, changed: Any, requires_approval: bool
) -> None:
    agent = shop(validator, 900, paid := [], failures=1, requires_approval=requires_approval)
    outcome = await simulate(agent_worker(agent, stream=False), "go", answers=lambda _: True)
    assert (outcome.state, paid) == ("failed", [changed])
    assert "the `args_validator` of pay has changed an argument" in outcome.reason


@pytest.mark.parametrize(("validator", "changed"), CHANGES)
@pytest.mark.parametrize("requires_approval", [False, True])
async def test_finished_tool_with_changed_arguments_is_replayed(
    validator: Any, changed: Any, requires_approval: bool
) -> None:
    agent = shop(validator, 900, paid := [], failures=0, requires_approval=requires_approval)

    async def output() -> str:
        return (await run_agent(agent, "go", stream=False)).output

    assert await twice(output, answers=lambda _: True) == "paid"
    assert paid == [changed]


async def test_tool_is_retried_if_its_validator_has_changed_nothing() -> None:
    agent = shop(cap, 50, paid := [], failures=1)
    outcome = await simulate(agent_worker(agent, stream=False), "go")
    assert (outcome.result, paid) == ("paid", [(50, [])] * 2)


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


class Item(BaseModel, frozen=True):
    name: str


class Order(BaseModel, extra="allow"):
    items: frozenset[Item]  # Its dump would be a set of dictionaries.
    discount: int = Field(0, exclude=True, repr=False)
    parent: Any = None


@pytest.mark.parametrize(
    ("field", "state"),
    [("", "completed"), ("discount", "failed"), ("extra", "failed"), ("parent", "failed")],
)
async def test_changes_are_noticed_without_a_dump(field: str, state: str) -> None:
    calls = []

    def change(_: RunContext[Any], order: Order, note: str) -> None:
        if field:
            setattr(order, field, order if field == "parent" else 5)

    def place(order: Order, note: str) -> str:
        calls.append(note)
        if len(calls) == 1:
            raise mq9.RetryLater(0)
        return "placed"

    model = calling("place", order={"items": [{"name": "tea"}]}, note="")
    agent = Agent(model, tools=[Tool(place, args_validator=change)])
    outcome = await simulate(agent_worker(agent, stream=False), "go")
    assert (outcome.state, len(calls)) == (state, 1 if field else 2)
    assert not field or "has changed an argument" in outcome.reason
