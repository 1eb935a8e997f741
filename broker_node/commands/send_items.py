"""The payload and the headers of a message that is an item in JSON."""

from __future__ import annotations

import base64
import binascii
import re
from typing import Final

from mq9.errors import error
from mq9.limits import HEADERS_BYTES_MAX
from mq9.protocol.replies import BASE64, TEXT
from mq9.protocol.requests import SendItem

has_line_end: Final = re.compile(r"[\r\n]").search
_is_name: Final = re.compile(r"[!-9;-~]+").fullmatch


def item_payload(item: SendItem) -> bytes:
    """The payload of a message. Raises INVALID_REQUEST."""
    if item.encoding in (None, TEXT):
        return item.payload.encode()
    if item.encoding == BASE64:
        try:
            return base64.b64decode(item.payload, validate=True)
        except (binascii.Error, ValueError):
            raise error("INVALID_REQUEST", reason="a payload in sends is not base64") from None
    raise error("INVALID_REQUEST", reason="encoding must be text or base64")


def payload_bytes(item: SendItem) -> int:
    """The size of the payload of a message."""
    return len(item.payload) * 3 // 4 if item.encoding == BASE64 else len(item.payload.encode())


def headers_block(headers: dict[str, str] | None) -> bytes:
    """The NATS header block with these headers; empty if there are none. Raises INVALID_REQUEST."""
    if not headers:
        return b""
    lines = [f"{name}: {value}" for name, value in headers.items()]
    if not all(map(_is_name, headers)) or any(map(has_line_end, headers.values())):
        raise error("INVALID_REQUEST", reason="a header in sends contains an invalid character")
    header = "\r\n".join(["NATS/1.0", *lines, "", ""]).encode()
    if len(header) > HEADERS_BYTES_MAX:
        raise error(
            "INVALID_REQUEST",
            reason=f"the headers of a message in sends are longer than {HEADERS_BYTES_MAX} bytes",
        )
    return header
