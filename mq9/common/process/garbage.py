"""Keeps the garbage collections of a broker or meta node short, and measures them.

A collection stops all threads, also the one that renews the lease, for a time that grows with the
number of objects that it examines. So a server has two kinds:

- An *automatic* collection examines only new objects. The survivors of a few collections are
  frozen (`gc.freeze`), and later collections skip them. Reference counting still frees them.
- A *full* collection also examines the frozen objects, to free those that have become garbage in a
  reference cycle. Python cannot divide it into steps. So `Collector.check` predicts its pause, and
  postpones it while the pause would be too long for the memory that it could free.

docs/design/core.md#garbage-collection has the reasons, and the differences between Python versions.
"""

from __future__ import annotations

import gc
import logging
import math
import sys
import time
from collections import deque
from collections.abc import Callable, Mapping
from typing import Final

from mq9.common.config import limits

log = logging.getLogger("mq9.gc")

_PROBE_CPU_S: Final = 0.02  # several time slices of the scheduler
_PAUSES_MAX: Final = 1000  # that nobody has read; a meta node reads none


def count_blocks() -> int:
    """The size of the heap. With PYTHONMALLOC=malloc it is unknown, and counts as constant."""
    return sys.getallocatedblocks() or 1


def measure_slowdown() -> float:
    """How many seconds this thread needs at the moment to get one second of CPU time."""
    started_s, used_s = time.monotonic(), time.thread_time()
    while time.thread_time() - used_s < _PROBE_CPU_S:
        pass
    return (time.monotonic() - started_s) / _PROBE_CPU_S


def permitted_pause_s(growth: float) -> float:
    """The longest pause that a full collection may cause after the heap grew by this factor."""
    if growth >= limits.GC_FORCED_GROWTH:
        return math.inf
    if growth >= limits.GC_URGENT_GROWTH:
        return limits.GC_URGENT_PAUSE_S_MAX
    return limits.GC_PAUSE_S_MAX


class Collector:
    """Decides when all objects are examined. Sizes are blocks of Python's allocator."""

    def __init__(
        self,
        now_s: Callable[[], float] = time.monotonic,
        cpu_s: Callable[[], float] = time.thread_time,
        blocks: Callable[[], int] = count_blocks,
        slowdown: Callable[[], float] = measure_slowdown,
    ) -> None:
        self._now_s = now_s
        self._cpu_s = cpu_s
        self._blocks = blocks
        self._slowdown = slowdown
        # The start and the end of each collection. Any thread appends, and the reader removes them.
        self.pauses: deque[tuple[float, float]] = deque(maxlen=_PAUSES_MAX)
        self._started_s = 0.0  # of the running collection
        self._due_s = math.inf  # of the next full collection
        self._cpu_s_per_block = 0.0  # in the last full collection
        self._blocks_min = math.inf  # the smallest size since then

    def install(self) -> None:
        """Take control of the collections of this process. Call it before the data is loaded."""
        gc.set_threshold(limits.GC_NEW_OBJECTS, limits.GC_YOUNG_COLLECTIONS)
        gc.callbacks.append(self.on_collection)
        self._collect()
        self.pauses.clear()  # no client has waited
        self._blocks_min = math.inf  # the data that the server loads next is no garbage

    def on_collection(self, phase: str, info: Mapping[str, int]) -> None:
        """The callback of `gc`. It runs on the thread that has caused the collection."""
        if phase == "start":
            self._started_s = self._now_s()
            return
        self.pauses.append((self._started_s, self._now_s()))
        if info["generation"] > 0:
            gc.freeze()

    def hurry(self) -> None:
        """Old objects have become garbage: the next full collection is due at once."""
        self._due_s = -math.inf

    def check(self) -> None:
        """Run a full collection if it is due, and its pause is permitted. Call it regularly."""
        if self._now_s() < self._due_s:
            return
        blocks = self._blocks()
        self._blocks_min = min(self._blocks_min, blocks)
        permitted_s = permitted_pause_s(blocks / self._blocks_min)
        cpu_s = blocks * self._cpu_s_per_block
        if cpu_s > permitted_s:
            return  # even on an idle machine, so the probe would be a waste
        pause_s = cpu_s * self._slowdown()
        if pause_s > permitted_s:
            return
        if pause_s > limits.GC_PAUSE_S_MAX:
            log.warning(
                "the heap has grown %.1f-fold: a full garbage collection stops all work for %.1f s",
                blocks / self._blocks_min,
                pause_s,
            )
        gc.unfreeze()
        self._collect()

    def _collect(self) -> None:
        """Examine all objects that are not frozen, and learn what that costs."""
        blocks, used_s = self._blocks(), self._cpu_s()
        gc.collect()
        self._cpu_s_per_block = (self._cpu_s() - used_s) / blocks
        self._blocks_min = self._blocks()
        self._due_s = self._now_s() + limits.GC_FULL_INTERVAL_S


# Like `gc` itself, it belongs to the process. It does nothing until `program.run` installs it.
COLLECTOR: Final = Collector()
