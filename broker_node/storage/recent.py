"""The newest commits, which are in the journal, but not in LMDB yet. Reads combine both."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from broker_node.storage.interface import Batch, Changes, Row, Table

# if more than one of so many keys is new, sorting all of them is faster than inserting each one
_SORT_SHARE: Final = 32


class RecentChanges(Batch):
    """The changes of these commits."""

    __slots__ = ("_keys",)

    def __init__(self) -> None:
        super().__init__()
        # in order; sorting them for each read would take long
        self._keys: dict[Table, list[bytes]] = {}

    def merge(
        self, table: Table, stored: Iterator[Row], start: bytes, stop: bytes
    ) -> Iterator[Row]:
        """The rows from LMDB with the changes to keys in start <= key < stop. `stored` is in key order, and so is the result."""
        if table not in self.tables:
            return stored
        keys, places = self._keys_between(table, start, stop)
        return (
            _merge(stored, self.tables[table], map(keys.__getitem__, places)) if places else stored
        )

    def last(self, table: Table, stored: Iterator[Row], start: bytes, stop: bytes) -> Row | None:
        """The row with the greatest key. `stored` begins with the greatest one."""
        changes = self.tables.get(table, {})
        row = next((row for row in stored if row[0] not in changes), None)
        keys, places = self._keys_between(table, start, stop)
        new = next(
            (
                (keys[place], value)
                for place in reversed(places)
                if (value := changes[keys[place]]) is not None
            ),
            None,
        )
        return max((each for each in (row, new) if each is not None), default=None)

    def _keys_between(self, table: Table, start: bytes, stop: bytes) -> tuple[list[bytes], range]:
        """All changed keys of the table in order, and the places of those in start <= key < stop."""
        changes = self.tables.get(table, {})
        keys = self._keys.setdefault(table, [])
        # no key is ever removed, so the new ones are the last of the dictionary
        if count := len(changes) - len(keys):
            new = islice(reversed(changes), count)
            if count * _SORT_SHARE > len(keys):
                keys.extend(new)
                keys.sort()
            else:
                for key in new:
                    insort(keys, key)
        first = bisect_left(keys, start)
        return keys, range(first, bisect_left(keys, stop, first))


def _merge(stored: Iterator[Row], changes: Changes, keys: Iterable[bytes]) -> Iterator[Row]:
    row = next(stored, None)
    for key in keys:
        while row is not None and row[0] < key:
            yield row
            row = next(stored, None)
        if row is not None and row[0] == key:
            row = next(stored, None)
        value = changes[key]
        if value is not None:
            yield key, value
    while row is not None:
        yield row
        row = next(stored, None)
