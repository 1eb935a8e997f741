"""Text files as people save them: with a byte-order mark, in UTF-16, with any line ends.

Editors and spreadsheets on Windows write a mark at the beginning of a file, which is no part of the
text. Everything that reads files of people uses this module, so that the same file means the same
everywhere.

Each read has a limit, because a wrong path can name a disk image, a device or an endless pipe.
"""

import errno
import io
import json
import os
import sys
import zlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from os import PathLike
from pathlib import Path
from typing import BinaryIO, Final

from mq9.common.config.limits import TEXT_FILE_BYTES_MAX
from mq9.errors import error

MARK: Final = "\ufeff"  # the byte-order mark as a character
STDIN: Final = "-"  # the argument of a command that stands for standard input
_CHUNK_BYTES: Final = 64 * 1024


def decode_text(data: bytes) -> str:
    """The text of a file in UTF-8, UTF-16 or UTF-32, without its byte-order mark.

    Without a mark, its first two letters must be ASCII if it is not UTF-8, as in JSON (RFC 4627,
    section 3).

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
    """A file in UTF-16 or with a byte-order mark as plain UTF-8.

    All others stay as they are, also if they are no text.
    """
    encoding = json.detect_encoding(data)
    return data if encoding == "utf-8" else data.decode(encoding, "replace").encode()


def lines_of(text: str) -> Iterator[str]:
    """The lines without their ends: LF, CRLF, or CR as on an old Macintosh.

    `str.splitlines` also ends a line at U+2028, U+0085 and a form feed, which are characters inside
    a line for editors and JSON. A line can begin with a byte-order mark if somebody has appended
    one file to another; the result does not contain it.
    """
    for line in io.StringIO(text, newline=None):
        yield line.removesuffix("\n").removeprefix(MARK)


def read_beginning(stream: BinaryIO, bytes_max: int) -> bytes:
    """Return all of a stream, or else `bytes_max` bytes and one more. Raises OSError."""
    content = io.BytesIO()
    # A single read would allocate the whole limit, also for a small file.
    while (wanted := min(bytes_max + 1 - content.tell(), _CHUNK_BYTES)) > 0:
        # A buffered stream returns less only at its end. A terminal would wait again after that.
        if content.write(stream.read(wanted)) < wanted:
            break
    return content.getvalue()


def read_bytes(path: str | PathLike[str], bytes_max: int = TEXT_FILE_BYTES_MAX) -> bytes:
    """Return the content of a file. Raises OSError, also if it is too large."""
    with Path(path).open("rb") as file:
        return _read_all(file, str(path), bytes_max)


def read_stdin(bytes_max: int = TEXT_FILE_BYTES_MAX) -> bytes:
    """Return the rest of standard input. Raises INVALID_REQUEST, also if it is too large."""
    with reading("standard input"):
        return _read_all(sys.stdin.buffer, STDIN, bytes_max)


def read_text(path: str | PathLike[str], bytes_max: int = TEXT_FILE_BYTES_MAX) -> str:
    """Return the text of a file; see `decode_text`. Raises INVALID_REQUEST."""
    with reading(path):
        return decode_text(read_bytes(path, bytes_max))


def read_end(path: Path, bytes_max: int) -> str:
    """Return the last bytes of a log as text. Raises OSError."""
    with path.open("rb") as file:
        file.seek(max(path.stat().st_size - bytes_max, 0))
        return file.read(bytes_max).decode(errors="replace")


@contextmanager
def reading(name: str | PathLike[str]) -> Iterator[None]:
    """Turn a failure to read or decode into INVALID_REQUEST, with this name and the reason."""
    try:
        yield
    except OSError as failure:
        raise error(
            "INVALID_REQUEST", reason=f"cannot read {name}: {failure.strerror}"
        ) from failure
    except ValueError as failure:
        raise error("INVALID_REQUEST", reason=f"cannot read {name}: {failure}") from None
    except MemoryError:
        raise error("INVALID_REQUEST", reason=f"cannot read {name}: not enough memory") from None


def _read_all(stream: BinaryIO, name: str, bytes_max: int) -> bytes:
    if _known_rest_bytes(stream) <= bytes_max:
        content = read_beginning(stream, bytes_max)
        if len(content) <= bytes_max:
            return content
    raise OSError(errno.EFBIG, f"it exceeds the limit of {bytes_max:,} bytes", name)


def _known_rest_bytes(stream: BinaryIO) -> int:
    """Return the unread size of a regular file, and 0 for a pipe or a device."""
    try:
        return os.fstat(stream.fileno()).st_size - stream.tell()
    except OSError:
        return 0


def _line_number(before: str) -> int:
    """The number of the line that follows this text, or continues it."""
    return before.count("\n") + before.count("\r") - before.count("\r\n") + 1


def without_line_break(secret: str) -> str:
    """A secret without the line break that an editor or `echo` adds.

    It never becomes empty, which would mean "no secret".
    """
    return secret.rstrip("\r\n") or secret


def bare_token(token: str) -> str:
    """A token without the white space around it, which clients and HTTP proxies may drop.

    It never becomes empty, which would mean "no token".
    """
    return token.strip(" \t\r\n") or token


def mark_of_copy(variable: str, secret: str) -> dict[str, str]:
    """Return the variable which says that `variable` has this secret only as a copy of its file.

    The image's entry point makes such copies, for programs that cannot read `VARIABLE_FILE`. The
    mark is a checksum, so a program can still set the variable to another secret.
    """
    return {f"{variable}_COPIED": f"{zlib.crc32(secret.encode(errors='replace')):08x}"}


def is_copy_of_file(variable: str, secret: str, environ: Mapping[str, str]) -> bool:
    """Whether a secret has that mark. A client then prefers the file, which follows a rotation."""
    return mark_of_copy(variable, secret).items() <= environ.items()
