"""Text files as people save them: with a byte-order mark, in UTF-16, with any line ends.

Editors and spreadsheets on Windows write a mark at the beginning of a file, which is no part of the text. Everything that reads
files of people uses this module, so that the same file means the same everywhere.
"""

from __future__ import annotations

import io
import json
from collections.abc import Iterator
from os import PathLike
from pathlib import Path
from typing import Final

from mq9.errors import error

MARK: Final = "\ufeff"  # the byte-order mark as a character


def decode_text(data: bytes) -> str:
    """The text of a file in UTF-8, UTF-16 or UTF-32, without its byte-order mark. Without a mark, its first two letters must be
    ASCII if it is not UTF-8, as in JSON (RFC 4627, section 3).

    Raises ValueError with the reason and the line for any other file.
    """
    try:
        text = data.decode(json.detect_encoding(data))
    except UnicodeDecodeError as failure:
        before = failure.object[: failure.start].decode(failure.encoding, "ignore")
        raise ValueError(
            f"line {_line_number(before)} is not {failure.encoding.upper()}; save the file as UTF-8"
        ) from None
    before, nul, _ = text.partition("\0")
    if nul:
        raise ValueError(
            f"line {_line_number(before)} has a NUL character; if the file is a text, save it as UTF-8"
        )
    return text


def utf8(data: bytes) -> bytes:
    """A file in UTF-16 or with a byte-order mark as plain UTF-8. All others stay as they are, also if they are no text."""
    encoding = json.detect_encoding(data)
    return data if encoding == "utf-8" else data.decode(encoding, "replace").encode()


def lines_of(text: str) -> Iterator[str]:
    """The lines without their ends: LF, CRLF, or CR as on an old Macintosh.

    `str.splitlines` also ends a line at U+2028, U+0085 and a form feed, which are characters inside a line for editors and JSON.
    A line can begin with a byte-order mark if somebody has appended one file to another; the result does not contain it.
    """
    for line in io.StringIO(text, newline=None):
        yield line.removesuffix("\n").removeprefix(MARK)


def read_text(path: str | PathLike[str]) -> str:
    """The text of a file; see `decode_text`. Raises INVALID_REQUEST, which names the file and the reason."""
    try:
        return decode_text(Path(path).read_bytes())
    except OSError as failure:
        raise error(
            "INVALID_REQUEST", reason=f"cannot read {path}: {failure.strerror}"
        ) from failure
    except ValueError as failure:
        raise error("INVALID_REQUEST", reason=f"cannot read {path}: {failure}") from None


def _line_number(before: str) -> int:
    """The number of the line that follows this text, or continues it."""
    return len(list(lines_of(before + "x")))


def without_line_break(secret: str) -> str:
    """A secret without the line break that an editor or `echo` adds. It never becomes empty, which would mean "no secret"."""
    return secret.rstrip("\r\n") or secret
