"""Counts a test broker's work in each iteration of its event loop, without real time.

    with WorkCounter(broker.loop) as work:
        alice.send("inbox", b"hello")
    assert work.most <= ITERATION_CALLS_MAX

The unit is one call of a function, in Python or in C. Each call also moves the monotonic clock, so
time slices that end after some milliseconds end here too. What the test passes to the broker
between two runs of the loop is one iteration.
"""

import sys
from types import FrameType
from typing import Final, Self

from mq9.testing.clock import ManualLoop

CALL_S: Final = 2e-7  # about what a call costs in the broker, with the lines around it
# 10 ms: the input of clients, scans, timers and a commit can all be in one iteration
ITERATION_CALLS_MAX: Final = 50_000
# 20 ms: for the largest changes that must be made at once, such as an atomic batch
ATOMIC_CALLS_MAX: Final = 2 * ITERATION_CALLS_MAX
_STEP_CALLS: Final = 256  # the clock moves after so many


class WorkCounter:
    """Counts the calls in each iteration of an event loop during a `with` block.

    `most` is the number of calls in the longest iteration, and `total` in all of them.
    """

    def __init__(self, loop: ManualLoop) -> None:
        self.most = 0
        self.total = 0
        self._loop = loop
        self._before_iteration = 0

    def __enter__(self) -> Self:
        self._before_iteration = self.total
        self._loop.on_turn = self._on_iteration
        sys.setprofile(self._on_event)
        return self

    def __exit__(self, *_: object) -> None:
        sys.setprofile(None)
        self._loop.on_turn = None
        self._on_iteration()

    def _on_event(self, _frame: FrameType, event: str, _argument: object) -> None:
        if event in {"call", "c_call"}:
            self.total += 1
            if not self.total % _STEP_CALLS:
                self._loop.clock.spend(_STEP_CALLS * CALL_S)

    def _on_iteration(self) -> None:
        self.most, self._before_iteration = (
            max(self.most, self.total - self._before_iteration),
            self.total,
        )
