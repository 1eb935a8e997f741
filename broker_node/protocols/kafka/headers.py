"""The header lines for the key and the headers of a record, and the way back.

    kafka-key: KEY             not mq9-key, with which a message replaces an earlier one
    kafka-null: value          the value is null, and not empty
    kafka-header: NAME=VALUE   a header that is no line of text; without `=`, its value is null

KEY, NAME and VALUE have the percent-encoding of URLs.
"""

import re
from typing import Final
from urllib.parse import unquote_to_bytes

from broker_node.protocols.kafka.batches import invalid
from broker_node.protocols.kafka.records import Record
from mq9.common.config.limits import HEADERS_BYTES_MAX
from mq9.protocol.headers import converted_line
from mq9.protocol.message import Fetched

ID_START: Final = b"kafka-record."  # of the idempotency ids that the broker gives to records
_LINES: Final = re.compile(rb"\r\n([^:\r\n]+):([^\r\n]*)")
_UNSAFE: Final = re.compile(rb"[^ -~]|[%=]|\A | \Z")
_is_plain_name: Final = re.compile(r"(?!kafka-(?:key|null|header)\Z)[!-9;-~]+").fullmatch
# The broker checks such headers only as plain lines. An encoded one could pretend to be its own.
_is_reserved: Final = re.compile(r"(?i)[^!-~]*+(?:mq9|nats)-").match


def lines_of(record: Record) -> bytes:
    """Return the header lines for a record, each with its CRLF. Raises Refusal."""
    lines = [] if record.key is None else [b"kafka-key: %b\r\n" % _quote(record.key)]
    if record.value is None:
        lines.append(b"kafka-null: value\r\n")
    if record.headers:
        size_bytes = sum(len(name) + len(value or b"") for name, value in record.headers)
        if size_bytes > HEADERS_BYTES_MAX:
            raise invalid(f"the headers have more than {HEADERS_BYTES_MAX} bytes")
    for name, value in record.headers:
        if value is not None and _is_plain_name(name) and _is_text(value):
            lines.append(converted_line(name.encode(), value))
        elif _is_reserved(name):
            raise invalid(f"the header {name[:40]!r} needs a line of text")
        elif value is None:
            lines.append(b"kafka-header: %b\r\n" % _quote(name.encode()))
        else:
            lines.append(b"kafka-header: %b=%b\r\n" % (_quote(name.encode()), _quote(value)))
    return b"".join(lines)


def _is_text(value: bytes) -> bool:
    """Whether a header line keeps this value exactly."""
    return value == value.strip() and value.decode(errors="surrogateescape").isprintable()


def _quote(content: bytes) -> bytes:
    if len(content) > HEADERS_BYTES_MAX:
        raise invalid(f"the key or a header has more than {HEADERS_BYTES_MAX} bytes")
    return _UNSAFE.sub(lambda found: b"%%%02X" % found[0][0], content)


def record_of(item: Fetched, is_stream: bool) -> Record:
    """Return the record for a stored message of any protocol."""
    message = item.message
    # A stream stores the subject in place of a reply subject.
    key = (message.reply if is_stream else message.key) or None
    value: bytes | None = message.payload
    headers: list[tuple[str, bytes | None]] = []
    for left, right in _LINES.findall(message.header):
        name = left.rstrip(b" \t").decode(errors="replace")
        content = right.strip(b" \t")
        if name == "kafka-key":
            key = unquote_to_bytes(content)
        elif name == "kafka-null":
            value = value or None  # Any client can write this line, and it must not hide a body.
        elif name == "kafka-header":
            quoted, has_value, content = content.partition(b"=")
            name = unquote_to_bytes(quoted).decode(errors="replace")
            if not _is_reserved(name):
                headers.append((name, unquote_to_bytes(content) if has_value else None))
        else:
            is_id_of_broker = content.startswith(ID_START) and _is_reserved(name)
            if not is_id_of_broker:
                headers.append((name, content))
    return Record(item.msg_id, message.create_ms, key, value, headers)
