"""TASK.EMIT.{address}.{task}: a worker adds parts to the live output of its attempt.

The parts stay in the leader's memory, so the reply needs no commit. They are numbered, and a
repeated request adds only those that are new (docs/design/tasks.md#live-output).
"""

from typing import Final

import msgspec

from broker_node.commands.live_screening import after_violation, screen_parts
from broker_node.commands.request import Request, id_in
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.shared.joined_parts import Label
from broker_node.mailbox.shared.output import Output, Part, is_text
from broker_node.policy.checks import is_sealed_value
from mq9.common.config.limits import EMIT_PARTS_MAX, OUTPUT_NUMBER_MAX, TASK_EVENT_BYTES_MAX
from mq9.errors import Forbidden, error
from mq9.protocol.labels import REASONING, TEXT, check_label
from mq9.protocol.replies import OK
from mq9.protocol.requests import check_utf8, decode, parse_fence


class TaskEmitRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of TASK.EMIT.

    `number` is that of the first part in `parts`. With `first`, the worker withdraws all parts of
    its attempt with lower numbers.
    """

    fence: str
    number: int
    parts: list[msgspec.Raw]
    first: int | None = None
    labels: list[msgspec.Raw] | None = None


class _SentLabel(msgspec.Struct):
    """One element of `labels`. For every type but text, it also carries the value of its part."""

    type: str = TEXT
    source: str = ""
    id: str = ""
    value: msgspec.Raw = msgspec.Raw(b"null")


_decoder: Final = msgspec.json.Decoder(TaskEmitRequest)
_labels: Final = msgspec.json.Decoder(_SentLabel)
_texts: Final = msgspec.json.Decoder(str)


def handle(request: Request) -> None:
    """Reply: `{error:""}`, at once."""
    body = decode(_decoder, request.payload)
    task = id_in(request.argument)
    partition, mailbox = request.partition, request.mailbox()
    fence, parts = parse_fence(body.fence), _parse_parts(body)
    if body.labels is not None:
        if len(body.labels) != len(parts):
            raise error("INVALID_REQUEST", reason="labels needs one element for each part")
        parts = [
            _with_label(part, bytes(label)) for part, label in zip(parts, body.labels, strict=True)
        ]
    if not fence:
        raise error("INVALID_REQUEST", reason="fence must be the value that FETCH returned")
    partition.tasks.check_fence(mailbox, task, fence)
    running = partition.tasks.store.find(mailbox, task)
    assert running is not None

    outputs, attempt = partition.mailboxes.outputs, running.record.attempt
    output = outputs.find(mailbox, task, attempt) or Output(attempt)
    first = max(body.first or 1, output.first)
    withdraws_parts = first > output.first
    # Skip the parts that have arrived before, and those that are withdrawn already.
    first_new_number = max(output.received + 1, first)
    del parts[: max(first_new_number - body.number, 0)]

    has_news = bool(parts) or withdraws_parts
    if has_news:
        if request.broker.access.checks is not None or output.hold.parts:
            _add_screened(request, mailbox, task, output, parts, first)
        else:
            outputs.add(mailbox, task, attempt, request.account.name, parts, first=first)
    omit_repeated_event(request, mailbox, task)
    request.respond(OK)
    if has_news:
        partition.tasks.watches.on_parts(mailbox, task)


def _add_screened(
    request: Request, mailbox: Mailbox, task: bytes, output: Output, parts: list[Part], first: int
) -> None:
    """Add the parts that the content policy lets readers see, and hold the others."""
    outputs, attempt, account = request.partition.mailboxes.outputs, output.attempt, request.account
    # Apply the withdrawal first, so that the policy does not join withdrawn text with new text.
    outputs.add(mailbox, task, attempt, account.name, (), first=first)
    output = outputs.find(mailbox, task, attempt) or output
    try:
        shown, hold = screen_parts(request, mailbox, task, output, parts)
    except Forbidden:
        outputs.hold(mailbox, task, after_violation(output, parts))
        raise
    outputs.hold(mailbox, task, hold)
    outputs.add(mailbox, task, attempt, account.name, shown, first=first)


def omit_repeated_event(request: Request, mailbox: Mailbox, task: bytes) -> None:
    """Drop the audit event unless this is the client's first request for the live output.

    An event for each request would cause a write for each part. An event with findings of the
    content policy always stays.
    """
    event = request.event
    if event is None or event.detail:
        return
    outputs = request.partition.mailboxes.outputs
    if not outputs.is_first_use(mailbox, task, (event.command, event.actor)):
        request.event = None


def _parse_parts(body: TaskEmitRequest) -> list[Part]:
    if len(body.parts) > EMIT_PARTS_MAX:
        raise error("INVALID_REQUEST", reason=f"more than {EMIT_PARTS_MAX} parts")
    if not 1 <= body.number <= OUTPUT_NUMBER_MAX - len(body.parts):
        raise error(
            "INVALID_REQUEST", reason=f"the numbers of parts are from 1 to {OUTPUT_NUMBER_MAX - 1}"
        )
    if not 0 <= (body.first or 0) <= body.number + len(body.parts):
        raise error(
            "INVALID_REQUEST",
            reason="first must be the number of a part that was sent, or of the next one",
        )
    return [_part(number, bytes(value)) for number, value in enumerate(body.parts, body.number)]


def _part(number: int, json: bytes) -> Part:
    """Return a part. If its JSON is a string, the part also has the decoded text."""
    if len(json) > TASK_EVENT_BYTES_MAX:
        raise error("PAYLOAD_TOO_LARGE", size=len(json), limit=TASK_EVENT_BYTES_MAX)
    try:
        # The parser does not check the bytes of a raw value, and one invalid byte would spoil the
        # whole reply to a reader.
        json.decode()
        return Part(number, json, _texts.decode(json).encode() if json.startswith(b'"') else None)
    except UnicodeDecodeError, msgspec.DecodeError:
        raise error("INVALID_REQUEST", reason=f"part {number} is not UTF-8") from None


def _with_label(part: Part, json: bytes) -> Part:
    """Return the part with the label in `json`, and with the value that this label may carry."""
    if json == b"null":
        return part
    if len(json) > TASK_EVENT_BYTES_MAX:
        raise error("PAYLOAD_TOO_LARGE", size=len(json), limit=TASK_EVENT_BYTES_MAX)
    check_utf8(json, f"the label of part {part.number}")
    if is_sealed_value(json):
        return part._replace(sealed_label=json)
    sent = decode(_labels, json)
    check_label(sent.type, sent.source, sent.id)
    if sent.type == TEXT:
        return part._replace(label=Label("", sent.source, sent.id))
    if part.text != b"":
        raise error(
            "INVALID_REQUEST",
            reason=f'part {part.number} must be "", because its label has the value',
        )
    typed, label = _part(part.number, bytes(sent.value)), Label(sent.type, sent.source, sent.id)
    if sent.type == REASONING and typed.text is None:
        raise error("INVALID_REQUEST", reason=f"the reasoning in part {part.number} must be a text")
    return typed._replace(label=label, text=typed.text if is_text(label) else None)
