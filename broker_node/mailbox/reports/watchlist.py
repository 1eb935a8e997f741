"""Selects the mailboxes that a report reads in its next round, so that idle ones cost nothing.

A round reads the mailboxes that have changed, and those that the report wants to see again. It
reads all of them when the served slots have changed, and when that is cheaper than a lookup for
each one. A mailbox is named by its STATE key, with which the keys of its other rows begin.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from functools import lru_cache
from operator import itemgetter
from typing import Final

from broker_node.storage.interface import Batch, Row, Store, Table
from broker_node.storage.layout import mailbox_range, slot_range
from mq9.common.config.bounds import internal_bound

MAILBOXES_MAX: Final = 10_000  # Sorting more mailboxes for one round would delay the clients.
SEEK_ROWS: Final = 5  # One lookup in the store takes as long as reading this many rows.
_CHUNK: Final = internal_bound("mailbox.watchlist.chunk", 250)
_mailbox_of: Final = itemgetter(slice(8))
# Each commit tests these tables, and a global is faster to look up than a member of an enum.
_STATE, _GROUP, _TASK_ORDER, _MAILBOX = Table.STATE, Table.GROUP, Table.TASK_ORDER, Table.MAILBOX

KeyRange = tuple[bytes, bytes]  # The start and the stop of a scan.


class ChangedRows:
    """The mailboxes that the commits of a broker have changed, also in slots that it follows."""

    def __init__(self) -> None:
        self.has_commit = False
        self.mailboxes: set[bytes] = set()  # Their messages, groups or tasks have changed.
        self.definitions: set[bytes] = set()  # The keys of changed MAILBOX rows.
        self.is_complete = True  # If False, there were too many, and anything may have changed.

    def add(self, batch: Batch) -> None:
        """Note the rows of a committed batch. This is on the path of every commit."""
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
        """Drop the sets if they are too large. Call this often, as each commit adds to them."""
        if max(len(self.mailboxes), len(self.definitions)) > MAILBOXES_MAX:
            self.clear()
            self.has_commit, self.is_complete = True, False

    def clear(self) -> None:
        """Forget the changes, once the reports have taken notice of them."""
        self.mailboxes.clear()
        self.definitions.clear()
        self.has_commit, self.is_complete = False, True


class Watchlist:
    """The mailboxes of one report. A round calls `begin`, and then `read` for each table."""

    def __init__(self, store: Store) -> None:
        # The STATE keys of this round, in order. None selects all mailboxes.
        self.selected: list[bytes] | None = None
        self._store = store
        self._next: set[bytes] = set()
        self._needs_all = True
        self._slots: Collection[int] = ()  # The slots of this round.
        self._rows_of_all = 0  # How many rows the latest round with all mailboxes has read.
        self._passed = b""  # The key at which `add_round_robin` continues.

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

    def add_round_robin(self, count: int) -> None:
        """Add the next `count` mailboxes after those of the last call. Raises StorageError."""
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
        is_scan_cheaper = 2 * len(keys) > self._rows_of_all
        if self._needs_all or slots != self._slots or is_scan_cheaper:
            self.selected, self._rows_of_all = None, 0
        else:
            self.selected = sorted(keys)
        self._next, self._needs_all, self._slots = set(), False, slots

    def read(self, table: Table, visit: Callable[[Row], Iterable[int]]) -> Iterator[int]:
        """Visit the rows of the selected mailboxes. Yield the work in rows, as `visit` does."""
        for start, stop in self._selected_ranges():
            position = start
            while position != stop:
                rows = self._store.scan(table, position, stop, _CHUNK)
                if self.selected is None:
                    self._rows_of_all += len(rows)
                yield SEEK_ROWS + len(rows)
                for row in rows:
                    yield from visit(row)
                position = rows[-1][0] + b"\0" if len(rows) == _CHUNK else stop

    def _selected_ranges(self) -> Iterable[KeyRange]:
        if self.selected is None:
            return _ranges(tuple(self._slots))
        return (mailbox_range(int.from_bytes(key)) for key in self.selected)


@lru_cache(maxsize=8)  # Each round needs the ranges, and the slots of a broker rarely change.
def _ranges(slots: tuple[int, ...]) -> list[KeyRange]:
    """Return the key ranges of these slots. Neighbors share a range, which saves lookups."""
    ranges: list[KeyRange] = []
    for start, stop in map(slot_range, sorted(slots)):
        if ranges and ranges[-1][1] == start:
            ranges[-1] = (ranges[-1][0], stop)
        else:
            ranges.append((start, stop))
    return ranges
