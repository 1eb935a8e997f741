"""Each user's share in the number of a broker's schedules, and in the time for their runs."""

from collections.abc import Callable
from typing import Final

from broker_node.core import Timer, TimerHeap, holds
from mq9.common.base.shares import Shares
from mq9.common.config.limits import SCHEDULES_MAX

_TIMERS_PER_USER_MAX: Final = 100  # Their runs take about 10 ms.


@holds(for_partitions="schedules timers")
class SchedulePlaces:
    """Each user's share of the schedules and timers in all partitions of a broker."""

    def __init__(self) -> None:
        self.schedules = Shares(SCHEDULES_MAX)
        self.timers = Shares(SCHEDULES_MAX)


class OwnTimers:
    """The timers of single schedules.

    Some schedules of each user have one, so that they need not wait in a queue behind thousands of
    another user's schedules.
    """

    def __init__(self, places: Shares, heap: TimerHeap) -> None:
        self._places = places
        self._heap = heap
        # by mailbox id and name, with the account
        self._timers: dict[tuple[int, bytes], tuple[str, Timer]] = {}

    def start(
        self, mailbox_id: int, name: bytes, account: str, deadline_s: float, run: Callable[[], int]
    ) -> None:
        """Give a timer to a schedule that has none, if its user has one left."""
        if self._places.of(account) < _TIMERS_PER_USER_MAX:
            self._places.add(account)
            self._timers[mailbox_id, name] = account, self._heap.at(deadline_s, run)

    def cancel(self, mailbox_id: int, name: bytes) -> None:
        """Cancel the timer of a schedule that has run, has changed or was removed."""
        if (mailbox_id, name) in self._timers:
            account, timer = self._timers.pop((mailbox_id, name))
            self._places.add(account, -1)
            timer.cancel()

    def close(self) -> None:
        for mailbox_id, name in list(self._timers):
            self.cancel(mailbox_id, name)
