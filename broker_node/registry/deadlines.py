"""A queue of deadlines, in which no call does work in proportion to its size.

Thousands of deadlines can be due together, after a restart or when a client with many agents has
gone. A search waits until all have had their effect. A command for one agent applies only the
deadlines of that agent, so nobody sees one that has expired.
"""

import heapq
from collections.abc import Callable, Iterator
from itertools import count
from typing import Final, Protocol

from broker_node.registry.pulses import HELD_MS

DEADLINES_MIN: Final = 1024  # a smaller queue keeps the entries of removed items
_SORTED_OUT_PER_REMOVAL: Final = 8  # old entries; more than one, so that the queue shrinks


class Removable(Protocol):
    """An agent or a lease."""

    @property
    def gone(self) -> bool: ...

    def __hash__(self) -> int: ...


class Deadlines[Item: Removable]:
    """A queue of agents or leases, sorted by deadline.

    An item has one entry. If its deadline moves to a later time, the entry stays and is corrected
    when it becomes due. So an agent that reports every ten seconds for a day needs one entry
    instead of nine thousand, and one in a held lease needs none.
    """

    def __init__(self, deadline_ms: Callable[[Item], int]) -> None:
        self._deadline_ms: Callable[[Item], int] = deadline_ms
        self._heap: list[tuple[int, int, Item]] = []
        self._old_heap: list[tuple[int, int, Item]] = []  # see `drop_gone`
        self._queued: dict[Item, int] = {}  # the valid entry of each item
        self._sequence = count()

    def __len__(self) -> int:
        """Return the number of entries, including the outdated ones."""
        return len(self._heap) + len(self._old_heap)

    def update(self, item: Item) -> None:
        """Read the deadline of the item again."""
        deadline_ms = self._deadline_ms(item)
        if deadline_ms < self._queued.get(item, HELD_MS):
            self._queued[item] = deadline_ms
            heapq.heappush(self._heap, (deadline_ms, next(self._sequence), item))

    def has_due(self, now_ms: int) -> bool:
        """Return whether `pop_due` has an entry to examine."""
        heap = self._earliest_heap() if self._old_heap else self._heap
        return bool(heap) and heap[0][0] <= now_ms

    def pop_due(self, now_ms: int, limit: int) -> Iterator[Item]:
        """Examine up to `limit` entries. Remove and yield the items whose deadline has passed."""
        while limit and self.has_due(now_ms):
            limit -= 1
            queued_ms, _, item = heapq.heappop(self._earliest_heap())
            if not self._is_valid(queued_ms, item):
                continue
            del self._queued[item]
            if self._deadline_ms(item) <= now_ms:
                yield item
            else:
                self.update(item)

    def drop_gone(self, item_count: int) -> None:
        """Drop the entries of removed items when they are the majority. Call it for each removal.

        `item_count` is the number of current items. The entries become an old heap, from which
        each call takes a few, and returns the valid ones.
        """
        if not self._old_heap and len(self._heap) > 2 * item_count + DEADLINES_MIN:
            self._heap, self._old_heap = [], self._heap
        for _ in range(min(len(self._old_heap), _SORTED_OUT_PER_REMOVAL)):
            entry = self._old_heap.pop()  # Without its last entry, a heap is still one.
            if self._is_valid(entry[0], entry[2]):
                heapq.heappush(self._heap, entry)

    def _earliest_heap(self) -> list[tuple[int, int, Item]]:
        if self._old_heap and (not self._heap or self._old_heap[0] < self._heap[0]):
            return self._old_heap
        return self._heap

    def _is_valid(self, queued_ms: int, item: Item) -> bool:
        """Return whether an entry counts. Forget its item if that is gone."""
        if self._queued.get(item) != queued_ms:
            return False
        if item.gone:
            del self._queued[item]
        return not item.gone
