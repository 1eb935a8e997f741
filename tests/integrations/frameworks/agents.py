"""The same agent in each framework for Python, with the real client for the API of OpenAI.

    python -m tests.integrations.frameworks.agents FRAMEWORK

For each line of its input, this program starts a worker as a new process, and prints its id. The line is an `Order` as JSON.
The tools: `search` and `send` report to the model server, and `send` needs an approval. `confirm` asks with mq9 itself.
`ask_helper` and `transfer_to_helper` start a subtask.
"""

# ruff: noqa: PLC0415  # a process imports only its own framework
import asyncio
import gc
import inspect
import json
import os
import signal
import sys
from dataclasses import dataclass, field
from importlib import import_module
from typing import Any
from urllib.request import urlopen

import aiohttp

import mq9
from mq9.integrations.durable.budget import Budget


@dataclass
class Order:
    url: str
    address: str
    models: str
    helper: str
    connect: dict[str, Any] = field(default_factory=dict)
    # a later release of the agent: other instructions, and `send` needs no approval
    seal_for: str | None = None
    is_changed: bool = False
    model_calls: int | None = None
    tools_with_steps: list[str] = field(default_factory=list)
    stream: bool = True
    has_spans: bool = False
    has_no_tools: bool = False
    has_backup: bool = False  # See `_with_backup`.
    model: str = "small"
    max_tokens: int | None = None

    @property
    def options(self) -> dict[str, Any]:
        return {
            "budget": Budget(model_calls=self.model_calls),
            "tools_with_steps": self.tools_with_steps,
            "stream": self.stream,
        }

    @property
    def instructions(self) -> str:
        return "Be brief." if self.is_changed else "Be friendly."

    def client(self) -> Any:
        return import_module("openai").AsyncOpenAI(
            base_url=self.models, api_key="none", max_retries=0
        )

    async def effect(self, name: str, text: str) -> str:
        async with aiohttp.request(
            "POST", f"{self.models}/effect", json={"name": name, "text": text}
        ) as response:
            reply = await response.text()
        failures = {
            "later": mq9.RetryLater(0),
            "failed": mq9.TaskFailed("the tool gives up"),
            "error": OSError("the tool is broken"),
        }
        if reply in failures:
            raise failures[reply]
        return reply

    def functions(self) -> tuple[Any, Any, Any]:
        async def search(text: str) -> str:
            """Searches."""
            return await self.effect("search", text)

        async def send(text: str) -> str:
            """Sends."""
            return await self.effect("send", text)

        async def confirm(text: str) -> str:
            """Asks."""
            return await mq9.current_task().ask(text, name="confirm")

        return search, send, confirm


def pydantic_ai(order: Order) -> Any:
    from pydantic_ai import Agent, Tool
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from mq9.integrations.pydantic_ai import agent_hand_off, agent_tool, agent_worker

    search, send, confirm = order.functions()
    tools = [
        search,
        Tool(send, requires_approval=not order.is_changed),
        confirm,
        agent_tool(order.helper, "Helps", seal_for=order.seal_for, name="ask_helper"),
    ]
    agent = Agent(
        OpenAIChatModel(order.model, provider=OpenAIProvider(openai_client=order.client())),
        name="tester",
        instructions=order.instructions,
        model_settings={"max_tokens": order.max_tokens} if order.max_tokens else None,
        tools=[] if order.has_no_tools else tools,
        output_type=str
        if order.has_no_tools
        else [
            str,
            agent_hand_off(
                order.helper, "Takes over", seal_for=order.seal_for, name="transfer_to_helper"
            ),
        ],
    )
    return agent_worker(agent, **order.options)


def openai_agents(order: Order) -> Any:
    import agents

    from mq9.integrations.openai_agents import agent_hand_off, agent_tool, agent_worker

    agents.set_tracing_disabled(True)  # its traces would go to OpenAI
    search, send, confirm = order.functions()
    tools = [
        agents.function_tool(search),
        agents.function_tool(send, needs_approval=not order.is_changed),
        agents.function_tool(confirm),
        agent_tool(order.helper, "Helps", seal_for=order.seal_for, name="ask_helper"),
    ]
    hand_off = agents.handoff(
        agent_hand_off(order.helper, "Takes over", seal_for=order.seal_for),
        tool_name_override="transfer_to_helper",
    )
    agent = agents.Agent("tester", instructions=order.instructions, model=order.model)
    if not order.has_no_tools:
        agent = agent.clone(tools=tools, handoffs=[hand_off])
    provider = agents.OpenAIProvider(
        openai_client=order.client(), use_responses=not order.has_no_tools
    )
    settings = agents.ModelSettings(max_tokens=order.max_tokens, include_usage=True)
    return agent_worker(
        agent,
        run_config=agents.RunConfig(model_provider=provider, model_settings=settings),
        **order.options,
    )


def _model_and_tools(order: Order) -> tuple[Any, list[Any]]:
    from langchain_core.tools import tool
    from langchain_openai import ChatOpenAI
    from langgraph.types import interrupt

    from mq9.integrations.durable.agent_run import REFUSAL
    from mq9.integrations.langgraph import agent_tool

    search, _, confirm = order.functions()

    async def send(text: str) -> str:
        """Sends."""
        question = {"approve": "send", "arguments": {"text": text}}
        is_approved = interrupt(
            "May I send it?" if order.is_changed else question, response_schema=bool
        )
        return await order.effect("send", text) if is_approved else REFUSAL

    helpers = [agent_tool(order.helper, "Helps", seal_for=order.seal_for, name="ask_helper")]
    helpers.append(
        agent_tool(
            order.helper,
            "Takes over",
            seal_for=order.seal_for,
            name="transfer_to_helper",
            hand_off=True,
        )
    )
    model = ChatOpenAI(
        model=order.model,
        base_url=order.models,
        api_key="none",
        max_retries=0,
        stream_usage=True,
        max_tokens=order.max_tokens,
    )
    return model, [] if order.has_no_tools else [tool(search), tool(send), tool(confirm), *helpers]


def langgraph(order: Order) -> Any:
    """All calls of a response share one node."""
    from langgraph.graph import END, START, MessagesState, StateGraph
    from langgraph.prebuilt import ToolNode, tools_condition

    from mq9.integrations.langgraph import graph_worker

    model, tools = _model_and_tools(order)
    model = model.bind_tools(tools) if tools else model

    async def think(state: MessagesState) -> dict[str, Any]:
        return {
            "messages": [await model.ainvoke([("system", order.instructions), *state["messages"]])]
        }

    graph = (
        StateGraph(MessagesState)
        .add_node(think)
        .add_node("tools", ToolNode(tools))
        .add_edge(START, "think")
    )
    graph.add_conditional_edges("think", tools_condition)
    graph.add_conditional_edges(
        "tools",
        lambda state: END if state["messages"][-1].name == "transfer_to_helper" else "think",
    )
    return graph_worker(graph.compile(name="tester"), **order.options)


def langchain(order: Order) -> Any:
    """Each call has its own node."""
    from langchain.agents import create_agent

    from mq9.integrations.langgraph import graph_worker

    model, tools = _model_and_tools(order)
    return graph_worker(
        create_agent(model, tools, system_prompt=order.instructions, name="tester"), **order.options
    )


def _report_spans(order: Order) -> None:
    from opentelemetry import trace
    from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

    class Reporter(SpanProcessor):
        def on_end(self, span: Any) -> None:
            if "gen_ai.operation.name" in span.attributes:
                body = json.dumps({"name": span.name, "attributes": dict(span.attributes)}).encode()
                urlopen(f"{order.models}/span", body).close()  # noqa: S310  # the server of the test

    provider = TracerProvider()
    provider.add_span_processor(Reporter())
    trace.set_tracer_provider(provider)


def _with_backup(function: Any, order: Order) -> Any:
    """If the first prompt fails, run the second one and ask. Without one, only log the error."""

    async def work(prompts: list[str], task: mq9.RunningTask) -> Any:
        first, backup = prompts
        more = [task] if "task" in inspect.signature(function).parameters else []
        try:
            return await function(first, *more)
        except Exception as failure:
            if not backup:
                await task.step("log", order.effect, "log", "error")
                raise
            status = getattr(failure, "status_code", None)
            seen = [type(failure).__name__, str(failure), status, await function(backup, *more)]
        await task.approve(seen)
        return seen

    return work


async def _work(function: Any, order: Order) -> None:
    async with mq9.connect(order.url, **order.connect) as client:
        await client.work(
            order.address, _with_backup(function, order) if order.has_backup else function
        )


def main() -> None:
    make = globals()[sys.argv[1]]
    gc.disable()
    # the imports take seconds, so all workers share them
    make(Order("", "", "http://127.0.0.1:1", "helper"))
    import_module("openai.resources.chat")
    import_module("openai.resources.responses.responses")  # its package imports it only on demand
    gc.freeze()  # a collection in a worker would copy all pages
    gc.enable()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    for line in sys.stdin:
        if pid := os.fork():
            sys.stdout.write(f"{pid}\n")
            sys.stdout.flush()
            continue
        order = Order(**json.loads(line))
        if order.has_spans:
            _report_spans(order)
        asyncio.run(_work(make(order), order))
        return


if __name__ == "__main__":
    main()
