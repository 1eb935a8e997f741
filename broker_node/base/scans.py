"""Runs requests that read many rows in slices, so that none delays the other clients for long.

A *scan* is a generator. Each time it has read some rows, it yields their number. In one iteration
of the event loop, all scans of a broker together read about SCAN_ROWS rows, or fewer if that takes
longer than SCANS_S (docs/design/core.md#time-slices). A scan that yields `NotLoaded` continues
when those archived messages are in memory.

Users are served round-robin, and so are the connections of each user, so many scans of one user
hardly delay those of others. Each user also has a share of the places for unfinished scans
(mq9/common/base/shares.py).

The *owner* of a scan is the id of its connection.
"""

import logging
from collections import OrderedDict, deque
from collections.abc import Callable, Generator
from functools import partial
from typing import Final, NamedTuple

from broker_node.base.holdings import holds
from mq9.common.base.clock import Clock
from mq9.common.base.shares import Shares
from mq9.common.config.limits import SCAN_ROWS, SCANS_MAX, SCANS_PER_CONNECTION_MAX, SCANS_S
from mq9.errors import Mq9Error, NotLoaded, error

Scan = Generator[int | NotLoaded]
Fail = Callable[[Mq9Error], None]
User = str | int  # an account, or a connection without one

_FEW: Final = 8  # a connection with fewer unfinished scans may begin one that could wait
_ROWS_OF_LAST_STEP: Final = 1  # counted for a step that ends or suspends its scan

log = logging.getLogger("mq9.scans")


class _QueuedScan(NamedTuple):
    """An unfinished scan, the callback for its error, and the account that it counts for."""

    scan: Scan
    fail: Fail
    account: str


@holds(for_requests="_scans _loading _places")
class ScanQueue:
    """The unfinished scans of a broker."""

    def __init__(self, clock: Clock, call_soon: Callable[[Callable[[], None]], object]) -> None:
        self._now_s = clock.monotonic_s
        self._call_soon = call_soon
        # The runnable scans by user and connection, each in round-robin order. A
        # connection without an account is a user of its own.
        self._scans: dict[User, OrderedDict[int, deque[_QueuedScan]]] = {}
        self._loading: dict[int, set[_QueuedScan]] = {}  # scans that wait for archived messages
        self._places = Shares(SCANS_MAX)
        self._rows_left = SCAN_ROWS  # in this iteration of the event loop
        self._end_s = 0.0  # of the scans in this iteration
        self._has_stepped = False  # in this iteration
        self._is_running = False

    def run(self, owner: int, scan: Scan, fail: Fail, account: str = "") -> None:
        """Run a scan, at once if possible. `fail` gets the error that it raises."""
        is_connection_full = self._count(owner, account) >= SCANS_PER_CONNECTION_MAX
        if is_connection_full or not self._places.has_capacity(account):
            fail(error("LIMIT_EXCEEDED", reason="requests that read many messages or mailboxes"))
            return
        self._places.add(account)
        self._add(account or owner, owner, _QueuedScan(scan, fail, account))

    def has_few(self, owner: int, account: str) -> bool:
        """Return whether a scan that could also begin later should begin now.

        Such scans leave most places to the requests that cannot wait.
        """
        if self._places.of(account) > SCANS_MAX // 10 or not self._places.has_capacity(account):
            return False
        return self._count(owner, account) < _FEW

    def _count(self, owner: int, account: str) -> int:
        """Return the number of unfinished scans of a connection."""
        connections = self._scans.get(account or owner)
        runnable = len(connections.get(owner, ())) if connections else 0
        return runnable + len(self._loading.get(owner, ()))

    def _add(self, user: User, owner: int, entry: _QueuedScan) -> None:
        self._scans.setdefault(user, OrderedDict()).setdefault(owner, deque()).append(entry)
        self._run()

    def drop(self, owner: int) -> None:
        """End the scans of a connection that has closed."""
        dropped = list(self._loading.pop(owner, ()))
        for user, connections in list(self._scans.items()):
            if scans := connections.pop(owner, None):
                dropped += scans
                scans.clear()  # If one of them is running, this tells `_step` that it has ended.
                if not connections:
                    del self._scans[user]
        for entry in dropped:
            self._places.add(entry.account, -1)

    def _run(self) -> None:
        """Run steps of scans until none is left, or the budget of this iteration is spent."""
        if self._is_running:
            return  # a scan has replied, and its client has started the next one
        self._is_running = True
        is_first_in_iteration = not self._has_stepped
        if is_first_in_iteration:
            self._end_s = self._now_s() + SCANS_S
        while self._scans and self._has_budget():
            user, connections = next(iter(self._scans.items()))
            owner, scans = next(iter(connections.items()))
            self._has_stepped = True
            self._rows_left -= self._step(user, owner, scans)

            # Move the connection and its user to the ends of their queues. The step may have closed
            # the connection, so both are looked up again.
            connections = self._scans.pop(user, OrderedDict())
            if remaining := connections.pop(owner, None):
                connections[owner] = remaining
            if connections:
                self._scans[user] = connections
        self._is_running = False
        if is_first_in_iteration:
            self._call_soon(self._on_next_iteration)

    def _has_budget(self) -> bool:
        """Whether another step may begin. The first one always may, however slow the machine is."""
        if not self._has_stepped:
            return True
        return self._rows_left > 0 and self._now_s() < self._end_s

    def _on_next_iteration(self) -> None:
        self._rows_left = SCAN_ROWS
        self._has_stepped = False
        if self._scans:
            self._run()

    def _step(self, user: User, owner: int, scans: deque[_QueuedScan]) -> int:
        """Run the first scan until it yields. Returns the rows that it has read."""
        entry = scans[0]
        failure: Mq9Error | None = None
        rows: int | NotLoaded | None = None
        try:
            rows = next(entry.scan, None)
        except Mq9Error as raised:
            failure = raised.with_traceback(None)  # It would form a cycle with this frame.
        except Exception:  # a bug in one request must not end the others
            log.exception("a bug in a scan")
            failure = error("INTERNAL")
        if isinstance(rows, int):
            return rows
        if not scans:
            return _ROWS_OF_LAST_STEP  # The connection has closed, and `drop` has cleaned up.
        scans.popleft()
        if isinstance(rows, NotLoaded):
            self._loading.setdefault(owner, set()).add(entry)
            rows.load(partial(self._on_loaded, user, owner, entry), entry.account)
            return _ROWS_OF_LAST_STEP
        self._places.add(entry.account, -1)
        if failure is not None:
            entry.fail(failure)
        return _ROWS_OF_LAST_STEP

    def _on_loaded(
        self, user: User, owner: int, entry: _QueuedScan, failure: Mq9Error | None
    ) -> None:
        """Continue a scan, unless its connection has closed."""
        loading = self._loading.get(owner, set())
        if entry not in loading:
            return
        loading.remove(entry)
        if not loading:
            del self._loading[owner]
        if failure is not None:
            self._places.add(entry.account, -1)
            entry.scan.close()
            entry.fail(failure)
        else:
            self._add(user, owner, entry)
