"""Notices when changed code cannot make a call for which the task has asked.

The SDK validates arguments only after the approval, and then tells the model about an error. That
is right for a mistake of the model. So a response stores which of its calls were valid.
"""

from collections.abc import Iterator
from typing import Any, Final

from agents import Tool

from mq9.adapters import parsed
from mq9.integrations.durable.agent_run import AgentRun, ToolCall
from mq9.integrations.schemas import takes_arguments

_VALID: Final = "asking_calls"  # in a stored response: the ids of the valid calls that may ask


def with_asking_calls(response: dict[str, Any], tools: list[Tool], run: AgentRun) -> dict[str, Any]:
    """Return a new response as its step stores it."""
    ids = [
        call.id
        for call in _calls_in(response)
        if any(_may_ask(each, run) and _accepts(each, call) for each in _tools_for(call, tools))
    ]
    return response | {_VALID: ids} if ids else response


async def check_asking_calls(response: dict[str, Any], tools: list[Tool], run: AgentRun) -> None:
    """Pause the task if such a call is no longer valid, or a finished one has lost its tool."""
    for call in _calls_in(response):
        if not _tools_for(call, tools):
            await run.check_finished(call)
        if call.id not in response.get(_VALID, ()) or run.has_tool_result(call):
            continue
        if not any(_accepts(each, call) for each in _tools_for(call, tools)):
            has_approval = run.has_decision(call)
            await run.check_dropped(call, may_have_asked=not has_approval)


def _calls_in(response: dict[str, Any]) -> Iterator[ToolCall]:
    for item in response["output"]:
        if item.get("type") == "function_call":
            yield ToolCall(item["name"], item["call_id"], item.get("arguments") or "")


def _tools_for(call: ToolCall, tools: list[Tool]) -> list[Any]:
    """Return the tools with the name of the call. Each namespace can have one."""
    return [each for each in tools if each.name == call.name]


def _may_ask(tool: Any, run: AgentRun) -> bool:
    return bool(getattr(tool, "needs_approval", False)) or run.has_steps(tool.name)


def _accepts(tool: Any, call: ToolCall) -> bool:
    """Judge by the schema, because the SDK runs no validator of the program before an approval."""
    schema = getattr(tool, "params_json_schema", {})
    return takes_arguments(schema, parsed(call.arguments or "{}"))
