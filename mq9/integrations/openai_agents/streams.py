"""Streams of models that end like the whole response would.

They end with their usage, or with an error if they are truncated.
"""

import copy
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import replace
from typing import Any

from agents import Model, OpenAIResponsesModel
from openai import APIStatusError

from mq9.integrations.durable.failures import Truncated, refuses_stream_options


def can_stream(model: Model) -> bool:
    """Return whether the model can be streamed without bypassing an override.

    A subclass can override only `get_response`, for example to add a fallback.
    """
    for methods in map(vars, type(model).__mro__):
        if "stream_response" in methods or "get_response" in methods:
            return "stream_response" in methods
    return True


async def events_of(model: Model, *args: Any, **keywords: Any) -> AsyncGenerator[Any]:
    """Yield the events of a model's `stream_response`.

    For the chat API, also check for truncation and ask for the usage, which the SDK does only at
    api.openai.com.
    """
    is_chat = hasattr(model, "_fetch_response") and not isinstance(model, OpenAIResponsesModel)
    settings = keywords.get("model_settings")
    if is_chat:
        model = _with_checked_end(model)
    if is_chat and settings is not None and settings.include_usage is None:
        try:
            async for event in model.stream_response(
                *args, **keywords | {"model_settings": replace(settings, include_usage=True)}
            ):
                yield event
        except APIStatusError as failure:
            if not refuses_stream_options(failure):
                raise
        else:
            return
    async for event in model.stream_response(*args, **keywords):
        yield event


def _with_checked_end(model: Any) -> Any:
    """Return a copy of a chat model that checks whether its streams are complete.

    This wraps a private method, because no public interface shows the `finish_reason`.
    """

    async def fetch(*args: Any, **keywords: Any) -> Any:
        fetched = await model._fetch_response(*args, **keywords)  # noqa: SLF001  # see above
        return (fetched[0], _CheckedChunks(fetched[1])) if isinstance(fetched, tuple) else fetched

    own = copy.copy(model)
    own._fetch_response = fetch  # noqa: SLF001  # see above
    return own


class _CheckedChunks:
    def __init__(self, stream: Any) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    async def __aiter__(self) -> AsyncIterator[Any]:
        has_ended = False
        async for chunk in self._stream:
            has_ended = has_ended or any(each.finish_reason for each in chunk.choices or ())
            yield chunk
        if not has_ended:
            raise Truncated(
                "the stream of the model has ended without a finish_reason; if it never has one, pass stream=False"
            )
