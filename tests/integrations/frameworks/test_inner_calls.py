"""Each call below a durable run is recorded: whoever starts it, and however deep it is."""

import asyncio
import copy
import secrets
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import agents
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, AIMessageChunk
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, ChatResult
from langchain_core.tools import tool
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

import mq9
from mq9.errors import error
from mq9.integrations import openai_agents
from mq9.integrations import pydantic_ai as pydantic_adapter
from mq9.integrations.langgraph import graph_worker
from mq9.testing import simulate
from tests.integrations.frameworks.approval_graphs import Clerk
from tests.integrations.frameworks.openai_models import call
from tests.integrations.frameworks.test_approved_calls import Cashier, graph_of

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


def stopping(*numbers: int) -> Callable[[], None]:
    """Return a function that ends the run at these calls of it, as a crash would."""
    calls = []

    def stop() -> None:
        calls.append(True)
        if len(calls) in (numbers or (1,)):
            raise mq9.RetryLater(0)

    return stop


def notices(caplog: pytest.LogCaptureFixture) -> str:
    return "\n".join(each for each in caplog.messages if each.startswith("replay of task"))


class Writer(BaseChatModel):
    """Answers with the first word of its prompt, and a new one."""

    texts: list[str] = []  # noqa: RUF012  # Pydantic copies it.

    @property
    def _llm_type(self) -> str:
        return "writer"

    def _generate(self, messages: Any, *_: Any, **__: Any) -> ChatResult:
        self.texts.append(f"{messages[0].text.split()[0]} {secrets.token_hex(4)}")
        return ChatResult(generations=[ChatGeneration(message=AIMessage(self.texts[-1]))])

    def _stream(self, messages: Any, *_: Any, **__: Any) -> Any:
        for letter in self._generate(messages).generations[0].text:
            yield ChatGenerationChunk(message=AIMessageChunk(letter))


# --- Tools that a node calls ----------------------------------------------------------------------


@pytest.mark.parametrize("way", ["invoke", "ainvoke", "blocking", "tool call"])
async def test_tool_of_a_node_runs_once(way: str, caplog: pytest.LogCaptureFixture) -> None:
    keys, results, stop = [], [], stopping()

    @tool
    def book(room: int) -> dict[str, Any]:
        """Books."""
        keys.append(mq9.current_task().step_key)
        return {"room": room, "code": secrets.token_hex()}

    def node(_: Any) -> None:
        given = {"type": "tool_call", "name": "book", "id": "7", "args": {"room": 1}}
        results.append([book.invoke(given if way == "tool call" else {"room": 1}) for _ in "ab"])
        stop()

    async def async_node(state: Any) -> None:
        if way == "blocking":
            return node(state)
        results.append([await book.ainvoke({"room": 1}) for _ in "ab"])
        return stop()

    graph = graph_of(async_node if way in ("ainvoke", "blocking") else node)
    outcome = await simulate(graph_worker(graph), "go")
    assert outcome.state == "completed", outcome.reason
    assert len(keys) == len(set(keys)) == 2
    assert results[0] == results[1]
    assert [each.name for each in outcome.steps].count("tool book") == 2
    assert ("blocks" in notices(caplog)) == bool(notices(caplog)) == (way == "blocking")


@pytest.mark.parametrize("way", ["interrupt", "sleep", "object", "named"])
async def test_tool_that_cannot_be_a_step_runs_again(
    way: str, caplog: pytest.LogCaptureFixture
) -> None:
    results, stop = [], stopping()

    @tool
    async def consult(text: str) -> Any:
        """Consults."""
        if way == "interrupt":
            return interrupt(text, response_schema=str)
        if way == "sleep":
            task = mq9.current_task()
            await task.sleep(text, 0)
            return text.upper()
        return iter([text.upper()]) if way == "object" else [text.upper(), results.append(0)]

    async def node(_: Any) -> None:
        answers = [next(iter(await consult.ainvoke({"text": each}))) for each in "ab"]
        stop()
        results.append(answers)

    worker = graph_worker(graph_of(node), tools_with_steps=["consult"] * (way == "named"))
    outcome = await simulate(worker, "go", answers=str.upper)
    assert outcome.state == "completed", outcome.reason
    assert results == [0] * 4 * (way == "named") + [["A", "B"]]
    assert ("again" in notices(caplog)) == (way != "named")


# --- Drafts before a question ---------------------------------------------------------------------


@pytest.mark.parametrize("has_time", [False, True])
@pytest.mark.parametrize(
    "way", ["stream", "astream", "left stream", "blocking", "direct tool", "step", "tool in step"]
)
async def test_approved_draft_is_the_one_that_is_sent(way: str, has_time: bool) -> None:
    writer, asked, sent, stop = Writer(), [], [], stopping(1, 3)

    def prompt() -> str:
        return f"Dear {secrets.token_hex() * has_time}"

    @tool
    def write() -> str:
        """Writes."""
        return writer.invoke(prompt()).text

    def send(draft: str) -> None:
        stop()
        if interrupt(draft, response_schema=bool):
            sent.append(draft)

    def node(_: Any) -> None:
        if way == "direct tool":
            return send(write.invoke({}))
        chunks = zip(
            range(8 if way == "left stream" else 99), writer.stream(prompt()), strict=False
        )
        return send("".join(each.text for _, each in chunks))

    async def async_node(_: Any) -> None:
        if way == "blocking":
            return send(writer.invoke(prompt()).text)
        return send("".join([each.text async for each in writer.astream(prompt())]))

    def refund(order: int) -> None:
        """Refunds."""
        send(writer.invoke(prompt()).text if way == "step" else write.invoke({}))

    def approve(question: str) -> bool:
        asked.append(question)
        return True

    graph = graph_of(async_node if way in ("astream", "blocking") else node)
    graph = create_agent(Clerk(), [refund]) if "step" in way else graph
    outcome = await simulate(graph_worker(graph), "7", answers=approve)
    assert outcome.state == "completed", outcome.reason
    assert sent == asked
    assert len(writer.texts) == 1 + (way == "left stream")


# --- Prompts that vary ----------------------------------------------------------------------------


@pytest.mark.parametrize("is_parallel", [False, True])
@pytest.mark.parametrize("has_time", [False, True])
async def test_item_never_gets_the_response_to_another(
    is_parallel: bool, has_time: bool, caplog: pytest.LogCaptureFixture
) -> None:
    writer, pages, stop = Writer(), ["a", "b", "c"], stopping()

    async def node(_: Any) -> None:
        pages.reverse()
        calls = (writer.ainvoke(f"{each} {secrets.token_hex() * has_time}") for each in pages)
        replies = await asyncio.gather(*calls) if is_parallel else [await each for each in calls]
        assert [each.text[0] for each in replies] == pages
        stop()

    outcome = await simulate(graph_worker(graph_of(node)), "go")
    assert outcome.state == "completed", outcome.reason
    assert len(writer.texts) == (6 if has_time else 3)
    assert ("runs again" in notices(caplog)) == has_time


# --- Agents inside tools --------------------------------------------------------------------------


@dataclass
class Ledger:
    refunds: int = 0


def calling(name: str, **arguments: Any) -> FunctionModel:
    def respond(messages: list[Any], _: Any) -> ModelResponse:
        return ModelResponse(
            [TextPart(secrets.token_hex()) if messages[1:] else ToolCallPart(name, arguments)]
        )

    return FunctionModel(respond)


def pydantic_pair(pay: Any, after: Any, ledger: Ledger, **options: Any) -> Any:
    def refund(ctx: pydantic_ai.RunContext[Ledger]) -> Any:
        return pay(ctx.deps)

    tools = [pydantic_ai.Tool(refund, requires_approval=options.get("asks", False))]
    output = [str, pydantic_ai.DeferredToolRequests]
    clerk = pydantic_ai.Agent(calling("refund"), tools=tools, output_type=output)

    async def delegate(ctx: pydantic_ai.RunContext[Ledger]) -> str:
        after(str((await clerk.run(options.get("prompt", str)(), deps=ctx.deps)).output))
        return "done"

    desk = pydantic_ai.Agent(calling("delegate"), tools=[delegate])
    return pydantic_adapter.run_agent(desk, "go", deps=ledger, stream=False)


def openai_pair(pay: Any, after: Any, ledger: Ledger, **options: Any) -> Any:
    @agents.function_tool(needs_approval=options.get("asks", False))
    def refund(wrapper: agents.RunContextWrapper[Ledger]) -> Any:
        return pay(wrapper.context)

    clerk = agents.Agent("clerk", model=Cashier(call("refund")), tools=[refund])

    @agents.function_tool(failure_error_function=None)
    async def delegate(wrapper: agents.RunContextWrapper[Ledger]) -> str:
        prompt = options.get("prompt", str)()
        if options.get("streams"):
            result: Any = agents.Runner.run_streamed(clerk, prompt, context=wrapper.context)
            _ = [each async for each in result.stream_events()]
        else:
            result = await agents.Runner.run(clerk, prompt, context=wrapper.context)
        after(result.final_output)
        return "done"

    desk = agents.Agent("desk", model=Cashier(call("delegate")), tools=[delegate])
    return openai_agents.run_agent(desk, "go", context=ledger)


@pytest.mark.parametrize("prompt", [str, secrets.token_hex])
@pytest.mark.parametrize(
    ("pair", "streams"), [(pydantic_pair, False), (openai_pair, False), (openai_pair, True)]
)
async def test_agent_in_a_tool_refunds_once(
    pair: Any, streams: bool, prompt: Any, caplog: pytest.LogCaptureFixture
) -> None:
    paid, texts, stop = [], [], stopping()

    def pay(ledger: Ledger) -> None:
        paid.append(7)
        ledger.refunds += 1

    def after(text: str) -> None:
        texts.append(text)
        if len(texts) == 1:
            raise mq9.RetryLater(0) from error("UNAVAILABLE", reason="an outage")
        if len(texts) == 2:
            raise ValueError("the text has the wrong form")

    async def work(_: Any) -> int:
        await pair(pay, after, ledger := Ledger(), streams=streams, prompt=prompt)
        stop()
        return ledger.refunds

    outcome = await simulate(work, "go", attempts=2)
    assert (outcome.result, paid) == (1, [7])
    assert texts[0] == texts[1] != texts[2]
    assert "tool refund" in [each.name for each in outcome.steps]
    assert ("at its position" in notices(caplog)) == (prompt is not str)


async def graph_pair(pay: Any, after: Any, ledger: Ledger) -> None:
    @tool
    def look() -> None:
        """Reads."""
        pay(ledger)

    def refund(order: int) -> None:
        """Refunds."""
        look.invoke({})
        after("")

    await graph_worker(create_agent(Clerk(), [refund]))("7", mq9.current_task())


@pytest.mark.parametrize("failure", [mq9.RetryLater(30), ConnectionError()])
@pytest.mark.parametrize("pair", [pydantic_pair, openai_pair, graph_pair])
async def test_tool_that_polls_gets_new_results(
    pair: Any, failure: Exception, caplog: pytest.LogCaptureFixture
) -> None:
    keys, reads = [], []

    def after(_: str) -> None:
        reads.append(len(keys))
        if len(keys) < 3 and len(reads) < 6:
            raise copy.copy(failure)

    async def work(_: Any) -> None:
        await pair(lambda _: keys.append(mq9.current_task().step_key), after, Ledger())

    outcome = await simulate(work, "go", attempts=4)
    assert (outcome.state, reads, len(set(keys))) == ("completed", [1, 1, 2, 3], 1)
    assert "failed twice" in notices(caplog)


@pytest.mark.parametrize("asks", [False, True])
async def test_polling_node_renews_an_unapproved_agent(asks: bool) -> None:
    texts, stop = [], stopping(1, 2, 3)

    async def node(_: Any) -> None:
        result = await agents.Runner.run(agents.Agent("a", model=Cashier()), "Check")
        if asks:
            interrupt("Send?", response_schema=bool)
        texts.append(result.final_output)
        stop()

    outcome = await simulate(graph_worker(graph_of(node)), "go", answers=lambda _: True)
    assert outcome.state == "completed", outcome.reason
    assert [texts.index(each) for each in texts] == ([0, 0, 0, 0] if asks else [0, 0, 2, 3])


async def test_tool_can_catch_the_task_failed_of_its_subagent() -> None:
    def search() -> str:
        raise mq9.TaskFailed("the archive is closed")

    async def delegate() -> str:
        with suppress(mq9.TaskFailed):
            await pydantic_ai.Agent(calling("search"), tools=[search]).run("Search")
        return "fallback"

    desk = pydantic_ai.Agent(calling("delegate"), tools=[delegate])
    outcome = await simulate(pydantic_adapter.agent_worker(desk, stream=False), "go")
    assert outcome.state == "completed", outcome.reason


@pytest.mark.parametrize("streams", [False, True])
async def test_result_in_a_node_has_the_agent_of_the_program(streams: bool) -> None:
    agent, seen = agents.Agent("a", model=Cashier()), []

    async def node(_: Any) -> None:
        if streams:
            result: Any = agents.Runner.run_streamed(agent, "Check")
            _ = [each async for each in result.stream_events()]
        else:
            result = await agents.Runner.run(agent, "Check")
        seen.extend([result.last_agent is agent, result.new_items[-1].agent is agent])

    await simulate(graph_worker(graph_of(node)), "go")
    assert seen == [True, True]


@pytest.mark.parametrize("framework", ["pydantic", "openai"])
async def test_agent_in_each_of_two_nodes_has_its_own_calls(framework: str) -> None:
    texts, stop = [], stopping(2)

    async def node(_: Any) -> None:
        if framework == "openai":
            result = await agents.Runner.run(agents.Agent("a", model=Cashier()), "Check")
            texts.append(result.final_output)
        else:
            agent = pydantic_ai.Agent(
                calling("look"), tools=[pydantic_ai.Tool(lambda: 1, name="look")]
            )
            texts.append((await agent.run("Check")).output)
        stop()

    builder = StateGraph(MessagesState).add_sequence([("first", node), ("second", node)])
    outcome = await simulate(graph_worker(builder.add_edge(START, "first").compile()), "go")
    assert outcome.state == "completed", outcome.reason
    assert texts[0] != texts[1] == texts[2]


async def test_subagent_keeps_a_result_without_json(caplog: pytest.LogCaptureFixture) -> None:
    def pay(_: Ledger) -> Any:
        return pydantic_ai.ToolReturn("paid", metadata=object())

    async def work(_: Any) -> None:
        await pydantic_pair(pay, str, Ledger())

    outcome = await simulate(work, "go")
    assert outcome.state == "completed", outcome.reason
    assert "tool refund cannot be stored" in notices(caplog)


async def plain_run_in_step(pay: Any, *_: Any, **__: Any) -> None:
    refund = agents.function_tool(lambda: pay(7), name_override="refund", needs_approval=True)

    async def run() -> None:
        await agents.Runner.run(
            agents.Agent("a", model=Cashier(call("refund")), tools=[refund]), ""
        )

    await mq9.current_task().step("whole", run)


@pytest.mark.parametrize("pair", [pydantic_pair, openai_pair, plain_run_in_step])
async def test_approval_in_a_step_is_named(pair: Any, caplog: pytest.LogCaptureFixture) -> None:
    paid: list[Any] = []

    async def work(_: Any) -> None:
        await pair(paid.append, str, Ledger(), asks=True)

    await simulate(work, "go")
    assert not paid
    assert "cannot ask to approve refund" in notices(caplog)
