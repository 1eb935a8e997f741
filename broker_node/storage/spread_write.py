"""Spreads one transaction of LMDB over several commits, so that no commit waits for all of it (docs/design/storage.md#journal).

A transaction belongs to the thread that has begun it, so it gets its own. That thread needs the interpreter for each row, and
would compete with the event loop. So it puts rows only while a commit waits for the journal. Its last step, which writes the
pages, needs no interpreter, and runs beside the loop.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from math import inf
from typing import ClassVar, Final

from broker_node.storage.interface import Batch
from broker_node.storage.recent import RecentChanges

# rows go to LMDB so much faster than new ones arrive; the rest of the time is for the pages
_PACE: Final = 1.6
_IDLE_S: Final = 0.05  # without a commit for so long, the thread continues alone

# calls the function with the rows of each step, and last with inf
Write = Callable[[list[Batch], Callable[[float], None]], int]


class SpreadWrite:
    """A running transaction. `later` is for the commits that it does not contain."""

    rows_min: ClassVar[int] = 128  # for each commit

    def __init__(self, changes: Batch, write: Write, on_done: Callable[[], None]) -> None:
        self._on_done = on_done  # for the thread
        self.later = RecentChanges()
        self._rows_per_byte = _PACE * len(changes) / changes.bytes_staged
        self._allowed = self._written = 0.0  # rows
        self._is_alone = False
        self._changed = threading.Condition()
        self._result: int | Exception = 0
        copy = Batch()
        copy.add(changes)
        self._thread = threading.Thread(
            target=self._run, args=(write, copy), name="mq9-lmdb", daemon=True
        )
        self._thread.start()

    @property
    def has_ended(self) -> bool:
        return not self._thread.is_alive()

    def allow(self, commit_bytes: float) -> None:
        """Let the thread put the share of a commit with this size."""
        with self._changed:
            self._allowed += max(commit_bytes * self._rows_per_byte, self.rows_min)
            self._changed.notify()

    def wait(self) -> None:
        """Wait until the thread has put these rows."""
        with self._changed:
            self._changed.wait_for(lambda: self._written >= self._allowed)

    def result(self) -> int:
        """Wait for the end. Returns or raises what `write` does."""
        self.allow(inf)
        self._thread.join()
        if isinstance(self._result, Exception):
            raise self._result
        return self._result

    def _run(self, write: Write, changes: Batch) -> None:
        try:
            self._on_written(0)
            self._result = write([changes], self._on_written)
            self._on_done()
        except Exception as failure:  # noqa: BLE001  # `result` raises it
            self._result = failure
            self._on_written(inf)

    def _on_written(self, rows: float) -> None:
        with self._changed:
            self._written += rows
            if self._written >= self._allowed:
                self._changed.notify()
                if self._written < inf and not self._is_alone:
                    self._is_alone = not self._changed.wait_for(
                        lambda: self._written < self._allowed, _IDLE_S
                    )
