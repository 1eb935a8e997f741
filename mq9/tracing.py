"""OpenTelemetry spans for mq9 commands, for the client and the broker.

    sender     send orders         PRODUCER; the message's header `traceparent` has its context
    broker       send orders       SERVER
    receiver     process orders    CONSUMER, maybe hours later
                   step search     INTERNAL, for each try that runs
                   wait signal     INTERNAL, once, when the wait has ended

Import this module only if the program uses OpenTelemetry. Names and attributes follow the semantic
conventions for messaging. Spans contain no payload and no address of a private mailbox.
"""

import re
import time
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Final, Protocol

import msgspec
from opentelemetry import context, propagate, trace
from opentelemetry.trace import Span, SpanKind, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from mq9.common.config.limits import GENERATED_ADDRESS_CHARS
from mq9.common.files.json_depth import shallow
from mq9.errors import Mq9Error
from mq9.protocol.address import HIDDEN
from mq9.protocol.task_references import REFERENCE_CHARS

# The address of a private mailbox. The broker and operators see it with the prefix of its tenant.
_GENERATED: Final = re.compile(rf"(?:[0-9a-z]+\.)?[0-9a-z]{{{GENERATED_ADDRESS_CHARS}}}")
_trace_context: Final = TraceContextTextMapPropagator()

# Command -> name and type of the operation, and the kind of the client's span.
OPERATIONS: Final = {
    "SEND": ("send", "send", SpanKind.PRODUCER),
    "FETCH": ("receive", "receive", SpanKind.CLIENT),
    "ACK": ("ack", "settle", SpanKind.CLIENT),
}


def parse_subject(subject: str) -> tuple[str, str] | None:
    """The command and the mailbox of a subject; None if the command is not traced."""
    _, _, noun, verb, address = (*subject.split(".", 4), "", "")[:5]
    if (noun, verb) == ("AGENT", "SEND"):
        return verb, "$agents"  # the broker selects the mailbox
    return (verb, address) if noun == "MSG" and verb in OPERATIONS else None


class Message(Protocol):
    """A message that a program received."""

    msg_id: int
    headers: dict[str, str]


class _Body(msgspec.Struct):
    group_name: str | None = None


class _ReplyMessage(msgspec.Struct):
    msg_id: int = 0
    headers: dict[str, str] = {}


class _Reply(msgspec.Struct):
    code: str | int = ""
    msg_id: int = 0
    task: str = ""
    mail_address: str = ""  # if the broker has selected the mailbox
    messages: list[_ReplyMessage] = []


_body: Final = msgspec.json.Decoder(_Body).decode
_reply: Final = msgspec.json.Decoder(_Reply).decode


def start_span(
    command: str,
    address: str,
    payload: bytes,
    kind: SpanKind,
    parent: context.Context | None = None,
) -> Span:
    """Start the span of a command, one of OPERATIONS. `parent`: default: the current span."""
    name, operation, _ = OPERATIONS[command]
    attributes = _attributes(name, operation, address)
    if command != "SEND":
        with suppress(msgspec.MsgspecError):  # the broker rejects such a request
            attributes["messaging.consumer.group.name"] = _body(shallow(payload)).group_name or ""
    return _tracer().start_span(
        f"{name} {attributes['messaging.destination.template']}", parent, kind, attributes
    )


def on_reply(span: Span, address: str, payload: bytes) -> None:
    """Describe a command's result: its error, the message's id, or links to the messages."""
    try:
        reply = _reply(payload)
    except msgspec.MsgspecError:  # a reply of another dialect, or a message of a stream reply
        return
    if reply.code:
        span.set_status(StatusCode.ERROR, str(reply.code))
        span.set_attribute("error.type", str(reply.code))
    if reply.msg_id:
        span.set_attribute("messaging.message.id", str(reply.msg_id))
    if reply.task:
        task_id = f"{reply.mail_address or address}/{reply.task}"
        span.set_attribute("mq9.task.id", shown_task_id(task_id))
    if reply.messages:
        span.set_attribute("messaging.batch.message_count", len(reply.messages))
    for message in reply.messages:
        add_link(span, message.headers, str(message.msg_id))


def add_link(span: Span, headers: Mapping[str, str], msg_id: str) -> None:
    """Link to the span that sent a message.

    The SDK counts the links above its limit (OTEL_SPAN_LINK_COUNT_LIMIT).
    """
    sender = trace.get_current_span(parent_of(headers)).get_span_context()
    if sender.is_valid:
        span.add_link(sender, {"messaging.message.id": msg_id})


def parent_of(headers: Mapping[str, str]) -> context.Context:
    """The context that the headers of a message contain."""
    return _trace_context.extract(
        {name.lower(): value for name, value in headers.items()}, context.Context()
    )


def inject_context(headers: dict[str, str]) -> None:
    """Add the current context to `headers`.

    Brokers and workers read only W3C Trace Context, so it is added also if the program has
    configured other propagators, such as B3.
    """
    propagate.inject(headers)
    _trace_context.inject(headers)


@contextmanager
def request_span(
    command: str, address: str, payload: bytes, headers: dict[str, str]
) -> Iterator[Span]:
    """The span of a request of this client. Adds its context to `headers`.

    If they have a context already, it is the parent.
    """
    given = parent_of(headers)
    has_parent = trace.get_current_span(given).get_span_context().is_valid
    kind = OPERATIONS[command][2]
    span = start_span(command, address, payload, kind, given if has_parent else None)
    with trace.use_span(span, end_on_exit=True), named_errors(span):
        if span.get_span_context().is_valid:  # otherwise there is no SDK, and the given one stays
            for name in [each for each in headers if each.lower() == "traceparent"]:
                del headers[name]
        inject_context(headers)
        yield span


@contextmanager
def process_span(
    mail_address: str,
    message: Message,
    group_name: str = "",
    *,
    waits: tuple[type[Exception], ...] = (),
    agent: str = "",
) -> Iterator[Span]:
    """Continue the trace of the sender while the program processes a message:

    async for message in client.consume("orders", group_name="workers"):
        with process_span("orders", message, "workers"):
            ...

    The exceptions in `waits` postpone the work, so they are no errors of the span.
    `agent` is the name of the agent that has the mailbox.
    """
    attributes: dict[str, str | int] = {**_attributes("process", "process", mail_address)}
    attributes |= {
        "messaging.message.id": str(message.msg_id),
        "messaging.consumer.group.name": group_name,
    }
    if of_task := _task_attributes(message):
        attributes |= {**of_task, "mq9.task.attempt": getattr(message, "attempt", 1)}
    if agent:
        attributes |= {"gen_ai.operation.name": "invoke_agent", "gen_ai.agent.name": agent}
    name = f"process {attributes['messaging.destination.template']}"
    span = _tracer().start_span(name, parent_of(message.headers), SpanKind.CONSUMER, attributes)
    with _running(span, message, waits):
        yield span


def step_span(
    message: Message, name: str, number: int, waits: tuple[type[Exception], ...]
) -> AbstractContextManager[None]:
    """The span of the try with this `number`, from 1, in a run for this message."""
    attributes = {**_task_attributes(message), "mq9.step.try": number}
    if not _is_sealed(message):
        attributes["mq9.step.name"] = name
    title = "step" if _is_sealed(message) else f"step {name}"
    return _running(_tracer().start_span(title, attributes=attributes), message, waits)


def record_wait(message: Message, kind: str, name: str, began_ms: int) -> None:
    """Create the span of a wait that ends now. It may have begun in another process."""
    attributes = {**_task_attributes(message), "mq9.wait.kind": kind}
    if name and not _is_sealed(message):
        # a subtask without a name has the address of its mailbox instead
        attributes["mq9.wait.name"] = _shown_address(name) if kind == "subtask" else name
    start_ns = min(began_ms * 1_000_000, time.time_ns())  # the clock of the broker can be ahead
    _tracer().start_span(f"wait {kind}", attributes=attributes, start_time=start_ns).end()


def _task_attributes(message: Message) -> dict[str, str | int]:
    task_id = getattr(message, "task", "")
    return {"mq9.task.id": shown_task_id(task_id)} if task_id else {}


def _is_sealed(message: Message) -> bool:
    return bool(getattr(message, "sender", ""))


@contextmanager
def _running(span: Span, message: Message, waits: tuple[type[Exception], ...]) -> Iterator[None]:
    """Make the span current during the block, and end it afterwards.

    An exception in `waits` is raised after the span has ended, so that it is no error of the span.
    """
    # the text of an exception can contain a part of a sealed message
    has_texts = not _is_sealed(message)
    current = trace.use_span(
        span, end_on_exit=True, record_exception=has_texts, set_status_on_exception=has_texts
    )
    with current, named_errors(span):
        try:
            yield
        except waits as raised:  # the span must end without it
            wait = raised
        else:
            return
    raise wait


@contextmanager
def named_errors(span: Span) -> Iterator[None]:
    """Give the span the type of an exception that leaves the block.

    The type is a code of mq9, or the name of the class.
    """
    try:
        yield
    except Exception as failure:  # of the broker or of the program; it is raised again
        kind = type(failure)
        name = (
            kind.__qualname__
            if kind.__module__ == "builtins"
            else f"{kind.__module__}.{kind.__qualname__}"
        )
        span.set_status(StatusCode.ERROR)
        span.set_attribute("error.type", failure.code if isinstance(failure, Mq9Error) else name)
        raise


def _attributes(name: str, operation: str, address: str) -> dict[str, str]:
    shown = _shown_address(address)
    attributes = {
        "messaging.system": "mq9",
        "messaging.operation.name": name,
        "messaging.operation.type": operation,
        "messaging.destination.template": shown,
    }
    if shown != HIDDEN:
        attributes["messaging.destination.name"] = shown
    return attributes


def _shown_address(address: str) -> str:
    """Return the address to put in a span, or a placeholder for a private mailbox.

    Whoever knows the address of a private mailbox can use it.
    """
    return HIDDEN if "~" in address or _GENERATED.fullmatch(address) else address


def shown_task_id(task_id: str) -> str:
    """The reference of a task for a span, without a private address; see task_references.py."""
    address, _, name = task_id.rpartition("/")
    return f"{_shown_address(address)}/{name[:REFERENCE_CHARS]}"


def _tracer() -> trace.Tracer:
    return trace.get_tracer("mq9")
