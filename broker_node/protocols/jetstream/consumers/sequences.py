"""A set of sequences that needs about one bit for each, if they are close together."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import heapify, heappop, heappush
from typing import Final

_SHIFT: Final = 10
_MASK: Final = (1 << _SHIFT) - 1


class Sequences:
    """Sequences in blocks of 1,024. Each block is a number with one bit for each sequence."""

    __slots__ = ("_blocks", "_order", "count")

    def __init__(self) -> None:
        self.count = 0
        self._blocks: dict[int, int] = {}  # none is empty
        # a heap with the numbers of all blocks, and of some that are gone
        self._order: list[int] = []

    def __contains__(self, seq: int) -> bool:
        return bool(self._blocks.get(seq >> _SHIFT, 0) >> (seq & _MASK) & 1)

    def __iter__(self) -> Iterator[int]:
        """Yield the sequences, in any order."""
        for number, bits in self._blocks.items():
            rest = bits
            while rest:
                yield (number << _SHIFT) + (rest & -rest).bit_length() - 1
                rest &= rest - 1

    @property
    def blocks(self) -> int:
        """A measure of the memory: each block takes up to 250 bytes."""
        return len(self._blocks)

    def add(self, seq: int) -> None:
        self._add_bits(seq >> _SHIFT, 1 << (seq & _MASK))

    def add_all(self, seqs: Iterable[int]) -> None:
        for seq in seqs:
            self._add_bits(seq >> _SHIFT, 1 << (seq & _MASK))

    def add_range(self, first: int, last: int) -> None:
        """Add `first`, `last` and all between them."""
        while first <= last:
            end = min(first | _MASK, last)
            self._add_bits(first >> _SHIFT, ((1 << (end - first + 1)) - 1) << (first & _MASK))
            first = end + 1

    def update(self, other: Sequences, after: int = 0) -> None:
        """Add the sequences of another set that are greater than `after`."""
        for number, bits in other._blocks.items():
            skipped = max(after + 1 - (number << _SHIFT), 0)
            if rest := bits >> skipped:
                self._add_bits(number, rest << skipped)

    def subtract(self, other: Sequences) -> None:
        for number in self._blocks.keys() & other._blocks.keys():
            bits = self._blocks.pop(number)
            if rest := bits & ~other._blocks[number]:
                self._blocks[number] = rest
            self.count -= (bits ^ rest).bit_count()

    def _add_bits(self, number: int, bits: int) -> None:
        old = self._blocks.get(number, 0)
        self._blocks[number] = old | bits
        self.count += (bits & ~old).bit_count()
        if old:
            return
        heappush(self._order, number)
        if len(self._order) > 2 * len(self._blocks) + 16:
            self._order = list(self._blocks)
            heapify(self._order)

    def discard(self, seq: int) -> None:
        number, bit = seq >> _SHIFT, 1 << (seq & _MASK)
        bits = self._blocks.get(number, 0)
        if bits & bit:
            self.count -= 1
            if bits == bit:
                del self._blocks[number]
            else:
                self._blocks[number] = bits ^ bit

    def first(self) -> int:
        """The lowest sequence; 0 if there is none."""
        order = self._order
        while order:
            bits = self._blocks.get(order[0])
            if bits:
                return (order[0] << _SHIFT) + (bits & -bits).bit_length() - 1
            heappop(order)
        return 0

    def lowest(self, limit: int) -> list[int]:
        """Some of the lowest sequences: those of the first block."""
        first = self.first()
        bits = self._blocks.get(first >> _SHIFT, 0) >> (first & _MASK)
        if not ~bits & ((1 << limit) - 1):
            return list(range(first, first + limit))
        return [seq for seq, bit in enumerate(reversed(f"{bits:b}"), first) if bit == "1"][:limit]

    def discard_until(self, last: int) -> None:
        """Remove all sequences up to `last`."""
        order = self._order
        while order and order[0] < last >> _SHIFT:
            self.count -= self._blocks.pop(heappop(order), 0).bit_count()
        number, shift = last >> _SHIFT, (last & _MASK) + 1
        bits = self._blocks.pop(number, 0)
        if rest := bits >> shift << shift:
            self._blocks[number] = rest
        self.count -= (bits ^ rest).bit_count()

    def take(self, limit: int) -> list[int]:
        """Remove the lowest sequences, and return them."""
        taken: list[int] = []
        while self.count and len(taken) < limit:
            taken.append(self.first())
            self.discard(taken[-1])
        return taken
