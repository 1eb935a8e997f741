"""Wraps the methods of `BaseChatModel` that make a request, so that a stored response replaces it.

The global cache could do so for `invoke`, but LangChain would then serialize each prompt in the
process, which costs as much as its request. A call outside a task is not affected.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, aclosing
from functools import cache, partial, wraps
from typing import Any, Final
from uuid import UUID, uuid4

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessageChunk, message_chunk_to_message
from langchain_core.outputs import ChatGenerationChunk, ChatResult
from langchain_core.runnables import RunnableConfig, ensure_config

from mq9.adapters import is_of_program, notify_of_unrecorded, observed_call
from mq9.integrations.durable.agent_run import setting
from mq9.integrations.durable.failures import REFUSED_STATUSES, refuses_stream_options
from mq9.integrations.langgraph.checkpoints import TaskSaver
from mq9.integrations.langgraph.models import ModelSteps

_CHECKPOINTER: Final = "__pregel_checkpointer"  # in the configuration of a node
_REMEDY: Final = "call it in a graph of `graph_worker`, and keep the `callbacks` of its node"
# The servers, by their base URL and model, that have refused to add the usage to a stream.
_without_usage: Final[set[str]] = set()


@cache
def wrap_models() -> None:
    """Patch `BaseChatModel`, once per process."""
    wrappers: dict[str, Callable[..., Any]] = {
        "_generate_with_cache": _generate,
        "_agenerate_with_cache": _agenerate,
        "stream": _stream,
        "astream": _astream,
    }
    for name, wrapper in wrappers.items():
        original = vars(BaseChatModel)[name]
        setattr(BaseChatModel, name, wraps(original)(wrapper(original)))


def _steps_in(callbacks: Any) -> ModelSteps | None:
    handlers = callbacks if isinstance(callbacks, list) else getattr(callbacks, "handlers", ())
    return next((each for each in reversed(handlers) if isinstance(each, ModelSteps)), None)


def _on_unrecorded() -> None:
    """Give a notice, unless the program has chosen the checkpointer alone."""
    if not isinstance(ensure_config()["configurable"].get(_CHECKPOINTER), TaskSaver):
        notify_of_unrecorded("a call of a LangChain model", _REMEDY)


def _requesting(steps: ModelSteps) -> AbstractContextManager[None]:
    """Tell a recorded HTTP client that the adapter records this request."""
    return setting(observed_call, steps.run.steps.observed())


# --- The usage of streams -------------------------------------------------------------------------


def _server_of(model: Any) -> str:
    return f"{getattr(model, 'openai_api_base', '')} {getattr(model, 'model_name', '')}"


def _variants(model: Any) -> list[Any]:
    """Return the models to try: first one that asks for the usage, if the program has not decided.

    `ChatOpenAI` does so only without a base URL, because some servers refuse the field. A class of
    the program can keep state in its object, which a copy would lose.
    """
    is_undecided = getattr(model, "stream_usage", True) is None and not is_of_program(type(model))
    if not is_undecided or _server_of(model) in _without_usage:
        return [model]
    return [model.model_copy(update={"stream_usage": True}), model]


def _check_refusal(model: Any, variant: Any, failure: Exception) -> None:
    """Raise the failure, unless the request for the usage can have caused it.

    Not every server names the field that it refuses. Such a one gets both variants each time.
    """
    if variant is model or getattr(failure, "status_code", None) not in REFUSED_STATUSES:
        raise failure
    if refuses_stream_options(failure):
        _without_usage.add(_server_of(model))


# --- Whole responses ------------------------------------------------------------------------------


def _whole(stored: ChatResult) -> ChatResult:
    for generation in stored.generations:
        generation.message = message_chunk_to_message(generation.message)
    return stored


def _generate(original: Callable[..., Any]) -> Callable[..., Any]:
    def generate(
        model: Any, messages: Any, stop: Any = None, run_manager: Any = None, **options: Any
    ) -> Any:
        request = partial(
            original, messages=messages, stop=stop, run_manager=run_manager, **options
        )
        if (steps := _steps_in(run_manager)) is None:
            result = request(model)
            _on_unrecorded()
            return result
        if stored := steps.stored_blocking(run_manager.run_id, messages):
            return _whole(stored)
        for variant in _variants(model):
            try:
                with _requesting(steps):
                    return request(variant)
            except Exception as failure:  # noqa: BLE001  # The check raises it again.
                _check_refusal(model, variant, failure)
        return None

    return generate


def _agenerate(original: Callable[..., Awaitable[Any]]) -> Callable[..., Any]:
    async def agenerate(
        model: Any, messages: Any, stop: Any = None, run_manager: Any = None, **options: Any
    ) -> Any:
        request = partial(
            original, messages=messages, stop=stop, run_manager=run_manager, **options
        )
        if (steps := _steps_in(run_manager)) is None:
            result = await request(model)
            _on_unrecorded()
            return result
        if stored := await steps.stored(run_manager.run_id, messages):
            return _whole(stored)
        for variant in _variants(model):
            try:
                with _requesting(steps):
                    return await request(variant)
            except Exception as failure:  # noqa: BLE001  # The check raises it again.
                _check_refusal(model, variant, failure)
        return None

    return agenerate


# --- Streams --------------------------------------------------------------------------------------


def _stream(original: Callable[..., Any]) -> Callable[..., Any]:
    def stream(model: Any, input: Any, config: Any = None, **options: Any) -> Iterator[Any]:  # noqa: A002  # as in LangChain
        own, config = _with_stored_stream(model, config, options, is_async=False)
        yield from original(own or model, input, config, **options)
        if own is None:
            _on_unrecorded()

    return stream


def _astream(original: Callable[..., Any]) -> Callable[..., Any]:
    async def astream(
        model: Any,
        input: Any,  # noqa: A002  # as in LangChain
        config: Any = None,
        **options: Any,
    ) -> AsyncIterator[Any]:
        own, config = _with_stored_stream(model, config, options, is_async=True)
        async with aclosing(original(own or model, input, config, **options)) as chunks:
            async for chunk in chunks:
                yield chunk
        if own is None:
            _on_unrecorded()

    return astream


def _with_stored_stream(
    model: Any, config: RunnableConfig | None, options: dict[str, Any], *, is_async: bool
) -> tuple[Any, RunnableConfig | None]:
    """Return the model and the configuration for a stream. Outside a durable graph, it is None.

    The request is in a method of the provider's class, so only a copy of the model can replace it.
    """
    whole = ensure_config(config)
    if (steps := _steps_in(whole.get("callbacks"))) is None:
        return None, config
    if not model._should_stream(async_api=is_async, **options | {"stream": True}):  # noqa: SLF001  # LangChain has no public test
        return model, config  # It calls `invoke`.
    run_id = whole.get("run_id") or uuid4()
    own = model.model_copy()
    name, chunks = ("_astream", _async_chunks) if is_async else ("_stream", _chunks)
    vars(own)[name] = partial(chunks, steps, run_id, model)
    return own, whole | {"run_id": run_id}


def _as_chunk(stored: ChatResult) -> ChatGenerationChunk:
    """Return a stored response as the only chunk of a stream."""
    generation = stored.generations[0]
    fields = generation.message.model_dump(exclude={"type", "chunk_position"})
    return ChatGenerationChunk(
        message=AIMessageChunk(**fields, chunk_position="last"),
        generation_info=generation.generation_info,
    )


def _chunks(
    steps: ModelSteps, run_id: UUID, model: Any, messages: Any, **options: Any
) -> Iterator[ChatGenerationChunk]:
    if stored := steps.stored_blocking(run_id, messages):
        yield _as_chunk(stored)
        return
    for variant in _variants(model):
        chunks = iter(variant._stream(messages, **options))  # noqa: SLF001  # this replaces it
        try:
            with _requesting(steps):
                chunk = next(chunks, None)
        except Exception as failure:  # noqa: BLE001  # The check raises it again.
            _check_refusal(model, variant, failure)
            continue
        while chunk is not None:
            steps.on_read(run_id, chunk.message)
            yield chunk
            chunk = next(chunks, None)
        return


async def _async_chunks(
    steps: ModelSteps, run_id: UUID, model: Any, messages: Any, **options: Any
) -> AsyncIterator[ChatGenerationChunk]:
    if stored := await steps.stored(run_id, messages):
        yield _as_chunk(stored)
        return
    for variant in _variants(model):
        chunks = aiter(variant._astream(messages, **options))  # noqa: SLF001  # this replaces it
        try:
            with _requesting(steps):
                chunk = await anext(chunks, None)
        except Exception as failure:  # noqa: BLE001  # The check raises it again.
            _check_refusal(model, variant, failure)
            continue
        while chunk is not None:
            steps.on_read(run_id, chunk.message)
            yield chunk
            chunk = await anext(chunks, None)
        return
