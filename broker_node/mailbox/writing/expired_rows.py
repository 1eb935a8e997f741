"""Finds the EXPIRY rows whose time has come, and reads only the slots that have some.

`StorageBackend.put_expiry` keeps the earliest time of each slot in memory (`expiries_ms`), so a
slot without due rows costs no read. When all due rows of a slot have been read, the slot loses its
time, and the next one must come from the store. The store has that time only when all staged rows
are durable, so the search for it waits for a commit.

For the same reason, the store still returns rows whose deletion is staged. Each slot therefore has
a position, behind which reading continues.
"""

from typing import Final

from broker_node.mailbox.model import NEVER_MS, StorageBackend
from broker_node.storage.interface import Row, Table
from broker_node.storage.layout import expired_range, slot_range, unpack_expiry_key
from mq9.errors import Mq9Error, StorageError

_SINGLE_SERVER: Final = (0,)  # the slot of all its EXPIRY rows


class ExpiredRows:
    """Reads the due EXPIRY rows of one backend.

    In a *pass*, the caller repeatedly calls `read`, stages the changes for each row, and calls
    `skip` for it. Then it calls `end_pass`.
    """

    def __init__(self, backend: StorageBackend) -> None:
        self._backend = backend
        self._due: list[int] = []  # slots that may have due rows; they alternate
        # By slot: the changes for all rows before this key are staged.
        self._positions: dict[int, bytes] = {}
        self._finished: set[int] = set()  # slots that have lost their time in this pass
        self._has_skipped = False  # in this pass
        self.reset()

    def reset(self) -> None:
        """Read all slots from their beginning: at the start, and after a failure."""
        self._positions.clear()
        for slot in self._backend.shard or _SINGLE_SERVER:
            self._backend.expect_expiry(slot, 0)

    def read(self, now_ms: int, limit: int) -> list[Row]:
        """Return the next due rows of one slot, or an empty list if no slot has any."""
        backend, times = self._backend, self._backend.expiries_ms
        while backend.next_expiry_ms <= now_ms:
            if not self._due:
                self._due = [slot for slot, time_ms in times.items() if time_ms <= now_ms]
                backend.next_expiry_ms = min(times.values(), default=NEVER_MS)
                continue
            slot = self._due.pop()
            start, stop = expired_range(slot, now_ms)
            rows = backend.store.scan(Table.EXPIRY, self._positions.get(slot, start), stop, limit)
            if rows:
                return rows
            del times[slot]
            self._finished.add(slot)
        return []

    def skip(self, key: bytes) -> None:
        """Note that the changes for this row and the earlier ones of its slot are staged."""
        slot = int.from_bytes(key[:2])
        self._positions[slot] = key + b"\0"
        self._has_skipped = True

    def end_pass(self) -> None:
        """Commit the changes of this pass, and then find the next times of the finished slots."""
        if self._finished or self._has_skipped:
            finished = {slot: self._positions.get(slot) for slot in self._finished}
            self._finished, self._has_skipped = set(), False
            self._backend.commit.then(self._on_committed, finished)

    def _on_committed(self, failure: Mq9Error | None, finished: dict[int, bytes | None]) -> None:
        if failure is not None:
            self.reset()
            return
        for slot, position in finished.items():
            if self._positions.get(slot) == position:  # Otherwise a later pass has staged changes.
                self._positions.pop(slot, None)
            try:
                for key in self._backend.store.keys(Table.EXPIRY, *slot_range(slot), 1):
                    self._backend.expect_expiry(slot, unpack_expiry_key(key)[0])
            except StorageError:
                self._backend.expect_expiry(slot, 0)  # The next pass reports the failure.
