"""Copies of the tools that run in the worker: each call is a step.

Tools that OpenAI runs are a part of the model call.
"""

import copy
import inspect
import json
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final

from agents import (
    ApplyPatchResult,
    ApplyPatchTool,
    ComputerTool,
    CustomTool,
    FunctionTool,
    ItemHelpers,
    LocalShellTool,
    RunContextWrapper,
    ShellResult,
    ShellTool,
    Tool,
    ToolOriginType,
    function_tool,
)
from agents.tool import (
    get_function_tool_origin,
    invoke_function_tool,
    resolve_function_tool_failure_error_function,
    set_function_tool_failure_error_function,
)
from agents.tool_context import ToolContext
from openai.types.responses import ResponseFunctionToolCall
from pydantic import TypeAdapter
from pydantic_core import to_jsonable_python

from mq9 import RetryLater, TaskFailed
from mq9.common.files.exact_json import with_plain_floats
from mq9.errors import Mq9Error
from mq9.integrations.durable.agent_run import (
    REFUSAL,
    AgentRun,
    Refused,
    ToolCall,
    ask_agent,
    tool_name_for,
)
from mq9.integrations.durable.typed_values import class_in, restored
from mq9.integrations.openai_agents.progress import current_progress

_SUBTASK: Final = "mq9_subtask"  # an attribute of a tool
_CLASS: Final = "$class"  # in the stored result of a tool, beside its `value`
_ANY_CALL: Final = ResponseFunctionToolCall(
    type="function_call", call_id="call", name="tool", arguments="{}"
)
_texts: Final = TypeAdapter(str)
_shell_results: Final[TypeAdapter[Any]] = TypeAdapter(str | ShellResult)
_patch_results: Final[TypeAdapter[Any]] = TypeAdapter(str | ApplyPatchResult | None)


def agent_tool(
    agent: str,
    description: str,
    *,
    name: str = "",
    seal_for: str | None = None,
    plain: bool = False,
) -> FunctionTool:
    """A tool that gives a subtask to the agent with this name, address or `Capability`."""

    async def ask(text: str) -> str:
        return await ask_agent(agent, text, seal_for=seal_for, plain=plain)

    tool = function_tool(
        ask, name_override=name or tool_name_for(agent, "ask"), description_override=description
    )
    setattr(tool, _SUBTASK, True)
    return tool


def step_tool(tool: Tool, run: AgentRun) -> Tool:
    """Return a tool whose local calls are steps. Raises TaskFailed if they cannot be stored."""
    if isinstance(tool, FunctionTool):
        return _function_tool(tool, run)
    if isinstance(tool, CustomTool):
        return with_invoker(tool, partial(_call_custom_tool, tool, run))
    if isinstance(tool, ShellTool | LocalShellTool) and tool.executor is not None:
        return replace(tool, executor=partial(_call_shell, tool, run))
    if isinstance(tool, ApplyPatchTool):
        return replace(tool, editor=_StepEditor(tool, run))
    if isinstance(tool, ComputerTool):
        raise TaskFailed(
            "a ComputerTool cannot be durable, because the next worker has another screen"
        )
    return tool


def with_invoker(
    tool: FunctionTool | CustomTool, invoke: Callable[[ToolContext[Any], str], Awaitable[Any]]
) -> Tool:
    """Return a copy of the tool that calls `invoke`.

    `dataclasses.replace` would fail for a subclass with its own constructor.
    """
    own = copy.copy(tool)
    own.on_invoke_tool = invoke
    return own


async def awaited(result: Any) -> Any:
    """Await the result if it is awaitable. The SDK accepts both sync and async functions."""
    return await result if inspect.isawaitable(result) else result


# --- Function tools -------------------------------------------------------------------------------


def _function_tool(tool: FunctionTool, run: AgentRun) -> FunctionTool:
    """Return a copy of a function tool whose calls go through `run.call_tool`.

    The time limit and the error handler apply inside the step, so that their texts for the model
    are stored too.
    """
    inner, outer = copy.copy(tool), copy.copy(tool)
    origin = get_function_tool_origin(tool)
    # of `as_tool`: the calls of its agent are steps
    is_agent = origin is not None and origin.type is ToolOriginType.AGENT_AS_TOOL
    is_step = not (run.has_steps(tool.name) or hasattr(tool, _SUBTASK) or is_agent)
    set_function_tool_failure_error_function(inner, partial(_error_text, tool, is_step=is_step))

    async def invoke(context: ToolContext[Any], arguments: str) -> Any:
        call = ToolCall(tool.name, context.tool_call_id, arguments)
        # as release 0.6 has stored it
        is_stored = is_step or (is_agent and run.has_tool_result(call))

        async def function() -> Any:
            result = await invoke_function_tool(
                function_tool=inner, context=context, arguments=arguments
            )
            progress = current_progress.get()
            # None: the subagent asks
            is_final = not tool.tool_output_guardrails and not (is_agent and result is None)
            if progress.keeps_results and context.tool_call is not None and is_final:
                await progress.keep_result(
                    ItemHelpers.tool_call_output_item(context.tool_call, result)
                )
            return _output_of(tool, result) if is_stored else result

        try:
            output = await run.call_tool(call, function, is_step=is_stored)
        except Refused:
            return REFUSAL
        return (
            restored(output["value"], output[_CLASS])
            if isinstance(output, dict) and _CLASS in output
            else output
        )

    outer.on_invoke_tool, outer.timeout_seconds = invoke, None
    if callable(tool.needs_approval):
        outer.needs_approval = partial(_needs_approval, tool)
    return outer


async def _error_text(
    tool: FunctionTool, context: RunContextWrapper[Any], failure: Exception, *, is_step: bool
) -> str:
    """Return the text that the model gets for a tool's exception, or raise the exception.

    By itself, the SDK would show the model even the exceptions that are meant for the worker.
    """
    handler = resolve_function_tool_failure_error_function(tool, context)
    is_for_worker = isinstance(failure, TaskFailed | RetryLater) or (
        isinstance(failure, Mq9Error) and not is_step
    )
    if handler is None or is_for_worker:
        raise failure
    return str(await awaited(handler(context, failure)))


async def _needs_approval(
    tool: Any, context: RunContextWrapper[Any], arguments: dict[str, Any], call_id: str
) -> bool:
    """Return whether a tool call needs approval.

    As in the SDK, it does if validation changes an argument, because the tool's rule would not see
    the real value.
    """
    prepare = getattr(tool.on_invoke_tool, "prepare_arguments", None)
    try:
        prepared = prepare and prepare(json.dumps(arguments), tool.name)
    except Exception:  # noqa: BLE001  # a validator of the program can raise anything
        return True
    return (prepared is not None and not prepared.unchanged) or bool(
        await awaited(tool.needs_approval(context, arguments, call_id))
    )


def _output_of(tool: FunctionTool, result: Any) -> Any:
    """The result of a tool as JSON.

    From it, the SDK makes the same text, images or files for the model as from the result itself.
    """
    is_structured = isinstance(ItemHelpers.tool_call_output_item(_ANY_CALL, result)["output"], list)
    if is_structured or tool.output_json_schema is not None:
        return to_jsonable_python(result, exclude_none=is_structured)
    if _is_json(result):
        return result
    value, name = typed_json(result)  # guardrails, hooks and `tool_use_behavior` get the object
    return {_CLASS: name, "value": value} if name else str(result)


def typed_json(value: Any) -> tuple[Any, str]:
    """Return a value as JSON and the name of its class, which are the arguments of `restored`."""
    try:
        stored = to_jsonable_python(value, fallback=str, inf_nan_mode="null")
    except ValueError:  # such as bytes that are no text
        return str(value), ""
    return stored, class_in(value, stored)


def _is_json(value: Any) -> bool:
    try:
        copy = json.loads(json.dumps(value, allow_nan=False))
        return repr(copy) == repr(with_plain_floats(value))
    except TypeError, ValueError:
        return False


# --- Other tools ----------------------------------------------------------------------------------


async def _stored(
    run: AgentRun, call: ToolCall, function: Callable[[], Any], results: TypeAdapter[Any]
) -> Any:
    async def step() -> Any:
        return results.dump_python(await awaited(function()), mode="json")

    try:
        # the model gets them as text
        return results.validate_python(await run.call_tool(call, step, replays_errors=True))
    except Refused:
        return REFUSAL


async def _call_custom_tool(
    tool: CustomTool, run: AgentRun, context: ToolContext[Any], text: str
) -> Any:
    async def function() -> str:
        return str(await awaited(tool.on_invoke_tool(context, text)))

    return await _stored(run, ToolCall(tool.name, context.tool_call_id, text), function, _texts)


async def _call_shell(tool: Any, run: AgentRun, request: Any) -> Any:
    return await _stored(
        run,
        ToolCall(tool.name, request.data.call_id, ""),
        partial(tool.executor, request),
        _shell_results,
    )


class _StepEditor:
    def __init__(self, tool: ApplyPatchTool, run: AgentRun) -> None:
        self._tool, self._run = tool, run

    async def _apply(self, operation: Any) -> Any:
        # one approval covers all operations of a call
        asked = ToolCall(self._tool.name, operation.call_id or "", "")
        if await self._run.was_refused(asked):
            return REFUSAL
        call = asked._replace(arguments=f"{operation.type} {operation.path}")
        return await _stored(
            self._run,
            call,
            partial(getattr(self._tool.editor, operation.type), operation),
            _patch_results,
        )

    create_file = update_file = delete_file = _apply
