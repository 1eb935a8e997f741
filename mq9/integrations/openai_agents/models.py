"""Models for the SDK: one whose calls are steps, and one that is another agent of mq9."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, suppress
from typing import Any, Final, cast

from agents import Agent, Model, ModelBehaviorError, ModelProvider, ModelResponse, Usage
from agents.models.fake_id import FAKE_RESPONSES_ID
from agents.usage import deserialize_usage
from openai.types.responses import (
    Response,
    ResponseCompletedEvent,
    ResponseOutputMessage,
    ResponseOutputText,
    ResponseTextDeltaEvent,
)
from pydantic_core import to_jsonable_python

from mq9 import Capability
from mq9.adapters import public_address
from mq9.integrations.durable.agent_run import (
    AgentRun,
    ModelName,
    ModelReply,
    ask_agent,
    tool_name_for,
)
from mq9.integrations.durable.failures import Truncated
from mq9.integrations.durable.streamed_run import OnEvent
from mq9.integrations.openai_agents.asking_calls import check_asking_calls, with_asking_calls
from mq9.integrations.openai_agents.history import calls_in
from mq9.integrations.openai_agents.progress import current_progress
from mq9.integrations.openai_agents.streams import can_stream, events_of

_TEXT: Final = "response.output_text.delta"
_DELTAS: Final = (_TEXT, "response.reasoning_summary_text.delta", "response.reasoning_text.delta")
_ENDS: Final = ("response.completed", "response.incomplete", "response.failed")


def step_model(model: Model, run: AgentRun, name: str | None = None) -> Model:
    """Wrap a model so that each response is a step, unless it is already durable."""
    return (
        model
        if isinstance(model, _AgentModel | _StepModel)
        else cast(Model, _StepModel(model, run, name))
    )


class StepProvider(ModelProvider):
    """Wraps a model provider with `step_model`, for agents that give their model by name."""

    def __init__(self, provider: ModelProvider, run: AgentRun) -> None:
        self._provider, self.run = provider, run

    def get_model(self, model_name: str | None) -> Model:
        return step_model(self._provider.get_model(model_name), self.run, model_name)


@Model.register
class _StepModel:
    """Wraps a model so that each response is a step.

    It does not inherit from `Model`, so that all other attributes come from the real model.
    """

    def __init__(self, model: Model, run: AgentRun, name: str | None) -> None:
        self._model, self._run = model, run
        provider = "openai" if type(model).__name__.startswith("OpenAI") else ""
        self._name = ModelName(str(getattr(model, "model", name or type(model).__name__)), provider)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._model, name)

    async def get_response(self, *args: Any, **keywords: Any) -> ModelResponse:
        stored = await self._stored(None, args, keywords)
        # Other providers return items that the types of OpenAI do not permit, so nothing validates
        # them.
        response = ModelResponse(
            output=[], usage=deserialize_usage(stored["usage"]), response_id=stored["id"]
        )
        response.output = Response.construct(output=stored["output"]).output
        return response

    async def stream_response(self, *args: Any, **keywords: Any) -> AsyncIterator[Any]:
        """Stream a response for `run_streamed`. A stored one has each text in a single event."""
        events: asyncio.Queue[Any] = asyncio.Queue()
        call = asyncio.create_task(self._stored(events.put_nowait, args, keywords))
        call.add_done_callback(lambda _: events.put_nowait(None))
        has_streamed = False
        try:
            while (event := await events.get()) is not None:
                has_streamed = True
                yield event
        finally:
            call.cancel()
        stored = call.result()
        for event in () if has_streamed else _text_events(stored["output"]):
            yield event
        usage = to_jsonable_python(deserialize_usage(stored["usage"]))
        response = Response.construct(id=stored["id"], output=stored["output"], usage=usage)
        yield ResponseCompletedEvent(
            type="response.completed", response=response, sequence_number=0
        )

    async def _stored(
        self, on_event: OnEvent | None, args: tuple[Any, ...], keywords: dict[str, Any]
    ) -> Any:
        progress, sent = (
            current_progress.get(),
            keywords["input"] if "input" in keywords else args[1],
        )
        await progress.on_results(() if isinstance(sent, str) else reversed(sent))
        tools = keywords["tools"] if "tools" in keywords else args[3]

        async def request() -> ModelReply:
            reply = await self._reply(on_event, args, keywords)
            return reply._replace(value=with_asking_calls(reply.value, tools, self._run))

        items = None if progress.is_nested else _with_calls
        stored = await self._run.call_model(
            self._name, request, items=items, replays_errors=progress.is_nested
        )
        await check_asking_calls(stored, tools, self._run)
        progress.on_response(stored["output"], is_held=stored.get("is_held", False))
        return stored

    async def _reply(
        self, on_event: OnEvent | None, args: tuple[Any, ...], keywords: dict[str, Any]
    ) -> ModelReply:
        if self._run.streams and can_stream(self._model):
            with suppress(NotImplementedError):  # the model has no streams
                async with aclosing(events_of(self._model, *args, **keywords)) as events:
                    return await self._read_stream(events, on_event)
        try:
            whole = await self._model.get_response(*args, **keywords)
        except ModelBehaviorError:  # the SDK has refused a response
            self._run.on_billed()
            raise
        return _reply_with(whole.output, whole.usage, whole.response_id)

    def _bill(self, event: Any) -> None:
        usage = getattr(getattr(event, "response", None), "usage", None)
        self._run.on_billed(
            getattr(usage, "input_tokens", 0) or 0, getattr(usage, "output_tokens", 0) or 0
        )

    async def _read_stream(
        self, events: AsyncIterator[Any], on_event: OnEvent | None
    ) -> ModelReply:
        progress = current_progress.get()
        output = progress.output and progress.output.response()
        items, deltas, response, has_begun = [], [], None, False
        async for event in events:
            if event.type in _ENDS or not has_begun:
                has_begun = True
                self._bill(event)
            if event.type in _DELTAS:
                deltas.append(event)
            elif event.type == "response.output_item.done":
                items.append(event.item)
            elif event.type == "response.completed":
                response = event.response
            elif event.type in (*_ENDS, "error"):
                raise ModelBehaviorError(f"the stream of the model has ended with {event.type}")
            if deltas and output is not None and not progress.is_holding:
                for each in deltas:
                    (output.text if each.type == _TEXT else output.reasoning)(each.delta)
                deltas.clear()
            if on_event is not None and response is None:
                on_event(event)
        if response is None:
            raise Truncated
        # not all servers repeat items
        reply = _reply_with(response.output or items, response.usage, response.id, response.model)
        return reply._replace(value=reply.value | {"is_held": True}) if deltas else reply


def _text_events(items: list[dict[str, Any]]) -> Iterator[ResponseTextDeltaEvent]:
    for output_index, item in enumerate(items):
        for content_index, part in enumerate(item["content"] if item["type"] == "message" else ()):
            yield ResponseTextDeltaEvent(
                type=_TEXT,
                delta=part.get("text") or "",
                item_id=item.get("id") or "",
                output_index=output_index,
                content_index=content_index,
                logprobs=[],
                sequence_number=0,
            )


def _with_calls(stored: dict[str, Any]) -> list[Any]:
    """Return the items of a response if it has tool calls, and otherwise none.

    A guardrail can still block a response without tool calls.
    """
    return stored["output"] if any(map(calls_in, stored["output"])) else []


def _reply_with(
    output: list[Any], usage: Any, response_id: str | None, model: str = ""
) -> ModelReply:
    """Build a `ModelReply`. `usage` comes from the API or the SDK, which use the same fields."""
    names = (
        "input_tokens",
        "output_tokens",
        "total_tokens",
        "input_tokens_details",
        "output_tokens_details",
    )
    fields = {name: value for name in names if (value := getattr(usage, name, None)) is not None}
    items = [
        each.model_dump(mode="json", by_alias=True, exclude_unset=True, warnings=False)
        | {"type": each.type}
        for each in output
    ]
    value = {
        "output": items,
        "usage": {"requests": 1, **to_jsonable_python(fields, exclude_none=True)},
        "id": response_id,
    }
    return ModelReply(value, model, fields.get("input_tokens", 0), fields.get("output_tokens", 0))


def agent_hand_off(
    agent: str, description: str, *, seal_for: str | None = None, plain: bool = False
) -> Agent[Any]:
    """An element of `handoffs`.

    The agent of mq9 gets the conversation as a subtask, and its result is the final output.
    """
    name = (
        tool_name_for(agent, "transfer_to").removeprefix("transfer_to_")
        if isinstance(agent, Capability)
        else agent
    )
    # the model and the caller see it, so it must have no owner token
    name = str(public_address(name))
    return Agent(
        name=name, handoff_description=description, model=_AgentModel(agent, seal_for, plain=plain)
    )


class _AgentModel(Model):
    def __init__(self, agent: str, seal_for: str | None, *, plain: bool) -> None:
        self._agent = agent
        self._seal_for = seal_for
        self._plain = plain

    async def get_response(
        self,
        system_instructions: str | None,
        input: Any,  # noqa: A002
        *_: Any,
        **__: Any,
    ) -> ModelResponse:
        progress = current_progress.get(None)
        if progress is not None:
            await progress.on_results(() if isinstance(input, str) else reversed(input))
        output = progress.outer_output if progress is not None else None
        text = await ask_agent(
            self._agent,
            _transcript(input),
            is_hand_off=True,
            output=output,
            seal_for=self._seal_for,
            plain=self._plain,
        )
        content = ResponseOutputText(type="output_text", text=text, annotations=[])
        # The id is the one that the SDK removes before it sends the item to OpenAI.
        message = ResponseOutputMessage(
            id=FAKE_RESPONSES_ID,
            type="message",
            role="assistant",
            status="completed",
            content=[content],
        )
        return ModelResponse(output=[message], usage=Usage(), response_id=None)

    async def stream_response(self, *args: Any, **keywords: Any) -> AsyncIterator[Any]:
        items = to_jsonable_python((await self.get_response(*args, **keywords)).output)
        for event in _text_events(items):
            yield event
        response = Response.construct(id=None, output=items, usage=None)
        yield ResponseCompletedEvent(
            type="response.completed", response=response, sequence_number=0
        )


def _transcript(items: str | list[dict[str, Any]]) -> str:
    """The texts of a conversation. A single message has no role."""
    if isinstance(items, str):
        return items
    turns = [
        (item["role"], text)
        for item in items
        if "role" in item and (text := _text_of(item.get("content")))
    ]
    return (
        turns[0][1] if len(turns) == 1 else "\n\n".join(f"{role}: {text}" for role, text in turns)
    )


def _text_of(content: str | list[dict[str, Any]] | None) -> str:
    return (
        content
        if isinstance(content, str)
        else "".join(part.get("text", "") for part in content or ())
    )
