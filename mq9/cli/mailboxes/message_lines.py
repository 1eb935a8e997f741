"""Turns a JSON line into a message to send, for `mq9 mailbox import`.

The line comes from `--json` or `mq9 mailbox export`, or a person has written it. The message keeps
its payload and its options. Of a delay and a time to live, it keeps what remains.
"""

import base64
import hashlib
import time
from collections.abc import Iterator
from typing import Any, Final, Literal

import msgspec

from mq9.client.data.reference import OBJECT, read_reference
from mq9.client.data.sealing import SEALED
from mq9.client.data.wire import SendOptions, encode_message, send_headers
from mq9.client.requests.commands import EncodedMessage

_SESSION: Final = "mq9-session"
_DELAYED_ID: Final = -1  # the msg_id of a message that is not due yet
# These headers mark a copy in a session and a dead letter.
_COPY_MARKS: Final = frozenset(("mq9-to", "mq9-dead-letter-from"))
_NOT_FOR_COPIES: Final = frozenset(
    ("mq9-attempt-timeout", "mq9-max-deliver", "mq9-retry-delay", _SESSION)
)
# The other headers of mq9 are fields of the line, or only the broker may write them.
OPTION_HEADERS: Final = _NOT_FOR_COPIES | {
    "mq9-type",
    SEALED,
    OBJECT,
    "mq9-fair-key",
    "mq9-storage",
}


class _Line(msgspec.Struct):
    """The JSON line of one message.

    Only the payload is required. A `Raw` value keeps the digits of a number, which is sent as text.
    """

    payload: str
    payload_encoding: Literal["text", "base64"] = "text"
    priority: str | None = None
    key: msgspec.Raw = msgspec.Raw(b"null")
    tags: list[msgspec.Raw] | str | None = None
    headers: dict[str, msgspec.Raw] | None = None
    expires_at: float | None = None
    # The id in the mailbox from which the message was exported, or _DELAYED_ID.
    msg_id: Any = None
    create_time_ms: Any = None  # of a delayed message: when it is due


_decode = msgspec.json.Decoder(_Line).decode


def parse_message(
    line: bytes, number: int, file_id: bytes, kept: frozenset[str] = OPTION_HEADERS
) -> EncodedMessage | None:
    """Return the message in the line with this `number`, or None if it has expired.

    Of the headers of mq9, the message has those that are `kept`. Raises ValueError or an Mq9Error
    if the line contains no message.
    """
    fields = _decode(line)
    payload = _payload(fields)
    msg_id = _idempotency_id(fields, line, number, file_id)
    tags = _tags(fields)
    delay_s = _rest_of_delay_s(fields)
    if delay_s:
        kept -= {_SESSION}  # In a session, only a message that opens a task can be delayed.
    headers = _sent_headers(fields, kept)
    if OBJECT in headers and SEALED not in headers:
        read_reference(payload)  # An invalid reference raises its error here, before any upload.
    options: SendOptions = {
        "priority": fields.priority or "normal",
        "key": _text("key", fields.key),
        "tags": tags,
        "headers": headers,
        "msg_id": msg_id,
        "delay_s": delay_s,
    }
    if fields.expires_at:
        # The time to live begins after the delay.
        ttl_s = fields.expires_at - int(time.time() + delay_s)
        if delay_s:
            ttl_s = max(ttl_s, 1)
        if ttl_s <= 0:
            return None
        options["ttl_s"] = ttl_s
    return encode_message(payload, send_headers(options))


def _payload(fields: _Line) -> bytes:
    if fields.payload_encoding == "base64":
        return base64.b64decode(fields.payload, validate=True)
    return fields.payload.encode()


def _tags(fields: _Line) -> str | list[str]:
    if isinstance(fields.tags, str):
        return fields.tags
    return [_text("tags", tag) or "" for tag in fields.tags or ()]


def _idempotency_id(fields: _Line, line: bytes, number: int, file_id: bytes) -> str:
    """Return the id by which the broker recognizes a repeated import of this line.

    The id of an exported message follows from the line, so that it is stored once even if several
    files contain it. That of any other message also follows from the file and the `number` of the
    line, because a file may contain equal messages. Ids begin with a number, because ascending ids
    are cheapest for the broker.
    """
    is_exported = isinstance(fields.msg_id, int) and fields.msg_id >= 0
    if is_exported:
        # This mark describes the list, not the message.
        line = line.replace(b', "partial": true}', b"}")
        return f"{fields.msg_id:010x}{hashlib.sha256(line).hexdigest()[:32]}"
    return f"{number:010x}{hashlib.sha256(file_id + line).hexdigest()[:32]}"


def _rest_of_delay_s(fields: _Line) -> float:
    is_delayed = fields.msg_id == _DELAYED_ID and isinstance(fields.create_time_ms, int)
    return max(fields.create_time_ms / 1000 - time.time(), 0) if is_delayed else 0


def _sent_headers(fields: _Line, kept: frozenset[str]) -> dict[str, str]:
    headers = dict(_headers(fields.headers, kept)) if fields.headers else {}
    if _SESSION in headers:  # the session has its copy already
        headers["mq9-imported"] = "1"
    return headers


def _headers(headers: dict[str, msgspec.Raw], kept: frozenset[str]) -> Iterator[tuple[str, str]]:
    """Yield the headers to import: the sender's own, and the mq9 headers in `kept`.

    A dead letter or a copy in a session has the headers of its original, and loses those that do
    not apply to it.
    """
    is_copy = not _COPY_MARKS.isdisjoint(headers)
    if is_copy:
        kept -= _NOT_FOR_COPIES
    for name, raw in headers.items():
        lower_name = name.lower()
        is_mq9_header = lower_name.startswith("mq9-")
        if is_mq9_header and lower_name not in kept:
            continue
        value = _text(f"headers.{name}", raw)
        if value is not None:
            yield (lower_name if is_mq9_header else name), value


def _text(name: str, raw: msgspec.Raw) -> str | None:
    """Return a JSON text, number or boolean as text, and null as None."""
    value = bytes(raw)
    if value == b"null":
        return None
    if value.startswith((b"{", b"[")):
        raise ValueError(f"`{name}` must be a text")
    return str(msgspec.json.decode(value)) if value.startswith(b'"') else value.decode()
