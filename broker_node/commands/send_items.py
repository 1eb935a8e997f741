"""Converts the payload and the headers of an item of `sends` from JSON to their NATS form."""

import base64
import binascii
import re
from typing import Final

from mq9.common.config.limits import HEADERS_BYTES_MAX
from mq9.errors import error
from mq9.protocol.headers import converted_line, with_lines
from mq9.protocol.replies import BASE64, TEXT
from mq9.protocol.requests import SendItem

has_line_end: Final = re.compile(r"[\r\n]").search
_is_header_name: Final = re.compile(r"[!-9;-~]+").fullmatch  # Visible ASCII, without the colon.


def item_payload(item: SendItem) -> bytes:
    """Return the decoded payload of an item. Raises INVALID_REQUEST."""
    if item.encoding in (None, TEXT):
        return item.payload.encode()
    if item.encoding == BASE64:
        try:
            return base64.b64decode(item.payload, validate=True)
        except binascii.Error, ValueError:
            raise error("INVALID_REQUEST", reason="a payload in sends is not base64") from None
    raise error("INVALID_REQUEST", reason="encoding must be text or base64")


def payload_bytes(item: SendItem) -> int:
    """Return the size of an item's decoded payload, without decoding it."""
    if item.encoding != BASE64:
        return len(item.payload.encode())
    # Each character of Base64 carries six bits, except for the padding.
    return len(item.payload.rstrip("=")) * 6 // 8


def headers_block(headers: dict[str, str] | None) -> bytes:
    """Return the NATS header block for these headers, or empty. Raises INVALID_REQUEST."""
    if not headers:
        return b""
    lines = [converted_line(name.encode(), value.encode()) for name, value in headers.items()]
    if not all(map(_is_header_name, headers)) or any(map(has_line_end, headers.values())):
        raise error("INVALID_REQUEST", reason="a header in sends contains an invalid character")
    header = with_lines(b"", b"".join(lines))
    if len(header) > HEADERS_BYTES_MAX:
        raise error(
            "INVALID_REQUEST",
            reason=f"the headers of a message in sends are longer than {HEADERS_BYTES_MAX} bytes",
        )
    return header
