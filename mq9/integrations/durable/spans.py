"""Spans with the OpenTelemetry conventions for generative AI.

They contain no prompts, arguments or results.
"""

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

Attributes = Mapping[str, str | int]


@contextmanager
def gen_ai_span(
    operation: str, target: str, attributes: Attributes
) -> Iterator[Callable[[Attributes], None]]:
    """Open a span for the block.

    `target` is the name of the agent, the model or the tool. Yields a function that adds
    attributes.
    """
    if "opentelemetry.trace" not in sys.modules:  # the program does not use it
        yield lambda _: None
        return
    from opentelemetry import trace  # noqa: PLC0415  # see above

    from mq9.tracing import named_errors  # noqa: PLC0415  # needs OpenTelemetry

    started = trace.get_tracer("mq9").start_as_current_span(
        f"{operation} {target}".strip(),
        kind=trace.SpanKind.CLIENT if operation == "chat" else trace.SpanKind.INTERNAL,
        attributes={
            "gen_ai.operation.name": operation,
            **{name: value for name, value in attributes.items() if value},
        },
        record_exception=False,  # its text can contain a part of a prompt
        set_status_on_exception=False,
    )
    with started as span, named_errors(span):
        yield span.set_attributes
