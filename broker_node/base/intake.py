"""Decides which input the broker takes next while its clients send more than it can store.

The broker keeps its queues short, and lets the rest wait at the clients. Commits, replicas and
other clients are then as quick as without the load (docs/design/core.md#overload). Every protocol
asks here before it processes input. Three numbers decide:

- The *pressure* of the broker is 1 if the work in progress needs INTAKE_DELAY_S at the recent rate,
  or if input has taken INTAKE_ITERATION_S in this iteration of the event loop.
- The *usage* of a connection is its recent input, which halves every HALF_LIFE_S.
- Its *tolerance* is the pressure up to which it continues. The less it has sent, the higher it is.

While the pressure is at most 1 and nobody waits, all input passes. Otherwise only light connections
within their tolerance do. The others wait, and continue in the order of their usage, the lowest
first.

The limit on the work in progress stays between 1 and 4 MiB, and each message counts 1 KiB more than
its size. Above 64 MiB, the broker reads from no client.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from heapq import heappop, heappush
from itertools import count
from typing import Final

from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import LoopHooks
from mq9.common.base.clock import Clock
from mq9.common.config.limits import (
    INTAKE_BYTES_MAX,
    INTAKE_BYTES_MIN,
    INTAKE_DELAY_S,
    INTAKE_HEAVY_BYTES,
    INTAKE_ITERATION_S,
    INTAKE_MESSAGE_BYTES,
)

HALF_LIFE_S: Final = 1.0  # of the usage
POLL_S: Final = 0.002  # less than the time of a large commit; runs only while input waits
# The work in progress may wait for something else, so one input passes after this time anyway.
STALL_S: Final = 1.0
# Less time than this is carried over to the next iteration, which saves a callback in each one.
_NOTICED_S: Final = 0.001
# Fewer bytes than this are not added to the rate yet, which saves reading the clock.
_NOTICED_BYTES: Final = 64 * 1024


@dataclass(slots=True, eq=False)
class Usage:
    """An exponentially decaying count of input. That of a connection grows only under pressure."""

    size_bytes: float = 0.0
    time_s: float = -math.inf  # the time at which `size_bytes` was exact

    def add(self, size_bytes: int, now_s: float) -> None:
        self.size_bytes = self._size_at(now_s) + size_bytes
        self.time_s = now_s

    def rate(self, now_s: float) -> float:
        """Return the recent rate in bytes per second."""
        return self._size_at(now_s) * math.log(2) / HALF_LIFE_S

    def _size_at(self, now_s: float) -> float:
        return self.size_bytes * math.exp2((self.time_s - now_s) / HALF_LIFE_S)

    @property
    def rank(self) -> float:
        """A sort key that orders usages by their present size, whenever they were last updated.

        All usages decay at the same rate, so their order never changes by itself. The key is the
        time at which this one decays to about one byte, and so stays valid in a heap.
        """
        return self.time_s + HALF_LIFE_S * math.log2(1 + self.size_bytes)

    @property
    def tolerance(self) -> float:
        """The highest pressure at which the connection continues.

        It is 1 for a heavy connection, and 2 for one with a quarter of that usage.
        """
        return max(1.0, math.sqrt(INTAKE_HEAVY_BYTES / (1 + self.size_bytes)))


@holds(for_clients="waiting _order _promised_bytes")
class Intake:
    """Admits or delays the input of all connections of one broker."""

    def __init__(self, clock: Clock, hooks: LoopHooks, load_bytes: Callable[[], float]) -> None:
        """`load_bytes` returns the size of the work in progress, or infinity to stop all input."""
        self.delayed = 0  # inputs that had to wait, since the start
        self.waiting: dict[Usage, Callable[[], None]] = {}
        self._now_s = clock.monotonic_s
        self._hooks = hooks
        self._load_bytes = load_bytes
        # A heap of the waiting usages, by rank. It can also contain some that no longer wait.
        self._order: list[tuple[float, int, Usage]] = []
        self._numbers = count()  # breaks ties in the heap
        self._taken = Usage()  # the input of all connections, which gives the rate of the broker
        self._taken_bytes = 0  # input that is not added to `_taken` yet
        self._is_pressed = False  # whether the latest input met pressure
        self._used_s = 0.0  # the time that input has taken in this iteration
        self._promised_bytes = 0  # input of tasks that have an admission, and may not be staged yet
        self._served_s = 0.0  # when waiting input last passed
        self._is_polling = False
        self._is_iteration_watched = False

    def take(self, usage: Usage, size_bytes: int, then: Callable[[], None]) -> bool:
        """Return whether a connection may process input of this size now.

        If not, `then` is called when the input is admitted, and must process it without asking
        again.
        """
        pressure = self._pressure()
        self._is_pressed = pressure > 1 or bool(self.waiting)
        if not self._is_pressed:
            return True
        now_s = self._now_s()
        usage.add(size_bytes, now_s)
        tolerance = usage.tolerance
        # A heavy connection has a tolerance of exactly 1, and never overtakes those that wait.
        if tolerance > 1 and pressure <= tolerance:
            return True
        if not self.waiting:
            self._served_s = now_s
        self.delayed += 1
        self.waiting[usage] = then
        heappush(self._order, (usage.rank, next(self._numbers), usage))
        self._poll_later()
        return False

    @asynccontextmanager
    async def admission(self, usage: Usage, size_bytes: int) -> AsyncIterator[None]:
        """Wait in an asyncio task until input of this size is admitted.

        The input counts as work in progress until the block ends, so the block must stage it.
        """
        if usage in self.waiting:  # Another task of this connection waits, so queue with a copy.
            usage = replace(usage)
        is_admitted = asyncio.Event()

        def on_admitted() -> None:
            self._promised_bytes += size_bytes
            self._count(size_bytes + INTAKE_MESSAGE_BYTES)
            is_admitted.set()

        if self.take(usage, size_bytes, on_admitted):
            on_admitted()
        try:
            await is_admitted.wait()
            yield
        finally:
            if is_admitted.is_set():
                self._promised_bytes -= size_bytes
            else:
                self.forget(usage)

    def forget(self, usage: Usage) -> None:
        """Stop waiting for a connection. Its entry in the heap is skipped later."""
        if self.waiting.pop(usage, None) is not None and not self.waiting:
            self._order.clear()

    def on_used(self, usage: Usage, seconds: float, messages: int, size_bytes: int) -> None:
        """Account for the messages that a connection has processed, and the time that they took."""
        self._count(size_bytes + messages * INTAKE_MESSAGE_BYTES)
        self._used_s += seconds
        if self._is_pressed or self.waiting:
            usage.add(messages * INTAKE_MESSAGE_BYTES, self._now_s())
        if self._used_s > _NOTICED_S and not self._is_iteration_watched:
            self._is_iteration_watched = True
            self._hooks.call_soon(self._on_next_iteration)

    def _count(self, size_bytes: int) -> None:
        self._taken_bytes += size_bytes
        if self._taken_bytes > _NOTICED_BYTES:
            self._taken.add(self._taken_bytes, self._now_s())
            self._taken_bytes = 0

    def _pressure(self) -> float:
        load_bytes = self._load_bytes() + self._promised_bytes
        permitted_bytes = float(INTAKE_BYTES_MIN)
        # A load below the minimum is always permitted, which saves computing the rate.
        if load_bytes > permitted_bytes:
            recent_bytes = self._taken.rate(self._now_s()) * INTAKE_DELAY_S
            permitted_bytes = min(max(permitted_bytes, recent_bytes), INTAKE_BYTES_MAX)
        return max(load_bytes / permitted_bytes, self._used_s / INTAKE_ITERATION_S)

    def _on_next_iteration(self) -> None:
        self._is_iteration_watched = False
        self._used_s = 0.0
        self._serve()

    def _poll_later(self) -> None:
        if not self._is_polling:
            self._is_polling = True
            self._hooks.call_later(POLL_S, self._on_poll)

    def _on_poll(self) -> None:
        self._is_polling = False
        self._serve()

    def _serve(self) -> None:
        """Continue waiting connections, the lightest first, while there is capacity."""
        try:
            while self.waiting:
                usage = self._order[0][2]
                if usage in self.waiting and not self._has_capacity_for(usage):
                    break
                heappop(self._order)
                if (then := self.waiting.get(usage)) is not None:
                    self.forget(usage)
                    self._served_s = self._now_s()
                    then()
        finally:
            if self.waiting:
                self._poll_later()

    def _has_capacity_for(self, usage: Usage) -> bool:
        pressure = self._pressure()
        if pressure <= usage.tolerance:
            return True
        if pressure == math.inf:
            return False
        return self._now_s() >= self._served_s + STALL_S
