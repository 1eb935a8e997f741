"""Decides whether a framework's call with an unknown key may take the record at its position.

A *position* is a scope, a space, and the number of a call in that scope. A *series* names the calls
that look alike apart from their texts, such as one summary for each page. The *wording* of a
call is its text without times, ids and other words with a digit. No IO.

A prompt can differ because it has the time, or because it is about another item. So the position
counts only if nothing suggests another item, or if the task has relied on the record.
"""

import re
from collections import defaultdict
from collections.abc import Callable
from itertools import count, takewhile
from typing import Final

from mq9.client.replay.journal import ANSWER, STEP, Journal, Record

SERIES_CHARS: Final = 6  # The field `work` has so many for the series, and then for the wording.
_WORD: Final = re.compile(r"[\w-]+")


def wording_of(text: str) -> str:
    """Return the words of a text that have only letters."""
    return " ".join(filter(str.isalpha, _WORD.findall(text)))


class Positions:
    """The keyed steps of earlier runs, claimed or not. Any thread can read them."""

    def __init__(self, journal: Journal, number_for: Callable[[str], int]) -> None:
        self._number_for = number_for
        self._by_place: defaultdict[int, list[Record]] = defaultdict(list)
        self._by_key: dict[tuple[str, str], Record] = {}
        self.last_question = 0  # Its id.
        self._last_by_name: dict[str, int] = {}  # The id of the latest finished step.
        self._by_scope: dict[str, list[Record]] = {}
        for record in list(journal.records.values()):
            if not (record.is_saved or record.is_superseded):
                self._add(record)

    def _add(self, record: Record) -> None:
        began = record.began
        if began.kind == ANSWER:
            self.last_question = began.id
        if began.kind != STEP:
            return
        if record.has_succeeded:
            self._last_by_name[began.name] = began.id
        if began.optional and began.place:
            self._by_place[began.place].append(record)
            if record.has_succeeded:
                self._by_key[began.name, began.key] = record

    def with_key(self, name: str, key: str) -> Record | None:
        """Return the successful step that has a position, and this stored name and key."""
        return self._by_key.get((name, key))

    def free_place(self, position: str) -> int:
        """Return the place for a new call. With that of a record, the replay would hold it."""
        places = (self._place(position, number) for number in count())
        return next(each for each in places if each not in self._by_place)

    def latest_at(self, position: str) -> Record | None:
        """Return the latest record at a position, preferably one with an outcome."""
        places = (self._place(position, number) for number in count())
        used = takewhile(self._by_place.__contains__, places)
        records = [each for place in used for each in self._by_place[place]]
        return max(records, key=lambda each: (bool(each.ended), each.began.id), default=None)

    def _place(self, position: str, earlier_calls: int) -> int:
        return self._number_for(f"{position}/{earlier_calls}" if earlier_calls else position)

    def is_reliable(self, record: Record, position: str, work: str) -> bool:
        """Whether the finished record at a position belongs to a call whose key has changed."""
        if record.began.id < self.last_question:
            return True  # A person may have approved its text.
        others = [each for each in self._in_scope(position) if each is not record]
        if any(_overlap(record, each) for each in others):
            return False
        has_acted = any(
            name != record.began.name and last > record.began.id
            for name, last in self._last_by_name.items()
        )
        has_look_alikes = any(each.began.work.startswith(work[:SERIES_CHARS]) for each in others)
        # A loop over pending items begins with another item after it has acted on the first ones.
        return not has_look_alikes or (has_acted and record.began.work == work)

    def _in_scope(self, position: str) -> list[Record]:
        scope = position.rpartition(" ")[0]
        if scope not in self._by_scope:
            records = (self.latest_at(f"{scope} {number}") for number in count())
            self._by_scope[scope] = list(filter(None, takewhile(bool, records)))
        return self._by_scope[scope]


def _overlap(one: Record, other: Record) -> bool:
    """Whether the later call began before the earlier one had ended."""
    first, second = sorted((one, other), key=lambda each: each.began.id)
    return first.ended is None or second.began.id < first.ended.at
