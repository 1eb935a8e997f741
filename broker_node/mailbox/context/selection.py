"""Chooses the passages that fill the budget of a context: first the latest, then the best.

It works on a ranking, and knows neither the store nor any text. A chosen passage excludes all
others with the same text and role from the best ones.
"""

from collections.abc import Iterator
from itertools import groupby
from typing import TYPE_CHECKING, Final

from broker_node.mailbox.context.excerpts import CUT_BYTES, GAP_BYTES
from broker_node.registry.passage import Passage

if TYPE_CHECKING:
    from broker_node.registry.passage_index import PassageRanking

# Of the space, for the latest messages: "Change it to the evening one" has no words to search for.
_LATEST_SHARE: Final = 0.15
_ROWS_PER_CHOICE: Final = 5  # one choice takes about as long as reading so many rows


class Selection:
    """The passages of one context. Their excerpts never take more than the given space."""

    def __init__(self, ranking: PassageRanking, budget: int) -> None:
        self._ranking = ranking
        self._budget = budget
        self._left = budget
        self._chosen: dict[int, Passage] = {}  # by position
        self._quoted_ids: set[int] = set()

    def fill(self) -> Iterator[int]:
        """Choose the passages, as steps of a scan."""
        yield from self._take_latest()
        yield from self._take_best()

    def by_message(self) -> list[list[Passage]]:
        """Return the chosen passages of each message, in the order of the session."""
        passages = [self._chosen[position] for position in sorted(self._chosen)]
        return [list(group) for _, group in groupby(passages, lambda each: each.msg_id)]

    def _take_latest(self) -> Iterator[int]:
        """Take messages from the end of the session, until they have their share of the space.

        The last exchange may exceed the share, because "Book the last one" needs all of it. The
        agent's last answer can take all the space, and the last other message half of it. One that
        is even longer gives only its ending.
        """
        roles_seen: set[bool] = set()
        before = len(self._ranking)
        while (position := self._ranking.latest(before)) is not None:
            passage = self._ranking[position]
            positions = self._ranking.positions_of(passage.msg_id)
            size = passage.overhead_bytes + self._ranking.text_bytes(positions)
            is_last_exchange = passage.is_by_agent not in roles_seen
            if not is_last_exchange:
                allowance = int(self._budget * _LATEST_SHARE) - (self._budget - self._left)
            elif passage.is_by_agent:
                allowance = self._left
            else:
                allowance = self._left // 2

            if size <= allowance:
                self._take(positions, size)
            elif is_last_exchange:
                self._take_ending(positions, allowance // 2)
            else:
                return
            roles_seen.add(passage.is_by_agent)
            before = positions.start
            yield _ROWS_PER_CHOICE

    def _take_ending(self, positions: range, allowance: int) -> None:
        """Take the last passages of a message. The very last one may exceed the allowance."""
        left_min = 0
        left_after_allowance = self._left - allowance
        for position in reversed(positions):
            size = self._size_of(position)
            if self._left - size < left_min:
                return
            self._take(range(position, position + 1), size)
            left_min = left_after_allowance

    def _take_best(self) -> Iterator[int]:
        while (position := self._ranking.best()) is not None:
            size = self._size_of(position)
            if size <= self._left:
                self._take(range(position, position + 1), size)
            else:
                # Others that are too large go at once, or this loop would visit the whole session.
                self._ranking.exclude_duplicates(position)
                self._ranking.exclude_larger(self._left - CUT_BYTES)
            yield _ROWS_PER_CHOICE

    def _size_of(self, position: int) -> int:
        """Return the most bytes that one more passage can add to the context."""
        passage = self._ranking[position]
        positions = self._ranking.positions_of(passage.msg_id)
        if passage.msg_id not in self._quoted_ids:
            cut_bytes = CUT_BYTES if len(positions) > 1 else 0
            return passage.text_bytes + passage.overhead_bytes + cut_bytes
        neighbours = (each for each in (position - 1, position + 1) if each in positions)
        is_adjacent = any(each in self._chosen for each in neighbours)
        return passage.text_bytes + (0 if is_adjacent else GAP_BYTES)

    def _take(self, positions: range, size: int) -> None:
        self._left -= size
        for position in positions:
            self._chosen[position] = passage = self._ranking[position]
            self._quoted_ids.add(passage.msg_id)
            self._ranking.exclude_duplicates(position)
