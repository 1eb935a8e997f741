"""A store without a disk, for `--storage memory` and for tests. Its data is lost at exit.

The stores of a broker share one budget. Each row has a payer, a `_Charge`, so that the memory can
be counted by account (mq9/common/base/shares.py).
"""

import threading
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import islice
from typing import Final

from sortedcontainers import SortedDict

from broker_node.storage.format import FORMAT_ROW, KEY_BYTES_MAX
from broker_node.storage.interface import Batch, Row, StoreStat, Table
from broker_node.storage.layout import FORMAT_KEY, ID_POSITIONS, sequence_key, shard_range
from mq9.common.base.shares import Shares
from mq9.errors import error

# The memory of a row in addition to its key and value: the objects, and their places in the table.
_ROW_BYTES: Final = 200
_ID_BYTES: Final = 8  # of a mailbox

# Stands for every table that a store has not written to.
_EMPTY: Final[SortedDict[bytes, bytes]] = SortedDict()


class MemoryBudget:
    """The memory that several stores share. Above the limit, they reject batches that add data."""

    __slots__ = ("lock", "shares")

    def __init__(self, bytes_max: int = 1 << 62) -> None:
        self.shares = Shares(bytes_max)
        self.lock = threading.Lock()  # so that readers see each batch completely or not at all


@dataclass(slots=True, eq=False)
class _Charge:
    """The memory of one mailbox, and the account that pays for it."""

    mailbox: bytes  # its id, as keys contain it
    account: str
    size: int = 0


class MemoryStore:
    """A `Store` in the memory of this process. `sync_s` is always 0, as there is no disk."""

    def __init__(self, budget: MemoryBudget | None = None) -> None:
        """Create an empty store. Without a `budget`, the store has no limit."""
        self.sync_s = 0.0
        self.may_lack_commits = False
        self._budget = budget or MemoryBudget()
        self._used = 0  # the part of the budget that this store uses
        # The payers for the rows of the broker, and of mailboxes without an account, by the two
        # bytes of the slot.
        self._nobody: dict[bytes, _Charge] = defaultdict(lambda: _Charge(b"", ""))
        self._charges: dict[bytes, _Charge] = {}  # by mailbox id, and by MAILBOX key
        # The payers for MAILBOX rows that are not committed yet, by their key.
        self._new_charges: dict[bytes, _Charge] = {}
        self._lock = self._budget.lock
        self._tables: list[SortedDict[bytes, bytes]] = [_EMPTY] * len(Table)
        self._tables[Table.META] = SortedDict({FORMAT_KEY: FORMAT_ROW})

    def get(self, table: Table, key: bytes) -> bytes | None:
        with self._lock:
            value: bytes | None = self._tables[table].get(key)
            return value

    def get_many(self, keys: Iterable[tuple[Table, bytes]]) -> list[bytes | None]:
        with self._lock:
            return [self._tables[table].get(key) for table, key in keys]

    def scan(
        self, table: Table, start: bytes, stop: bytes, limit: int, bytes_max: int = 1 << 62
    ) -> list[Row]:
        rows: list[Row] = []
        size = 0
        with self._lock:
            content = self._tables[table]
            if not content:  # Most partitions of a cluster have nothing in memory, and look often.
                return rows
            for key in islice(content.irange(start, stop, inclusive=(True, False)), max(limit, 0)):
                value = content[key]
                rows.append((key, value))
                size += len(value)
                if size >= bytes_max:
                    break
        return rows

    def keys(self, table: Table, start: bytes, stop: bytes, limit: int) -> list[bytes]:
        with self._lock:
            keys = self._tables[table].irange(start, stop, inclusive=(True, False))
            return list(islice(keys, max(limit, 0)))

    def last(self, table: Table, start: bytes, stop: bytes) -> Row | None:
        with self._lock:
            content = self._tables[table]
            key = next(content.irange(start, stop, inclusive=(True, False), reverse=True), None)
            return None if key is None else (key, content[key])

    def commit(self, batch: Batch) -> None:
        for changes in batch.tables.values():
            if changes and (b"" in changes or max(map(len, changes)) > KEY_BYTES_MAX):
                raise ValueError(f"a key is empty or longer than {KEY_BYTES_MAX} bytes")
        with self._lock:
            growth = self._growth(batch)
            total = sum(growth.values())
            if total > 0 and self._budget.shares.used + total > self._budget.shares.limit:
                raise error("STORAGE_FULL")
            for table, changes in batch.tables.items():
                content = self._tables[table]
                if content is _EMPTY and changes:
                    content = self._tables[table] = SortedDict()
                for key, value in changes.items():
                    if value is None:
                        content.pop(key, None)
                    else:
                        content[key] = value
            self._used += total
            self._pay(growth, batch)

    # --- Shares -----------------------------------------------------------------------------------

    def charge(self, account: str, mailbox: bytes, mailbox_key: bytes) -> None:
        """Let an account pay for the mailbox that the next commit creates.

        It pays for all rows with the id `mailbox`, and for the MAILBOX row.
        """
        self._charges[mailbox] = self._new_charges[mailbox_key] = _Charge(mailbox, account)

    def has_capacity(self, account: str, size: int) -> bool:
        """Whether the account may store so many bytes more."""
        return self._budget.shares.has_capacity(account, size)

    def _growth(self, batch: Batch) -> dict[_Charge, int]:
        """Return how many bytes the batch adds for each payer; negative if it removes more."""
        growth: dict[_Charge, int] = defaultdict(int)
        nobody, charges = self._nobody, self._charges
        for table, changes in batch.tables.items():
            content, position = self._tables[table], ID_POSITIONS.get(Table(table))
            for key, value in changes.items():
                if position is not None:
                    mailbox = key[position : position + _ID_BYTES]
                    payer = new_payer = charges.get(mailbox) or nobody[key[:2]]
                elif table == Table.MAILBOX:
                    # A new mailbox can replace the row of an older one with the same address.
                    payer = charges.get(key) or nobody[key[:2]]
                    new_payer = self._new_charges.get(key, payer)
                else:
                    slot = key[-2:] if table == Table.META else key[:2]
                    payer = new_payer = nobody[slot]
                old = content.get(key)
                if old is not None:
                    growth[payer] -= len(key) + len(old) + _ROW_BYTES
                if value is not None:
                    growth[new_payer] += len(key) + len(value) + _ROW_BYTES
        return growth

    def _pay(self, growth: dict[_Charge, int], batch: Batch) -> None:
        """Count the bytes of a batch that has been stored."""
        if Table.MAILBOX in batch.tables:
            for key, value in batch.tables[Table.MAILBOX].items():
                new_payer = self._new_charges.pop(key, None)
                if value is None:
                    self._charges.pop(key, None)
                elif new_payer is not None:
                    self._charges[key] = new_payer
        for payer, size in growth.items():
            payer.size += size
            self._budget.shares.add(payer.account, size)
            if not payer.size:
                self._charges.pop(payer.mailbox, None)

    def stat(self) -> StoreStat:
        total = int(self._budget.shares.limit)
        free = max(total - self._budget.shares.used, 0)
        reserve = total // 20
        return StoreStat(
            self._used, self._used, free, total, writable=free > reserve, reserve_bytes=reserve
        )

    def drop(self, shard: range) -> None:
        """Delete all rows of these slots, much faster than a commit does."""
        start, stop = shard_range(shard)
        with self._lock:
            if not any(start <= slot < stop for slot in self._nobody):
                return  # A slot with mailboxes would have a row that counts them.
            for table, content in enumerate(self._tables):
                first, last = start, stop
                if table == Table.META:
                    first, last = sequence_key(shard.start), sequence_key(shard.stop)
                del content.keys()[content.bisect_left(first) : content.bisect_left(last)]
            for charges in (self._nobody, self._charges, self._new_charges):
                self._refund([charges.pop(key) for key in list(charges) if start <= key < stop])

    def close(self) -> None:
        """Leave the memory to the other stores. The data ends with this object."""
        with self._lock:
            self._refund([*self._nobody.values(), *self._charges.values()])

    def _refund(self, payers: list[_Charge]) -> None:
        for payer in payers:
            self._budget.shares.add(payer.account, -payer.size)
            self._used -= payer.size
            payer.size = 0
