"""An adapter accepts a fraction with more digits than a float has."""

from typing import Any, TypedDict

import agents
import pytest
from langgraph.graph import START, StateGraph
from langgraph.types import interrupt
from pydantic_ai import Agent
from pydantic_ai.models.test import TestModel

from mq9.common.files.exact_json import decode
from mq9.integrations import openai_agents
from mq9.integrations.langgraph import graph_worker
from mq9.integrations.pydantic_ai import agent_worker
from mq9.testing import simulate
from tests.integrations.frameworks.openai_models import Model, call

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.slow,
    pytest.mark.parametrize("text", ["0.33333333333333333333", "98765432109876543.21"]),
]


class Amounts(TypedDict):
    given: float
    answered: Any
    fetched: float


async def test_state_of_a_graph_has_the_nearest_float(text: str) -> None:
    number = decode(text)

    def fill(state: Amounts) -> dict[str, Any]:
        return {"answered": interrupt("Amount?"), "fetched": number}

    worker = graph_worker(StateGraph(Amounts).add_node(fill).add_edge(START, "fill").compile())
    outcome = await simulate(worker, {"given": number}, answers={"Amount?": number})

    assert outcome.result == dict.fromkeys(("given", "answered", "fetched"), float(text))


async def test_tool_of_pydantic_ai_returns_it(text: str) -> None:
    def total() -> Any:
        return [decode(text)]

    worker = agent_worker(Agent(TestModel(), name="clerk", tools=[total]))
    outcome = await simulate(worker, [decode(text)])

    assert decode(outcome.result) == {"total": [float(text)]}


async def test_tool_of_openai_agents_returns_it(text: str) -> None:
    @agents.function_tool
    def total() -> Any:
        return [decode(text)]

    model = Model(call("total"))
    worker = openai_agents.agent_worker(agents.Agent("clerk", model=model, tools=[total]))
    outcome = await simulate(worker, [decode(text)])

    assert outcome.state == "completed"
    assert decode(model.inputs[-1][-1]["output"]) == [float(text)]
