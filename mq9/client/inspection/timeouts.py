"""Makes the timeouts of asyncio durable.

A timeout around a single wait outlasts its run, and a replay fires it at the same point. The value
of a `calls` row has these fields:

    deadlines    pairs of a call that waits, and the time at which its timeout fires
    expired      a call whose timeout has fired, and the position of the last outcome before that
    ended        the calls whose deadlines belonged to that timeout
"""

import asyncio
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, Final, Protocol

from mq9.client.inspection.timers import Timer, outlives_timeouts, timer_around, timer_of_awaiter
from mq9.client.replay.journal import CALLS, Row
from mq9.client.replay.machine import Replay
from mq9.client.replay.matching import Call
from mq9.protocol.duration import milliseconds

# Checking this many branches is enough, because each member of a `wait` shows its timeout.
_WATCHED_MAX: Final = 8
_EARLY_S: Final = 0.001  # This module must fire a timeout before the event loop does.


class Store(Protocol):
    """The part of `StepStore` that timeouts need."""

    rows: list[Row]
    retried_at: int

    def now_ms(self) -> int: ...


class Timeouts:
    """Records and replays the asyncio timeouts of one run. `write` stores a row."""

    def __init__(self, replay: Replay, store: Store, write: Callable[[Row], None]) -> None:
        self.calls: dict[asyncio.Task[Any], Call] = {}  # The latest call of each branch.
        self._replay = replay
        self._store = store
        self._write = write
        # Deadlines on the broker's clock, by the id of their call.
        self._deadlines: dict[int, int] = {}
        # For each call id, the positions at which this run must still fire its timeout.
        self._expired: dict[int, list[int]] = {}
        self._watched: dict[Timer, asyncio.TimerHandle] = {}
        for row in store.rows:
            if row.kind == CALLS and isinstance(row.value, dict):
                self._load(row)

    def drop_callbacks(self) -> None:
        """Forget the callback of a run that is closed and has no open call; see `Run.close`."""
        del self._write

    def _load(self, row: Row) -> None:
        """Read the timeouts of a row. A retry gives a new timeout to the calls that run again."""
        is_retried = row.number <= self._store.retried_at
        if not is_retried:
            self._deadlines.update(row.value.get("deadlines", ()))
        for each in row.value.get("ended", ()):
            self._deadlines.pop(each, None)
        call_id, position = row.value.get("expired", (0, 0))
        record = self._replay.journal.records.get(call_id)
        if record is not None and (record.ended or record.dropped or not is_retried):
            self._expired.setdefault(call_id, []).append(position)

    def _recorded(self) -> Iterator[tuple[asyncio.Task[Any], int]]:
        """Yield each branch that awaits a recorded call, with the id of that call."""
        return (
            (task, call.record.began.id)
            for task, call in self.calls.items()
            if call.record and call in self._replay.open
        )

    # --- In a replay ------------------------------------------------------------------------------

    def next_expired(self) -> tuple[asyncio.Task[Any], int] | None:
        """Return a branch and its call, whose timeout must fire before the next outcome."""
        if not self._expired:
            return None
        for task, call_id in self._recorded():
            if call_id in self._expired and self._expired[call_id][0] <= self._replay.position:
                return task, call_id
        return None

    def repeat(self, task: asyncio.Task[Any], call_id: int) -> None:
        """Fire the timeout that `next_expired` has returned, once the function has settled."""
        del self._expired[call_id][0]
        if not self._expired[call_id]:
            del self._expired[call_id]
        if (timer := timer_around(task) or timer_of_awaiter(task)) is not None:
            timer.fire()

    # --- In the run that first waits --------------------------------------------------------------

    def watch(self) -> None:
        """Watch a timeout that cancels no call, as in `wait`, so that the journal records it."""
        latest = islice(reversed(self.calls.items()), _WATCHED_MAX)
        working = (
            task for task, call in latest if call.record is not None and call.record.ended is None
        )
        task = next(filter(outlives_timeouts, working), None)
        if task is None:
            return
        timer = timer_of_awaiter(task)
        if timer is None or timer in self._watched:
            return
        self._watched[timer] = task.get_loop().call_at(timer.when - _EARLY_S, self._on_time, timer)
        task.add_done_callback(self._forget_inactive)

    def _forget_inactive(self, _: object) -> None:
        for timer in [each for each in self._watched if not each.is_active()]:
            self._watched.pop(timer).cancel()

    def _on_time(self, timer: Timer) -> None:
        del self._watched[timer]
        if not timer.is_active():
            return
        for task, call_id in self._recorded():
            if timer_of_awaiter(task) == timer:
                self._expire(timer, call_id)
                return

    def expire_overdue(self) -> bool:
        """When only waits remain, fire an overdue timeout of an earlier run; True if one fired."""
        if not self._deadlines:
            return False
        now_ms = self._store.now_ms()
        for task, call_id in self._recorded():
            deadline_ms = self._deadlines.get(call_id)
            if deadline_ms is None or deadline_ms > now_ms:
                continue
            timer = timer_around(task)
            if timer is not None:
                self._expire(timer, call_id)
                return True
        return False

    def _expire(self, timer: Timer, call_id: int) -> None:
        ended = [
            each
            for task, each in self._recorded()
            if each in self._deadlines and timer_around(task) == timer
        ]
        for each in ended:
            del self._deadlines[each]
        self._write(
            Row(CALLS, CALLS, value={"expired": [call_id, self._replay.position], "ended": ended})
        )
        timer.fire()

    def store_deadlines(self) -> dict[float, int]:
        """Store the new deadlines of a run that suspends.

        Returns the deadline of each durable timeout, by its time in the event loop.
        """
        deadlines: dict[float, int] = {}
        new = []
        for task, call_id in self._recorded():
            timer = timer_around(task)
            if timer is None:
                continue
            if call_id not in self._deadlines:
                now_ms = self._store.now_ms()
                remaining_s = max(timer.when - task.get_loop().time(), 0)
                self._deadlines[call_id] = now_ms + milliseconds(remaining_s)
                new.append([call_id, self._deadlines[call_id]])
            deadline_ms = self._deadlines[call_id]
            deadlines[timer.when] = min(deadline_ms, deadlines.get(timer.when, deadline_ms))
        if new:
            self._write(Row(CALLS, CALLS, value={"deadlines": new}))
        return deadlines
