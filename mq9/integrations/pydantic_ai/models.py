"""Makes each request of a model a step.

The step reads the stream itself, so the framework always gets a complete response.
"""

import copy
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.exceptions import ModelConnectionError, ModelHTTPError
from pydantic_ai.messages import (
    ModelMessage,
    ModelResponse,
    PartDeltaEvent,
    PartStartEvent,
    TextPart,
    TextPartDelta,
    ThinkingPart,
    ThinkingPartDelta,
)
from pydantic_ai.models import (
    CompletedStreamedResponse,
    Model,
    ModelRequestContext,
    ModelRequestParameters,
    StreamedResponse,
)
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.wrapper import WrapperModel
from pydantic_ai.settings import ModelSettings
from pydantic_ai.tools import RunContext

from mq9.integrations.agent_output import AgentOutput
from mq9.integrations.durable.agent_run import AgentRun, ModelName, ModelReply, Prompt, ToolCall
from mq9.integrations.durable.failures import Truncated, refuses_stream_options
from mq9.integrations.pydantic_ai.history import json_of, messages_in

# a hook can replace a failed request
handles_errors: Final[ContextVar[bool]] = ContextVar("handles_errors", default=False)
_SIDE_CALL: Final = ToolCall("", "hook", "")


def with_steps(model: Model, run: AgentRun, output: AgentOutput | None) -> Model:
    """Wrap a model so that each request is a step. Without `output`, nothing is emitted.

    Each member of a `FallbackModel` has its own steps, because each is billed.
    """
    if isinstance(model, FallbackModel):
        model = copy.copy(model)
        model.models = [with_steps(each, run, output) for each in model.models]
        return model
    inner = model
    while isinstance(inner, WrapperModel) and not isinstance(inner, StepModel):
        inner = inner.wrapped
    return model if isinstance(inner, StepModel) else StepModel(model, run, output)


@dataclass
class CountedModels(AbstractCapability[Any]):
    """Counts the model calls of an agent inside a step of the program, where nothing has a row."""

    run: AgentRun

    def get_wrapper_model(self, model: Model) -> Model:
        return with_steps(model, self.run, None)


class StepModel(WrapperModel):
    """Wraps a model so that each request is a step; see `with_steps`."""

    def __init__(self, wrapped: Model, run: AgentRun, output: AgentOutput | None) -> None:
        super().__init__(wrapped)
        self._run, self._output = run, output

    async def request(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
    ) -> ModelResponse:
        request = self._read_stream if self._run.streams and self._output else self.wrapped.request
        return await self._step(
            partial(request, messages, model_settings, model_request_parameters), messages
        )

    @asynccontextmanager
    async def request_stream(
        self,
        messages: list[ModelMessage],
        model_settings: ModelSettings | None,
        model_request_parameters: ModelRequestParameters,
        run_context: RunContext[Any] | None = None,
    ) -> AsyncGenerator[StreamedResponse]:
        request = self._read_stream if self._run.streams else self.wrapped.request
        response = await self._step(
            partial(request, messages, model_settings, model_request_parameters), messages
        )
        _, prepared = self.wrapped.prepare_request(model_settings, model_request_parameters)
        yield CompletedStreamedResponse(
            response, model_request_parameters=prepared, replay_events=True
        )

    async def compact_messages(
        self, request_context: ModelRequestContext, *, instructions: str | None = None
    ) -> ModelResponse:
        request = partial(self.wrapped.compact_messages, request_context, instructions=instructions)
        return await self._step(request, request_context.messages)

    async def _step(
        self, request: Callable[[], Awaitable[ModelResponse]], messages: list[ModelMessage]
    ) -> ModelResponse:
        async def reply() -> ModelReply:
            new = await request()
            return ModelReply(
                json_of([new]),
                new.model_name or "",
                new.usage.input_tokens,
                new.usage.output_tokens,
            )

        # The calls of hooks have their own numbers, so that they never get a response of the agent.
        scope = "" if self._output else self._run.key_of(_SIDE_CALL)
        prompt = "" if self._output else _prompt_of(self.model_name, messages)
        model, replays_errors = (
            ModelName(self.model_name, self.system),
            handles_errors.get() or self._output is None,
        )
        stored = await self._run.call_model(
            model, reply, scope=scope, prompt=prompt, replays_errors=replays_errors
        )
        (response,) = messages_in(stored)
        assert isinstance(response, ModelResponse)
        return response

    async def _streamed_response(self, *request: Any) -> ModelResponse:
        output = self._output.response() if self._output else None
        async with self.wrapped.request_stream(*request) as stream:
            try:
                async for event in stream:
                    if output is not None:
                        _show(event, output)
            finally:
                self._run.on_billed(stream.usage.input_tokens, stream.usage.output_tokens)
        response = stream.get()
        if _is_truncated(stream, response):  # fallbacks and retries know this class
            raise ModelConnectionError(
                model_name=self.model_name, message=str(Truncated()), phase="read"
            )
        return response

    async def _read_stream(self, *request: Any) -> ModelResponse:
        try:
            return await self._streamed_response(*request)
        except NotImplementedError:
            pass  # The model has no streams.
        except ModelHTTPError as failure:
            if not refuses_stream_options(failure):
                raise
        return await self.wrapped.request(*request)


def _prompt_of(model_name: str, messages: list[ModelMessage]) -> Prompt:
    """Return what distinguishes a model call from parallel calls of the same hook."""
    contents = [getattr(part, "content", None) for message in messages for part in message.parts]
    instructions = [getattr(each, "instructions", None) for each in messages[-1:]]
    return Prompt(repr([model_name, *instructions, *contents]), f"{model_name} {len(messages)}")


def _is_truncated(stream: StreamedResponse, response: ModelResponse) -> bool:
    """Return whether a stream has ended before its response was complete.

    The response alone does not tell: OpenAI's chat stream reports `stop` if it got no reason.
    """
    return response.state == "incomplete" or not getattr(stream, "_has_finish_reason", True)


def _show(event: object, output: AgentOutput) -> None:
    match event:
        case (
            PartStartEvent(part=TextPart(content=text))
            | PartDeltaEvent(delta=TextPartDelta(content_delta=text))
        ):
            output.text(text)
        case (
            PartStartEvent(part=ThinkingPart(content=text))
            | PartDeltaEvent(delta=ThinkingPartDelta(content_delta=str(text)))
        ):
            output.reasoning(text)
