"""Connects the client with OpenTelemetry, if the program uses it. Otherwise, nothing of it is imported."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import TYPE_CHECKING, Final

from mq9.client.data.message import Message

if TYPE_CHECKING:
    from mq9.client.transport.pubsub import Msg

_NO_SPAN: Final = nullcontext()


@contextmanager
def trace_request(
    subject: str, payload: bytes, headers: dict[str, str], parts: list[Msg] | None
) -> Iterator[Callable[[Msg], None]]:
    """Trace SEND, FETCH and ACK. Adds the context to `headers`. Yields the function that gets the reply."""
    from mq9 import tracing  # noqa: PLC0415  # needs OpenTelemetry

    target = tracing.parse_subject(subject)
    if target is None:
        yield lambda _: None
        return
    with tracing.request_span(*target, payload, headers) as span:

        def on_reply(msg: Msg) -> None:
            if span.is_recording():
                for part in parts or ():
                    tracing.add_link(span, part.headers or {}, (part.headers or {}).get("mq9-msg-id", ""))
                tracing.on_reply(span, msg.data)

        yield on_reply


def add_context(headers: dict[str, str]) -> None:
    """Add the context of the current span to the headers of a message."""
    if "opentelemetry.trace" in sys.modules:
        from opentelemetry import propagate  # noqa: PLC0415  # not every program uses it

        propagate.inject(headers)


def trace_processing(mail_address: str, message: Message, group_name: str) -> AbstractContextManager[object]:
    """Continue the trace of the sender while a handler runs."""
    if "opentelemetry.trace" not in sys.modules:
        return _NO_SPAN
    from mq9.client.tasks.task import RetryLater  # noqa: PLC0415  # its module imports this one
    from mq9.tracing import process_span  # noqa: PLC0415  # needs OpenTelemetry

    return process_span(mail_address, message, group_name, waits=(RetryLater,))
