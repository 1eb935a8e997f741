"""Selects the mailboxes whose rows a report reads in its next round, so that idle ones cost nothing.

A round reads the mailboxes that have changed, and those that the report wants to see again. It reads all of them when the
served slots have changed, and when that is cheaper than a search for each one.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from functools import lru_cache
from operator import itemgetter
from typing import Final

from broker_node.storage.interface import Batch, Row, Store, Table
from broker_node.storage.layout import mailbox_range, slot_range

MAILBOXES_MAX: Final = 10_000  # of one round. Sorting more of them would delay the clients
SEEK_ROWS: Final = 5  # one lookup in the store takes as long as reading this many rows
_CHUNK: Final = 250
_mailbox_of: Final = itemgetter(slice(8))
# members of enums are slow
_STATE, _GROUP, _TASK_ORDER, _MAILBOX = Table.STATE, Table.GROUP, Table.TASK_ORDER, Table.MAILBOX

KeyRange = tuple[bytes, bytes]  # start and stop


class ChangedRows:
    """What the commits of a broker have changed, also in slots that it only follows. A mailbox is named by its STATE key."""

    def __init__(self) -> None:
        self.has_commit = False
        self.mailboxes: set[bytes] = set()  # whose messages, groups or tasks have changed
        self.definitions: set[bytes] = set()  # MAILBOX keys
        self.is_complete = True  # False: there were too many, and everything may have changed

    def add(self, batch: Batch) -> None:
        """The store has this batch. This is on the path of every commit."""
        self.has_commit = True
        tables = batch.tables
        if _STATE in tables:
            self.mailboxes.update(tables[_STATE])
        if _GROUP in tables:
            self.mailboxes.update(map(_mailbox_of, tables[_GROUP]))
        if _TASK_ORDER in tables:
            self.mailboxes.update(map(_mailbox_of, tables[_TASK_ORDER]))
        if _MAILBOX in tables:
            self.definitions.update(tables[_MAILBOX])

    def limit(self) -> None:
        """Call it often, because the sets grow with each commit."""
        if max(len(self.mailboxes), len(self.definitions)) > MAILBOXES_MAX:
            self.clear()
            self.has_commit, self.is_complete = True, False

    def clear(self) -> None:
        """The reports have taken notice."""
        self.mailboxes.clear()
        self.definitions.clear()
        self.has_commit, self.is_complete = False, True


class Watchlist:
    """The mailboxes of one report. A round calls `begin`, and then `read` for each table."""

    def __init__(self, store: Store) -> None:
        # the STATE keys of this round, in order; None: all mailboxes
        self.selected: list[bytes] | None = None
        self._store = store
        self._next: set[bytes] = set()
        self._needs_all = True
        self._slots: Collection[int] = ()  # of this round
        self._rows_of_all = 0  # that the latest round with all mailboxes has read
        self._passed = b""  # the position of `add_in_turn`

    def add(self, mailboxes: Iterable[bytes]) -> None:
        """Let the next round read the mailboxes with these STATE keys."""
        self._next.update(mailboxes)
        if len(self._next) > MAILBOXES_MAX:
            self.add_all()

    def add_changed(self, changed: ChangedRows) -> None:
        """Let the next round read the mailboxes that have changed."""
        if changed.is_complete:
            self.add(changed.mailboxes)
        else:
            self.add_all()

    def add_all(self) -> None:
        """Let the next round read all mailboxes."""
        self._needs_all = True
        self._next.clear()

    def add_in_turn(self, count: int) -> None:
        """Add so many mailboxes, after those of the previous call. Raises a StorageError."""
        keys: list[bytes] = []
        for start, stop in _ranges(tuple(self._slots)):
            if self._passed < stop and len(keys) < count:
                keys += self._store.keys(
                    Table.STATE, max(start, self._passed), stop, count - len(keys)
                )
        self._passed = keys[-1] + b"\0" if len(keys) == count else b""
        self.add(map(_mailbox_of, keys))

    def begin(self, served: Collection[int]) -> None:
        """Select the mailboxes of a round, in these slots."""
        slots = frozenset(served)
        keys = [key for key in self._next if int.from_bytes(key[:2]) in slots]
        if self._needs_all or slots != self._slots or 2 * len(keys) > self._rows_of_all:
            self.selected, self._rows_of_all = None, 0
        else:
            self.selected = sorted(keys)
        self._next, self._needs_all, self._slots = set(), False, slots

    def read(self, table: Table, visit: Callable[[Row], Iterable[int]]) -> Iterator[int]:
        """Visit the rows of the selected mailboxes. Yields how many rows each step has read, as `visit` does."""
        for start, stop in self._selected_ranges():
            position = start
            while position != stop:
                rows = self._store.scan(table, position, stop, _CHUNK)
                self._rows_of_all += len(rows) if self.selected is None else 0
                yield SEEK_ROWS + len(rows)
                for row in rows:
                    yield from visit(row)
                position = rows[-1][0] + b"\0" if len(rows) == _CHUNK else stop

    def _selected_ranges(self) -> Iterable[KeyRange]:
        if self.selected is None:
            return _ranges(tuple(self._slots))
        return (mailbox_range(int.from_bytes(key)) for key in self.selected)


@lru_cache(maxsize=8)  # each round needs them, and the slots of a broker rarely change
def _ranges(slots: tuple[int, ...]) -> list[KeyRange]:
    """The rows of all slots. Neighbouring slots share a range, which saves lookups."""
    ranges: list[KeyRange] = []
    for start, stop in map(slot_range, sorted(slots)):
        first = ranges.pop()[0] if ranges and ranges[-1][1] == start else start
        ranges.append((first, stop))
    return ranges
