"""Makes the calls of chat models in a node steps.

LangChain has no interface that wraps a call, so this module joins its parts:

callback `on_chat_model_start`    a call begins
the wrapper of the request        the step begins. A stored response replaces the request
callback `on_llm_new_token`       live output
callback `on_llm_end`             the step has its response, and is stored

model_wrappers.py has the wrappers.
"""

import asyncio
import secrets
from collections.abc import Coroutine, Sequence
from concurrent.futures import Future
from contextvars import copy_context
from copy import deepcopy
from typing import Any, Final
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.load import dumps
from langchain_core.messages import (
    AIMessageChunk,
    BaseMessage,
    message_chunk_to_message,
    message_to_dict,
    messages_from_dict,
)
from langchain_core.messages.ai import add_ai_message_chunks
from langchain_core.outputs import ChatGeneration, ChatResult, Generation, LLMResult
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.constants import TAG_NOSTREAM
from pydantic_core import to_jsonable_python

from mq9 import Usage
from mq9.adapters import running_loop
from mq9.integrations.agent_output import AgentOutput
from mq9.integrations.durable.agent_run import AgentRun, ModelName, ModelReply, Prompt
from mq9.integrations.durable.failures import Truncated
from mq9.integrations.langgraph.checkpoints import TASK_PREFIX
from mq9.integrations.langgraph.conversation import item_of
from mq9.integrations.langgraph.direct_tools import BLOCKS, DirectTools, place_in
from mq9.integrations.langgraph.effects import NODE, Effects, source_of
from mq9.integrations.langgraph.node_responses import NodeResponses, Response, is_question

_HOOK_NODES: Final = (
    ".before_agent:",
    ".before_model:",
    ".after_model:",
    ".after_agent:",
)  # their models do not address the user
_END_KEYS: Final = (
    "finish_reason",
    "normalized_finish_reason",
    "finish_state",
    "stop_reason",
    "stopReason",
    "done_reason",
)
_NODE_TAG: Final = "graph:step:"  # begins a tag of the node itself, and of no chain inside it


class _Call:
    """One call of a chat model.

    Its step runs on the event loop of the worker, and waits for `finish`.
    """

    def __init__(
        self, run: AgentRun, metadata: dict[str, Any], response: Response, effects: Effects | None
    ) -> None:
        """Create a call. Without `effects`, its response is neither emitted nor added to a turn."""
        self.is_open = True
        self.has_step = False
        self.is_unread = True  # Its response has neither ended nor failed.
        self.may_block_loop = running_loop() is run.steps.loop
        self.run, self.response = run, response
        self.node: str = metadata.get(NODE, "")
        self.prompt = Prompt("")
        self.chunks: list[Any] = []  # Those that the node has read from `stream`.
        self._metadata, self.scope, self._effects = metadata, response.scope, effects
        self._model = ModelName(
            metadata.get("ls_model_name") or "", metadata.get("ls_provider") or ""
        )
        self._source = source_of(self.node)
        self._output = effects.output_of(self._source).response() if effects else None
        self._seen: dict[str, Any] = {}  # the metadata of all chunks
        self._billed = Usage()
        self._context = copy_context()  # of the step, as soon as it runs
        self._needs_request: Future[None] = Future()
        self._reply: Future[ModelReply] = Future()
        self._step: Future[Any]

    def identify(
        self, messages: list[BaseMessage], node_scope: str, *, may_be_stored: bool
    ) -> None:
        """Set the prompt, which distinguishes this call from other calls of its node.

        Up to release 0.10, the calls inside a tool that a node calls had the scope of the node.
        """
        kind = [self._model.name, self._metadata["schemas"]]
        text = repr([*kind, *(each.content for each in messages)])
        if may_be_stored:
            of_release_6 = dumps([each.model_copy(update={"id": None}) for each in messages])
            if self.run.steps.has_step("model", f"{self.scope} {of_release_6}"):
                text = of_release_6
        is_in_tool = self.response.node != self.node
        if is_in_tool and self.run.steps.has_step("model", f"{node_scope} {text}"):
            self.scope = node_scope
        self.prompt = Prompt(text, repr([*kind, len(messages)]))
        self.response.prompt = text

    def begin(self) -> None:
        """Start the step of the call. Without a prompt, no later run reuses the response."""
        self.has_step = True
        scope = self.scope if self.prompt.text else secrets.token_hex(8)
        prompt = self.prompt if self.prompt.text else ""
        step = self.run.call_model(
            self._model, self._wait_for_reply, scope=scope, prompt=prompt, items=self._items_in
        )
        self._step = _on_loop(self.run, step)

    async def _wait_for_reply(self) -> ModelReply:
        self._context = copy_context()
        self._needs_request.set_result(None)
        try:
            reply = await asyncio.wrap_future(self._reply)
        finally:
            if self._billed:
                self.run.on_billed(self._billed.input_tokens, self._billed.output_tokens)
        if self._effects is not None and self.run.streams:
            self._effects.on_calls(self._source, reply.value[0]["data"].get("tool_calls", []))
        return reply

    def _items_in(self, value: Any) -> list[Any]:
        if (
            self._effects is None
            or TASK_PREFIX in self.scope
            or not value[0]["data"].get("tool_calls")
        ):
            return []
        message = message_chunk_to_message(messages_from_dict(value)[0])
        message.name = self._metadata.get("lc_agent_name") or message.name
        return [item_of(JsonPlusSerializer(), message)]

    async def stored(self) -> list[ChatGeneration] | None:
        """Return the response of an earlier run, or None if the step waits for a new one."""
        step = asyncio.wrap_future(self._step)
        await asyncio.wait(
            [step, asyncio.wrap_future(self._needs_request)], return_when=asyncio.FIRST_COMPLETED
        )
        if self._needs_request.done():
            # `finish` or the model raises it
            step.add_done_callback(lambda _: step.cancelled() or step.exception())
            return None
        self.is_open = False
        self.response.value = await step
        return _generations_in(self.response.value)

    def on_chunk(self, chunk: Any) -> None:
        """Count the usage of a streamed chunk, and emit its content.

        Raises Truncated if LangChain has added the last chunk itself, because the provider sent
        none.
        """
        if not self.is_open:  # The chunk is a stored response.
            return
        if not self.has_step:
            self.begin()
        usage = getattr(chunk, "usage_metadata", None) or {}
        self._billed += Usage(
            0 if self._billed else 1, usage.get("input_tokens", 0), usage.get("output_tokens", 0)
        )
        self._seen |= {name: each for name, each in chunk.response_metadata.items() if each}
        is_added = getattr(chunk, "chunk_position", None) == "last" and not chunk.response_metadata
        has_end = not self._seen.keys().isdisjoint(_END_KEYS) or self._seen.get("status") in (
            "completed",
            "incomplete",
        )
        # local and fake models report no end
        if is_added and "model_provider" in self._seen and not has_end:
            raise Truncated
        if self._output is not None:
            self._context.copy().run(_show, chunk, self._output)

    async def finish(self, generations: Sequence[Generation]) -> None:
        """Give the response to the step, and if possible wait until the step is stored."""
        self.is_open = self.is_unread = False
        if not self.has_step:
            self.begin()
        reply = _reply_with(generations)
        if self._reply.set_running_or_notify_cancel():
            self._reply.set_result(reply)
        storing = self.run.steps.store_later(self._step)
        value = await asyncio.wrap_future(storing) if self._can_wait else reply.value
        if self.prompt.text:  # No later run gets the response of any other call.
            self.response.value = value

    def keep_chunks(self) -> None:
        """Store what the node has read of a stream that it has left, because a question follows."""
        self.cancel()
        self.is_open = False
        message = add_ai_message_chunks(*self.chunks)
        self.response.value = _reply_with([ChatGeneration(message=message)]).value
        storing = self.run.add_response(self.scope, self.prompt, self.response.value)
        self.run.steps.store_later(storing)

    async def fail(self, failure: BaseException) -> None:
        """Fail or cancel the step of the call. After failing it, wait for its end if possible."""
        self.is_open = False
        self.is_unread = not isinstance(failure, Exception)
        if not (
            self.has_step
            and isinstance(failure, Exception)
            and self._reply.set_running_or_notify_cancel()
        ):
            self.cancel()
            return
        self._reply.set_exception(failure)
        if self._can_wait:
            await asyncio.gather(asyncio.wrap_future(self._step), return_exceptions=True)

    def cancel(self) -> None:
        if self.has_step:
            self._step.cancel()

    @property
    def _can_wait(self) -> bool:
        """Whether the call can wait for its step.

        It cannot if an async node has called `invoke` or `batch`. That blocks the event loop of the
        step, and the callbacks run on another loop.
        """
        return not self.may_block_loop or running_loop() is self.run.steps.loop


def _show(chunk: Any, output: AgentOutput) -> None:
    if chunk.additional_kwargs or not isinstance(chunk.content, str):
        reasoning = "".join(
            each.get("reasoning") or ""
            for each in chunk.content_blocks
            if each["type"] == "reasoning"
        )
        output.reasoning(reasoning or chunk.additional_kwargs.get("reasoning_content") or "")
    output.text(str(chunk.text))


def _generations_in(value: Any) -> list[ChatGeneration]:
    return [
        ChatGeneration(message=messages_from_dict([each])[0], generation_info=each["info"])
        for each in deepcopy(value)  # The node can change its messages.
    ]


def _reply_with(generations: Sequence[Any]) -> ModelReply:
    message = generations[0].message
    usage, items = (
        message.usage_metadata or {},
        [message_to_dict(each.message) | {"info": each.generation_info} for each in generations],
    )
    model = str(message.response_metadata.get("model_name") or "")
    return ModelReply(
        to_jsonable_python(items, fallback=str),
        model,
        usage.get("input_tokens", 0),
        usage.get("output_tokens", 0),
    )


class ModelSteps(BaseCallbackHandler):
    """The callbacks for one run of a graph."""

    run_inline = True
    raise_error = True

    def __init__(
        self, run: AgentRun, effects: Effects, responses: NodeResponses, tools: DirectTools
    ) -> None:
        self.run, self._effects = run, effects
        self._responses = responses
        self._calls: dict[UUID, _Call] = {}
        self._nodes: dict[UUID, str] = {}  # those that run
        self._streams: dict[str, list[_Call]] = {}  # by running node: its new calls of `stream`
        self._has_new_response = False
        self.tools = tools

    @classmethod
    async def open(cls, run: AgentRun, effects: Effects) -> ModelSteps:
        responses = await NodeResponses.open(run)
        tools = await DirectTools.open(run, effects, responses)
        return (_StreamedSteps if run.streams else cls)(run, effects, responses, tools)

    def on_chat_model_start(
        self, serialized: Any, messages: Any, *, run_id: UUID, **fields: Any
    ) -> None:
        parameters = fields.get("invocation_params") or {}
        metadata: dict[str, Any] = dict(fields.get("metadata") or {})
        metadata["schemas"] = [parameters.get("tools"), parameters.get("response_format")]
        node = metadata.get(NODE, "")
        is_shown = TAG_NOSTREAM not in (fields.get("tags") or ()) and not any(
            each in node for each in _HOOK_NODES
        )
        self._calls[run_id] = _Call(
            self.run,
            metadata,
            self._responses.begin(place_in(node)),
            self._effects if is_shown else None,
        )

    async def stored(self, run_id: UUID, messages: list[BaseMessage]) -> ChatResult | None:
        """Begin the step of a call, and return its stored result, or None if it needs a request."""
        call = self._identified(run_id, messages)
        if call is None:
            return None
        if not call.is_open:
            return ChatResult(generations=_generations_in(call.response.value))
        call.begin()
        generations = await call.stored()
        return None if generations is None else ChatResult(generations=generations)

    def stored_blocking(self, run_id: UUID, messages: list[BaseMessage]) -> ChatResult | None:
        """Like `stored`, for a caller without `async`."""
        if not self.tools.is_loop_blocked():
            return _on_loop(self.run, self.stored(run_id, messages)).result()
        with self.tools.lock:  # `batch` has several threads.
            return self._stored_without_loop(run_id, messages)

    def _stored_without_loop(self, run_id: UUID, messages: list[BaseMessage]) -> ChatResult | None:
        call = self._identified(run_id, messages)
        if call is None:
            return None
        call.may_block_loop = True
        if call.is_open:
            call.response.value = self.run.take_response(call.scope, call.prompt)
        if call.response.value is not None:
            call.is_open = False
            return ChatResult(generations=_generations_in(call.response.value))
        if self.run.steps.can_record:
            self.run.steps.notify("model", "blocks", BLOCKS)
        call.begin()
        return None

    def _identified(self, run_id: UUID, messages: list[BaseMessage]) -> _Call | None:
        """Return a call that has no step yet. It is not open if this run has its response."""
        call = self._calls.get(run_id)
        if call is None or call.has_step:
            return None
        node_scope = self._responses.scope_of(call.node)
        call.identify(messages, node_scope, may_be_stored=not self._has_new_response)
        if self._responses.reuse(call.response):
            call.is_open = False
        else:
            call.response.position = (
                self.run.response_position(call.scope, call.prompt)
                or self.run.steps.last_question_position()
            )
        return call

    def on_read(self, run_id: UUID, chunk: Any) -> None:
        """Note that `stream` yields a new chunk to the node."""
        if (call := self._calls.get(run_id)) is not None and call.prompt.text:
            if not call.chunks:
                self._streams.setdefault(call.node, []).append(call)
            call.chunks.append(chunk)

    def on_llm_new_token(self, token: Any, *, run_id: UUID, chunk: Any = None, **_: Any) -> None:
        if (call := self._calls.get(run_id)) is not None:
            call.on_chunk(getattr(chunk, "message", None) or AIMessageChunk(content=token))

    async def on_llm_end(self, response: LLMResult, *, run_id: UUID, **_: Any) -> None:
        if (call := self._calls.pop(run_id, None)) is not None and call.is_open:
            self._has_new_response = True
            await call.finish(response.generations[0])

    async def on_llm_error(self, error: BaseException, *, run_id: UUID, **_: Any) -> None:
        if (call := self._calls.pop(run_id, None)) is not None and call.is_open:
            await call.fail(error)

    def on_chain_start(self, serialized: Any, inputs: Any, *, run_id: UUID, **fields: Any) -> None:
        if any(tag.startswith(_NODE_TAG) for tag in fields.get("tags") or ()):
            node = self._nodes[run_id] = (fields.get("metadata") or {}).get(NODE, "")
            self.tools.on_running(node)

    def on_chain_end(self, outputs: Any, *, run_id: UUID, **_: Any) -> None:
        if (node := self._nodes.pop(run_id, None)) is not None:
            self._streams.pop(node, None)
            self._responses.on_finished(node)
            self.tools.on_left(node, has_finished=True)

    def on_chain_error(self, error: BaseException, *, run_id: UUID, **_: Any) -> None:
        if (node := self._nodes.pop(run_id, None)) is None:
            return
        for call in self._streams.pop(node, ()):
            if call.is_unread and is_question(error):
                call.keep_chunks()
        self.tools.on_raised(node, error)
        self._responses.on_raised(node, error)
        self.tools.on_left(node)

    def close(self) -> None:
        """Cancel the open calls when the graph has ended: a node can abandon a stream."""
        for call in self._calls.values():
            call.cancel()
        self.run.steps.hurry_questions(is_hurried=False)


class _StreamedSteps(ModelSteps):
    """`ModelSteps` with the methods whose presence makes LangChain stream the response."""

    def tap_output_aiter[Result](self, run_id: UUID, output: Result) -> Result:
        return output

    def tap_output_iter[Result](self, run_id: UUID, output: Result) -> Result:
        return output


def _on_loop[Result](run: AgentRun, work: Coroutine[Any, Any, Result]) -> Future[Result]:
    return asyncio.run_coroutine_threadsafe(work, run.steps.loop)
