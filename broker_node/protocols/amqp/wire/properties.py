"""Splits and joins the properties of a message, and their table of headers.

Values stay encoded: pamqp would change the width of numbers, and reject a correlation id that is
not UTF-8.

    properties   16 flags, and then the value of each property whose flag is set
    table        for each entry: the length of its name in one byte, the name, and a value
    array        values without names
    value        a letter for its type, a length unless the type has a fixed size, and the content

The types with a length are `S` (string), `x` (bytes), `A` (array) and `F` (table). Among the others
are `t` (boolean), `l` (64-bit integer), `T` (timestamp) and `V` (void).
"""

from collections.abc import Mapping
from typing import Final

from broker_node.protocols.amqp.errors import AmqpError, Code
from mq9.common.config.limits import AMQP_TABLE_DEPTH_MAX

Values = dict[bytes, bytes]

SHORT_BYTES_MAX: Final = 255  # of a short string, whose length is one byte
LENGTH_BYTES: Final = 4  # of the length of a text, a table or an array
# The type and the length, before the content of such a value.
VALUE_HEADER_BYTES: Final = 1 + LENGTH_BYTES
TEXT_TYPES: Final = b"Sx"
NUMBER_TYPES: Final = b"bBsuIilLfd"
_NESTED_TYPES: Final = b"AF"
_TYPES_WITH_LENGTH: Final = TEXT_TYPES + _NESTED_TYPES
_FLAGS_BYTES: Final = 2

# The properties, in the order of their flags.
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
# For each property: its name, its flag, and the width of its length, unless it is a number.
_FLAGS: Final = tuple(
    (name, 0x8000 >> index, LENGTH_BYTES if name == b"headers" else 1)
    for index, name in enumerate(NAMES)
)
# The size of the content, for each type without a length.
_SIZES: Final = {
    kind: size
    for size, kinds in {0: b"V", 1: b"tbB", 2: b"suU", 4: b"Iif", 5: b"D", 8: b"lLdT"}.items()
    for kind in kinds
}


def read_properties(data: bytes) -> Values:
    """Return the properties that are present, without their lengths. Raises AmqpError."""
    flags = int.from_bytes(data[:_FLAGS_BYTES])
    end = _FLAGS_BYTES
    values = {}
    for name, flag, width in _FLAGS:
        if not flags & flag:
            continue
        if name in NUMBERS:
            start = end
            size = NUMBERS[name]
        else:
            start = end + width
            size = int.from_bytes(data[end:start])
        end = start + size
        values[name] = data[start:end]
    if end != len(data):
        raise _malformed()
    return values


def write_properties(values: Mapping[bytes, bytes]) -> bytes:
    """Encode the properties of a message: the inverse of `read_properties`."""
    flags = 0
    parts = []
    for name, flag, width in _FLAGS:
        if (value := values.get(name)) is not None:
            flags |= flag
            parts.append(value if name in NUMBERS else len(value).to_bytes(width) + value)
    return flags.to_bytes(_FLAGS_BYTES) + b"".join(parts)


def read_table(data: bytes) -> Values:
    """Return the entries of a table.

    Each value begins with its type. Nested values are checked too, because an invalid one could
    stop a consumer. Raises AmqpError.
    """
    return dict(_entries(data, 0, is_array=False))


def _entries(data: bytes, depth: int, *, is_array: bool) -> list[tuple[bytes, bytes]]:
    """Return the names and values in a table or an array. In an array, the names are empty."""
    if depth > AMQP_TABLE_DEPTH_MAX:
        raise AmqpError(
            Code.PRECONDITION_FAILED, f"the headers may have {AMQP_TABLE_DEPTH_MAX} levels"
        )
    entries = []
    end = 0  # of the previous entry
    while end < len(data):
        start = end if is_array else end + 1 + data[end]  # of the value
        if start >= len(data):
            raise _malformed()
        name = data[end + 1 : start]
        kind = data[start]
        if kind in _SIZES:
            end = start + 1 + _SIZES[kind]
        elif kind in _TYPES_WITH_LENGTH:
            content_start = start + VALUE_HEADER_BYTES
            end = content_start + int.from_bytes(data[start + 1 : content_start])
            if kind in _NESTED_TYPES:
                _entries(data[content_start:end], depth + 1, is_array=kind in b"A")
        else:
            raise _malformed()
        entries.append((name, data[start:end]))
    if end > len(data):
        raise _malformed()
    return entries


def texts_in(value: bytes | None) -> list[str]:
    """Return the strings in the value of CC or BCC. Raises AmqpError unless it is an array."""
    if value is None:
        return []
    if not value.startswith(b"A"):
        raise AmqpError(Code.PRECONDITION_FAILED, "the headers CC and BCC must be arrays of texts")
    items = (each for _, each in _entries(value[VALUE_HEADER_BYTES:], 0, is_array=True))
    return [
        each[VALUE_HEADER_BYTES:].decode(errors="replace")
        for each in items
        if each.startswith(b"S")
    ]


def write_table(entries: Mapping[bytes, bytes]) -> bytes:
    """Encode the entries of a table: the inverse of `read_table`."""
    return b"".join([b"%c%b%b" % (len(name), name, value) for name, value in entries.items()])


def text_entry(text: bytes) -> bytes:
    """Encode a string as a value for `write_table`."""
    return b"S%b%b" % (len(text).to_bytes(LENGTH_BYTES), text)


def _malformed() -> AmqpError:
    return AmqpError(Code.SYNTAX_ERROR, "malformed properties or table")
