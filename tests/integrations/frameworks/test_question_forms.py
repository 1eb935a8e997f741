"""Each way of asking shows its text, its schema and its refusal on each way of answering."""

import asyncio
import json
import secrets
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import pytest
from google.protobuf.json_format import MessageToDict
from langgraph.types import interrupt
from pydantic import BaseModel

import mq9
from mq9.integrations.a2a.remote_agent import RemoteAgent
from mq9.integrations.langgraph import graph_worker
from mq9.integrations.tools import AgentTools
from tests.cli.conftest import Cli
from tests.integrations.a2a.scenario_requests import request
from tests.integrations.frameworks.test_approval_channels import Person, broker
from tests.integrations.frameworks.test_approved_calls import (
    graph_of,
    with_middleware,
    with_node,
    with_openai_agents,
    with_pydantic_ai,
)
from tests.integrations.frameworks.watching import next_question
from tests.integrations.mcp_host import Host, serving
from tests.protocols.http.client import Http
from tests.support.server import ServerProcess

__all__ = ["broker"]
pytestmark = [pytest.mark.anyio, pytest.mark.slow]


class Review(BaseModel):
    granted_amount: int = 0


async def approves(_: str, task: mq9.RunningTask) -> bool:
    return await task.approve("Refund it?")


def asks(**options: Any) -> Any:
    async def work(_: str, task: mq9.RunningTask) -> str:
        return repr(await task.ask("Refund it?", **options))

    return work


def interrupts(schema: Any) -> Any:
    def review(_: Any) -> Any:
        return {"messages": [("ai", repr(interrupt("Refund it?", response_schema=schema)))]}

    return graph_worker(graph_of(review))


class Asking(NamedTuple):
    """A worker, and words of its question that a person must see. A form takes a `Review`."""

    worker: Callable[[], Any]
    words: tuple[str, ...]
    is_form: bool = False


FORM = ("Refund it?", "granted_amount")
ASKING = {
    "approve": Asking(lambda: approves, ("Refund it?", "boolean")),
    "ask": Asking(asks, ("Refund it?",)),
    "choices": Asking(partial(asks, choices=["partly", "fully"]), ("Refund it?", "partly")),
    "class": Asking(partial(asks, type=Review), FORM, is_form=True),
    "union": Asking(partial(asks, type=Review | None), FORM, is_form=True),
    "interrupt": Asking(partial(interrupts, None), ("Refund it?",)),
    "interrupt with a class": Asking(partial(interrupts, Review), FORM, is_form=True),
    "interrupt with a union": Asking(partial(interrupts, Review | None), FORM, is_form=True),
    "breakpoint": Asking(partial(with_node, "", [], "breakpoint"), ("before review", "boolean")),
    "middleware": Asking(partial(with_middleware, "", []), ("refund", "allowed_decisions")),
    "per call": Asking(partial(with_middleware, "", [], "per_call"), ("refund", "edited_action")),
    "pydantic": Asking(partial(with_pydantic_ai, "", []), ("refund", "order", "boolean")),
    "openai": Asking(partial(with_openai_agents, "", []), ("refund", "order", "boolean")),
}


@dataclass
class Reader:
    """Each method returns what one channel shows of the open question."""

    server: ServerProcess
    host: Host
    task: mq9.Task

    async def client(self) -> Any:
        return await next_question(self.task)

    async def console(self) -> Any:
        """The request of its page for a task."""
        return await self.host.client.command("TASK.TREE", *self.task.id.split("/"), fields={})

    async def http(self) -> Any:
        http, path = Http(self.server.values["http_port"]), self.task.id.replace("/", "/tasks/")
        return await asyncio.to_thread(http.get, path)

    async def command_line(self) -> Any:
        return await asyncio.to_thread(Cli(self.server.url), "task", "show", self.task.id)

    async def mcp_form(self) -> Any:
        return (await self.host.on_task("get", {"taskId": self.task.id}))["inputRequests"]

    async def mcp_tool(self) -> Any:
        return await AgentTools(self.host.client, "person").check_task(self.task.id)

    async def a2a(self) -> Any:
        address, name = self.task.id.split("/")
        task = await RemoteAgent(self.host.client, address, is_plain=True).get(name, None)
        return MessageToDict(task.status)


ANSWERING = ["client", "console", "http", "command_line", "mcp_form", "mcp_tool", "a2a"]
TEXT_ONLY = ["command_line", "mcp_form", "mcp_tool", "a2a"]


@pytest.fixture
async def host(broker: ServerProcess) -> AsyncIterator[Host]:
    async with (
        mq9.connect(broker.url) as client,
        serving(client, f"host.{secrets.token_hex(4)}") as url,
    ):
        yield Host(url, client, "")


async def unseen(reader: Reader, words: tuple[str, ...]) -> list[tuple[str, str]]:
    shown = {channel: str(await getattr(reader, channel)()) for channel in ANSWERING}
    return [(channel, word) for channel in shown for word in words if word not in shown[channel]]


@pytest.mark.parametrize("way", ASKING)
async def test_each_channel_shows_the_question(way: str, broker: ServerProcess, host: Host) -> None:
    client, asking = host.client, ASKING[way]
    address = await client.mailbox_create(ttl_s=600)
    async with client.work(address, asking.worker()):
        task = await client.submit(address, "7")
        first = await next_question(task)
        assert await unseen(Reader(broker, host, task), asking.words) == []
        if not asking.is_form:
            return
        for mistake, word in (
            ({"granted_amount": "19,90"}, "integer"),
            ({"granded_amount": 5}, "granded"),
        ):
            await task.answer(mistake, question=first)
            first = await next_question(task, after=first)
            assert word in first.refusal
            assert "granted_amount" in first.refusal
        assert await unseen(Reader(broker, host, task), (*asking.words, "lacks")) == []

        for channel in TEXT_ONLY:
            task = await client.submit(address, "7")
            person = Person(broker, host, task, await next_question(task))
            await getattr(person, channel)(json.dumps({"granted_amount": 5}))
            assert await task.result(timeout_s=60) == "Review(granted_amount=5)", channel


async def test_stream_of_a2a_shows_the_question(host: Host) -> None:
    address = await host.client.mailbox_create(ttl_s=600)
    async with host.client.work(address, approves):
        agent = RemoteAgent(host.client, address, is_plain=True)
        events = [each async for each in agent.stream(request("", "7"), None)]
    message = MessageToDict(events[-1].status.message)
    assert (message["parts"], message["metadata"]) == (
        [{"text": "Refund it?"}],
        {"type": "boolean"},
    )
