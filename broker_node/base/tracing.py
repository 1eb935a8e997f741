"""The spans of the broker. Only a command with a sampled `traceparent` header gets one.

The standard OTEL_* variables configure the exporter. Without an endpoint, the broker imports
nothing of OpenTelemetry, which saves 100 ms at its start. That is why the imports are inside the
functions.
"""

import logging
import os
import re
import socket
from threading import Thread
from typing import TYPE_CHECKING, Annotated, Final, Protocol

import msgspec

from broker_node.base.subjects import COMMAND_PREFIX
from mq9.common.base.extras import install_command
from mq9.common.config.limits import CONTROL_LINE_BYTES_MAX
from mq9.common.files.json_depth import shallow
from mq9.nats.frames import Publish
from mq9.protocol.headers import header_dict

if TYPE_CHECKING:
    from opentelemetry.context import Context
    from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.trace import Span

log = logging.getLogger("mq9.tracing")

CLOSE_S_MAX: Final = 0.5
ENDPOINTS: Final = ("OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")
_SUBMIT_PREFIX: Final = COMMAND_PREFIX + b"TASK.SUBMIT."
# Matches a `traceparent` whose flags end in an odd digit: the lowest bit means "sampled".
_SAMPLED: Final = re.compile(
    rb"(?i)\r\ntraceparent[ \t]*:[ \t]*[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f][13579bdf]"
)


class Request(Protocol):
    """The fields of a request that its span needs."""

    subject: bytes
    payload: bytes
    header: bytes


class _Child(msgspec.Struct):
    """The message of a subtask. `to` is empty if the broker selects the agent."""

    to: Annotated[str, msgspec.Meta(max_length=CONTROL_LINE_BYTES_MAX)]
    headers: dict[str, str] = {}


class _Subtask(msgspec.Struct):
    """The body of TASK.SUBMIT."""

    sends: tuple[_Child]
    probe: bool | None = None


class _SubtaskReply(msgspec.Struct):
    duplicate: bool = False


class RequestSpan:
    """The span of one request, from its arrival to its last reply."""

    def __init__(self, span: Span, address: str) -> None:
        self._span = span
        self._address = address

    def on_reply(self, header: bytes, payload: bytes) -> bool:
        """Record a reply, and end the span if it is the last one. Returns whether more follow."""
        from mq9 import tracing  # noqa: PLC0415  # needs OpenTelemetry

        headers = header_dict(header) if header else {}
        if "mq9-msg-id" in headers:  # a message of a stream reply
            tracing.add_link(self._span, headers, headers["mq9-msg-id"])
            return True
        tracing.on_reply(self._span, self._address, payload)
        self._span.end()
        return False


class _SubtaskSpan(RequestSpan):
    """The span of TASK.SUBMIT, which each replay of the parent can repeat."""

    def on_reply(self, header: bytes, payload: bytes) -> bool:
        if payload and msgspec.json.decode(payload, type=_SubtaskReply).duplicate:
            return False  # a span that does not end is not exported
        return super().on_reply(header, payload)


class Tracing:
    """Creates spans, and sends them to a collector in the background."""

    def __init__(self, provider: TracerProvider, exporter: OTLPSpanExporter, node: str) -> None:
        self._node = node
        self._provider = provider
        self._exporter = exporter

    def begin(self, request: Request) -> RequestSpan | None:
        """Start the span of a request; None if the sender does not sample its trace."""
        if request.subject.startswith(_SUBMIT_PREFIX):
            return self._begin_subtask(request.payload)
        if not _SAMPLED.search(request.header):
            return None
        from mq9 import tracing  # noqa: PLC0415  # needs OpenTelemetry

        target = tracing.parse_subject(request.subject.decode("utf-8", "replace"))
        if target is None:
            return None
        parent = tracing.parent_of(header_dict(request.header))
        command, address = target
        return RequestSpan(self._start(command, address, request.payload, parent), address)

    def _begin_subtask(self, payload: bytes) -> RequestSpan | None:
        """Start a SEND span for a subtask, whose address and trace context are in the body."""
        from opentelemetry.trace import get_current_span  # noqa: PLC0415  # an optional package

        from mq9 import tracing  # noqa: PLC0415  # needs OpenTelemetry

        try:
            body = msgspec.json.decode(shallow(payload), type=_Subtask)
        except msgspec.MsgspecError, UnicodeError:  # the handler rejects such a request
            return None
        [child] = body.sends
        parent = tracing.parent_of(child.headers)
        if body.probe or not get_current_span(parent).get_span_context().trace_flags.sampled:
            return None
        address = child.to or "$agents"
        return _SubtaskSpan(self._start("SEND", address, b"", parent), address)

    def _start(self, command: str, address: str, payload: bytes, parent: Context) -> Span:
        from opentelemetry.trace import SpanKind  # noqa: PLC0415  # an optional package

        from mq9 import tracing  # noqa: PLC0415  # needs OpenTelemetry

        span = tracing.start_span(command, address, payload, SpanKind.SERVER, parent)
        span.set_attribute("mq9.node.id", self._node)
        return span

    @staticmethod
    def count_unsampled(run: list[Publish]) -> int:
        """Return how many messages precede the first one that needs a span."""
        for position, message in enumerate(run):
            if message.header and _SAMPLED.search(message.header):
                return position
        return len(run)

    def close(self) -> None:
        """Send the last spans, unless the collector does not reply in time."""
        flusher = Thread(target=self._provider.shutdown, daemon=True)
        flusher.start()
        flusher.join(CLOSE_S_MAX)
        self._exporter.shutdown()  # type: ignore[no-untyped-call]  # ends its retries
        flusher.join(CLOSE_S_MAX)


def open_tracing(node: str) -> Tracing | None:
    """Set up tracing. Returns None if no variable names an endpoint, or packages are missing.

    `node` names this broker in its spans. If it is empty, the host name does.
    """
    if not any(map(os.environ.get, ENDPOINTS)):
        return None
    try:
        from opentelemetry import trace  # noqa: PLC0415  # see the module docstring
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import (  # noqa: PLC0415
            OTLPSpanExporter,
        )
        from opentelemetry.sdk.resources import (  # noqa: PLC0415
            SERVICE_NAME,
            OTELResourceDetector,
            Resource,
        )
        from opentelemetry.sdk.trace import TracerProvider  # noqa: PLC0415
        from opentelemetry.sdk.trace.export import BatchSpanProcessor  # noqa: PLC0415
    except ImportError as failure:
        log.warning(
            "there are no traces, because packages are missing (%s): %s",
            failure,
            install_command("otel"),
        )
        return None
    # OTEL_SERVICE_NAME and OTEL_RESOURCE_ATTRIBUTES override the defaults.
    given = OTELResourceDetector().detect().attributes
    node = node or socket.gethostname()
    resource = Resource.create({SERVICE_NAME: "mq9", "service.instance.id": node, **given})
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    exporter = OTLPSpanExporter()
    provider.add_span_processor(BatchSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    return Tracing(provider, exporter, node)
