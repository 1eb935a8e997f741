"""The checkpointer that stores in the task."""

from collections.abc import AsyncIterator
from typing import Any

import pytest
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.func import entrypoint
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.types import interrupt

import mq9
from mq9.integrations.langgraph import TaskSaver, graph_worker
from mq9.testing import simulate
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio


async def test_saver_passes_the_tests_of_langgraph(shared_server: ServerProcess) -> None:
    """A second run then reads the same checkpoints from the broker."""
    before: list[Any] = []

    async def check(_: str, task: mq9.RunningTask) -> Any:
        saver = await TaskSaver.open(task)
        if before:
            return [await task.ask("Go on?"), list(saver.list(None)) == before]

        @checkpointer_test(name="TaskSaver")
        async def same_saver() -> AsyncIterator[TaskSaver]:
            yield saver

        results = (await validate(same_saver)).results
        await task.progress(
            {
                name: [each.tests_passed, each.failures]
                for name, each in results.items()
                if each.detected
            }
        )
        before.extend(saver.list(None))
        return await task.ask("Go on?")

    async with mq9.connect(shared_server.url) as client:
        client.cached_runs = 0
        address = await client.mailbox_create(ttl_s=3600, max_deliver=1)
        async with client.work(address, check):
            task, report = await client.submit(address, "check"), {}
            async for event in task.events():
                if event.state == "input-required":
                    await task.answer("yes")
                elif event.state == "working":
                    report |= event.value or {}
            assert await task.result() == ["yes", True]
    assert report == {
        "put": [17, []],
        "put_writes": [10, []],
        "get_tuple": [10, []],
        "list": [16, []],
        "delete_thread": [5, []],
    }


def chat(turns: int) -> Any:
    def reply(state: MessagesState) -> dict[str, Any]:
        return {"messages": [("ai", f"{len(state['messages'])} {'word ' * 400}")]}

    graph = StateGraph(MessagesState).add_node(reply).add_edge(START, "reply")
    return graph.add_conditional_edges(
        "reply", lambda state: "reply" if len(state["messages"]) <= turns else END
    ).compile()


async def test_stored_bytes_grow_like_the_conversation(shared_server: ServerProcess) -> None:
    sizes = []
    async with mq9.connect(shared_server.url) as client:
        for turns in (10, 100):
            address = await client.mailbox_create(ttl_s=3600)
            async with client.work(address, graph_worker(chat(turns))):
                assert (await (await client.submit(address, "hello")).result()).startswith(
                    f"{turns} word"
                )
            sizes.append((await client.command("MAILBOX.INFO", address, fields={}))["bytes"])
    assert 5 * sizes[0] < sizes[1] < 11 * sizes[0]


async def test_graph_without_a_checkpointer_asks_and_continues() -> None:
    runs = []

    def draft(state: MessagesState) -> dict[str, Any]:
        runs.append("draft")
        return {"messages": [("ai", "Dear Ada")]}

    def send(state: MessagesState) -> dict[str, Any]:
        return {"messages": [("ai", f"{state['messages'][-1].text}: {interrupt('Send it?')}")]}

    graph = StateGraph(MessagesState).add_sequence([draft, send]).add_edge(START, "draft").compile()
    outcome = await simulate(graph_worker(graph), "write", answers={"Send it?": "sent"})
    assert (outcome.result, runs) == ("Dear Ada: sent", ["draft"])


async def test_message_that_a_node_changes_in_place_is_stored() -> None:
    def redact(state: MessagesState) -> MessagesState:
        state["messages"][0].content[0]["text"] = "redacted"
        return state

    def send(state: MessagesState) -> None:
        interrupt("Send it?")

    graph = (
        StateGraph(MessagesState).add_sequence([redact, send]).add_edge(START, "redact").compile()
    )
    payload = {"messages": [{"role": "user", "content": [{"type": "text", "text": "secret"}]}]}
    outcome = await simulate(graph_worker(graph), payload, answers=lambda _: True)
    assert outcome.result["messages"][0]["content"][0]["text"] == "redacted"


async def test_entrypoint_gets_a_text_as_it_is() -> None:
    @entrypoint()
    def essay(topic: str) -> str:
        return f"{interrupt('Title?')} about {topic}"

    assert (
        await simulate(graph_worker(essay), "tea", answers={"Title?": "Notes"})
    ).result == "Notes about tea"
