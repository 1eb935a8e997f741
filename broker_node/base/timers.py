"""A heap of timers: for leases, long polls, delayed messages and retries.

Each partition has one heap, and the expiry of client access has another. A heap knows no event
loop: its owner calls `next_deadline_s` and `run_due`. So a test can control the time, and a million
timers need only one timer of the event loop.

Removing an entry from the middle of a heap is slow. So a cancelled timer stays there without its
call, until it reaches the top or cancelled timers are half of the heap.
"""

import heapq
import itertools
import logging
from collections.abc import Callable
from typing import Any, Final

from broker_node.base.loop_hooks import LoopHooks
from mq9.common.base.clock import Clock
from mq9.common.config.limits import SCANS_S
from mq9.errors import StorageError

log = logging.getLogger("mq9.timers")

# The work of one `run_due`, so that a million timers with one deadline do not block the loop.
RUN_MAX: Final = 2000

# The function that a timer calls. It may return how much work it did (number of messages).
Call = Callable[..., int | None]


class Timer:
    """One pending call."""

    __slots__ = ("args", "call", "heap")

    def __init__(self, heap: TimerHeap, call: Call, args: tuple[Any, ...]) -> None:
        self.heap = heap
        self.call: Call | None = call  # None after the call or `cancel`
        self.args = args

    def cancel(self) -> None:
        """Prevent the call, and release the objects that it refers to."""
        if self.call is not None:
            self.call = None
            self.args = ()
            self.heap.on_cancelled()


class TimerHeap:
    """Timers in the order of their deadlines, which are monotonic seconds."""

    __slots__ = ("_cancelled", "_heap", "_on_corruption", "_on_earlier", "_sequence")

    def __init__(
        self, on_earlier: Callable[[float], None], on_corruption: Callable[[StorageError], None]
    ) -> None:
        """Create an empty heap.

        `on_earlier` gets the deadline of each timer that becomes the earliest. `on_corruption` gets
        a StorageError that a timer has raised.
        """
        self._on_earlier = on_earlier
        self._on_corruption = on_corruption
        self._heap: list[tuple[float, int, Timer]] = []
        self._sequence = itertools.count()
        self._cancelled = 0  # cancelled timers in the heap

    def __len__(self) -> int:
        return len(self._heap) - self._cancelled

    def at(self, deadline_s: float, call: Call, *args: Any) -> Timer:
        """Call `call(*args)` once `deadline_s` has passed."""
        timer = Timer(self, call, args)
        entry = (deadline_s, next(self._sequence), timer)
        heapq.heappush(self._heap, entry)
        if self._heap[0] is entry:
            self._on_earlier(deadline_s)
        return timer

    def on_cancelled(self) -> None:
        """Count a cancelled timer. Free the memory of all of them if they are half of the heap."""
        self._cancelled += 1
        if self._cancelled > 64 and self._cancelled * 2 > len(self._heap):
            self._heap = [entry for entry in self._heap if entry[2].call is not None]
            heapq.heapify(self._heap)
            self._cancelled = 0

    def discard(self, count: int) -> None:
        """Remove up to `count` timers without calling them, because their owner has closed."""
        for _ in range(min(count, len(self._heap))):
            timer = self._heap.pop()[2]
            if timer.call is None:
                self._cancelled -= 1
            timer.call, timer.args = None, ()

    def next_deadline_s(self) -> float | None:
        """Return the deadline of the earliest timer, or None if there is none."""
        heap = self._heap
        while heap and heap[0][2].call is None:
            heapq.heappop(heap)
            self._cancelled -= 1
        return heap[0][0] if heap else None

    def run_due(self, now_s: float, has_time: Callable[[], bool] = lambda: True) -> None:
        """Run the timers that are due, the earliest first.

        Stops after RUN_MAX units of work, or when `has_time` returns False. The rest stays due.
        """
        work = 0
        while work < RUN_MAX:
            deadline_s = self.next_deadline_s()
            if deadline_s is None or deadline_s > now_s:
                return
            timer = heapq.heappop(self._heap)[2]
            call, args = timer.call, timer.args
            timer.call, timer.args = None, ()  # An argument often refers to its timer.
            work += 1
            if call is not None:
                try:
                    work += call(*args) or 0
                except StorageError as failure:
                    # This is corrupt data and not a bug, so a traceback would not help.
                    log.error("a timer failed: %s", failure.text)  # noqa: TRY400
                    self._on_corruption(failure)
                except Exception:  # a bug in one timer must not prevent the others
                    log.exception("a bug in a timer")
            if not has_time():
                return


class TimerBudget:
    """Gives the timers of all partitions SCANS_S together in each iteration of the event loop."""

    def __init__(self, clock: Clock, hooks: LoopHooks) -> None:
        self._now_s, self._call_soon = clock.monotonic_s, hooks.call_soon
        self._end_s: float | None = None  # None: no timer has run in this iteration
        self._waiting: dict[Callable[[], None], None] = {}  # an ordered set

    def run(self, run_timers: Callable[[], None]) -> None:
        """Run the due timers of a partition: now, or later, after those of earlier callers."""
        self._waiting[run_timers] = None
        self._run_waiting()

    def has_time(self) -> bool:
        return self._end_s is None or self._now_s() < self._end_s

    def _run_waiting(self) -> None:
        while self._waiting and self.has_time():
            if self._end_s is None:
                self._end_s = self._now_s() + SCANS_S
                self._call_soon(self._on_next_iteration)
            run_timers = next(iter(self._waiting))
            del self._waiting[run_timers]
            run_timers()

    def _on_next_iteration(self) -> None:
        self._end_s = None
        self._run_waiting()
