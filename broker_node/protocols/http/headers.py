"""Converts the headers of an HTTP request to those of a command.

    Idempotency-Key                  becomes mq9-msg-id
    webhook-id                       the same for a message or a signal without another id
    mq9-header-NAME                  becomes NAME
    mq9-*, traceparent, tracestate   stay

Other headers are never stored, because proxies put credentials into them.
"""

import json
import re
from typing import Final

import msgspec

from broker_node.protocols.http.caller import HttpCaller
from broker_node.protocols.http.shapes import Capability
from mq9.errors import Mq9Error, error
from mq9.protocol.headers import converted_line
from mq9.protocol.requests import decode
from mq9.protocol.routing import CAPABILITY, FILTER

# the idempotency key of senders that follow the specification Standard Webhooks
WEBHOOK_ID: Final = b"webhook-id"
_CUSTOM_PREFIX: Final = b"mq9-header-"
_IDEMPOTENCY_KEY: Final = b"idempotency-key"
_fields: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_is_object_or_list: Final = re.compile(rb"[{\[]").match


def command_header(
    caller: HttpCaller, lines: bytes = b"", *, other_key: bytes = _IDEMPOTENCY_KEY
) -> bytes:
    """Return the header block of a command: `lines`, and then those of the request.

    The header `other_key` counts if the request has no Idempotency-Key.
    """
    key = _IDEMPOTENCY_KEY if _IDEMPOTENCY_KEY.decode() in caller.request.headers else other_key
    for name, value in caller.request.raw_headers:
        lower = name.lower()
        if lower == key:
            lines += b"mq9-msg-id: %b\r\n" % value.strip(b'" \t')
        elif lower == b"mq9-signal" and (event := caller.request.headers.get(WEBHOOK_ID.decode())):
            lines += b"mq9-signal: %b\r\n" % _with_id(value, event)
        elif lower.startswith(_CUSTOM_PREFIX) and lower != _CUSTOM_PREFIX:
            lines += converted_line(name[len(_CUSTOM_PREFIX) :], value)
        elif lower.startswith(b"mq9-") or lower in (b"traceparent", b"tracestate"):
            lines += converted_line(lower, value)
    return b"NATS/1.0\r\n%b\r\n" % lines if lines else b""


def _with_id(signal: bytes, event: str) -> bytes:
    """Give a signal the id of the webhook event, unless it has its own id.

    The Idempotency-Key cannot serve for this, because it names the task.
    """
    try:
        fields = decode(_fields, signal)
    except Mq9Error:
        return signal  # the command explains what is wrong
    event_id = event.strip('" \t').encode(errors="replace").decode()
    return msgspec.json.encode({"id": event_id, **fields})


def message_header(caller: HttpCaller, lines: bytes = b"") -> bytes:
    """Return the header block of a message whose payload is the body.

    A caller passes `lines` for the input of a task. Then the request must not name a task itself.
    """
    request, is_task = caller.request, bool(lines)
    if is_task and ("mq9-task" in request.headers or "mq9-header-mq9-task" in request.headers):
        raise error("INVALID_HEADER", name="mq9-task", reason="this path always opens a new task")
    media_type, _, _ = request.headers.get("Content-Type", "").partition(";")
    is_json = media_type.strip().lower() == "application/json"
    # Without `mq9-type`, clients decode only objects and lists as JSON: 7 would arrive as a text.
    if is_json and not _is_object_or_list(caller.body) and "mq9-type" not in request.headers:
        lines += b"mq9-type: json\r\n"
    has_other_id = "mq9-msg-id" in request.headers or "mq9-signal" in request.headers
    if has_other_id or _IDEMPOTENCY_KEY.decode() in request.headers:
        return command_header(caller, lines)
    if is_task and WEBHOOK_ID.decode() in request.headers:
        # The id names an event, whose body can differ between deliveries. The sender reads no
        # result, and would repeat a refused delivery for days.
        lines += b"mq9-use-existing: 1\r\n"
    return command_header(caller, lines, other_key=WEBHOOK_ID)


def capability_headers(wanted: Capability) -> dict[str, str]:
    """Return the headers that describe the wanted agent."""
    options = msgspec.to_builtins(wanted)
    headers = {CAPABILITY: " ".join(options.pop("capability").split())}
    if options:
        headers[FILTER] = json.dumps(options)
    return headers


def capability_lines(caller: HttpCaller, wanted: Capability) -> bytes:
    """Return the result of `capability_headers` as header lines."""
    headers = capability_headers(wanted)
    if FILTER in headers and FILTER in caller.request.headers:
        raise error(
            "INVALID_HEADER",
            name=FILTER,
            reason="put all options either into this header or into the URL",
        )
    return "".join(f"{name}: {text}\r\n" for name, text in headers.items()).encode(errors="replace")
