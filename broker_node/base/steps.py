"""Runs work that belongs to no request, in time slices between those of the clients.

One event can cause thousands of such steps. See docs/design/core.md#time-slices.
"""

import logging
from collections.abc import Callable, Iterator
from functools import partial
from math import inf

from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import LoopHooks
from mq9.common.base.clock import Clock
from mq9.common.base.shares import RoundRobinQueue, Shares
from mq9.common.config.limits import SCANS_S

log = logging.getLogger("mq9.steps")

Call = Callable[[], object]


@holds(for_requests="_waiting held_bytes")
class StepQueue:
    """A queue of calls that get SCANS_S together in each iteration of the event loop.

    Accounts alternate, and the steps of each account keep their order.
    """

    def __init__(self, clock: Clock, hooks: LoopHooks, held_bytes_max: float = inf) -> None:
        # The bytes that waiting steps hold. Above the limit, steps run without a pause, so the
        # clients wait for them.
        self.held_bytes = Shares(held_bytes_max)
        self._now_s = clock.monotonic_s
        self._hooks = hooks
        self._waiting: RoundRobinQueue[tuple[Call, str, int]] = RoundRobinQueue()
        self._spent_s = 0.0  # in this iteration
        self._is_running = False
        self._is_scheduled = False

    def run(self, account: str, call: Call, size_bytes: int = 0) -> None:
        """Run a step now if there is time and no step waits, and otherwise later.

        A step that another step causes counts as a part of it, and always runs now.
        """
        if self._is_running:
            call()
        elif self._waiting or self._spent_s >= SCANS_S:
            self.run_later(account, call, size_bytes)
        else:
            self._call(call)

    def run_later(self, account: str, call: Call, size_bytes: int = 0) -> None:
        """Queue a step. `size_bytes` is the memory that it holds until it runs."""
        self._waiting.add(account, (call, account, size_bytes))
        self.held_bytes.add(account, size_bytes)
        self._schedule()

    def run_all(self, account: str, steps: Iterator[int]) -> None:
        """Run a generator up to its first `yield` now, and the rest later."""
        if next(steps, None) is not None:
            self.run_later(account, partial(self.run_all, account, steps))

    def _call(self, call: Call) -> None:
        start_s, self._is_running = self._now_s(), True
        try:
            call()
        except Exception:  # a bug in one step must not stop the others
            log.exception("a bug in a step")
        self._is_running = False
        self._spent_s += self._now_s() - start_s
        self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._hooks.call_soon(self._on_next_iteration)

    def _on_next_iteration(self) -> None:
        self._is_scheduled, self._spent_s = False, 0.0
        while self._waiting and (
            self._spent_s < SCANS_S or self.held_bytes.used > self.held_bytes.limit
        ):
            call, account, size_bytes = self._waiting.take()
            self.held_bytes.add(account, -size_bytes)
            self._call(call)
