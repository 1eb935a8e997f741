"""The newest commits, which are in the journal, but not in LMDB yet. Reads combine both."""

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from broker_node.storage.interface import Batch, Changes, Row, Table

# If more than one key in so many is new, sorting all keys is faster than inserting the new ones.
_SORT_SHARE: Final = 32


class RecentChanges(Batch):
    """A batch with the changes of these commits, which can also be read in key order."""

    __slots__ = ("_keys",)

    def __init__(self) -> None:
        super().__init__()
        # The changed keys of each table, in order. Sorting them for each read would take long.
        self._keys: dict[Table, list[bytes]] = {}

    def merge(
        self, table: Table, stored: Iterator[Row], start: bytes, stop: bytes
    ) -> Iterator[Row]:
        """Return the rows from LMDB, merged with the changes to keys in start <= key < stop.

        `stored` is in key order, and so is the result.
        """
        if table not in self.tables:
            return stored
        keys, places = self._keys_between(table, start, stop)
        if not places:
            return stored
        return _merge(stored, self.tables[table], map(keys.__getitem__, places))

    def last(self, table: Table, stored: Iterator[Row], start: bytes, stop: bytes) -> Row | None:
        """Return the row with the greatest key, among `stored` and the changes in the range.

        `stored` is in descending order. It can go below `start`, so the caller checks the result.
        """
        changes = self.tables.get(table, {})
        last_unchanged = next((row for row in stored if row[0] not in changes), None)
        keys, places = self._keys_between(table, start, stop)
        for place in reversed(places):
            value = changes[keys[place]]
            if value is not None:
                last_changed = keys[place], value
                return last_changed if last_unchanged is None else max(last_unchanged, last_changed)
        return last_unchanged

    def _keys_between(self, table: Table, start: bytes, stop: bytes) -> tuple[list[bytes], range]:
        """Return the sorted changed keys of a table, and the indexes of those in the range."""
        changes = self.tables.get(table, {})
        keys = self._keys.setdefault(table, [])
        # A deletion is a value too, so no key ever leaves `changes`. The keys that are not sorted
        # yet are therefore the last ones of the dictionary.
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
    """Merge two sorted sequences. A changed key replaces or deletes the stored row."""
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
