"""The order in which waiting requests get messages.

Requests of one *kind* can get the same messages. So if the first one finds nothing, an event skips
the others in one step, however many idle workers they belong to.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Hashable, Iterable, Iterator
from heapq import heapify, heappop, heappush
from itertools import count
from typing import Final

Kind = tuple[Hashable, ...]  # Its first field is the name of the request's group.
_EARLY: Final = -(1 << 62)  # Added to a position, it puts it before all ordinary ones.


class Line[T: Hashable]:
    """Gives each request a position, which it keeps while it steps out of the line."""

    def __init__(self, kind_of: Callable[[T], Kind]) -> None:
        self._kind_of = kind_of  # Its result must not change while a request has a position.
        self._numbers = count()
        self._positions: dict[T, int] = {}
        self._present: dict[int, T] = {}  # By position.
        # The positions of `_present`, ascending, by group and kind.
        self._groups: dict[Hashable, dict[Kind, list[int]]] = {}

    def append(self, request: T) -> None:
        """Give the last position to a request that has none."""
        self._positions[request] = next(self._numbers)
        self.step_in(request)

    def admit_early(self, request: T) -> None:
        """Like `append`, but the request waits only for others that were admitted in this way."""
        self._positions[request] = _EARLY + next(self._numbers)
        self.step_in(request)

    def remove(self, request: T) -> None:
        if self._positions[request] in self._present:
            self.step_out(request)
        del self._positions[request]

    def move_to_back(self, request: T) -> None:
        """Move a request behind all others."""
        self.remove(request)
        self.append(request)

    def step_in(self, request: T) -> None:
        position, kind = self._positions[request], self._kind_of(request)
        self._present[position] = request
        insort(self._groups.setdefault(kind[0], {}).setdefault(kind, []), position)

    def step_out(self, request: T) -> None:
        position, kind = self._positions[request], self._kind_of(request)
        by_kind = self._groups[kind[0]]
        positions = by_kind[kind]
        del self._present[position], positions[bisect_left(positions, position)]
        if not positions:
            del by_kind[kind]
        if not by_kind:
            del self._groups[kind[0]]

    def count_alike(self, request: T) -> int:
        """Count the other requests of the same kind in the line."""
        is_present = self._positions.get(request) in self._present
        kind = self._kind_of(request)
        return len(self._groups.get(kind[0], {}).get(kind, ())) - is_present

    def walk(
        self, is_skipped: Callable[[T], bool], groups: Iterable[str] | None = None
    ) -> Iterator[T]:
        """Yield the requests of these groups, or all, in the order of their positions.

        Once a request `is_skipped`, so is the rest of its kind. The line may change meanwhile.
        Requests that get the last position during the walk are left out.
        """
        end = next(self._numbers)
        names: Iterable[Hashable] = self._groups if groups is None else groups
        heads = [
            (positions[0], positions)
            for name in names
            for positions in self._groups.get(name, {}).values()
        ]
        heapify(heads)
        while heads:
            position, positions = heappop(heads)
            if (request := self._present.get(position)) is not None:
                if is_skipped(request):
                    continue
                yield request
            index = bisect_right(positions, position)
            if index < len(positions) and positions[index] < end:
                heappush(heads, (positions[index], positions))
