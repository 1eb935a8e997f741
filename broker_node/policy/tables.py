"""The texts and numbers in `amqp-headers`.

It has those headers of an AMQP publisher that are no line of text.
"""

import binascii
import re
import struct
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

_LINE: Final = re.compile(rb"(?<=\r\n)amqp-headers:([^\r\n]*)")
_NUMBERS: Final = {
    ord(kind): struct.Struct(f">{form}")
    for kind, form in zip(
        "VtbBsuUIifDlLdT",
        ("0x", "?", "b", "B", "h", "H", "h", "i", "I", "f", "xi", "q", "Q", "d", "Q"),
        strict=True,
    )
}
_SIZE_BYTES: Final = 4


def with_open_tables(header: bytes) -> bytes:
    """The header block with a line for each value of the table, in place of its Base64."""
    return _LINE.sub(_opened, header) if b"amqp-headers" in header else header


def _opened(line: re.Match[bytes]) -> bytes:
    entries: list[bytes] = []
    with suppress(binascii.Error, LookupError, struct.error):  # each client can write this header
        for entry in _entries(binascii.a2b_base64(line[1])):
            entries.append(entry)  # noqa: PERF402  # the entries before an error count too
        return b"\r\n".join(entries)
    return b"\r\n".join([*entries, line[0]])


def _entries(table: bytes) -> Iterator[bytes]:
    """Yield a header line for each value in an AMQP table.

    Nested values follow their names, in the order of the bytes.
    """
    # the end of each open table or array, and whether its values have names
    at, levels = 0, [(len(table), True)]
    while at < len(table):
        while at >= levels[-1][0]:
            levels.pop()
        start = at + 1 + table[at] if levels[-1][1] else at
        name, kind, at = table[at + 1 : start], table[start], start + 1
        if kind in _NUMBERS:
            yield b"%b: %b" % (
                name,
                "".join(map(str, _NUMBERS[kind].unpack_from(table, at))).encode(),
            )
            at += _NUMBERS[kind].size
            continue
        size, at = int.from_bytes(table[at : at + _SIZE_BYTES]), at + _SIZE_BYTES
        if kind in b"AF":
            levels.append((at + size, kind == ord("F")))
            size = 0
        yield b"%b: %b" % (name, table[at : at + size])
        at += size
