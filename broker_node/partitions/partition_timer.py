"""The one timer that a partition has in the event loop.

While the lease of the broker waits for its renewal, another broker may have taken over the shard.
So no timer runs then: the work is put off until the broker may serve again.
"""

from collections.abc import Callable
from functools import partial

from broker_node.base.loop_hooks import Cancellable
from broker_node.base.timers import TimerHeap
from broker_node.mailbox.host import PartitionHost
from mq9.common.config.limits import FORWARD_RETRY_S


class PartitionTimer:
    """Runs the timers of the mailboxes when the earliest one is due."""

    def __init__(self, host: PartitionHost, timers: Callable[[], TimerHeap]) -> None:
        """`timers` returns the heap. It is a function because the heap is created after this."""
        self._clock = host.clock
        self._hooks = host.hooks
        self._owner = host.owner
        self._budget = host.timer_budget
        self._timers = timers
        self._next_call: Cancellable | None = None
        self._due_s = 0.0
        self._is_closed = False

    def run_at(self, deadline_s: float) -> None:
        """Schedule a call of the event loop, unless an earlier one is scheduled."""
        if self._is_closed:
            return
        if self._next_call is not None:
            if self._due_s <= deadline_s:
                return
            self._next_call.cancel()
        self._due_s = deadline_s
        wait_s = max(0.0, deadline_s - self._clock.monotonic_s())
        self._next_call = self._hooks.call_later(wait_s, partial(self._budget.run, self._run))

    def call_when_served(self, call: Callable[[], None]) -> None:
        """Call a function soon, when the broker may serve, or when the partition has closed."""
        if self._is_closed or self._owner.may_serve():
            self._hooks.call_soon(call)
        else:
            self._hooks.call_later(FORWARD_RETRY_S, partial(self.call_when_served, call))

    def _run(self) -> None:
        if self._is_closed:
            return  # The partition has closed while this call waited for the timer budget.
        self._next_call = None
        if not self._owner.may_serve():
            self.run_at(self._clock.monotonic_s() + FORWARD_RETRY_S)
            return
        timers = self._timers()
        timers.run_due(self._clock.monotonic_s(), self._budget.has_time)
        deadline_s = timers.next_deadline_s()
        if deadline_s is not None:
            self.run_at(deadline_s)

    def close(self) -> None:
        """Cancel the scheduled call, and ignore later deadlines."""
        self._is_closed = True
        if self._next_call is not None:
            self._next_call.cancel()
