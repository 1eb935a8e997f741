"""Splits a text into passages, the units that a context selects.

A passage is usually one line: an item of a list, a paragraph, or a line of a log. Short lines join
the next one, and a long line is divided at the best boundary that it has. The passages of a text
have no gaps and no overlaps, so adjacent ones give the original text again.
"""

from collections.abc import Iterator
from typing import Final

from mq9.common.config.limits import CONTEXT_PASSAGE_BYTES_MAX, CONTEXT_PASSAGE_BYTES_MIN

# Where a long line can be divided, the best kind first.
_BOUNDARIES: Final = (
    # A line or a record inside JSON.
    (b"\\n", b"},"),
    # A sentence, with the full stops of Latin, Chinese, Japanese, Indic and Arabic scripts.
    tuple(
        mark.encode()
        for mark in (". ", "! ", "? ", "\u3002", "\uff01", "\uff1f", "\u0964", "\u061f")
    ),
    # A clause, or a field of JSON.
    tuple(mark.encode() for mark in (", ", "; ", '",', "\u3001", "\uff0c")),
    (b" ", b"\t", b","),
)


def split(text: bytes) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of each passage of a UTF-8 text, in bytes."""
    start = 0
    while start < len(text):
        end = _end_of_passage(text, start)
        yield start, end
        start = end


def _end_of_passage(text: bytes, start: int) -> int:
    earliest, latest = start + CONTEXT_PASSAGE_BYTES_MIN, start + CONTEXT_PASSAGE_BYTES_MAX
    line_end = text.find(b"\n", earliest, latest)
    if line_end >= 0:
        return line_end + 1
    if len(text) <= latest:
        return len(text)

    for marks in _BOUNDARIES:
        position, mark = max((text.rfind(mark, earliest, latest), mark) for mark in marks)
        if position >= 0:
            return position + len(mark)

    while _continues_character(text[latest]):
        latest -= 1
    return latest


def _continues_character(byte: int) -> bool:
    return byte & 0b1100_0000 == 0b1000_0000
