"""Processes other brokers' requests in time slices, so that a flood does not hold the event loop.

Brokers apply no backpressure to requests that only wait, although starting one is work. After a
failover, tens of thousands arrive together. In one iteration of the loop, they would keep this
broker from answering pings and renewing its lease. So rows are processed at once only until they
have used SLICE_S. The others wait for later iterations.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import LoopHooks
from broker_node.cluster.view import PeerLink
from mq9.common.base.clock import Clock
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import INTAKE_ITERATION_S

# The time for rows in one iteration of the event loop: as much as the clients of this broker get.
SLICE_S: Final = INTAKE_ITERATION_S
# Between two readings of the clock. The row of a task takes about 0.1 ms.
ROWS_AT_ONCE: Final = internal_bound("cluster.link_backlog.rows_at_once", 32)
# The used time is reset only when it exceeds this. A smaller amount is carried over to the next
# iteration, which saves a callback in each iteration.
_CARRIED_OVER_S_MAX: Final = 0.001

Handler = Callable[[Any, Sequence[Any]], None]


class _Part(NamedTuple):
    """Up to ROWS_AT_ONCE rows that wait for a later iteration of the event loop."""

    handle: Handler
    rows: Sequence[Any]


@holds(for_requests="_parts")
class LinkBacklog:
    """The rows that wait for a time slice. Each link keeps its order, and the links alternate."""

    def __init__(self, clock: Clock, hooks: LoopHooks, on_bug: Callable[[Any], None]) -> None:
        """`on_bug` gets the link if a handler raises an exception in a later iteration."""
        self._now_s = clock.monotonic_s
        self._hooks = hooks
        self._on_bug = on_bug
        self._parts: dict[PeerLink, deque[_Part]] = {}
        self._used_s = 0.0  # in this iteration
        self._is_scheduled = False

    def add(self, handle: Handler, link: PeerLink, rows: Sequence[Any]) -> None:
        """Call `handle` for these rows: now, or in parts and later."""
        for start in range(0, len(rows), ROWS_AT_ONCE):
            part = rows[start : start + ROWS_AT_ONCE]
            if link in self._parts or self._used_s >= SLICE_S:
                self._parts.setdefault(link, deque()).append(_Part(handle, part))
            else:
                self._run(handle, link, part)

    def drop(self, link: PeerLink) -> None:
        """Drop the rows of a closed link. The other broker treats these requests as lost."""
        self._parts.pop(link, None)

    def _run(self, handle: Handler, link: PeerLink, rows: Sequence[Any]) -> None:
        start_s = self._now_s()
        handle(link, rows)
        self._used_s += self._now_s() - start_s
        if self._used_s > _CARRIED_OVER_S_MAX and not self._is_scheduled:
            self._is_scheduled = True
            self._hooks.call_soon(self._on_next_iteration)

    def _on_next_iteration(self) -> None:
        self._is_scheduled, self._used_s = False, 0.0
        while self._parts and self._used_s < SLICE_S:
            self._run_next()

    def _run_next(self) -> None:
        """Run one part of the first link, and move that link to the end of the line."""
        link = next(iter(self._parts))
        parts = self._parts.pop(link)
        handle, rows = parts.popleft()
        if parts:
            self._parts[link] = parts
        try:
            self._run(handle, link, rows)
        except Exception:  # noqa: BLE001  # `on_bug` logs it, and the other links continue
            self.drop(link)
            self._on_bug(link)
