"""Many parts of live output in little memory: one buffer, with a number and a label for each."""

from array import array
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterator
from itertools import accumulate, groupby
from operator import sub
from typing import Final, NamedTuple

import msgspec

from mq9.common.config.limits import OUTPUT_TEXT_BYTES_MAX, OUTPUT_TEXT_PARTS_MAX

_PART_BYTES: Final = 24  # The memory of the number, the position and the label reference of a part.
_LABEL_BYTES: Final = 256  # The memory of the objects of a label, without its texts.
_LABELS_BYTES_MAX: Final = 2 * OUTPUT_TEXT_BYTES_MAX  # About 1,500 different labels.


class Label(NamedTuple):
    """The type and origin of a part. An empty `type` is text, which all readers get."""

    type: str = ""
    source: str = ""
    id: str = ""

    @property
    def size_bytes(self) -> int:
        return _LABEL_BYTES + len("".join(self).encode()) if any(self) else 0


NO_LABEL: Final = Label()


class StoredParts(msgspec.Struct, array_like=True, frozen=True):
    """The stored form of `JoinedParts`. Stored as a msgpack array: append fields with defaults."""

    data: bytes
    steps: list[int]  # For each part, its number minus that of the part before.
    lengths: list[int]  # The bytes of each part.
    labels: list[tuple[str, str, str]]
    # Each run is an index in `labels`, and how many consecutive parts have it. Empty without
    # labels.
    runs: list[tuple[int, int]]


class JoinedParts:
    """Parts in ascending order. A `range` selects them by their index in `numbers`."""

    __slots__ = ("_data", "_labels", "_labels_bytes", "_positions", "_shared", "_uses", "numbers")

    def __init__(self) -> None:
        self.numbers = array("q")
        self._data = bytearray()
        # Where each part begins, and where the last one ends. `_data` begins at the first position,
        # so dropping old parts changes no other one.
        self._positions = array("q", (0,))
        self._labels: list[Label] = []
        self._shared: dict[Label, Label] = {}  # Equal labels are one object.
        self._uses: Counter[Label] = Counter()
        self._labels_bytes = 0

    @property
    def size_bytes(self) -> int:
        return len(self._data) + _PART_BYTES * len(self.numbers) + self._labels_bytes

    @property
    def has_labels(self) -> bool:
        return self._labels_bytes > 0

    def append(self, number: int, data: bytes, label: Label) -> None:
        self._data += data
        self.numbers.append(number)
        self._positions.append(self._positions[-1] + len(data))
        self._add_labels(label, 1)

    def _add_labels(self, label: Label, count: int) -> None:
        if label not in self._shared:
            self._labels_bytes += label.size_bytes
        self._labels += [self._shared.setdefault(label, label)] * count
        self._uses[label] += count

    def trim(self) -> None:
        """Forget the oldest parts that exceed the limits."""
        too_long = bisect_left(self._positions, self._positions[-1] - OUTPUT_TEXT_BYTES_MAX)
        self._drop(max(too_long, len(self.numbers) - OUTPUT_TEXT_PARTS_MAX))
        while self._labels_bytes > _LABELS_BYTES_MAX:
            self._drop(len(self.numbers) // 16 + 1)

    def drop_before(self, number: int) -> None:
        self._drop(bisect_left(self.numbers, number))

    def _drop(self, count: int) -> None:
        if not count:
            return
        for label, uses in Counter(self._labels[:count]).items():
            self._uses[label] -= uses
            if not self._uses[label]:
                del self._uses[label], self._shared[label]
                self._labels_bytes -= label.size_bytes
        del self._data[: self._positions[count] - self._positions[0]]
        del self.numbers[:count], self._positions[:count], self._labels[:count]

    def between(self, after: int, until: int) -> range:
        """Return the parts with the numbers from `after` + 1 to `until`."""
        return range(bisect_right(self.numbers, after), bisect_right(self.numbers, until))

    def data(self, parts: range) -> bytes:
        """Return the joined bytes of these parts."""
        start = self._positions[0]
        return bytes(
            self._data[self._positions[parts.start] - start : self._positions[parts.stop] - start]
        )

    def runs(self, parts: range) -> Iterator[tuple[Label, range]]:
        """Yield the runs of consecutive parts with the same label."""
        start = parts.start
        for label, same in groupby(self._labels[parts.start : parts.stop]):
            run = range(start, start + len(list(same)))
            yield label, run
            start = run.stop

    def end(self, size_bytes: int) -> bytes:
        return bytes(self._data[-size_bytes:])

    def newest(self, count: int) -> range:
        return range(max(len(self.numbers) - count, 0), len(self.numbers))

    def stored(self) -> StoredParts:
        """Return the parts in their stored form."""
        indexes: dict[Label, int] = {}
        runs: list[tuple[int, int]] = []
        if self.has_labels:
            indexes = {label: index for index, label in enumerate(self._shared)}
            runs = [(indexes[label], len(list(same))) for label, same in groupby(self._labels)]
        return StoredParts(
            data=bytes(self._data),
            steps=list(map(sub, self.numbers, (0, *self.numbers))),
            lengths=list(map(sub, self._positions[1:], self._positions)),
            labels=list(indexes),
            runs=runs,
        )

    def load(self, stored: StoredParts) -> None:
        """Fill an empty object with the result of `stored`."""
        self._data += stored.data
        self.numbers.extend(accumulate(stored.steps))
        self._positions.extend(accumulate(stored.lengths))
        labels = [Label(*each) for each in stored.labels] or [NO_LABEL]
        for index, count in stored.runs or [(0, len(stored.steps))]:
            self._add_labels(labels[index], count)
