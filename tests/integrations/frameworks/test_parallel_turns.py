"""Turns with `mq9-parallel`, as the A2A gateway sends them, lose nothing of each other."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
from langchain_core.messages import AIMessage, RemoveMessage, ToolMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

import mq9
from mq9.integrations.langgraph import graph_worker
from mq9.protocol.headers import PARALLEL
from tests.integrations.frameworks.watching import next_question
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

Say = Callable[[str], Awaitable[mq9.Task]]


class Trip(MessagesState):
    city: str
    day: str


def note(state: Trip) -> dict[str, Any]:
    """Store the words of the form FIELD=VALUE in the prompt."""
    words = [each.partition("=") for each in str(state["messages"][-1].content).split()]
    return {name: value for name, _, value in words if value}


def report(state: Trip) -> dict[str, Any]:
    return {"messages": [("ai", f"{state.get('city')} {state.get('day')}")]}


@asynccontextmanager
async def chat_with(server: ServerProcess, *nodes: Any) -> AsyncIterator[Say]:
    graph = StateGraph(Trip).add_sequence(nodes).add_edge(START, nodes[0].__name__).compile()
    async with mq9.connect(server.url) as client:
        address, session = [await client.mailbox_create(ttl_s=600) for _ in range(2)]
        async with client.work(address, graph_worker(graph), concurrency=3):
            yield lambda text: client.submit(
                address, text, session=session, context=1024, headers={PARALLEL: "1"}
            )


async def reply_to(say: Say, text: str) -> str:
    return str(await (await say(text)).result())


async def test_simultaneous_turns_keep_both_changes(shared_server: ServerProcess) -> None:
    both_running = asyncio.Barrier(2)

    async def meet(state: Trip) -> None:
        if "meet" in state["messages"][-1].content:
            await both_running.wait()

    async with chat_with(shared_server, meet, note, report) as say:
        await reply_to(say, "city=Oslo day=Monday")
        await asyncio.gather(reply_to(say, "meet city=Rome"), reply_to(say, "meet day=Friday"))
        assert "Rome Friday" in await reply_to(say, "?")
        await reply_to(say, "city=Bern")
        assert "Bern Friday" in await reply_to(say, "?")


async def test_late_answer_keeps_the_state_of_later_turns(shared_server: ServerProcess) -> None:
    def confirm(state: Trip) -> dict[str, Any]:
        return {"day": interrupt("Day?")} if "ask" in state["messages"][-1].content else {}

    async with chat_with(shared_server, note, confirm, report) as say:
        asking = await say("ask city=Oslo day=unknown")
        question = await next_question(asking)
        await reply_to(say, "city=Rome")
        await asking.answer("Friday", question=question)
        await asking.result()
        assert "Rome Friday" in await reply_to(say, "?")


async def test_trimming_spares_a_turn_that_has_gone_on(shared_server: ServerProcess) -> None:
    has_called, has_read, has_ended = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def call(state: Trip) -> dict[str, Any]:
        if state["messages"][-1].content == "first":
            return {"messages": [AIMessage("", tool_calls=[{"name": "f", "args": {}, "id": "1"}])]}
        has_read.set()
        await has_ended.wait()
        is_trimming = state["messages"][-1].content == "second"
        return {"messages": [RemoveMessage(str(state["messages"][0].id))] if is_trimming else []}

    async def tool(state: Trip) -> dict[str, Any]:
        if not isinstance(state["messages"][-1], AIMessage):
            return {}
        has_called.set()
        await has_read.wait()
        return {"messages": [ToolMessage("booked", tool_call_id="1")]}

    def results(state: Trip) -> dict[str, Any]:
        texts = [each.content for each in state["messages"] if isinstance(each, ToolMessage)]
        return {"messages": [("ai", f"results: {texts[-1]}")]}

    async with chat_with(shared_server, call, tool, results) as say:
        first = await say("first")
        await has_called.wait()
        second = await say("second")
        await first.result()
        has_ended.set()
        await second.result()
        assert "results: booked" in await reply_to(say, "third")
