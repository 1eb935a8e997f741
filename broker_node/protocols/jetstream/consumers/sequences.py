"""A set of sequences that needs about one bit for each, if they are close together.

A sequence is the bit `seq & _MASK` of the block with the number `seq >> _SHIFT`. Each block is one
integer, so an operation on a range or on another set handles 1,024 sequences at a time.
`bits & -bits` is the lowest bit that is set, and `bits & (bits - 1)` clears that bit.
"""

from collections.abc import Iterable, Iterator
from heapq import heapify, heappop, heappush
from typing import Final

_SHIFT: Final = 10
_MASK: Final = (1 << _SHIFT) - 1


class Sequences:
    """A set of positive integers that finds its lowest one quickly.

    No block is empty, and `count` is the number of set bits in all blocks. `_order` is a heap with
    the numbers of all blocks. It can also have those of removed blocks, which `first` skips.
    """

    __slots__ = ("_blocks", "_order", "count")

    def __init__(self) -> None:
        self.count = 0
        self._blocks: dict[int, int] = {}  # The bits, by the number of their block.
        self._order: list[int] = []

    def __contains__(self, seq: int) -> bool:
        bits = self._blocks.get(seq >> _SHIFT, 0)
        return bool((bits >> (seq & _MASK)) & 1)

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
            end = min(first | _MASK, last)  # At most the end of this block.
            ones = (1 << (end - first + 1)) - 1
            self._add_bits(first >> _SHIFT, ones << (first & _MASK))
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
        is_mostly_stale = len(self._order) > 2 * len(self._blocks) + 16
        if is_mostly_stale:
            self._order = list(self._blocks)
            heapify(self._order)

    def discard(self, seq: int) -> None:
        number = seq >> _SHIFT
        bit = 1 << (seq & _MASK)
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
        """Return up to `limit` of the lowest sequences in order, but only from the first block."""
        first = self.first()
        bits = self._blocks.get(first >> _SHIFT, 0) >> (first & _MASK)
        gaps = ~bits & ((1 << limit) - 1)
        if not gaps:
            return list(range(first, first + limit))
        digits = reversed(f"{bits:b}")  # The lowest bit comes first.
        return [seq for seq, digit in enumerate(digits, first) if digit == "1"][:limit]

    def discard_until(self, last: int) -> None:
        """Remove all sequences up to `last`."""
        order = self._order
        number = last >> _SHIFT
        while order and order[0] < number:
            self.count -= self._blocks.pop(heappop(order), 0).bit_count()
        bits = self._blocks.pop(number, 0)
        cleared = (last & _MASK) + 1  # So many low bits of this block are removed.
        if rest := (bits >> cleared) << cleared:
            self._blocks[number] = rest
        self.count -= (bits ^ rest).bit_count()

    def take(self, limit: int) -> list[int]:
        """Remove the lowest sequences, and return them."""
        taken: list[int] = []
        while self.count and len(taken) < limit:
            taken.append(self.first())
            self.discard(taken[-1])
        return taken
