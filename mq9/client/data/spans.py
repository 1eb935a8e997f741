"""Connects the client with OpenTelemetry, if the program uses it.

Otherwise, nothing of it is imported.

Without OpenTelemetry, the messages that a function sends inherit the trace context of the message
that it processes. So a worker without tracing does not split the trace of its caller.
"""

import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Final

from mq9.client.data.message import Message, RawReply
from mq9.protocol.headers import TRACE_HEADERS

_NO_SPAN: Final = nullcontext()
# W3C Trace Context. The version ff and ids of zeros are invalid; later versions can add fields.
_TRACEPARENT: Final = re.compile(
    r"(?!ff|00.{53}.)[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}(?:-.*)?"
)

# the trace headers of the message that the running function processes
_inherited: Final[ContextVar[dict[str, str] | None]] = ContextVar("inherited", default=None)


@contextmanager
def trace_request(
    subject: str, payload: bytes, headers: dict[str, str], parts: Sequence[RawReply] | None
) -> Iterator[Callable[[RawReply], None]]:
    """Trace SEND, FETCH and ACK.

    Adds the context to `headers`. Yields the function that gets the reply.
    """
    from mq9 import tracing  # noqa: PLC0415  # needs OpenTelemetry

    target = tracing.parse_subject(subject)
    if target is None:
        yield lambda _: None
        return
    with tracing.request_span(*target, payload, headers) as span:

        def on_reply(msg: RawReply) -> None:
            if span.is_recording():
                for part in parts or ():
                    tracing.add_link(
                        span, part.headers or {}, (part.headers or {}).get("mq9-msg-id", "")
                    )
                tracing.on_reply(span, target[1], msg.data)

        yield on_reply


def is_tracing() -> bool:
    """Whether the program uses OpenTelemetry."""
    return "opentelemetry.trace" in sys.modules


def _trace_headers(headers: dict[str, str]) -> dict[str, str]:
    if not headers:
        return {}
    return {name.lower(): value for name, value in headers.items() if name.lower() in TRACE_HEADERS}


def inherit_context(headers: dict[str, str]) -> None:
    """Add the context of the message in process, unless the program or a span provides one."""
    inherited = _inherited.get()
    if inherited is None or "traceparent" in _trace_headers(headers):
        return
    if is_tracing():
        from opentelemetry import trace  # noqa: PLC0415  # not every program uses it

        if trace.get_current_span().get_span_context().is_valid:
            return
    headers.update(inherited)


def add_context(headers: dict[str, str]) -> None:
    """Add the current context to a message that has no span, unless the program has given one."""
    inherit_context(headers)
    if is_tracing() and "traceparent" not in _trace_headers(headers):
        from mq9.tracing import inject_context  # noqa: PLC0415  # needs OpenTelemetry

        inject_context(headers)


def trace_processing(
    mail_address: str,
    message: Message,
    group_name: str,
    waits: tuple[type[Exception], ...] = (),
    agent: str = "",
) -> AbstractContextManager[object]:
    """Continue the sender's trace while a handler runs. The exceptions in `waits` are no errors.

    The inherited context stays until the next message of the calling worker.
    """
    context = _trace_headers(message.headers)
    is_valid = bool(context and _TRACEPARENT.fullmatch(context.get("traceparent", "")))
    _inherited.set(context if is_valid else None)
    if not is_tracing():
        return _NO_SPAN
    from mq9.tracing import process_span  # noqa: PLC0415  # needs OpenTelemetry

    return process_span(mail_address, message, group_name, waits=waits, agent=agent)


def trace_step(
    task: Message, name: str, number: int, waits: tuple[type[Exception], ...]
) -> AbstractContextManager[object]:
    """Return the span of one try of a step. `task` is the message that the run processes."""
    if not is_tracing():
        return _NO_SPAN
    from mq9.tracing import step_span  # noqa: PLC0415  # needs OpenTelemetry

    return step_span(task, name, number, waits)


@contextmanager
def trace_subtask(
    address: str, headers: dict[str, str], *, is_new: bool
) -> Iterator[Callable[[str], None]]:
    """The span of a subtask that no earlier run has sent. Yields the function that gets its id."""
    if not (is_new and is_tracing()):
        add_context(headers)
        yield lambda _: None
        return
    from mq9 import tracing  # noqa: PLC0415  # needs OpenTelemetry

    inherit_context(headers)
    with tracing.request_span("SEND", address, b"", headers) as span:
        yield lambda task_id: span.set_attribute("mq9.task.id", tracing.shown_task_id(task_id))
