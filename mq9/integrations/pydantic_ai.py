"""Runs agents of Pydantic AI as tasks: `await me.work(agent_worker(agent))`. docs/connect/pydantic-ai.md is the manual.

The adapter is a capability that is added to each run. So the agent needs no name, and its toolsets need no ids.
"""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from pydantic import ConfigDict, TypeAdapter, ValidationError
from pydantic_ai import exceptions
from pydantic_ai.agent import AbstractAgent, AgentRunResult
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.messages import (
    ModelMessage,
    ModelMessagesTypeAdapter,
    ModelResponse,
    PartDeltaEvent,
    PartStartEvent,
    TextPart,
    TextPartDelta,
    ToolCallPart,
    ToolReturn,
)
from pydantic_ai.models import CompletedStreamedResponse, Model, ModelRequestParameters, StreamedResponse
from pydantic_ai.models.wrapper import WrapperModel
from pydantic_ai.output import ToolOutput
from pydantic_ai.settings import ModelSettings
from pydantic_ai.tools import DeferredToolRequests, DeferredToolResults, RunContext, Tool, ToolDenied
from pydantic_ai.toolsets import AbstractToolset, ToolsetTool, WrapperToolset
from pydantic_core import to_jsonable_python

from mq9.errors import error
from mq9.integrations.durable.agent_run import (
    REFUSAL,
    AgentRun,
    Framework,
    ModelName,
    ModelReply,
    Refused,
    ToolCall,
    ask_agent,
    open_run,
    prompt_of,
    split_options,
    tool_name_for,
)
from mq9.integrations.durable.budget import Budget

__all__ = ["Budget", "agent_hand_off", "agent_tool", "agent_worker", "run_agent"]

_FINAL: Final = (
    exceptions.UnexpectedModelBehavior,
    exceptions.UsageLimitExceeded,
    exceptions.UserError,
)
_FRAMEWORK: Final = Framework("pydantic-ai", _FINAL)
_SUBTASK: Final = "mq9_subtask"  # in the metadata of a tool
_returns: Final = TypeAdapter(list[ToolReturn[Any]], config=ConfigDict(ser_json_bytes="base64", val_json_bytes="base64"))
_call: Final[ContextVar[ToolCallPart]] = ContextVar("call")  # a toolset gets only the validated arguments


def agent_worker(agent: AbstractAgent[Any, Any], **options: Any) -> Callable[[Any], Awaitable[Any]]:
    """A function for `work`. The payload is the prompt, and the output is the result. The options are those of `run_agent`."""
    if not isinstance(agent, AbstractAgent):
        raise error("INVALID_REQUEST", reason=f"this `agent_worker` needs an Agent of Pydantic AI, and not {type(agent)}")
    split_options(options)

    async def work(payload: Any) -> Any:
        return to_jsonable_python((await run_agent(agent, prompt_of(payload), **options)).output, bytes_mode="base64")

    return work


async def run_agent(agent: AbstractAgent[Any, Any], prompt: Any, **options: Any) -> AgentRunResult[Any]:
    """`agent.run` inside the function of a worker. It gets all options that are not in `AgentOptions`, such as `deps`."""
    own, others = split_options(options)
    async with open_run(_FRAMEWORK, agent.name or "", prompt, own) as run:
        if run.earlier.history is not None:
            others["message_history"] = _messages_in(run.earlier.history)
        elif run.earlier.quotation:
            prompt = [run.earlier.quotation, *([prompt] if isinstance(prompt, str) else prompt)]
        others["capabilities"] = [*(others.get("capabilities") or ()), _Steps(run)]
        result: AgentRunResult[Any] = await agent.run(prompt, **others)
        await run.end(lambda: json.loads(result.all_messages_json()))
    return result


def agent_tool(agent: str, description: str, *, name: str = "") -> Tool[Any]:
    """A tool that gives a subtask to the agent with this name, address or `Capability`."""

    async def ask(text: str) -> str:
        return await ask_agent(agent, text)

    return Tool(ask, name=name or tool_name_for(agent, "ask"), description=description, metadata={_SUBTASK: True})


def agent_hand_off(agent: str, description: str, *, name: str = "") -> ToolOutput[str]:
    """An element of `output_type`: the result of the subtask is the output."""

    async def hand_off(text: str) -> str:
        return await ask_agent(agent, text, is_hand_off=True)

    return ToolOutput(hand_off, name=name or tool_name_for(agent, "transfer_to"), description=description)


@dataclass
class _Steps(AbstractCapability[Any]):
    run: AgentRun

    def get_wrapper_model(self, model: Model) -> Model:
        return _StepModel(model, self.run)

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any]:
        return _StepToolset(toolset, self.run)

    async def before_tool_execute(self, ctx: RunContext[Any], *, call: ToolCallPart, tool_def: Any, args: Any) -> Any:
        _call.set(call)
        return args

    async def handle_deferred_tool_calls(self, ctx: RunContext[Any], *, requests: DeferredToolRequests) -> DeferredToolResults:
        results = DeferredToolResults()
        for part in requests.approvals:
            results.approvals[part.tool_call_id] = await self.run.approve(_tool_call(part)) or ToolDenied(REFUSAL)
        for part in requests.calls:
            metadata = requests.metadata.get(part.tool_call_id)
            more = {"metadata": metadata} if metadata else {}
            results.calls[part.tool_call_id] = await self.run.ask_for_result(_tool_call(part), **more)
        return results


class _StepModel(WrapperModel):
    """Each request is a step. The step reads the stream itself, so the framework always gets a complete response."""

    def __init__(self, wrapped: Model, run: AgentRun) -> None:
        super().__init__(wrapped)
        self._run = run

    async def request(
        self, messages: list[ModelMessage], model_settings: ModelSettings | None, model_request_parameters: ModelRequestParameters
    ) -> ModelResponse:
        request = partial(self._reply, messages, model_settings, model_request_parameters)
        (response,) = _messages_in(await self._run.call_model(ModelName(self.model_name, self.system), request))
        assert isinstance(response, ModelResponse)
        return response

    @asynccontextmanager
    async def request_stream(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
        run_context: RunContext[Any] | None = None,
    ) -> AsyncGenerator[StreamedResponse]:
        response = await self.request(messages, model_settings, model_request_parameters)
        yield CompletedStreamedResponse(response, model_request_parameters=model_request_parameters, replay_events=True)

    async def _reply(self, *request: Any) -> ModelReply:
        response = await self._response(*request)
        value = json.loads(ModelMessagesTypeAdapter.dump_json([response]))
        return ModelReply(value, response.model_name or "", response.usage.input_tokens, response.usage.output_tokens)

    async def _response(self, *request: Any) -> ModelResponse:
        if self._run.streams:
            with suppress(NotImplementedError):  # the model has no streams
                return await self._read_stream(*request)
        return await self.wrapped.request(*request)

    async def _read_stream(self, *request: Any) -> ModelResponse:
        async with self.wrapped.request_stream(*request) as stream:
            async for event in stream:
                self._run.emit_text(_text_in(event))
        return stream.get()


@dataclass
class _StepToolset(WrapperToolset[Any]):
    run: AgentRun

    async def call_tool(self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: ToolsetTool[Any]) -> Any:
        call, function = _tool_call(_call.get()), partial(self.wrapped.call_tool, name, tool_args, ctx, tool)
        try:
            if self.run.has_steps(name) or _SUBTASK in (tool.tool_def.metadata or {}):
                return await self.run.call_tool(call, function, is_step=False)
            variant = "approved" if ctx.tool_call_approved else ""
            return _result_in(await self.run.call_tool(call, partial(_outcome_of, function), variant=variant))
        except Refused:
            return REFUSAL


async def _outcome_of(function: Callable[[], Awaitable[Any]]) -> dict[str, Any]:
    """What a tool has returned, or what it has told the framework with an exception."""
    try:
        result = await function()
    except (exceptions.ModelRetry, ValidationError) as retry:
        return {"retry": str(retry)}
    except exceptions.ToolFailed as failure:
        return {"failed": failure.message}
    except exceptions.ApprovalRequired as request:
        return {"needs_approval": to_jsonable_python(request.metadata)}
    except exceptions.CallDeferred as request:
        return {"deferred": to_jsonable_python(request.metadata), "kind": request.kind}
    (fields,) = json.loads(_returns.dump_json([result if isinstance(result, ToolReturn) else ToolReturn(result)]))
    return {name: value for name, value in fields.items() if name == "return_value" or (value is not None and name != "kind")}


def _result_in(outcome: dict[str, Any]) -> Any:
    """The inverse of `_outcome_of`."""
    if "retry" in outcome:
        raise exceptions.ModelRetry(outcome["retry"])
    if "failed" in outcome:
        raise exceptions.ToolFailed(outcome["failed"])
    if "needs_approval" in outcome:
        raise exceptions.ApprovalRequired(outcome["needs_approval"])
    if "deferred" in outcome:
        raise exceptions.CallDeferred(outcome["deferred"], kind=outcome["kind"])
    (result,) = _returns.validate_json(json.dumps([outcome]))
    return result.return_value if outcome.keys() == {"return_value"} else result


def _tool_call(part: ToolCallPart) -> ToolCall:
    return ToolCall(part.tool_name, part.tool_call_id, part.args_as_json_str())


def _messages_in(value: Any) -> list[ModelMessage]:
    return ModelMessagesTypeAdapter.validate_json(json.dumps(value))  # only JSON has bytes as base64


def _text_in(event: object) -> str:
    if isinstance(event, PartStartEvent) and isinstance(event.part, TextPart):
        return event.part.content
    if isinstance(event, PartDeltaEvent) and isinstance(event.delta, TextPartDelta):
        return event.delta.content_delta
    return ""
