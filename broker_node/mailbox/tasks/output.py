"""The live output of one attempt of a task: its newest parts, and the joined text of many more.

It knows no store, no clock and no reader. live_outputs.py decides how long it stays in memory.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Sequence
from itertools import accumulate, takewhile
from operator import sub
from typing import Final, NamedTuple

import msgspec

from mq9.limits import OUTPUT_PARTS_BYTES_MAX, OUTPUT_PARTS_MAX, OUTPUT_TEXT_BYTES_MAX, OUTPUT_TEXT_PARTS_MAX

PART: Final = "part"
SUMMARY: Final = "summary"
RESTART: Final = "restart"
QUESTION: Final = "question"

_OUTPUT_BYTES: Final = 2048  # the objects of an empty output
_PART_BYTES: Final = 160  # the objects of a single part, without its JSON
_TEXT_PART_BYTES: Final = 16  # its number and its position in the joined text


class Part(NamedTuple):
    """One value of a worker."""

    number: int
    json: bytes
    text: bytes | None  # in UTF-8; None: the value is not a string


class Item(msgspec.Struct):
    """One element of `parts` in the reply to TASK.STREAM."""

    kind: str
    value: msgspec.Raw | str | None
    number: int  # of the last part that it stands for
    attempt: int
    omitted: int = 0
    cursor: str | msgspec.UnsetType = msgspec.UNSET  # continues behind this item


class _Row(msgspec.Struct, array_like=True, frozen=True):
    """The OUTPUT row of a task. Stored as a msgpack array: append fields with defaults."""

    attempt: int
    last: int
    text: bytes
    steps: list[int]  # for each part in the text: its number minus that of the part before
    lengths: list[int]  # and its bytes
    first: int = 1


_rows: Final = msgspec.msgpack.Decoder(_Row)


class Output:
    """Numbers rise, and can have gaps: the worker has dropped parts, or has sent them to another leader."""

    __slots__ = ("_numbers", "_parts", "_parts_bytes", "_positions", "_text", "attempt", "first", "last")

    def __init__(self, attempt: int, last: int = 0, first: int = 1) -> None:
        self.attempt = attempt
        self.first = first  # parts with a lower number are void
        self.last = last  # the highest number
        self._parts: deque[tuple[int, bytes]] = deque()  # the newest ones: number, JSON
        self._parts_bytes = 0
        self._text = bytearray()
        self._numbers = array("q")  # of the parts in the text
        self._positions = array("q", (0,))  # where each of them begins, and where the last one ends; `_text` begins at the first

    @property
    def size_bytes(self) -> int:
        """Its memory, about."""
        parts = self._parts_bytes + _PART_BYTES * len(self._parts)
        return _OUTPUT_BYTES + parts + len(self._text) + _TEXT_PART_BYTES * len(self._numbers)

    @property
    def has_content(self) -> bool:
        return bool(self._parts or self._numbers)

    def text_end(self, size_bytes: int) -> str:
        """The last characters of the joined text."""
        return self._text[-size_bytes:].decode("utf-8", "ignore")

    def add(self, parts: Sequence[Part]) -> None:
        """Append parts whose numbers are above `last`, and forget the oldest ones that exceed the limits."""
        for number, json, text in parts:
            self._parts.append((number, json))
            self._parts_bytes += len(json)
            if text is not None:
                self._text += text
                self._numbers.append(number)
                self._positions.append(self._positions[-1] + len(text))
            self.last = number
        while len(self._parts) > OUTPUT_PARTS_MAX or self._parts_bytes > OUTPUT_PARTS_BYTES_MAX:
            self._parts_bytes -= len(self._parts.popleft()[1])
        positions = self._positions
        excess = max(bisect_left(positions, positions[-1] - OUTPUT_TEXT_BYTES_MAX), len(self._numbers) - OUTPUT_TEXT_PARTS_MAX)
        if excess:
            self._drop_text(excess)

    def withdraw(self, first: int) -> None:
        """Make the parts with a lower number void."""
        self.first, self.last = first, max(self.last, first - 1)
        while self._parts and self._parts[0][0] < first:
            self._parts_bytes -= len(self._parts.popleft()[1])
        self._drop_text(bisect_left(self._numbers, first))

    def _drop_text(self, parts: int) -> None:
        positions = self._positions
        del self._text[: positions[parts] - positions[0]], self._numbers[:parts], positions[:parts]

    def read(self, after: int) -> list[Item]:
        """Items that stand for all numbers from `after` + 1 to `last`, each once, except the void ones."""
        after = max(after, self.first - 1)
        items: list[Item] = []
        newer = list(takewhile(lambda part: part[0] > after, reversed(self._parts)))
        reached = after
        for number, json in reversed(newer):
            if number > reached + 1:
                items.append(self._summary(reached, number - 1))
            items.append(Item(PART, msgspec.Raw(json), number, self.attempt))
            reached = number
        return [*items, self._summary(reached, self.last)] if reached < self.last else items

    def _summary(self, after: int, until: int) -> Item:
        first, end = bisect_right(self._numbers, after), bisect_right(self._numbers, until)
        start = self._positions[0]
        text = self._text[self._positions[first] - start : self._positions[end] - start].decode()
        return Item(SUMMARY, text, until, self.attempt, omitted=until - after - (end - first))

    def to_row(self) -> bytes:
        """The joined text for the store, without the single parts."""
        steps = list(map(sub, self._numbers, (0, *self._numbers)))
        lengths = list(map(sub, self._positions[1:], self._positions))
        return msgspec.msgpack.encode(_Row(self.attempt, self.last, bytes(self._text), steps, lengths, self.first))

    @classmethod
    def from_row(cls, value: bytes) -> Output:
        """The inverse of `to_row`."""
        row = _rows.decode(value)
        output = cls(row.attempt, row.last, row.first)
        output._text += row.text
        output._numbers.extend(accumulate(row.steps))
        output._positions.extend(accumulate(row.lengths))
        return output
