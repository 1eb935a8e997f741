"""An approval shows the default arguments with which its tool will run."""

import json
import math
from typing import Any

import agents
import pydantic
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.tools import Tool
from langgraph.types import interrupt
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

import mq9
from mq9.integrations import openai_agents, recorded
from mq9.integrations import pydantic_ai as pydantic_adapter
from mq9.integrations.langgraph import graph_worker
from mq9.integrations.schemas import Completed, with_defaults
from mq9.testing import simulate
from tests.integrations.frameworks.approval_graphs import Clerk
from tests.integrations.frameworks.openai_models import call
from tests.integrations.frameworks.test_approved_calls import Cashier
from tests.integrations.frameworks.watching import next_question
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


def refund_with(paid: list[Any], *, has_default: bool = True) -> Any:
    async def refund(order: int, amount: int = 250) -> str:
        paid.append({"order": order, "amount": amount})
        return "done"

    async def plain_refund(order: int) -> str:
        paid.append({"order": order})
        return "done"

    function: Any = refund if has_default else plain_refund
    function.__name__, function.__doc__ = "refund", "Refunds."
    return function


def with_pydantic_ai(refund: Any) -> Any:
    def respond(messages: list[Any], _: Any) -> ModelResponse:
        first = ToolCallPart("refund", {"order": 7})
        return ModelResponse([TextPart("done") if messages[1:] else first])

    tools = [pydantic_ai.Tool(refund, requires_approval=True)]
    agent = pydantic_ai.Agent(FunctionModel(respond), tools=tools)
    return pydantic_adapter.agent_worker(agent, stream=False)


def with_openai_agents(refund: Any) -> Any:
    model = Cashier(call("refund", '{"order": 7}'))
    tools: Any = [agents.function_tool(refund, needs_approval=True)]
    return openai_agents.agent_worker(agents.Agent("clerk", model=model, tools=tools))


def with_middleware(refund: Any, mode: Any = "batched") -> Any:
    review = HumanInTheLoopMiddleware({"refund": True}, interrupt_mode=mode)
    return graph_worker(create_agent(Clerk(), [refund], middleware=[review]))


def with_recorded_tool(refund: Any) -> Any:
    tool = recorded.tool(refund, approve=True)

    async def work(order: int) -> Any:
        return await tool(order)

    return work


WAYS: dict[str, Any] = {
    "pydantic": with_pydantic_ai,
    "openai": with_openai_agents,
    "middleware": with_middleware,
    "middleware per call": lambda refund: with_middleware(refund, "per_call"),
    "recorded": with_recorded_tool,
}


def arguments_in(question: Any) -> Any:
    (shown,) = question.get("action_requests", [question])
    return shown.get("arguments", shown.get("args"))


@pytest.mark.parametrize("way", WAYS)
async def test_approval_shows_what_the_tool_gets(way: str) -> None:
    paid: list[Any] = []
    outcome = await simulate(WAYS[way](refund_with(paid)), "7", answers=lambda _: True)
    assert [arguments_in(each.value) for each in outcome.questions] == paid
    assert paid == [{"order": 7, "amount": 250}]


@pytest.mark.parametrize("way", WAYS)
async def test_question_without_defaults_still_replays(
    way: str, shared_server: ServerProcess
) -> None:
    """The first worker asks as release 0.11 does."""
    paid: list[Any] = []
    async with mq9.connect(shared_server.url) as client:
        address = await client.mailbox_create(ttl_s=600)
        async with client.work(address, WAYS[way](refund_with(paid, has_default=False))):
            task = await client.submit(address, "7")
            question = await next_question(task)
        await task.answer(True, question=question)
        async with client.work(address, WAYS[way](refund_with(paid))):
            await task.result(timeout_s=20)
        assert (len(paid), (await task.status()).warnings) == (1, 0)


async def approval_of(worker: Any) -> Any:
    outcome = await simulate(worker, "7", answers=lambda _: True)
    assert outcome.state == "completed", outcome.reason
    (question,) = outcome.questions
    return question.value


@pytest.mark.parametrize("way", [way for way in WAYS if way != "recorded"])
async def test_approval_names_defaults_that_it_cannot_show(way: str) -> None:
    async def refund(
        order: int,
        to: str = pydantic.Field(default_factory=lambda: "Rome"),
        limit: float = math.inf,
        # A plain text, which pydantic accepts as a default: only the annotation calls it a secret.
        pin: pydantic.SecretStr = "hunter2",  # type: ignore[assignment]
    ) -> str:
        """Refunds."""
        return "done"

    question = await approval_of(WAYS[way](refund))
    (shown,) = question.get("action_requests", [question])
    assert (arguments_in(question), shown["left_to_tool"]) == ({"order": 7}, ["to", "limit", "pin"])
    assert "hunter2" not in json.dumps(question)


@pytest.mark.parametrize("way", WAYS)
async def test_default_that_is_too_large_fails_no_task(way: str) -> None:
    shops = tuple(range(10**9, 10**9 + 5000))

    async def refund(order: int, shops: tuple[int, ...] = shops) -> str:
        """Refunds."""
        return "done"

    question = await approval_of(WAYS[way](refund))
    assert (arguments_in(question), question["cut"]) == ({"order": 7}, True)


async def test_recorded_tool_takes_defaults_without_json() -> None:
    class Settings(pydantic.BaseModel):
        connection: Any

    settings = Settings(connection=object())

    async def refund(
        order: int, settings: Any = settings, limit: float = math.inf, tags: Any = frozenset("a")
    ) -> None: ...

    shown = arguments_in(await approval_of(with_recorded_tool(refund)))
    assert shown == {"order": 7, "settings": "<Settings>", "limit": "<float>", "tags": ["a"]}


def test_wrapper_of_a_recorded_tool_has_its_parameters() -> None:
    """The tool decorator of Anthropic's SDK builds its schema in this way."""
    checked = pydantic.validate_call(recorded.tool(refund_with([])))
    amount = pydantic.TypeAdapter(checked).json_schema()["properties"]["amount"]
    assert (amount["type"], amount["default"]) == ("integer", 250)


async def test_review_of_a_custom_tool_without_parameters() -> None:
    refund = Tool("refund", lambda _: "done", "Refunds.", metadata={"type": "custom_tool"})
    assert arguments_in(await approval_of(with_middleware(refund))) == {"order": 7}


async def test_question_of_a_graph_itself_gets_no_defaults() -> None:
    """It may omit an argument that the model has set."""
    question = {"approve": "refund", "arguments": {}}

    def refund(order: int = 1) -> str:
        """Refunds."""
        return f"{order} {interrupt(question, response_schema=bool)}"

    worker = graph_worker(create_agent(Clerk(), [refund]))
    (asked,) = (await simulate(worker, "7", answers=lambda _: True)).questions
    assert asked.value == question


async def test_recorded_tool_hides_ignored_and_secret_defaults() -> None:
    password = pydantic.SecretStr("hunter2")

    @recorded.tool(approve=True, ignore=["key"])
    async def pay(order: int, key: str = "hunter2", login: Any = password) -> None: ...

    async def work(order: int) -> None:
        await pay(order)

    (question,) = (await simulate(work, 7, answers=lambda _: True)).questions
    assert question.value["arguments"].keys() == {"order", "login"}
    assert "hunter2" not in json.dumps(question.value)


class Line(pydantic.BaseModel):
    count: int = 1


class Basket(pydantic.BaseModel):
    lines: list[Line]
    gift: Line | None = None
    by_name: dict[str, Line] = {}
    password: pydantic.SecretStr = pydantic.SecretStr("hunter2")


def test_defaults_of_nested_arguments() -> None:
    schema = Basket.model_json_schema()
    given = {"lines": [{}, {"count": 2}], "gift": {}, "by_name": {"a": {}}}
    used = Basket.model_validate(given).model_dump(exclude={"password"})
    assert with_defaults(given, [schema]) == Completed(used, ("password",))
    assert with_defaults(given, [schema, Line.model_json_schema()]) == Completed(given)
    assert with_defaults("no JSON", [schema]) == Completed("no JSON")
