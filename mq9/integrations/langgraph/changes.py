"""Finds the work in a graph's checkpoints that the present code would drop without an error.

LangGraph ignores a node that it no longer has, and tells the model about a call that fits no tool.
"""

from collections.abc import Collection, Sequence
from typing import Any, Final

from langchain_core.messages import AIMessage, ToolCall, ToolMessage
from langchain_core.tools import BaseTool
from langgraph.checkpoint.base import CheckpointTuple
from langgraph.checkpoint.serde.types import INTERRUPT, TASKS
from langgraph.types import StateSnapshot

from mq9.integrations.langgraph.breakpoints import AnyGraph
from mq9.integrations.langgraph.tools import tool_nodes
from mq9.integrations.schemas import takes_arguments

_TRIGGERS: Final = ("branch:to:", "join:")  # These channels end with the node that they start.


def lost_nodes(graph: AnyGraph, state: StateSnapshot, saved: CheckpointTuple) -> list[str]:
    """Return the nodes that the checkpoint would start next, and that the graph no longer has.

    A node that had finished does not count, if the graph still waits at an interrupt.
    """
    due = saved.checkpoint.get("updated_channels") or ()
    names = [each.rpartition(":")[2] for each in due if each.startswith(_TRIGGERS)]
    if TASKS in due:
        names += [each.node for each in saved.checkpoint["channel_values"].get(TASKS, ())]
    raised = {
        each.id
        for _, channel, value in saved.pending_writes or ()
        if channel == INTERRUPT
        for each in (value if isinstance(value, Sequence) else [value])
    }
    held = {each.id for task in state.tasks for each in task.interrupts}
    if raised and raised <= held:
        return []
    return [each for each in names if each not in graph.nodes]


def with_lost_channels_seen(saved: CheckpointTuple, channels: Collection[str]) -> CheckpointTuple:
    """Return a checkpoint in which no breakpoint waits for a channel besides these.

    To pass a breakpoint, LangGraph marks the channels of the graph as seen. It would miss the one
    of a node that has been renamed since it finished, and so stop at the breakpoint for ever.
    """
    versions = saved.checkpoint["channel_versions"]
    lost = {name: version for name, version in versions.items() if name not in channels}
    if not lost:
        return saved
    checkpoint = saved.checkpoint.copy()
    seen = checkpoint["versions_seen"]
    checkpoint["versions_seen"] = seen | {INTERRUPT: seen.get(INTERRUPT, {}) | lost}
    return saved._replace(checkpoint=checkpoint)


def open_calls(state: StateSnapshot) -> list[ToolCall]:
    """Return the calls in the last response of the state that have no result."""
    messages = state.values.get("messages") if isinstance(state.values, dict) else None
    if not isinstance(messages, list):
        return []
    finished: set[str] = set()
    for message in reversed(messages):
        if isinstance(message, ToolMessage):
            finished.add(message.tool_call_id)
        elif isinstance(message, AIMessage):
            return [each for each in message.tool_calls if each["id"] not in finished]
    return []


def can_make(graph: AnyGraph, call: ToolCall) -> bool:
    """Return whether a tool of the graph or of a subgraph accepts the call."""
    tools = (node.tools_by_name.get(call["name"]) for node in tool_nodes(graph))
    return any(each is not None and _accepts(each, call["args"]) for each in tools)


def _accepts(tool: BaseTool, arguments: dict[str, Any]) -> bool:
    schema: Any = tool.tool_call_schema
    if isinstance(schema, dict):
        return takes_arguments(schema, arguments)
    try:
        schema(**arguments)
    except Exception:  # noqa: BLE001  # a validator of the program can raise anything
        return False
    return True
