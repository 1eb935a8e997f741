"""Collects the spans of brokers, and checks how the spans of a trace belong together."""

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from aiohttp import web
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span

from tests.support.http_service import serving

CALLER_SPAN = "00f067aa0ba902b7"  # the root of each trace, which no program exports


def new_trace() -> tuple[str, dict[str, str]]:
    """The id of a trace, and the headers of a caller in it."""
    trace_id = secrets.token_hex(16)
    return trace_id, {"traceparent": f"00-{trace_id}-{CALLER_SPAN}-01", "tracestate": "shop=1"}


def orphans(spans: list[dict[str, Any]]) -> list[str]:
    """The names of the spans whose parent is missing."""
    known = {CALLER_SPAN, *(span["span_id"] for span in spans)}
    return [span["name"] for span in spans if span["parent_id"] not in known]


@contextmanager
def collector() -> Iterator[tuple[str, list[dict[str, Any]]]]:
    """An OTLP receiver: its URL, and its spans in the form in which relays print theirs."""
    spans: list[dict[str, Any]] = []

    async def receive(request: web.Request) -> web.Response:
        for source in ExportTraceServiceRequest.FromString(await request.read()).resource_spans:
            resource = _texts(source.resource.attributes)
            spans.extend(
                {
                    "name": span.name,
                    "kind": Span.SpanKind.Name(span.kind).removeprefix("SPAN_KIND_"),
                    "trace_id": span.trace_id.hex(),
                    "span_id": span.span_id.hex(),
                    "parent_id": span.parent_span_id.hex(),
                    "attributes": resource | _texts(span.attributes),
                }
                for scope in source.scope_spans
                for span in scope.spans
            )
        return web.Response(content_type="application/x-protobuf")

    with serving(receive) as port:
        yield f"http://127.0.0.1:{port}", spans


def _texts(attributes: Any) -> dict[str, str]:
    return {each.key: each.value.string_value for each in attributes}
