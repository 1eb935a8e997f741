"""The integrations and sealed messages."""

import asyncio
import json
import secrets
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from a2a.types import AgentCard
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import END, START, MessagesState, StateGraph

import mq9
from mq9.integrations.a2a import serve
from mq9.integrations.langgraph import graph_worker
from mq9.integrations.tools import AgentTools, ToolFailed
from tests.integrations.a2a.scenarios import ScenarioExecutor
from tests.support.keys import make_keys
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio


@pytest.fixture
async def client(shared_server: ServerProcess, tmp_path: Path) -> AsyncIterator[mq9.Client]:
    """It seals for itself, so it could open everything."""
    async with mq9.connect(
        shared_server.url, **make_keys(tmp_path).options("planner")
    ) as connected:
        yield connected


async def test_tools_use_only_plain_messages(client: mq9.Client) -> None:
    async with asyncio.timeout(60), AgentTools(client, f"model.{secrets.token_hex(4)}") as tools:
        task = await client.submit(tools.address, "confidential", seal_for="planner")
        await client.send(tools.address, "plain")
        assert [
            each["text"] for each in json.loads(await tools.call("read_inbox", {}))["messages"]
        ] == ["plain"]
        with pytest.raises(mq9.TaskFailed, match=r"NOT_SEALED: .* only plain messages"):
            await task.result()
        box = await client.mailbox_create(ttl_s=600)
        async with client.work(box, lambda text: text, sealed_only=True):
            outcome = json.loads(
                await tools.call("ask_agent", {"to": box.send_address, "text": "hello"})
            )
        assert (outcome["state"], outcome["reason"]) == (
            "failed",
            "NOT_SEALED: this reader accepts only sealed messages",
        )


async def test_tools_seal_for_the_listed_agents_only(client: mq9.Client) -> None:
    box, other = [await client.mailbox_create(ttl_s=600) for _ in range(2)]
    name, seal_for = f"model.{secrets.token_hex(4)}", {box.send_address: "planner"}
    async with asyncio.timeout(60), AgentTools(client, name, seal_for=seal_for) as tools:
        async with client.work(box, lambda text: text.upper(), sealed_only=True):
            outcome = await tools.call("ask_agent", {"to": box.send_address, "text": "hello"})
        assert json.loads(outcome)["result"] == "HELLO"
        await tools.call("send_message", {"to": box.send_address, "text": "hello"})
        assert {each.sender for each in await client.query(box)} == {"planner"}
        for to in (other.send_address, "anybody who translates"):
            with pytest.raises(ToolFailed, match="nothing was sent"):
                await tools.call("ask_agent", {"to": to, "text": "hello"})
        assert not await client.query(other)


async def test_a2a_agent_rejects_a_sealed_task(client: mq9.Client) -> None:
    name = f"a2a.{secrets.token_hex(4)}"
    async with asyncio.timeout(60), serve(client, ScenarioExecutor(), AgentCard(name=name), name):
        with pytest.raises(mq9.TaskFailed, match="accepts no sealed messages"):
            await (await client.submit(name, {}, seal_for="planner")).result()


async def test_broker_cannot_select_the_thread_of_a_graph(client: mq9.Client) -> None:
    def reply(state: MessagesState, config: RunnableConfig) -> dict[str, Any]:
        return {"messages": [("ai", config["configurable"]["thread_id"])]}

    graph = (
        StateGraph(MessagesState)
        .add_node("reply", reply)
        .add_edge(START, "reply")
        .add_edge("reply", END)
    )
    box = await client.mailbox_create(ttl_s=600)
    async with (
        asyncio.timeout(60),
        client.work(box, graph_worker(graph.compile(checkpointer=InMemorySaver()))),
    ):
        task = await client.submit(box, "hello", seal_for="planner")
        assert (await task.result()).endswith(f" {task.id[-32:]} planner")
