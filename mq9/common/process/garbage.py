"""Keeps the garbage collections of a broker or meta node short, and measures them.

A collection stops all threads, also the one that renews the lease, for a time that grows with the
number of objects that it examines. So a server has two kinds:

- A *young* collection examines only new objects. Their survivors are soon frozen (`gc.freeze`),
  and later collections skip them. Reference counting still frees them.
- A *full* collection also examines the frozen objects, to free those that have become garbage in a
  reference cycle. Python cannot divide it into steps. So it never runs merely because time has
  passed, but only if there is a sign of much garbage, and its pause is worth the memory.
  Near the memory limit of the process, any pause is.

A young collection examines about 16,000 objects at most. Survivors are frozen after each collection
of generation 1 or 2. That works with the three generations from Python 3.14.5 on,
and with the incremental collector of 3.14.0 to 3.14.4, whose increments are generation 1, and which
never collects generation 2 by itself.

Garbage never shrinks by itself, so the smallest size in a period of ten minutes is its upper bound,
and a shorter burst causes no collection. That size is compared with the size after the last full
collection, or at first with that ten minutes after the start.

The memory limit is that of the cgroup, v1 or v2, or else the memory of the machine. Data that
really fills it causes about ten collections, and not one after the other. If a collection frees
nothing, memory that shrinks and returns to the same size causes no further one for ten minutes.

docs/design/core.md#garbage-collection has the permitted pauses, and the limits.
"""

import gc
import logging
import math
import mmap
import sys
import time
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from mq9.common.config import limits

log = logging.getLogger("mq9.gc")

_PROBE_CPU_S: Final = 0.02  # several time slices of the scheduler
_PAUSES_MAX: Final = 1000  # that nobody has read; a meta node reads none
# From this share of the memory limit on, growth causes a full collection at once. The rest is for
# the kernel's buffers, and for child processes.
_NEAR_LIMIT_SHARE: Final = 0.75
# The next one needs this further share, so that live data causes few collections in all.
_LIMIT_STEP_SHARE: Final = 0.03
# Or it needs this growth of the heap, because new garbage first fills the memory that was freed.
_LIMIT_STEP_GROWTH: Final = 1.2
# A collection was in vain unless the process was larger by this factor before it.
_USEFUL_SHRINKING: Final = 1.01


class Size(NamedTuple):
    """The memory of the process. Garbage can be many small objects, or a few large ones."""

    blocks: float  # of Python's allocator
    private_bytes: float

    def growth_since(self, earlier: Size) -> float:
        """Return the factor by which the faster growing measure has grown."""
        return max(self.blocks / earlier.blocks, self.private_bytes / earlier.private_bytes)


_UNKNOWN: Final = Size(math.inf, math.inf)


def count_blocks() -> int:
    """The size of the heap. With PYTHONMALLOC=malloc it is unknown, and counts as constant."""
    return sys.getallocatedblocks() or 1


def count_private_bytes() -> int:
    """The resident memory without mapped files. Without /proc, it counts as constant."""
    try:
        _, resident, shared, *_ = map(int, Path("/proc/self/statm").read_text().split())
    except OSError, ValueError:
        return 1
    return max(1, (resident - shared) * mmap.PAGESIZE)


def measure_size() -> Size:
    """The memory of this process at the moment."""
    return Size(count_blocks(), count_private_bytes())


def measure_slowdown() -> float:
    """How many seconds this thread needs at the moment to get one second of CPU time."""
    started_s, used_s = time.monotonic(), time.thread_time()
    while time.thread_time() - used_s < _PROBE_CPU_S:
        pass
    return (time.monotonic() - started_s) / _PROBE_CPU_S


def permitted_pause_s(growth: float, *, has_known_garbage: bool) -> float:
    """The longest pause that a full collection may cause after the memory grew by this factor."""
    if growth >= limits.GC_FORCED_GROWTH:
        return math.inf
    if growth >= limits.GC_URGENT_GROWTH:
        return limits.GC_URGENT_PAUSE_S_MAX
    return limits.GC_PAUSE_S_MAX if has_known_garbage else 0.0


class Collector:
    """Decides which objects are examined, and when."""

    def __init__(
        self,
        now_s: Callable[[], float] = time.monotonic,
        cpu_s: Callable[[], float] = time.thread_time,
        size: Callable[[], Size] = measure_size,
        slowdown: Callable[[], float] = measure_slowdown,
        private_bytes: Callable[[], float] = count_private_bytes,
    ) -> None:
        self._private_bytes = private_bytes  # This is much cheaper than `size`.
        self._read_limit_bytes: Callable[[], float] = lambda: math.inf
        self._limit_bytes = math.inf
        self._collected = Size(1, 1)  # after the last full collection
        self._is_live_until_s = -math.inf  # So long, growth up to that size counts as live data.
        self._now_s = now_s
        self._cpu_s = cpu_s
        self._size = size
        self._slowdown = slowdown
        # The start and the end of each collection. Any thread appends, and the reader removes them.
        self.pauses: deque[tuple[float, float]] = deque(maxlen=_PAUSES_MAX)
        self._started_s = 0.0  # of the running collection
        self._young_cpu_s = 0.0  # of `collect_young` since the last freezing
        self._cpu_s_per_block = 0.0  # in the last full collection
        self._has_known_garbage = False
        # The size after the last full collection. Until the first one, that of the first period,
        # because the data that the server loads at its start is no garbage.
        self._base: Size | None = None
        # Garbage stays, so it is at most the smallest size in a period. A burst does not count.
        self._smallest = _UNKNOWN
        self._period_end_s = math.inf

    def install(self) -> None:
        """Take control of the collections of this process. Call it before the data is loaded."""
        gc.set_threshold(limits.GC_NEW_OBJECTS, limits.GC_YOUNG_COLLECTIONS)
        gc.callbacks.append(self.on_collection)
        self._collect()
        self.pauses.clear()  # no client has waited
        self._base = None

    def watch_limit(self, read_limit_bytes: Callable[[], float]) -> None:
        """Let `check_limit` protect the memory limit that this function returns."""
        self._read_limit_bytes = read_limit_bytes
        self._limit_bytes = read_limit_bytes()

    def on_collection(self, phase: str, info: Mapping[str, int]) -> None:
        """The callback of `gc`. It runs on the thread that has caused the collection."""
        if phase == "start":
            self._started_s = self._now_s()
            return
        self.pauses.append((self._started_s, self._now_s()))
        if info["generation"] > 0:
            gc.freeze()
            self._young_cpu_s = 0.0

    def collect_young(self) -> None:
        """Examine the new objects. Call it often.

        Python starts a collection when the *number* of objects has grown. If new objects only
        replace frozen ones, they would pile up for one long collection.
        """
        used_s = self._cpu_s()
        gc.collect(0)
        self._young_cpu_s += self._cpu_s() - used_s
        if self._young_cpu_s >= limits.GC_UNFROZEN_S_MAX:
            gc.collect(1)

    def hurry(self) -> None:
        """Old objects have become garbage, so a short full collection is worth its pause."""
        self._has_known_garbage = True

    def check(self) -> None:
        """Run a full collection if its pause is permitted. Call it regularly."""
        self._limit_bytes = self._read_limit_bytes()  # A container can be resized while it runs.
        size = self._size()
        growth = self._lasting_growth(size)
        permitted_s = permitted_pause_s(growth, has_known_garbage=self._has_known_garbage)
        cpu_s = size.blocks * self._cpu_s_per_block
        if cpu_s >= permitted_s:
            return  # even on an idle machine, so the probe would be a waste
        pause_s = cpu_s * self._slowdown()
        if pause_s > permitted_s:
            return
        if pause_s > limits.GC_PAUSE_S_MAX:
            log.warning(
                "the heap has grown %.1f-fold: a full garbage collection stops all work for %.1f s",
                growth,
                pause_s,
            )
        gc.unfreeze()
        self._collect()

    def check_limit(self) -> None:
        """Run a full collection if the memory grows near its limit. Call it often."""
        used_bytes = self._private_bytes()
        base_bytes = self._collected.private_bytes
        if used_bytes < base_bytes and self._now_s() >= self._is_live_until_s:
            # Memory that has been returned can fill with garbage again.
            base_bytes = used_bytes
            self._collected = self._collected._replace(private_bytes=base_bytes)
        if used_bytes < _NEAR_LIMIT_SHARE * self._limit_bytes:
            return
        has_more_bytes = used_bytes - base_bytes >= _LIMIT_STEP_SHARE * self._limit_bytes
        size = self._size()
        has_more_blocks = size.blocks >= _LIMIT_STEP_GROWTH * self._collected.blocks
        if not (has_more_bytes or has_more_blocks):
            return
        log.warning(
            "the process uses %.0f %% of its memory limit: a full garbage collection stops all work",
            100 * used_bytes / self._limit_bytes,
        )
        gc.unfreeze()
        self._collect()
        # Live data that comes and goes near the limit must not cause a pause each time.
        was_in_vain = size.growth_since(self._collected) < _USEFUL_SHRINKING
        self._is_live_until_s = self._period_end_s if was_in_vain else -math.inf

    def _lasting_growth(self, size: Size) -> float:
        """At the end of a period, return the growth that has lasted through it; otherwise 1."""
        self._smallest = Size(*map(min, self._smallest, size))
        if self._now_s() < self._period_end_s:
            return 1.0
        self._base = self._base or size
        growth = self._smallest.growth_since(self._base)
        self._begin_period()
        return growth

    def _begin_period(self) -> None:
        self._smallest = _UNKNOWN
        self._period_end_s = self._now_s() + limits.GC_GROWTH_PERIOD_S

    def _collect(self) -> None:
        """Examine all objects that are not frozen, and learn what that costs."""
        blocks, used_s = self._size().blocks, self._cpu_s()
        gc.collect()
        self._cpu_s_per_block = (self._cpu_s() - used_s) / blocks
        self._base = self._collected = self._size()
        self._has_known_garbage = False
        self._begin_period()


# Like `gc` itself, it belongs to the process. It does nothing until `program.run` installs it.
COLLECTOR: Final = Collector()
