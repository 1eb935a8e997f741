"""Makes the calls of each ToolNode steps.

Each call is also a task of LangGraph. All interrupts of a node share one list of answers. So
without this task, a tool could get the answer for another tool that has finished, and that a later
run skips.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial
from typing import Any, Final
from uuid import uuid4

from langchain_core.messages import ToolMessage, message_to_dict, messages_from_dict
from langchain_core.runnables import RunnableConfig
from langchain_core.tools import BaseTool, StructuredTool
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.config import get_config
from langgraph.errors import GraphBubbleUp
from langgraph.func import task
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel
from pydantic import ValidationError

from mq9.integrations.durable.agent_run import (
    ToolCall,
    ask_agent,
    current_run,
    setting,
    tool_name_for,
)
from mq9.integrations.langgraph.checkpoints import TASK_PREFIX, decode, encode
from mq9.integrations.langgraph.conversation import item_of
from mq9.integrations.langgraph.effects import current_effects, tool_messages_in
from mq9.integrations.langgraph.synchronous import is_threaded_node, running_node

_SUBTASK: Final = "mq9_subtask"  # in the metadata of a tool
_serde: Final = JsonPlusSerializer()
_node_tool: Final[ContextVar[BaseTool | None]] = ContextVar("node_tool", default=None)


def agent_tool(
    agent: str,
    description: str,
    *,
    name: str = "",
    hand_off: bool = False,
    seal_for: str | None = None,
    plain: bool = False,
) -> BaseTool:
    """A tool that gives a subtask to this name, address or `Capability`.

    With `hand_off`, its result ends the agent.
    """

    async def ask(text: str) -> str:
        effects = current_effects.get() if hand_off else None
        return await ask_agent(
            agent,
            text,
            is_hand_off=hand_off,
            seal_for=seal_for,
            plain=plain,
            output=effects.output_of("") if effects else None,
        )

    name = name or tool_name_for(agent, "transfer_to" if hand_off else "ask")
    return StructuredTool.from_function(
        coroutine=ask,
        name=name,
        description=description,
        return_direct=hand_off,
        metadata={_SUBTASK: True},
    )


def is_subtask(tool: BaseTool) -> bool:
    """Whether `agent_tool` has made this tool."""
    return _SUBTASK in (tool.metadata or {})


def is_step_of_node(tool: BaseTool) -> bool:
    """Whether a `ToolNode` is calling this tool through this module."""
    return _node_tool.get() is tool


def make_tools_steps(graph: Pregel[Any, Any, Any, Any]) -> None:
    """Replace the tools in the nodes of the graph and of its subgraphs.

    Outside a task, they work as before.
    """
    for node in tool_nodes(graph):
        tools = node.tools_by_name
        for name, tool in tools.items():
            if "ainvoke" not in vars(tool):
                tools[name] = tool.model_copy()
                vars(tools[name]).update(
                    ainvoke=partial(_invoke, tool), invoke=partial(_invoke_in_thread, tool)
                )


def with_subgraphs(graph: Pregel[Any, Any, Any, Any]) -> list[Pregel[Any, Any, Any, Any]]:
    """Return the graph and all its subgraphs, except remote graphs."""
    return [
        graph,
        *(each for _, each in graph.get_subgraphs(recurse=True) if isinstance(each, Pregel)),
    ]


def tool_nodes(graph: Pregel[Any, Any, Any, Any]) -> list[ToolNode]:
    """Return the tool nodes of the graph and of its subgraphs."""
    return [
        node.bound
        for each in with_subgraphs(graph)
        for node in each.nodes.values()
        if isinstance(node.bound, ToolNode)
    ]


def _invoke_in_thread(
    tool: BaseTool, call: Any, config: RunnableConfig | None = None, **options: Any
) -> Any:
    run = current_run()
    if run is None or not is_threaded_node():
        return tool.invoke(call, config, **options)
    return asyncio.run_coroutine_threadsafe(
        _invoke(tool, call, config, **options), run.steps.loop
    ).result()


async def _invoke(
    tool: BaseTool, call: Any, config: RunnableConfig | None = None, **options: Any
) -> Any:
    run = current_run()
    if run is None or not isinstance(call, dict) or call.get("type") != "tool_call":
        return await tool.ainvoke(call, config, **options)
    node, call_id = running_node(), call["id"] or ""

    async def own_task() -> Any:
        is_step = not (run.has_steps(tool.name) or is_subtask(tool))
        outcome, named = (
            partial(_outcome_of, tool, call),
            ToolCall(tool.name, call_id, _arguments_in(tool, call)),
        )
        passing, items = (
            (GraphBubbleUp, ValidationError),
            None if TASK_PREFIX in node else partial(_items_in, call_id),
        )
        return await run.call_tool(
            named, outcome, is_step=is_step, scope=node, passing=passing, items=items
        )

    name = f"{TASK_PREFIX}{tool.name} {call_id.encode(errors='replace').hex()}"
    # the types of LangGraph fail for a coroutine function
    as_task: Callable[..., Callable[[], Awaitable[Any]]] = task(name=name)
    return _result_in(await as_task(own_task)())


async def _outcome_of(tool: BaseTool, call: dict[str, Any]) -> dict[str, Any]:
    with setting(_node_tool, tool):
        result = await tool.ainvoke(call, get_config())
    # the graph would add these later, and the conversation would have two versions
    for message in tool_messages_in(result):
        message.id = message.id or str(uuid4())
        if message.tool_call_id == call["id"]:
            message.name = message.name or call["name"]
    if (effects := current_effects.get()) is not None:
        await effects.save()
    return _stored_form(result)


def _items_in(call_id: str, stored: dict[str, Any]) -> list[Any]:
    return [
        item_of(_serde, each)
        for each in tool_messages_in(_result_in(stored))
        if each.tool_call_id == call_id
    ]


def _arguments_in(tool: BaseTool, call: dict[str, Any]) -> str:
    """Return the model's arguments as JSON, without the values that the node has injected."""
    return json.dumps(
        {name: value for name, value in call["args"].items() if name in tool.args},
        default=lambda _: None,
    )


def _stored_form(result: Any) -> dict[str, Any]:
    """Convert the result of a tool to the form that its step stores.

    An ordinary message stays readable for people and the content policy. Other values, such as a
    `Command`, need the encoding of LangGraph.
    """
    if isinstance(result, ToolMessage) and result.artifact is None:
        return message_to_dict(result)
    return {"encoded": encode(_serde, result)}


def _result_in(stored: dict[str, Any]) -> Any:
    return (
        decode(_serde, stored["encoded"])
        if "encoded" in stored
        else messages_from_dict([stored])[0]
    )
