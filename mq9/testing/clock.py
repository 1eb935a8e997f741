"""A clock and an event loop that a test controls."""

import heapq
import itertools
import threading
from collections import deque
from collections.abc import Callable
from typing import Final

_THREADS_S: Final = 30.0  # longer than any job of a thread takes


class ManualClock:
    """A clock that stands still.

    `advance` moves all its times, `jump_wall` only the broker time, and `shift_ms` is the
    difference of the real time.
    """

    def __init__(self, wall_ms: int = 1_800_000_000_000) -> None:
        self._wall_ms = float(wall_ms)
        self._monotonic_s = 1000.0
        self.shift_ms = 0

    def wall_ms(self) -> int:
        return int(self._wall_ms)

    def real_ms(self) -> int:
        return self.wall_ms() + self.shift_ms

    def machine_ms(self) -> int:
        return self.real_ms()

    def since_boot_s(self) -> float:
        return self.monotonic_s()

    def move(self, seconds: float) -> None:
        self.jump_wall(seconds)

    def set_shift(self, shift_ms: int) -> None:
        self.shift_ms = shift_ms

    def monotonic_s(self) -> float:
        return self._monotonic_s

    def advance(self, seconds: float) -> None:
        """Move both times forward."""
        self._monotonic_s += seconds
        self._wall_ms += seconds * 1000

    def spend(self, seconds: float) -> None:
        """Move only the monotonic time, so that the broker's work changes no stored time."""
        self._monotonic_s += seconds

    def jump_wall(self, seconds: float) -> None:
        """Change the wall-clock time, as an administrator does."""
        self._wall_ms += seconds * 1000


class BusyClock(ManualClock):
    """A clock on which every step of the broker takes a millisecond."""

    def monotonic_s(self) -> float:
        self.advance(0.001)
        return super().monotonic_s()


class _Timer:
    def __init__(self, call: Callable[[], None]) -> None:
        self.call: Callable[[], None] | None = call

    def cancel(self) -> None:
        self.call = None


class ManualLoop:
    """The event loop of a broker (LoopHooks). It runs only in `run`, `turn` and `advance`."""

    def __init__(self, clock: ManualClock) -> None:
        self.clock = clock
        # is called before and after each iteration: see work.py
        self.on_turn: Callable[[], None] | None = None
        self._soon: deque[Callable[[], None]] = deque()
        self._timers: list[tuple[float, int, _Timer]] = []
        self._sequence = itertools.count()
        self._has_call = threading.Event()  # another thread has added a call

    def call_soon(self, call: Callable[[], None]) -> None:
        self._soon.append(call)

    def call_soon_threadsafe(self, call: Callable[[], None]) -> None:
        self._soon.append(call)
        self._has_call.set()

    def call_later(self, seconds: float, call: Callable[[], None]) -> _Timer:
        entry = _Timer(call)
        heapq.heappush(
            self._timers, (self.clock.monotonic_s() + seconds, next(self._sequence), entry)
        )
        return entry

    def run(self) -> None:
        """Run until nothing more is due at the current time."""
        while self.on_turn is not None:
            if not self.turn():
                return
        while True:
            while self._soon:
                self._soon.popleft()()
            if not self._timers or self._timers[0][0] > self.clock.monotonic_s():
                return
            call = heapq.heappop(self._timers)[2].call
            if call is not None:
                call()

    def run_until(self, is_done: Callable[[], bool]) -> None:
        """Run until `is_done()`, and wait for calls of other threads."""
        self.run()
        while not is_done():
            if not self._has_call.wait(_THREADS_S):
                raise TimeoutError("no other thread has called the loop")
            self._has_call.clear()
            self.run()

    def turn(self) -> bool:
        """Run one iteration like a real loop: new calls wait for the next iteration.

        Returns whether there is one.
        """
        if self.on_turn is not None:
            self.on_turn()
        now_s = self.clock.monotonic_s()
        while self._timers and self._timers[0][0] <= now_s:
            call = heapq.heappop(self._timers)[2].call
            if call is not None:
                self._soon.append(call)
        for _ in range(len(self._soon)):
            self._soon.popleft()()
        if self.on_turn is not None:
            self.on_turn()
            now_s = self.clock.monotonic_s()
        return bool(self._soon) or bool(self._timers and self._timers[0][0] <= now_s)

    def advance(self, seconds: float) -> None:
        """Move the clock forward, and run each timer at its time."""
        end_s = self.clock.monotonic_s() + seconds
        self.run()
        while self._timers and self._timers[0][0] <= end_s:
            self.clock.advance(max(0.0, self._timers[0][0] - self.clock.monotonic_s()))
            self.run()
        self.clock.advance(max(0.0, end_s - self.clock.monotonic_s()))
        self.run()
