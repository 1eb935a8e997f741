"""The live output of one attempt of a task: its newest parts, and the joined text of many more.

A worker numbers its parts. The newest ones are kept singly, so that a reader that keeps up gets
each as it was sent. Older ones survive only in joined buffers (joined_parts.py), and a late reader
gets them as *summaries*, each with a count of the parts that are lost.

Text and *typed* parts, such as reasoning and tool calls, have separate buffers and limits, so typed
parts cannot displace text. An empty entry in the text marks the place of each typed part.

This module knows no store, no clock and no reader. live_outputs.py decides how long an output stays
in memory.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import Final, NamedTuple

import msgspec

from broker_node.mailbox.shared.joined_parts import NO_LABEL, JoinedParts, Label, StoredParts
from mq9.common.config.limits import OUTPUT_PARTS_BYTES_MAX, OUTPUT_PARTS_MAX, OUTPUT_TEXT_BYTES_MAX
from mq9.protocol.labels import REASONING

PART: Final = "part"
SUMMARY: Final = "summary"
RESTART: Final = "restart"
QUESTION: Final = "question"

_OUTPUT_BYTES: Final = 2048  # The memory of the objects of an empty output.
_PART_BYTES: Final = 160  # The memory of the objects of a single part, without its JSON.
# The limit for the labelled items of one reply. With alternating labels, each token is an item.
_PAGE_BYTES: Final = 2 * OUTPUT_TEXT_BYTES_MAX
_TYPED: Final = Label("typed")  # Marks the place of a typed part in the text.


class Part(NamedTuple):
    """One value that a worker has sent."""

    number: int
    json: bytes
    text: bytes | None  # The value in UTF-8; None if it is not a string.
    label: Label = NO_LABEL
    sealed_label: bytes = b""

    @property
    def size_bytes(self) -> int:
        return len(self.json) + len(self.sealed_label) + self.label.size_bytes


class Hold(NamedTuple):
    """What the content policy keeps from the readers: see commands/live_screening.py."""

    parts: tuple[Part, ...] = ()
    refused: str = ""  # The text of the latest violation, while later parts continue it.
    is_unread: bool = False  # The parts end with a sentence that the model must still read.


_NO_HOLD: Final = Hold()


class Item(msgspec.Struct):
    """One element of `parts` in the reply to TASK.STREAM."""

    kind: str
    value: msgspec.Raw | str | None
    number: int  # The number of the last part that the item stands for.
    attempt: int
    omitted: int = 0
    cursor: str | msgspec.UnsetType = msgspec.UNSET  # A reader continues after this item with it.
    type: str | msgspec.UnsetType = msgspec.UNSET
    source: str | msgspec.UnsetType = msgspec.UNSET
    id: str | msgspec.UnsetType = msgspec.UNSET
    # A sealed task has this field instead of the previous three.
    label: msgspec.Raw | msgspec.UnsetType = msgspec.UNSET


class _Row(msgspec.Struct, array_like=True, frozen=True):
    """The OUTPUT row of a task. Stored as a msgpack array: append fields with defaults."""

    attempt: int
    last: int
    text: bytes
    steps: list[int]  # For each part in the text, its number minus that of the part before.
    lengths: list[int]  # The bytes of each part in the text.
    first: int = 1
    labels: list[tuple[str, str, str]] = []  # The labels of the text: see `StoredParts`.
    runs: list[tuple[int, int]] = []
    typed: StoredParts | None = None


_rows: Final = msgspec.msgpack.Decoder(_Row)


class Output:
    """The live output of one attempt.

    The numbers of its parts rise, and can have gaps: the worker has dropped parts, or has sent them
    to another leader.
    """

    __slots__ = (
        "_parts",
        "_parts_bytes",
        "_text",
        "_typed",
        "attempt",
        "first",
        "hold",
        "last",
        "last_plain",
    )

    def __init__(self, attempt: int, last: int = 0, first: int = 1) -> None:
        self.attempt = attempt
        self.first = first  # Parts with a lower number are void.
        self.last = last  # The highest number of a part.
        self.last_plain = last  # Higher numbers are only for readers of typed parts.
        self.hold = _NO_HOLD
        self._parts: deque[Part] = deque()  # The newest parts, without `text`.
        self._parts_bytes = 0
        self._text = JoinedParts()
        self._typed = JoinedParts()  # The text of reasoning, and the JSON of the other types.

    @property
    def size_bytes(self) -> int:
        """The estimated memory of the output."""
        parts = self._parts_bytes + _PART_BYTES * len(self._parts)
        if self.hold != _NO_HOLD:  # A held part has its text twice.
            parts += sum(2 * part.size_bytes + _PART_BYTES for part in self.hold.parts)
            parts += len(self.hold.refused)
        return _OUTPUT_BYTES + parts + self._text.size_bytes + self._typed.size_bytes

    @property
    def has_content(self) -> bool:
        return bool(self._parts or self._text.numbers or self._typed.numbers or self.hold.parts)

    @property
    def received(self) -> int:
        """The highest number of a part, including the held ones."""
        return self.hold.parts[-1].number if self.hold.parts else self.last

    def release(self) -> None:
        """Show the held parts, because no text follows that could complete a violation.

        If the model of the content policy has not read them, they are omitted instead.
        """
        hold, received = self.hold, self.received
        self.hold = _NO_HOLD
        if hold.is_unread:
            self.last = self.last_plain = received
        elif hold.parts:
            self.add(hold.parts)

    def text_end(self, size_bytes: int) -> str:
        """Return the last characters of the joined text."""
        return self._text.end(size_bytes).decode("utf-8", "ignore")

    def text_ends(self, size_bytes: int) -> dict[Label, str]:
        """Return the last characters for each label of the newest parts."""
        ends: dict[Label, bytes] = {}
        for joined in (self._text, self._typed):
            for label, run in joined.runs(joined.newest(OUTPUT_PARTS_MAX)):
                ends[label] = (ends.get(label, b"") + joined.data(run))[-size_bytes:]
        return {label: end.decode("utf-8", "ignore") for label, end in ends.items()}

    def add(self, parts: Sequence[Part]) -> None:
        """Append parts with numbers above `last`, and forget the oldest ones beyond the limits."""
        for part in parts:
            number, json, text, label, sealed_label = part
            self._parts.append(Part(number, json, None, label, sealed_label))
            self._parts_bytes += part.size_bytes
            self.last = number
            if label.type:
                self._text.append(number, b"", _TYPED)
                self._typed.append(number, json if text is None else text, label)
                continue
            self.last_plain = number
            if text is not None:
                self._text.append(number, text, label)
        while len(self._parts) > OUTPUT_PARTS_MAX or self._parts_bytes > OUTPUT_PARTS_BYTES_MAX:
            self._parts_bytes -= self._parts.popleft().size_bytes
        self._text.trim()
        self._typed.trim()

    def withdraw(self, first: int) -> None:
        """Make the parts with a lower number void."""
        self.first, self.last = first, max(self.last, first - 1)
        while self._parts and self._parts[0].number < first:
            self._parts_bytes -= self._parts.popleft().size_bytes
        self._text.drop_before(first)
        self._typed.drop_before(first)
        self.hold = self.hold._replace(
            parts=tuple(part for part in self.hold.parts if part.number >= first), refused=""
        )

    def read(self, after: int, *, typed: bool = False) -> tuple[list[Item], bool]:
        """Return the items for the parts after a number, and whether more items follow.

        Each part that is not void counts in exactly one item.
        """
        items: list[Item] = []
        size_bytes = 0
        for item, label in self._items(max(after, self.first - 1), typed):
            if size_bytes > _PAGE_BYTES:
                return items, True
            if label != NO_LABEL:
                item.type, item.source, item.id = (each or msgspec.UNSET for each in label)
                size_bytes += label.size_bytes + len(item.value or "")
            items.append(item)
        return items, False

    def _items(self, after: int, typed: bool) -> Iterator[tuple[Item, Label]]:
        """Yield the single parts after a number, with summaries for the gaps between them."""
        newer = list(takewhile(lambda part: part.number > after, reversed(self._parts)))
        reached = after
        for number, json, _, label, sealed_label in reversed(newer):
            if number > reached + 1:
                yield from self._summaries(reached, number - 1, typed)
            if typed or not label.type:
                sealed = msgspec.Raw(sealed_label) if sealed_label else msgspec.UNSET
                yield Item(PART, msgspec.Raw(json), number, self.attempt, label=sealed), label
            reached = number
        if reached < self.last:
            yield from self._summaries(reached, self.last, typed)

    def _summaries(self, after: int, until: int, typed: bool) -> Iterator[tuple[Item, Label]]:
        """Yield the items for parts that are not kept singly."""
        kept = self._text.between(after, until)
        if not self._text.has_labels:
            omitted = until - after - len(kept)
            yield (
                Item(SUMMARY, self._text.data(kept).decode(), until, self.attempt, omitted),
                NO_LABEL,
            )
            return
        # So many numbers are in an item, or are not for this reader. The others count as omitted.
        counted = after
        for joined, label, run in self._runs(kept, typed):
            counted += len(run)
            if label == _TYPED:
                continue
            number, data = joined.numbers[run[-1]], joined.data(run)
            if is_text(label):
                yield Item(SUMMARY, data.decode(), number, self.attempt, number - counted), label
            else:
                yield Item(PART, msgspec.Raw(data), number, self.attempt, number - counted), label
            counted = number
        if counted < until:
            yield Item(SUMMARY, "", until, self.attempt, until - counted), NO_LABEL

    def _runs(self, kept: range, typed: bool) -> Iterator[tuple[JoinedParts, Label, range]]:
        """Yield the runs of parts that each become one item, with their buffers and labels."""
        for mark, places in self._text.runs(kept):
            if mark != _TYPED or not typed:
                yield self._text, mark, places
                continue
            first, last = self._text.numbers[places[0]], self._text.numbers[places[-1]]
            for label, run in self._typed.runs(self._typed.between(first - 1, last)):
                if is_text(label):
                    yield self._typed, label, run
                    continue
                for index in run:  # JSON values cannot be joined.
                    yield self._typed, label, range(index, index + 1)

    def to_row(self) -> bytes:
        """Encode the joined parts for the store, without the single ones."""
        text = self._text.stored()
        row = _Row(
            attempt=self.attempt,
            last=self.last,
            text=text.data,
            steps=text.steps,
            lengths=text.lengths,
            first=self.first,
            labels=text.labels,
            runs=text.runs,
            typed=self._typed.stored() if self._typed.numbers else None,
        )
        return msgspec.msgpack.encode(row)

    @classmethod
    def from_row(cls, value: bytes) -> Output:
        """Decode a row from `to_row`."""
        row = _rows.decode(value)
        output = cls(row.attempt, row.last, row.first)
        text = output._text
        text.load(
            StoredParts(
                data=row.text,
                steps=row.steps,
                lengths=row.lengths,
                labels=row.labels,
                runs=row.runs,
            )
        )
        if row.typed is not None:
            output._typed.load(row.typed)
        if row.runs:
            label_index, count = row.runs[-1]
            ends_with_typed = row.labels[label_index] == _TYPED and text.numbers[-1] == row.last
            if ends_with_typed:
                output.last_plain = row.last - count
        return output


def is_text(label: Label) -> bool:
    """Whether readers join the strings with this label."""
    return label.type in ("", REASONING)
