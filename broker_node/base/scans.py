"""Scans: requests that read many rows. They take turns, so that no request delays the other clients for long.

A scan is a generator: it yields each time after it has read some rows, with their number. In one iteration of
the event loop, all scans of a broker together read about SCAN_ROWS rows, or fewer if that takes longer than SCANS_S.
A scan that yields NotLoaded continues when these messages are in memory.
Users take turns, and so do the connections of each user: many scans of one user hardly delay those of others. Each user has a
share of the places (mq9/shares.py).
"""

from __future__ import annotations

import logging
from collections import OrderedDict, deque
from collections.abc import Callable, Generator
from functools import partial
from typing import Final, NamedTuple

from broker_node.base.holdings import holds
from mq9.clock import Clock
from mq9.errors import Mq9Error, NotLoaded, error
from mq9.limits import SCAN_ROWS, SCANS_MAX, SCANS_PER_CONNECTION_MAX, SCANS_S
from mq9.shares import Shares

Scan = Generator[int | NotLoaded, None, None]
Fail = Callable[[Mq9Error], None]
User = str | int  # an account, or a connection without one

_FEW: Final = 8  # unfinished scans of a connection

log = logging.getLogger("mq9.scans")


class _Entry(NamedTuple):
    """An unfinished scan, and who it counts for."""

    scan: Scan
    fail: Fail
    account: str


@holds(for_requests="_scans _loading _places")
class ScanQueue:
    """The unfinished scans of a broker."""

    def __init__(self, clock: Clock, call_soon: Callable[[Callable[[], None]], object]) -> None:
        self._now_s = clock.monotonic_s
        self._call_soon = call_soon
        # By user and connection; the next turn is first. A connection without an account is a user of its own.
        self._scans: dict[User, OrderedDict[int, deque[_Entry]]] = {}
        self._loading: dict[int, set[_Entry]] = {}  # scans that wait for archived messages
        self._places = Shares(SCANS_MAX)
        self._rows_left = SCAN_ROWS  # in this iteration of the event loop
        self._end_s = 0.0  # of the scans in this iteration
        self._is_running = False

    def run(self, owner: int, scan: Scan, fail: Fail, account: str = "") -> None:
        """Run a scan, at once if possible. `fail` gets the error that it raises."""
        if self._count(owner, account) >= SCANS_PER_CONNECTION_MAX or not self._places.has_room(
            account
        ):
            fail(error("LIMIT_EXCEEDED", reason="requests that read many messages or mailboxes"))
            return
        self._places.add(account)
        self._add(account or owner, owner, _Entry(scan, fail, account))

    def has_few(self, owner: int, account: str) -> bool:
        """Whether a scan that can also begin later should begin now: it leaves most places to the others."""
        is_small_share = self._places.of(account) <= SCANS_MAX // 10 and self._places.has_room(
            account
        )
        return is_small_share and self._count(owner, account) < _FEW

    def _count(self, owner: int, account: str) -> int:
        connections = self._scans.get(account or owner)
        return (len(connections.get(owner, ())) if connections else 0) + len(
            self._loading.get(owner, ())
        )

    def _add(self, user: User, owner: int, entry: _Entry) -> None:
        self._scans.setdefault(user, OrderedDict()).setdefault(owner, deque()).append(entry)
        self._run()

    def drop(self, owner: int) -> None:
        """End the scans of a connection that has closed."""
        dropped = list(self._loading.pop(owner, ()))
        for user, connections in list(self._scans.items()):
            if scans := connections.pop(owner, None):
                dropped += scans
                scans.clear()  # one of them may be running
                if not connections:
                    del self._scans[user]
        for entry in dropped:
            self._places.add(entry.account, -1)

    def _run(self) -> None:
        if self._is_running:
            return  # a scan has replied, and its client has started the next one
        self._is_running = True
        was_idle = self._rows_left == SCAN_ROWS
        if was_idle:
            self._end_s = self._now_s() + SCANS_S
        while self._scans and self._rows_left > 0 and self._now_s() < self._end_s:
            user, connections = next(iter(self._scans.items()))
            owner, scans = next(iter(connections.items()))
            self._rows_left -= self._step(user, owner, scans)
            connections = self._scans.pop(user, OrderedDict())
            if remaining := connections.pop(owner, None):
                connections[owner] = remaining  # at the end
            if connections:
                self._scans[user] = connections  # the same
        self._is_running = False
        if was_idle:
            self._call_soon(self._on_next_iteration)

    def _on_next_iteration(self) -> None:
        self._rows_left = SCAN_ROWS
        if self._scans:
            self._run()

    def _step(self, user: User, owner: int, scans: deque[_Entry]) -> int:
        """Run the first scan until it yields. Returns the rows that it has read."""
        entry = scans[0]
        failure: Mq9Error | None = None
        rows: int | NotLoaded | None = None
        try:
            rows = next(entry.scan, None)
        except Mq9Error as raised:
            failure = raised
        except Exception:  # a bug in one request must not end the others
            log.exception("a bug in a scan")
            failure = error("INTERNAL")
        if isinstance(rows, int):
            return rows
        if not scans:
            return 1  # the connection has closed meanwhile
        scans.popleft()
        if isinstance(rows, NotLoaded):
            self._loading.setdefault(owner, set()).add(entry)
            rows.load(partial(self._on_loaded, user, owner, entry), entry.account)
            return 1
        self._places.add(entry.account, -1)
        if failure is not None:
            entry.fail(failure)
        return 1

    def _on_loaded(self, user: User, owner: int, entry: _Entry, failure: Mq9Error | None) -> None:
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
