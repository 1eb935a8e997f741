"""Reads the JSON lines that `--json` and `mq9 mailbox export` print for messages, and those that people write."""

from __future__ import annotations

import base64
import hashlib
import time
from collections.abc import Iterator
from typing import Any, Literal

import msgspec

from mq9.client.commands import EncodedMessage
from mq9.client.wire import SendOptions, encode_message, send_headers


class _Line(msgspec.Struct):
    """Only the payload is required. A `Raw` value keeps the digits of a number, which is sent as text."""

    payload: str
    payload_encoding: Literal["text", "base64"] = "text"
    priority: str | None = None
    key: msgspec.Raw = msgspec.Raw(b"null")
    tags: list[msgspec.Raw] | str | None = None
    headers: dict[str, msgspec.Raw] | None = None
    expires_at: float | None = None
    msg_id: Any = None  # the id in the mailbox from which the message was exported


_decode = msgspec.json.Decoder(_Line).decode


def parse_message(line: bytes, number: int, file_id: bytes) -> EncodedMessage | None:
    """The message in a line of a file; None if it has expired. Raises ValueError or an Mq9Error if there is none.

    The idempotency id of an exported message follows from the line, so that it is stored once even if several files contain it.
    That of any other message follows from the file and the `number` of the line, because a file may contain equal messages. Ids
    begin with a number, because ascending ids are cheapest for the broker.
    """
    fields = _decode(line)
    payload = base64.b64decode(fields.payload, validate=True) if fields.payload_encoding == "base64" else fields.payload.encode()
    if isinstance(fields.msg_id, int):
        msg_id = f"{fields.msg_id:010x}{hashlib.sha256(line).hexdigest()[:32]}"
    else:
        msg_id = f"{number:010x}{hashlib.sha256(file_id + line).hexdigest()[:32]}"
    tags = fields.tags if isinstance(fields.tags, str) else [_text("tags", tag) or "" for tag in fields.tags or ()]
    options: SendOptions = {
        "priority": fields.priority or "normal", "key": _text("key", fields.key), "tags": tags,
        "headers": dict(_headers(fields.headers or {})), "msg_id": msg_id,
    }  # fmt: skip
    if fields.expires_at:
        left_s = fields.expires_at - int(time.time())
        if left_s <= 0:
            return None
        options["ttl_s"] = left_s
    return encode_message(payload, send_headers(options))


def _headers(headers: dict[str, msgspec.Raw]) -> Iterator[tuple[str, str]]:
    """The other headers of mq9 concern the old message, or are options."""
    for name, raw in headers.items():
        if name.lower() == "mq9-object":
            raise ValueError("the line has only the reference to a file: use `mq9 query --save` and `mq9 send --file`")
        is_kept = name.lower() in ("mq9-type", "mq9-sealed") or not name.lower().startswith("mq9-")
        value = _text(f"headers.{name}", raw) if is_kept else None
        if value is not None:
            yield name, value


def _text(name: str, raw: msgspec.Raw) -> str | None:
    """A JSON text, number or boolean as text; None for null."""
    value = bytes(raw)
    if value == b"null":
        return None
    if value.startswith((b"{", b"[")):
        raise ValueError(f"`{name}` must be a text")
    return str(msgspec.json.decode(value)) if value.startswith(b'"') else value.decode()
