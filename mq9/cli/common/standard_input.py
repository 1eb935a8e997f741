"""Reads lines from standard input while they arrive, as people save them and programs write them.

The input passes three generators of `StandardInput`:

    _read     reads chunks on a thread, always one chunk ahead
    _utf8     converts them to UTF-8, and converts the line ends of an old Macintosh
    blocks    splits them into lines

The first chunk, the *beginning*, decides about the encoding and the line ends. So `_read` waits a
moment for more bytes if it is short.
"""

import codecs
import json
import os
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import TEXT_FILE_BYTES_MAX
from mq9.errors import error

if TYPE_CHECKING:
    from asyncio import Future

READ_BYTES: Final = internal_bound("cli.standard_input.read_bytes", 262_144, least=251)
ENCODING_BYTES: Final = 4  # the first characters of a text show its encoding
# The longest wait for the rest of the beginning: a program may write its next line tomorrow.
BEGINNING_S: Final = 1.0


class StandardInput:
    """The lines in the blocks in which they arrive."""

    def __init__(self, beginning_bytes: int = ENCODING_BYTES) -> None:
        """Set the size of the first block: `beginning_bytes`, or what arrives in BEGINNING_S."""
        self.beginning = b""  # the first chunk, as it was read
        self._beginning_bytes = beginning_bytes

    async def blocks(self) -> AsyncIterator[list[bytes]]:
        """Yield the lines in blocks as they arrive.

        They are UTF-8, without line ends, byte-order marks and empty lines at the end.
        Raises INVALID_REQUEST if the text is corrupt, or if a line is too long.
        """
        rest = bytearray()  # the line whose end has not arrived
        line_number = 1  # of `rest`
        empty_lines = 0  # These are held back until a line with text follows.
        async for data in self._utf8():
            *lines, unfinished = data.split(b"\n")
            if lines:
                lines[0] = bytes(rest) + lines[0]
                rest.clear()
            rest += unfinished
            line_number += len(lines)
            if len(rest) > TEXT_FILE_BYTES_MAX:
                reason = f"line {line_number} exceeds the limit of {TEXT_FILE_BYTES_MAX:,} bytes"
                raise error("INVALID_REQUEST", reason=f"cannot read standard input: {reason}")
            block = []
            for line in map(_without_marks, lines):
                if line:
                    block += [b""] * empty_lines + [line]
                    empty_lines = 0
                else:
                    empty_lines += 1
            yield block
        if last := _without_marks(bytes(rest)):
            yield [b""] * empty_lines + [last]

    async def _utf8(self) -> AsyncIterator[bytes]:
        """Yield the chunks. UTF-16 is converted; UTF-8 and all other bytes stay as they are."""
        decoder: codecs.IncrementalDecoder | None = None
        line_end = b"\n"
        async for data in self._read():
            is_first = not self.beginning
            if is_first:
                self.beginning = data
                encoding = json.detect_encoding(data)
                if encoding not in ("utf-8", "utf-8-sig"):
                    decoder = codecs.getincrementaldecoder(encoding)()
            text = data if decoder is None else _decoded(decoder, data)
            # A CR in the last position proves nothing, because its LF may be in the next chunk.
            ends_lines_with_cr = is_first and b"\r" in text[:-1] and b"\n" not in text
            if ends_lines_with_cr:
                line_end = b"\r"
            yield text.replace(line_end, b"\n")
        if decoder is not None:
            _decoded(decoder, b"", is_last=True)  # This reports an incomplete last character.

    async def _read(self) -> AsyncIterator[bytes]:
        """Yield the bytes of standard input as they arrive, without blocking the event loop."""
        import asyncio  # noqa: PLC0415  # takes 15 ms, which --help does not need

        beginning = await _start_reading()
        reading = _start_reading()
        end_s = asyncio.get_running_loop().time() + BEGINNING_S
        while len(beginning) < self._beginning_bytes:
            await asyncio.wait([reading], timeout=end_s - asyncio.get_running_loop().time())
            if not reading.done() or not reading.result():
                break  # The time is over, or the input has ended.
            beginning += reading.result()
            reading = _start_reading()
        yield beginning
        while data := await reading:
            reading = _start_reading()
            yield data


def _start_reading() -> Future[bytes]:
    """Read the next bytes of standard input on a thread, and return a future for them.

    The thread is a daemon, so that a failed command exits even if the pipe stays silent.
    """
    import asyncio  # noqa: PLC0415  # see above

    loop = asyncio.get_running_loop()
    future = loop.create_future()

    def finish(data: bytes) -> None:
        if not future.done():
            future.set_result(data)

    def read() -> None:
        data = os.read(sys.stdin.fileno(), READ_BYTES)
        with suppress(RuntimeError):  # the loop has ended
            loop.call_soon_threadsafe(finish, data)

    threading.Thread(target=read, daemon=True).start()
    return future


def _without_marks(line: bytes) -> bytes:
    return line.removesuffix(b"\r").removeprefix(codecs.BOM_UTF8)


def _decoded(decoder: codecs.IncrementalDecoder, data: bytes, *, is_last: bool = False) -> bytes:
    try:
        return decoder.decode(data, is_last).encode()
    except UnicodeError as failure:
        raise error(
            "INVALID_REQUEST",
            reason=f"standard input begins as UTF-16 and continues as something else: {failure}",
        ) from None
