"""Splits and joins the properties of a message, and their table of headers.

Values stay encoded: pamqp would change the width of numbers, and reject a correlation id that is not UTF-8.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from broker_node.protocols.amqp.errors import AmqpError, Code
from mq9.limits import AMQP_TABLE_DEPTH_MAX

Values = dict[bytes, bytes]

# In the order of their flags.
NAMES: Final = (
    b"content-type",
    b"content-encoding",
    b"headers",
    b"delivery-mode",
    b"priority",
    b"correlation-id",
    b"reply-to",
    b"expiration",
    b"message-id",
    b"timestamp",
    b"type",
    b"user-id",
    b"app-id",
    b"cluster-id",
)
NUMBERS: Final = {b"delivery-mode": 1, b"priority": 1, b"timestamp": 8}  # with their sizes
_FLAGS: Final = tuple(
    (name, 0x8000 >> index, 4 if name == b"headers" else 1) for index, name in enumerate(NAMES)
)
_SIZES: Final = {
    kind: size
    for size, kinds in {0: b"V", 1: b"tbB", 2: b"suU", 4: b"Iif", 5: b"D", 8: b"lLdT"}.items()
    for kind in kinds
}


def read_properties(data: bytes) -> Values:
    """Return the properties that are present, without their lengths. Raises AmqpError."""
    flags, end, values = int.from_bytes(data[:2]), 2, {}
    for name, flag, width in _FLAGS:
        if flags & flag:
            start = end if name in NUMBERS else end + width
            end = start + (NUMBERS.get(name) or int.from_bytes(data[end:start]))
            values[name] = data[start:end]
    if end != len(data):
        raise _malformed()
    return values


def write_properties(values: Mapping[bytes, bytes]) -> bytes:
    """Encode the properties of a message: the inverse of `read_properties`."""
    flags, parts = 0, []
    for name, flag, width in _FLAGS:
        if (value := values.get(name)) is not None:
            flags |= flag
            parts.append(value if name in NUMBERS else len(value).to_bytes(width) + value)
    return flags.to_bytes(2) + b"".join(parts)


def read_table(data: bytes) -> Values:
    """Return the entries of a table.

    Each value begins with its type. Nested values are checked too, because an invalid one could
    stop a consumer. Raises AmqpError.
    """
    return dict(_entries(data, 0, is_array=False))


def _entries(data: bytes, depth: int, *, is_array: bool) -> list[tuple[bytes, bytes]]:
    if depth > AMQP_TABLE_DEPTH_MAX:
        raise AmqpError(
            Code.PRECONDITION_FAILED, f"the headers may have {AMQP_TABLE_DEPTH_MAX} levels"
        )
    end, entries = 0, []
    while end < len(data):
        start = end if is_array else end + 1 + data[end]
        name, kind = data[end + 1 : start], data[start] if start < len(data) else 0
        if kind in _SIZES:
            end = start + 1 + _SIZES[kind]
        elif kind in b"SxAF":
            end = start + 5 + int.from_bytes(data[start + 1 : start + 5])
            if kind in b"AF":
                _entries(data[start + 5 : end], depth + 1, is_array=kind in b"A")
        else:
            raise _malformed()
        entries.append((name, data[start:end]))
    if end > len(data):
        raise _malformed()
    return entries


def texts_in(value: bytes | None) -> list[str]:
    """The texts in an entry that is an array. Raises AmqpError for another one."""
    if value is None:
        return []
    if not value.startswith(b"A"):
        raise AmqpError(Code.PRECONDITION_FAILED, "the headers CC and BCC must be arrays of texts")
    items = (each for _, each in _entries(value[5:], 0, is_array=True))
    return [each[5:].decode(errors="replace") for each in items if each.startswith(b"S")]


def write_table(entries: Mapping[bytes, bytes]) -> bytes:
    """Encode the entries of a table: the inverse of `read_table`."""
    return b"".join([b"%c%b%b" % (len(name), name, value) for name, value in entries.items()])


def text_entry(text: bytes) -> bytes:
    """A value for `write_table`."""
    return b"S%b%b" % (len(text).to_bytes(4), text)


def _malformed() -> AmqpError:
    return AmqpError(Code.SYNTAX_ERROR, "malformed properties or table")
