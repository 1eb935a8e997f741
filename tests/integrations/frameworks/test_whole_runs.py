"""Streamed runs, runs outside the adapter, the context of a conversation, and renamed tools."""

# ruff: noqa: F811  # `chat` is a fixture

from dataclasses import dataclass, field
from functools import partial
from typing import Any

import agents
import httpx
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain_core.messages import AIMessage
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.runtime import Runtime
from langgraph.types import interrupt

import mq9
from mq9.integrations import langgraph, openai_agents, recorded
from mq9.integrations import pydantic_ai as pydantic_adapter
from mq9.integrations.a2a.records import session_address
from mq9.testing import simulate
from tests.integrations.frameworks import openai_models
from tests.integrations.frameworks.conversations import Chat, chat  # noqa: F401  # a fixture
from tests.integrations.frameworks.model_server import INPUT_TOKENS, ModelServer, plan
from tests.integrations.frameworks.test_approved_calls import (
    Cashier,
    graph_of,
    has_paused,
    refund_for,
)
from tests.integrations.frameworks.test_graph_and_pydantic_calls import pydantic_model
from tests.integrations.frameworks.test_inner_calls import Writer, calling, notices, stopping
from tests.integrations.frameworks.watching import next_question

pytestmark = [pytest.mark.anyio, pytest.mark.slow]


def chat_model(models: ModelServer, **options: Any) -> ChatOpenAI:
    return ChatOpenAI(model="small", base_url=models.url, api_key="none", max_retries=0, **options)


# --- Streams --------------------------------------------------------------------------------------


@pytest.mark.parametrize("adapter", ["openai", "pydantic", "graph"])
async def test_streamed_run_is_stored_and_asks(adapter: str, chat: Chat) -> None:
    outputs, paid, stop = [], [], stopping()
    prompt, refund = plan([("refund", {"order": 7})]), refund_for("", paid)

    def start() -> Any:
        if adapter == "openai":
            tools = [agents.function_tool(refund, needs_approval=True)]
            return openai_agents.run_agent_streamed(openai_models.agent(chat, tools=tools), prompt)
        if adapter == "pydantic":
            tools = [pydantic_ai.Tool(refund, requires_approval=True)]
            agent = pydantic_ai.Agent(pydantic_model(chat.models), tools=tools)
            return pydantic_adapter.run_agent_streamed(agent, prompt)
        graph = create_agent(chat_model(chat.models), [refund], interrupt_before=["tools"])
        return langgraph.run_graph_streamed(graph, prompt, stream_mode="values")

    async def work(_: Any) -> None:
        run = start()
        last_events = [repr(each) async for each in run.stream_events()][-5:]
        text = {"openai": "final_output", "pydantic": "output", "graph": "result"}[adapter]
        outputs.append(getattr(run, text))
        assert outputs[-1].split()[0] in str(last_events) or (adapter == "graph" and outputs[1:])
        stop()

    outcome = await simulate(work, "go", answers=lambda _: True)
    assert outcome.state == "completed", outcome.reason
    assert (outputs[0], paid, len(outcome.questions)) == (outputs[1], [7], 1)
    assert chat.models.calls == ["model 0", "model 1"]


@pytest.mark.parametrize("is_in_step", [False, True])
@pytest.mark.parametrize("way", ["run", "run_streamed", "pydantic", "langchain"])
async def test_run_outside_the_adapter_gets_a_notice(
    way: str, is_in_step: bool, chat: Chat, caplog: pytest.LogCaptureFixture
) -> None:
    langgraph.graph_worker(graph_of(lambda _: None))

    async def run() -> None:
        if way == "run":
            await agents.Runner.run(openai_models.agent(chat), "go")
        elif way == "run_streamed":
            result = agents.Runner.run_streamed(openai_models.agent(chat), "go")
            _ = [each async for each in result.stream_events()]
        elif way == "pydantic":
            await pydantic_ai.Agent("test").run("go")
        else:
            await Writer().ainvoke("go")

    async def work(_: Any, task: mq9.RunningTask) -> None:
        await (task.step("whole", run) if is_in_step else run())

    assert (await simulate(work, "go")).state == "completed"
    assert ("neither stored nor counted" in notices(caplog)) != is_in_step


@pytest.mark.parametrize("way", ["invoke", "stream", "recorded client", "refused"])
async def test_stream_has_its_tokens(way: str, chat: Chat) -> None:
    def refuse_options(request: httpx.Request) -> httpx.Response:
        if b"stream_options" in request.content:
            return httpx.Response(400, json={"error": {"message": "invalid request"}})
        with httpx.Client() as client:
            return httpx.Response(200, content=client.send(request).content)

    transport = httpx.MockTransport(refuse_options) if way == "refused" else None
    with httpx.Client(transport=transport) as http:
        client = recorded.recorded(http) if way == "recorded client" else http
        model = chat_model(chat.models, http_client=client)

        def node(_: Any) -> None:
            list(model.stream("go")) if way == "stream" else model.invoke("go")

        async with chat.client.work(chat.address, langgraph.graph_worker(graph_of(node))):
            await (task := await chat.client.submit(chat.address, "go")).result()
    usage = (await task.status()).usage
    assert (usage.model_calls, usage.input_tokens) == (1, 0 if way == "refused" else INPUT_TOKENS)
    assert [each.name for each in await task.steps()].count("model") == 1


async def test_model_of_the_program_keeps_its_state(chat: Chat) -> None:
    class Counted(ChatOpenAI):
        requests: int = 0

        def _get_request_payload(self, *args: Any, **options: Any) -> Any:
            self.requests += 1
            return super()._get_request_payload(*args, **options)

    model = Counted(model="m", base_url=chat_model(chat.models).openai_api_base, api_key="key")

    def node(_: Any) -> None:
        model.invoke("go")

    await simulate(langgraph.graph_worker(graph_of(node)), "go")
    assert model.requests == 1


# --- The context of a conversation ----------------------------------------------------------------


@dataclass
class Trip:
    seats: list[int] = field(default_factory=list)


def counting(adapter: str, seen: list[list[int]], **options: Any) -> Any:
    def add_seat(trip: Trip) -> None:
        trip.seats.append(len(trip.seats))
        seen.append(list(trip.seats))

    def of_graph(_: Any, runtime: Runtime[Trip]) -> None:
        add_seat(runtime.context)

    def of_pydantic(ctx: pydantic_ai.RunContext[Trip]) -> None:
        add_seat(ctx.deps)

    def of_openai(wrapper: agents.RunContextWrapper[Trip]) -> None:
        add_seat(wrapper.context)

    if adapter == "graph":
        return langgraph.graph_worker(graph_of(of_graph), context=Trip(), **options)
    if adapter == "pydantic":
        agent = pydantic_ai.Agent(pydantic_model(options.pop("chat").models), tools=[of_pydantic])
        return pydantic_adapter.agent_worker(agent, deps=Trip(), **options)
    clerk = openai_models.agent(options.pop("chat"), tools=[agents.function_tool(of_openai)])
    return openai_agents.agent_worker(clerk, context=Trip(), **options)


@pytest.mark.parametrize("keeps", [False, True])
@pytest.mark.parametrize("adapter", ["openai", "pydantic", "graph"])
async def test_next_turn_gets_the_context(
    adapter: str, keeps: bool, chat: Chat, caplog: pytest.LogCaptureFixture
) -> None:
    seen: list[list[int]] = []
    more = {} if adapter == "graph" else {"chat": chat}
    prompt = plan([(f"of_{adapter}", {})])
    async with chat.client.work(chat.address, counting(adapter, seen, keep_context=keeps, **more)):
        for _ in range(3):
            await (await chat.say(prompt)).result()
        await (await chat.client.submit(chat.address, prompt)).result()
    assert seen == ([[0], [0, 1], [0, 1, 2], [0]] if keeps else [[0]] * 4)
    assert ("keep_context=True" in caplog.text) != keeps


# --- Renamed tools --------------------------------------------------------------------------------


def with_tool_node(change: str, paid: list[int]) -> Any:
    async def notify() -> None:
        """Notifies."""
        interrupt("Send?", response_schema=bool)

    calls = [
        {"name": "refund", "args": {"order": 7}, "id": "1"},
        {"name": "notify", "args": {}, "id": "2"},
    ]
    builder = StateGraph(MessagesState).add_node(
        "think", lambda _: {"messages": [AIMessage("", tool_calls=calls)]}
    )
    builder.add_node("tools", ToolNode([refund_for(change, paid), notify]))
    return langgraph.graph_worker(
        builder.add_edge(START, "think").add_edge("think", "tools").compile()
    )


def then_asking(make: Any, change: str, paid: list[int]) -> Any:
    async def work(payload: Any, task: mq9.RunningTask) -> None:
        await make(change, paid)(payload)
        await task.ask("Send?", name="send", type=bool)

    return work


def openai_release(change: str, paid: list[int]) -> Any:
    model = Cashier(openai_models.call("refund", '{"order": 7}'))
    tools = [agents.function_tool(refund_for(change, paid))]
    return openai_agents.agent_worker(agents.Agent("clerk", model=model, tools=tools))


def pydantic_release(change: str, paid: list[int]) -> Any:
    agent = pydantic_ai.Agent(calling("refund", order=7), tools=[refund_for(change, paid)])
    return pydantic_adapter.agent_worker(agent, stream=False)


@pytest.mark.parametrize(
    ("release", "change"),
    [
        (partial(then_asking, openai_release), "renamed"),
        (partial(then_asking, pydantic_release), "renamed"),
        (partial(then_asking, pydantic_release), "required"),
        (with_tool_node, "renamed"),
    ],
)
async def test_changed_tool_that_has_finished_pauses(release: Any, change: str, chat: Chat) -> None:
    paid: list[int] = []
    async with chat.client.work(chat.address, release("", paid)):
        task = await chat.client.submit(chat.address, "7")
        question = await next_question(task)
    (report,) = await chat.client.check_replay(chat.address, release(change, paid))
    assert "refund has finished" in str(report)
    await task.answer(True, question=question)
    async with chat.client.work(chat.address, release(change, paid)):
        assert await has_paused(task)
    async with chat.client.work(chat.address, release("", paid)):
        await task.resume()
        await task.result()
    assert paid == [7]


# --- A history of the program's own ---------------------------------------------------------------


@pytest.mark.parametrize("adapter", ["openai", "pydantic", "graph"])
async def test_own_history_wins_over_the_session_of_the_gateway(adapter: str, chat: Chat) -> None:
    async def work(text: str, task: mq9.RunningTask) -> None:
        messages = [{"role": "user", "content": each} for each in (f"before {text}", text)]
        if adapter == "openai":
            await openai_agents.run_agent(openai_models.agent(chat), messages)
        elif adapter == "pydantic":
            history = [pydantic_ai.ModelRequest.user_text_prompt(f"before {text}")]
            agent = pydantic_ai.Agent(pydantic_model(chat.models))
            await pydantic_adapter.run_agent(agent, text, message_history=history)
        else:
            graph = create_agent(chat_model(chat.models))
            await langgraph.graph_worker(graph)({"messages": messages}, task)

    chat.session = await chat.client.mailbox_create(session_address("ann", adapter), ttl_s=600)
    await chat.serve(lambda _: work)
    await chat.seen("one")
    assert await chat.seen("two") == ["before two", "two"]
