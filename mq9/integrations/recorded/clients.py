"""Makes each request of an HTTP client a step.

It wraps the client's `send`, so proxies, authentication and TLS stay as they are. The framework
gets a response only when it is stored, so a stream arrives whole. Its text is live output
meanwhile.
"""

import inspect
from collections.abc import Callable
from contextlib import aclosing, closing
from functools import partial
from typing import Any, Final, NamedTuple

from mq9 import RunningTask, Usage
from mq9.adapters import running_task
from mq9.errors import error
from mq9.integrations.durable.agent_run import emit_text
from mq9.integrations.durable.budget import Budget
from mq9.integrations.recorded import requests
from mq9.integrations.recorded.callers import Origin, record_async, record_blocking
from mq9.integrations.recorded.model_formats import ResponseReader
from mq9.integrations.recorded.recorder import Recorder, Work

_NAME: Final = "a recorded HTTP client"
_UNWRAPPED: Final = "_mq9_unwrapped"
_NO_BUDGET: Final = Budget()


class _Options(NamedTuple):
    budget: Budget
    has_live_output: bool


def recorded[Client](
    client: Client, *, budget: Budget = _NO_BUDGET, live_output: bool = True
) -> Client:
    """Make each request of this httpx client a step of the running task, and return the client.

    `budget` limits the model calls and tokens of each task. With `live_output`, the text of a
    streamed response is the task's live output. Outside a worker's function, and inside a step, the
    client works as before. Raises INVALID_REQUEST for an object that is no such client.
    """
    target: Any = client
    if not (hasattr(target, "send") and hasattr(target, "build_request")):
        reason = (
            f"`recorded` needs an httpx client, not a {type(client).__name__}. Pass its result to "
            "the SDK: AsyncOpenAI(http_client=recorded(httpx.AsyncClient()))"
        )
        raise error("INVALID_REQUEST", reason=reason)
    if not isinstance(budget, Budget):
        raise error("INVALID_REQUEST", reason="`budget` needs a Budget: Budget(tokens=100_000)")
    # A client that is wrapped again must not record each request twice.
    send, origin = vars(target).setdefault(_UNWRAPPED, (target.send, Origin(_NAME)))
    origin.on_used()
    options = _Options(budget, live_output)

    async def send_async(request: Any, **keywords: Any) -> Any:
        return await origin.call_async(partial(_send_async, send, options, request, keywords))

    def send_blocking(request: Any, **keywords: Any) -> Any:
        return origin.call(partial(_send_blocking, send, options, request, keywords))

    target.send = send_async if inspect.iscoroutinefunction(send) else send_blocking
    return client


async def _send_async(
    send: Callable[..., Any], options: _Options, request: Any, keywords: dict[str, Any]
) -> Any:
    task = running_task.get(None)
    if task is None or not Recorder.can_record_for(task):
        return await send(request, **keywords)
    await request.aread()
    exchange = _Exchange(task, request, options)

    async def download() -> None:
        async with aclosing(await send(request, **keywords | {"stream": True})) as response:
            exchange.on_response(response)
            async for chunk in response.aiter_bytes():
                exchange.on_chunk(chunk)

    response = await record_async(task, exchange.record, download)
    if not keywords.get("stream"):
        await response.aread()
    return response


def _send_blocking(
    send: Callable[..., Any], options: _Options, request: Any, keywords: dict[str, Any]
) -> Any:
    task = running_task.get(None)
    if task is None or not Recorder.can_record_for(task):
        return send(request, **keywords)
    request.read()
    exchange = _Exchange(task, request, options)

    def download() -> None:
        with closing(send(request, **keywords | {"stream": True})) as response:
            exchange.on_response(response)
            for chunk in response.iter_bytes():
                exchange.on_chunk(chunk)

    response = record_blocking(task, exchange.record, download, _NAME)
    if not keywords.get("stream"):
        response.read()
    return response


class _Exchange:
    """One request with its response. The `on_` methods run in the caller's thread."""

    def __init__(self, task: RunningTask, request: Any, options: _Options) -> None:
        self._task = task
        self._request = request
        self._options = options
        self._identity = requests.identity_of(request)
        self._reader = ResponseReader()
        self._chunks: list[bytes] = []
        self._is_event_stream = False
        # These two stay None in a replay.
        self._response: Any = None
        self._exception: Exception | None = None

    def on_response(self, response: Any) -> None:
        self._response = response
        content_type = response.headers.get("content-type", "").lower()
        self._is_event_stream = response.is_success and "text/event-stream" in content_type

    def on_chunk(self, chunk: bytes) -> None:
        self._chunks.append(chunk)
        text = self._reader.feed(chunk) if self._is_event_stream else ""
        if text and self._options.has_live_output:
            emit_text(self._task, text)

    async def record(self, recorder: Recorder, download: Work) -> Any:
        """Return the response for the framework, or raise the exception of its HTTP library."""
        raised: list[Exception] = []
        try:
            stored = await recorder.request(
                self._identity, partial(self._send, recorder, download), raised
            )
        except requests.RequestFailed as caught:
            failure = caught
        else:
            return requests.response_from(self._request, stored, self._response)
        if failure.status:
            return requests.failed_response_from(self._request, failure, self._response)
        raised.append(self._exception or requests.transport_error_from(self._request, failure))
        raise raised[0]

    async def _send(self, recorder: Recorder, download: Work) -> dict[str, Any]:
        """The work of the step. Raises RequestFailed, or TaskFailed for a budget."""
        is_model_call = self._request.method == "POST"
        if is_model_call:
            await recorder.begin_model_call(self._options.budget)
        try:
            body = await self._download(download)
        finally:
            if is_model_call:
                recorder.end_model_call(self._identity.model, self._usage())
        if self._exception is not None:
            raise requests.stored_transport_failure(self._exception)
        if not self._response.is_success:
            raise requests.stored_failure(self._request, self._response, body)
        return requests.stored_success(self._response, body)

    async def _download(self, download: Work) -> bytes:
        """Return the body. A failure is kept apart, because its request has the credentials."""
        try:
            await download()
        except Exception as failure:  # noqa: BLE001  # `record` raises it.
            self._exception = failure
        body = b"".join(self._chunks)
        if not self._is_event_stream:
            self._reader.read_whole(body)
        elif self._exception is None:
            self._reader.feed(b"\n")  # The last line can lack its end.
            if self._reader.is_truncated:
                reason = "the stream of the model has ended before its response was complete"
                library = requests.library_of(self._request)
                self._exception = library.ReadError(reason, request=self._request)
        return body

    def _usage(self) -> Usage:
        """A provider bills a response that has begun, even if it does not end."""
        if self._response is None or not self._response.is_success:
            return Usage()
        return Usage(1, self._reader.input_tokens, self._reader.output_tokens)
