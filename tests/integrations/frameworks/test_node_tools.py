"""A tool that a node calls gets its own result in a replay, whatever its arguments and results."""

import secrets
from typing import Annotated, Any

import pytest
from langchain_core.tools import InjectedToolArg, ToolException, tool
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import RetryPolicy, interrupt

import mq9
from mq9.errors import error
from mq9.integrations.langgraph import graph_worker
from mq9.testing import simulate
from tests.integrations.frameworks.test_approved_calls import graph_of
from tests.integrations.frameworks.test_inner_calls import Writer, notices, stopping

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


class Page:
    """Has no JSON schema."""

    def __init__(self, name: str) -> None:
        self.name = name


@pytest.mark.parametrize("is_injected", [False, True])
async def test_each_item_gets_its_own_result(is_injected: bool) -> None:
    names, read, stop = ["a", "b"], [], stopping()

    @tool
    def title(page: Page, user: Annotated[dict[str, Any], InjectedToolArg]) -> str:
        """Reads."""
        read.append(page.name + user["name"])
        return read[-1]

    def node(_: Any) -> None:
        names.reverse()
        for name in names:
            page, user = ("", name) if is_injected else (name, "")
            given = {"page": Page(page), "user": {"name": user, "connection": Page(str(names))}}
            assert title.invoke(given) == name
        stop()

    outcome = await simulate(graph_worker(graph_of(node)), "go")
    assert outcome.state == "completed", outcome.reason
    assert read == ["b", "a"]


@pytest.mark.parametrize(("value", "runs"), [(({"rows": [(1, "a")]},), 1), ("half \ud800", 2)])
async def test_replay_gets_an_equal_result(value: Any, runs: int) -> None:
    calls, results, stop = [], [], stopping()

    @tool
    def query() -> Any:
        """Reads."""
        calls.append(True)
        return value

    def node(_: Any) -> None:
        results.append(query.invoke({}))
        stop()

    await simulate(graph_worker(graph_of(node)), "go")
    assert (results, len(calls)) == ([value, value], runs)


@pytest.mark.parametrize("raises", [False, True])
async def test_retry_repeats_a_failed_tool_and_a_poll(
    raises: bool, caplog: pytest.LogCaptureFixture
) -> None:
    states = ["down", "up"]

    @tool
    def ping() -> str:
        """Reads."""
        if (state := states.pop(0)) == "down" and raises:
            raise ToolException(state)
        return state

    def node(_: Any) -> None:
        if ping.invoke({"type": "tool_call", "name": "ping", "id": "1", "args": {}}).text != "up":
            raise ConnectionError

    ping.handle_tool_error = True
    graph = graph_of(node, retry_policy=RetryPolicy(initial_interval=0, jitter=False))
    outcome = await simulate(graph_worker(graph), "go")
    assert (outcome.state, states) == ("completed", [])
    assert ("failed twice" in notices(caplog)) != raises


@pytest.mark.parametrize("form", ["plain", "after a question", "inside a tool with steps"])
async def test_poll_with_retry_later_gets_new_results(form: str) -> None:
    states, tries = ["queued", "running", "running", "done"], []

    @tool
    def status() -> str:
        """Reads."""
        return states.pop(0)

    @tool
    async def check() -> str:
        """Has a step, so its own result is not stored."""
        await mq9.current_task().step("log in", lambda: True)
        return await status.ainvoke({})

    def ask(_: Any) -> None:
        if form == "after a question":
            interrupt("Begin?")

    async def poll(_: Any) -> None:
        tries.append(True)
        if await (check if "tool" in form else status).ainvoke({}) != "done":
            raise mq9.RetryLater(30)

    graph = StateGraph(MessagesState).add_sequence([ask, poll]).add_edge(START, "ask").compile()
    answers = {"Begin?": True} if form == "after a question" else {}
    outcome = await simulate(graph_worker(graph), "go", answers=answers)
    assert (outcome.state, states, len(tries)) == ("completed", [], 5)


@pytest.mark.parametrize(
    "cause", ["node", "answered node", "tool", "tool with steps", "step", "outage"]
)
async def test_retry_does_not_repeat_a_payment(cause: str) -> None:
    payments, errors = [], [ConnectionError() for _ in range(1 if cause == "node" else 3)]

    def send() -> str:
        """Writes."""
        if errors:
            raise errors.pop()
        return "sent"

    @tool
    def pay() -> str:
        """Writes."""
        payments.append(True)
        return "paid"

    async def node(_: Any) -> None:
        await pay.ainvoke({})
        if cause == "answered node":
            interrupt("Tell the customer?")
        if "tool" in cause:
            await tool(send).ainvoke({})
        elif cause == "step":
            await mq9.current_task().step("send", send)
        elif cause == "outage" and errors:
            raise errors.pop() from error("UNAVAILABLE", reason="the broker is down")
        else:
            send()

    graph = graph_of(
        node, retry_policy=RetryPolicy(initial_interval=0, jitter=False, max_attempts=4)
    )
    worker = graph_worker(graph, tools_with_steps=["send"] if "steps" in cause else [])
    answers = {"Tell the customer?": True} if cause == "answered node" else {}
    outcome = await simulate(worker, "go", answers=answers)
    assert (outcome.state, payments, errors) == ("completed", [True], [])


@pytest.mark.parametrize("has_time", [False, True])
async def test_loop_saves_each_summary_once_for_its_item(has_time: bool) -> None:
    writer, pages, stop = Writer(), ["a", "b", "c"], stopping(2)
    saved: list[tuple[str, str]] = []

    @tool
    async def save(page: str, summary: str) -> None:
        """Writes."""
        saved.append((page, summary[0]))

    async def node(_: Any) -> None:
        for page in pages[0 if has_time else len(saved) :]:
            reply = await writer.ainvoke(f"{page} 1{secrets.token_hex() * has_time}")
            await save.ainvoke({"page": page, "summary": reply.text})
            stop()

    await simulate(graph_worker(graph_of(node)), "go")
    assert saved == [(each, each) for each in pages]


async def test_batch_in_a_node_with_async_ends(caplog: pytest.LogCaptureFixture) -> None:
    writer, results, stop = Writer(), [], stopping()

    async def node(_: Any) -> None:
        results.append([each.text for each in writer.batch(["a", "b"])])
        stop()

    await simulate(graph_worker(graph_of(node)), "go")
    assert results == [sorted(writer.texts)] * 2
    assert "abatch" in notices(caplog)
