"""Only the approvers of an adapter's question can answer it, and the program learns who has."""

import json
import uuid
from pathlib import Path
from typing import Any

import agents
import httpx
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langgraph.types import interrupt
from pydantic_ai.models.test import TestModel

import mq9
from broker_node.access.rules.identities import new_api_key
from mq9.integrations import openai_agents
from mq9.integrations import pydantic_ai as pydantic_adapter
from mq9.integrations.durable.agent_run import current_approval
from mq9.integrations.durable.approvers import Approvers
from mq9.integrations.langgraph import graph_worker
from mq9.integrations.tools import AgentTools, ToolFailed
from tests.conftest import MakeServer
from tests.integrations.a2a.gateway import DEADLINE_S, VERSION, StartGateway, start_gateway
from tests.integrations.frameworks.approval_graphs import Clerk
from tests.integrations.frameworks.openai_models import call
from tests.integrations.frameworks.test_approved_calls import Cashier
from tests.integrations.frameworks.watching import next_question
from tests.support.server import ServerProcess

__all__ = ["start_gateway"]
pytestmark = [pytest.mark.anyio, pytest.mark.slow]

KEYS = {name: new_api_key(name) for name in ("ana", "bob")}
WAYS = ["pydantic", "openai", "interrupt", "middleware", "breakpoint"]


@pytest.fixture
def with_users(start_server: MakeServer, tmp_path: Path) -> ServerProcess:
    lines = [line for _, line in KEYS.values()] + [f"{name} may send >" for name in KEYS]
    (tmp_path / "access").write_text("\n".join(lines))
    return start_server(access_file=str(tmp_path / "access"), token="t0ken")


def worker_for(way: str, seen: list[Any], approvers: Any) -> Any:
    async def refund(order: int) -> str:
        """Refunds."""
        if way == "interrupt":
            interrupt("May I?", response_schema=bool)
        is_agent = way in ("pydantic", "openai")
        seen.append(current_approval() if is_agent else mq9.current_task().last_answer())
        return "done"

    if way == "pydantic":
        tool = pydantic_ai.Tool(refund, requires_approval=True)
        agent = pydantic_ai.Agent(TestModel(), tools=[tool])
        return pydantic_adapter.agent_worker(agent, approvers=approvers)
    if way == "openai":
        tools = [agents.function_tool(refund, needs_approval=True)]
        model = Cashier(call("refund", json.dumps({"order": 7})))
        return openai_agents.agent_worker(
            agents.Agent("clerk", model=model, tools=tools), approvers=approvers
        )
    reviews = [HumanInTheLoopMiddleware({"refund": True})] * (way == "middleware")
    return graph_worker(
        create_agent(Clerk(), [refund], middleware=reviews),
        approvers=approvers,
        interrupt_before=["tools"] * (way == "breakpoint"),
    )


async def check_way(way: str, operator: mq9.Client, ana: mq9.Client, tools: AgentTools) -> None:
    seen: list[Any] = []
    name = "tools" if way == "breakpoint" else "refund"
    agent = worker_for(way, seen, {name: ["ana"], "other": ["bob"]})

    async def work(text: str, task: mq9.RunningTask) -> str:
        await (agent(text) if way in ("pydantic", "openai") else agent(text, task))
        seen.append(task.last_answer())
        await task.approve("Again?")  # The next run replays the agent.
        return "done"

    async with operator.work(await operator.mailbox_create(way), work):
        task = await operator.submit(way, "7")
        question = await next_question(task)
        assert question.approvers == ["ana"], way
        with pytest.raises(ToolFailed, match="refused this answer, and the question stays open"):
            await tools.call("ask_agent", {"to": task.id, "text": "yes"})
        assert await ana.task(task.id).answer(True, question=question)
        await task.answer(True, question=await next_question(task, after=question))
        await task.result()
    assert len(seen) >= 2
    assert {each and each.user for each in seen} == {"ana"}, (way, seen)


async def test_only_an_approver_answers(with_users: ServerProcess) -> None:
    async with (
        mq9.connect(with_users.url, token="t0ken") as operator,
        mq9.connect(with_users.url, token=KEYS["ana"][0]) as ana,
        AgentTools(operator, "assistant", may_approve=True) as tools,
    ):
        for way in WAYS:
            await check_way(way, operator, ana, tools)


async def test_gateway_answers_for_its_caller(
    with_users: ServerProcess, start_gateway: StartGateway
) -> None:
    async def work(approver: str, task: mq9.RunningTask) -> str:
        await task.approve("Refund?", approvers=[approver])
        answered = task.last_answer()
        return f"{answered.user} for {answered.on_behalf_of}"

    async with (
        mq9.connect(with_users.url, token="t0ken") as operator,
        operator.agent("refunds", "Refunds orders") as agent,
        agent.work(work),
        httpx.AsyncClient(timeout=DEADLINE_S) as http,
    ):
        url = start_gateway(with_users.url, "refunds", MQ9_TOKEN="t0ken")
        headers = {"Authorization": f"Bearer {KEYS['bob'][0]}", **VERSION}

        async def send(text: str, **fields: Any) -> httpx.Response:
            message = {"messageId": str(uuid.uuid4()), "role": "ROLE_USER", **fields}
            body = {"message": message | {"parts": [{"text": text}]}}
            return await http.post(f"{url}/message:send", json=body, headers=headers)

        for approver, expected in (
            ("bob", "question stays open"),
            ("$operator", "$operator for bob"),
        ):
            asking = (await send(approver)).json()["task"]
            assert expected in (await send("yes", taskId=asking["id"])).text


def test_question_about_several_tools_needs_a_common_approver() -> None:
    outer = Approvers(["eve"])
    approvers = Approvers({"pay": ["ana", "bob"], "ship": ["bob"], "call": ["ana"]}, outer)
    assert approvers.of(["pay", "ship"]) == ["bob"]
    assert approvers.of(["search"]) == approvers.of([]) == ["eve"]
    assert approvers.of(["tools", "pay"]) == ["ana", "bob"]
    assert Approvers({"pay": ["ana"]}).of(["search"]) is None
    with pytest.raises(mq9.TaskFailed, match="nobody in common"):
        approvers.of(["ship", "call"])
    for wrong in ([], "ana", {"pay": []}):
        with pytest.raises(mq9.RequestError, match="approvers"):
            Approvers(wrong)
