"""The encoding of the Kafka protocol, without IO. messages.py defines the messages.

A message is a NamedTuple. The annotation of a field defines its bytes, so the classes are the only
description of the format:

    Int8 to Int64, Bool   a number, big endian
    str                   a length of 16 bits, and UTF-8
    bytes, list[...]      a length of 32 bits, and the bytes or the elements
    ... | None            the length can be -1, for null
    a NamedTuple          its fields in their order

`Since`, `Until` and `Unused` mark the differences between versions. For each annotation and
version, `_reader` and `_writer` build a function once.

This is the plain encoding. Later versions use the "flexible" one: each length is a varint of the
length plus one, and each NamedTuple ends with tagged fields, which the broker skips.
"""

import struct
from collections.abc import Callable
from functools import cache
from types import NoneType, UnionType
from typing import Annotated, Any, Final, NamedTuple, get_args, get_origin, get_type_hints

from mq9.common.config.limits import KAFKA_REQUEST_ELEMENTS_MAX

Int8 = Annotated[int, struct.Struct(">b")]
Int16 = Annotated[int, struct.Struct(">h")]
Int32 = Annotated[int, struct.Struct(">i")]
Int64 = Annotated[int, struct.Struct(">q")]
Bool = Annotated[bool, struct.Struct(">?")]

_NULL: Final = -1  # in place of a length
_VARINT_BITS_MAX: Final = 35
_MORE: Final = 0x80  # in a byte of a varint: another byte follows
NO_TAGS: Final = b"\0"
_I16: Final = struct.Struct(">h")
_I32: Final = struct.Struct(">i")

Read = Callable[["Input"], Any]
Write = Callable[[list[bytes], Any], None]


class ProtocolError(Exception):
    """The client has sent bytes that are no valid request. The broker closes the connection."""


class Since(NamedTuple):
    """Marks a field that exists only from this version of the message."""

    version: int


class Until(NamedTuple):
    """Marks a field that exists only up to this version of the message."""

    version: int


class Unused(NamedTuple):
    """Marks a field that has `size` further bytes before it, from this version on.

    The broker ignores these bytes, and writes zeros.
    """

    version: int
    size: int


class _Layout(NamedTuple):
    """The version of a message, and its encoding."""

    version: int
    is_flexible: bool


class Encoded(bytes):
    """An element of a list that is encoded already."""

    __slots__ = ()


class Input:
    """The bytes of one request, and how far they are read."""

    __slots__ = ("_data", "_position", "elements")

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._position = 0
        self.elements = 0  # of all lists so far

    @property
    def remaining(self) -> int:
        return len(self._data) - self._position

    def take(self, size: int) -> bytes:
        """The next bytes."""
        start = self._position
        if not 0 <= size <= len(self._data) - start:
            raise ProtocolError(f"{size} bytes expected, {len(self._data) - start} left")
        self._position = start + size
        return self._data[start : self._position]

    def number(self, form: struct.Struct) -> Any:
        return form.unpack(self.take(form.size))[0]

    def varint(self) -> int:
        """An unsigned number with seven bits in each byte, the lowest first."""
        value = 0
        for shift in range(0, _VARINT_BITS_MAX, 7):
            byte = self.take(1)[0]
            value |= (byte % _MORE) << shift
            if byte < _MORE:
                return value
        raise ProtocolError("a number is too long")

    def count(self, elements: int) -> None:
        """Count the elements of a list, before they are read."""
        self.elements += elements
        if self.elements > KAFKA_REQUEST_ELEMENTS_MAX:
            raise ProtocolError("too many topics and partitions")

    def skip_tags(self) -> None:
        """Pass over the tagged fields at the end of a flexible structure."""
        tags = self.varint()
        self.count(tags)
        for _ in range(tags):
            self.varint()  # the tag
            self.take(self.varint())

    def length(self, form: struct.Struct | None, *, is_nullable: bool) -> int:
        """The length of a text, of bytes or of a list; -1 stands for null.

        In the flexible encoding, it has no `form`.
        """
        length: int = self.varint() - 1 if form is None else self.number(form)
        length_min = _NULL if is_nullable else 0
        # The upper bound holds for lists too, because each element has at least one byte.
        if not length_min <= length <= self.remaining:
            raise ProtocolError(f"a length of {length}, with {self.remaining} bytes left")
        return length


def decode(kind: Any, version: int, data: Input, *, is_flexible: bool = False) -> Any:
    """Read a message, and ignore any bytes after it. Raises ProtocolError if it is invalid."""
    return _reader(kind, _Layout(version, is_flexible))(data)


def encode(message: tuple[Any, ...], version: int, *, is_flexible: bool = False) -> bytes:
    """The bytes of a message."""
    parts: list[bytes] = []
    _writer(type(message), _Layout(version, is_flexible))(parts, message)
    return b"".join(parts)


def _marks(kind: Any) -> tuple[Any, ...]:
    """Return what `Annotated` adds to a type."""
    return get_args(kind)[1:] if get_origin(kind) is Annotated else ()


def _exists(kind: Any, version: int) -> bool:
    """Whether this version of a message has the field."""
    for mark in _marks(kind):
        if isinstance(mark, Since) and version < mark.version:
            return False
        if isinstance(mark, Until) and version > mark.version:
            return False
    return True


def _unused_bytes(kind: Any, version: int) -> int:
    unused = [mark for mark in _marks(kind) if isinstance(mark, Unused)]
    return sum(mark.size for mark in unused if mark.version <= version)


def _parse_annotation(kind: Any) -> tuple[Any, struct.Struct | None, bool]:
    """Return the Python type of a field, its form if it is a number, and whether it may be null."""
    marks = _marks(kind)
    base = get_args(kind)[0] if marks else kind
    form = next((mark for mark in marks if isinstance(mark, struct.Struct)), None)
    is_nullable = isinstance(base, UnionType)
    if is_nullable:
        base = next(each for each in get_args(base) if each is not NoneType)
    return base, form, is_nullable


def _length_form(base: Any, layout: _Layout) -> struct.Struct | None:
    """Return the form of the length of a text, of bytes or of a list. None means a varint."""
    if layout.is_flexible:
        return None
    return _I16 if base is str else _I32


def _pack_compact(length: int) -> bytes:
    """Return the bytes of a length in the flexible encoding."""
    rest, packed = length + 1, bytearray()
    while rest >= _MORE:
        packed.append(rest % _MORE + _MORE)
        rest //= _MORE
    return bytes((*packed, rest))


def _fields(kind: type) -> dict[str, Any]:
    return get_type_hints(kind, include_extras=True)


@cache
def _reader(kind: Any, layout: _Layout) -> Read:
    """Return a function that reads one value of this kind, with the unused bytes before it."""
    read = _value_reader(kind, layout)
    unused_bytes = _unused_bytes(kind, layout.version)

    def skip_and_read(data: Input) -> Any:
        data.take(unused_bytes)
        return read(data)

    return skip_and_read if unused_bytes else read


def _value_reader(kind: Any, layout: _Layout) -> Read:
    base, form, is_nullable = _parse_annotation(kind)
    if form is not None:
        return lambda data: data.number(form)
    if hasattr(base, "_fields"):
        return _message_reader(base, layout)
    length_form = _length_form(base, layout)
    if get_origin(base) is list:
        return _list_reader(
            _reader(get_args(base)[0], layout), length_form, is_nullable=is_nullable
        )

    def read_bytes(data: Input) -> bytes | str | None:
        length = data.length(length_form, is_nullable=is_nullable)
        if length == _NULL:
            return None
        content = data.take(length)
        try:
            return content.decode() if base is str else content
        except UnicodeDecodeError:
            raise ProtocolError("a text is not UTF-8") from None

    return read_bytes


def _list_reader(
    read_element: Read, length_form: struct.Struct | None, *, is_nullable: bool
) -> Read:
    def read_list(data: Input) -> list[Any] | None:
        length = data.length(length_form, is_nullable=is_nullable)
        if length == _NULL:
            return None
        data.count(length)
        return [read_element(data) for _ in range(length)]

    return read_list


def _message_reader(kind: Any, layout: _Layout) -> Read:
    defaults = kind._field_defaults
    fields = [
        _reader(hint, layout)
        if _exists(hint, layout.version)
        else _constant_reader(defaults.get(name))
        for name, hint in _fields(kind).items()
    ]

    def read_message(data: Input) -> Any:
        message = kind(*[read(data) for read in fields])
        if layout.is_flexible:
            data.skip_tags()
        return message

    return read_message


def _constant_reader(value: Any) -> Read:
    """Return a reader that gives `value`, for a field that this version does not have."""
    return lambda _: value


@cache
def _writer(kind: Any, layout: _Layout) -> Write:
    """A function that adds the bytes of one value of this kind to a list."""
    base, form, _ = _parse_annotation(kind)
    if form is not None:
        return lambda parts, value: parts.append(form.pack(value))
    if hasattr(base, "_fields"):
        return _message_writer(base, layout)
    length_form = _length_form(base, layout)
    pack_length = _pack_compact if length_form is None else length_form.pack
    if get_origin(base) is list:
        return _list_writer(_writer(get_args(base)[0], layout), pack_length)

    def write_bytes(parts: list[bytes], value: str | bytes | None) -> None:
        content = value.encode() if isinstance(value, str) else value
        parts.append(pack_length(_NULL if content is None else len(content)))
        parts.append(content or b"")

    return write_bytes


def _list_writer(write_element: Write, pack_length: Callable[[int], bytes]) -> Write:
    def write_list(parts: list[bytes], values: list[Any] | None) -> None:
        parts.append(pack_length(_NULL if values is None else len(values)))
        for value in values or ():
            if type(value) is Encoded:
                parts.append(value)
            else:
                write_element(parts, value)

    return write_list


def _message_writer(kind: Any, layout: _Layout) -> Write:
    fields = [
        (index, bytes(_unused_bytes(hint, layout.version)), _writer(hint, layout))
        for index, hint in enumerate(_fields(kind).values())
        if _exists(hint, layout.version)
    ]

    def write_message(parts: list[bytes], message: tuple[Any, ...]) -> None:
        for index, zeros, write in fields:
            parts.append(zeros)
            write(parts, message[index])
        if layout.is_flexible:
            parts.append(NO_TAGS)

    return write_message
