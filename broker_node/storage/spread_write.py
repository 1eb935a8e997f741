"""Spreads one transaction of LMDB over several commits, so that no commit waits for all of it.

A transaction belongs to the thread that has begun it, so it gets a thread of its own. That thread
needs the GIL for each row, and would compete with the event loop. So it puts rows only while a
commit waits for the sync of the journal: the commit calls `allow` before the sync, and `wait` after
it. The last step, which writes the pages, needs no GIL, and runs beside the loop.

With thousands of mailboxes, a transaction takes 15 to 40 ms. Up to 2 MiB of further changes collect
meanwhile, and an idle tick flushes the rest. On Linux, the thread also starts the writeback with
`sync_file_range`. Otherwise syncs of the journal would queue behind the next checkpoint.

See docs/design/storage.md#journal.
"""

import threading
from collections.abc import Callable
from math import inf
from typing import ClassVar, Final

from broker_node.storage.interface import Batch
from broker_node.storage.recent import RecentChanges

# Rows go to LMDB this many times as fast as new ones arrive. The rest of the time is for the pages.
_PACE: Final = 1.6
_IDLE_S: Final = 0.05  # Without a commit for so long, the thread continues without pauses.

# Writes batches in one transaction, and returns its id. It calls its second argument with the
# number of rows after each step, and with infinity after the last row.
Write = Callable[[list[Batch], Callable[[float], None]], int]


class SpreadWrite:
    """A running transaction. `later` collects the commits that it does not contain."""

    rows_min: ClassVar[int] = 128  # Each commit allows at least so many rows.

    def __init__(self, changes: Batch, write: Write, on_done: Callable[[], None]) -> None:
        self._on_done = on_done  # runs on the thread, after a successful transaction
        self.later = RecentChanges()
        self._rows_per_byte = _PACE * len(changes) / changes.bytes_staged
        # Numbers of rows. Infinity means "all" for the first, and "finished" for the second.
        self._allowed = self._written = 0.0
        self._is_alone = False  # The thread no longer waits for commits.
        self._changed = threading.Condition()
        self._result: int | Exception = 0
        copy = Batch()  # The caller adds later commits to `changes`.
        copy.add(changes)
        self._thread = threading.Thread(
            target=self._run, args=(write, copy), name="mq9-lmdb", daemon=True
        )
        self._thread.start()

    @property
    def has_ended(self) -> bool:
        return not self._thread.is_alive()

    def allow(self, commit_bytes: float) -> None:
        """Let the thread put the rows that correspond to a commit of this size."""
        with self._changed:
            self._allowed += max(commit_bytes * self._rows_per_byte, self.rows_min)
            self._changed.notify()

    def wait(self) -> None:
        """Wait until the thread has put all rows that it was allowed to."""
        with self._changed:
            self._changed.wait_for(lambda: self._written >= self._allowed)

    def result(self) -> int:
        """Wait for the end of the transaction. Return or raise what `write` does."""
        self.allow(inf)
        self._thread.join()
        if isinstance(self._result, Exception):
            raise self._result
        return self._result

    def _run(self, write: Write, changes: Batch) -> None:
        try:
            self._on_written(0)  # Wait for the first `allow`.
            self._result = write([changes], self._on_written)
            self._on_done()
        except Exception as failure:  # noqa: BLE001  # `result` raises it
            self._result = failure
            self._on_written(inf)

    def _on_written(self, rows: float) -> None:
        """Count rows. When the allowance is used up, wake the commit and wait for the next one."""
        with self._changed:
            self._written += rows
            if self._written < self._allowed:
                return
            self._changed.notify()
            if self._written == inf or self._is_alone:
                return
            is_allowed = self._changed.wait_for(lambda: self._written < self._allowed, _IDLE_S)
            self._is_alone = not is_allowed
