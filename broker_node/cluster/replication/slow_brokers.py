"""Finds the brokers that store entries much more slowly than the others, because of their disk, network, memory or processor.

Every commit waits for the slowest member of the in-sync set. So a leader continues without a slow replica if enough others
remain, and a broker that is slow itself gives up its shards. "Slow" compares brokers: if all of them are slow, none is.

A second is slow for a broker if its delays are long, or if its process has often stood still (membership/standstills.py). The
delays do not show that well, because most of them are measured while the process runs.

A broker counts as slow after several slow seconds. It is no longer slow when it has been fast, or has had nothing to do, for its
penalty: 10 s, and twice as long each time that it becomes slow again soon.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from dataclasses import dataclass
from typing import Final

from mq9.backoff import next_pause

log = logging.getLogger("mq9.cluster")

SLOW_S_MIN: Final = 0.2  # clients do not notice shorter delays
SLOW_FACTOR: Final = 5.0  # times as long as the brokers that a commit needs
SLOW_PERIODS: Final = 3  # before a broker counts as slow
PERIOD_S: Final = 1.0
KNOWN_S: Final = 10.0  # how long the last delay of a broker is compared with others
STANDSTILL_MIN: Final = 0.4  # a share of the time, as the next one
OTHER_STANDSTILL_MAX: Final = 0.1  # of the brokers that a commit needs
PENALTY_S_MIN: Final = 10.0
PENALTY_S_MAX: Final = 300.0
_FAST_AGAIN: Final = 0.5  # a slow broker must be faster than this part of the limits


@dataclass(slots=True)
class _Broker:
    """What this broker has measured of one broker."""

    sum_s: float = 0.0  # of the delays in this period
    count: int = 0
    delay_s: float = 0.0  # mean of the last period with a result
    measured_s: float = float("-inf")
    slow_periods: int = 0  # in succession
    is_slow: bool = False
    slow_s: float = 0.0  # the last slow period
    penalty_s: float = 0.0


class SlowBrokers:
    """The brokers as one of them, `node`, sees them. It adds the delays of the shards that it leads."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._brokers: defaultdict[str, _Broker] = defaultdict(_Broker)
        self._next_s = 0.0
        self._was_halting: set[str] = set()  # in the last period
        self.names: set[str] = set()  # the slow brokers, maybe this one too
        # the shares of this broker and the connected ones; the owner sets them
        self.standstills: dict[str, float] = {}

    def add(self, name: str, delay_s: float) -> None:
        """A broker has stored an entry, this long after it was made."""
        broker = self._brokers[name]
        broker.sum_s += delay_s
        broker.count += 1

    def update(self, now_s: float, needed: int) -> bool:
        """Judge the brokers at the end of each period. A commit needs `needed` of them, the leader included.

        Returns whether a period has ended."""
        if now_s < self._next_s:
            return False
        self._next_s = now_s + PERIOD_S
        measured = [name for name, broker in self._brokers.items() if broker.count]
        for name in measured:
            broker = self._brokers[name]
            broker.delay_s, broker.measured_s = broker.sum_s / broker.count, now_s
            broker.sum_s, broker.count = 0.0, 0
        halting = self._halting(needed)
        for name in sorted({*measured, *halting, *self._was_halting}):
            problem = (
                f"stands still {self.standstills[name]:.0%} of the time" if name in halting else ""
            )
            self._judge(
                name,
                now_s,
                problem or (self._long_delay(name, now_s, needed) if name in measured else ""),
            )
        self._was_halting = halting
        for name in list(self.names):
            broker = self._brokers[name]
            if now_s >= broker.slow_s + broker.penalty_s:
                broker.is_slow, broker.slow_periods = False, 0
                self.names.discard(name)
                log.info("%s may be in sync again", name)
        return True

    def is_slow_for(self, name: str, periods: int) -> bool:
        """Whether a broker counts as slow, and has been slow in so many of the last periods in succession."""
        return name in self.names and self._brokers[name].slow_periods >= periods

    def _halting(self, needed: int) -> set[str]:
        """The brokers that stand still often, if enough others do not."""
        has_enough = (
            sum(share <= OTHER_STANDSTILL_MAX for share in self.standstills.values()) >= needed
        )
        return {
            name
            for name, share in self.standstills.items()
            if has_enough and share >= STANDSTILL_MIN
        }

    def _long_delay(self, name: str, now_s: float, needed: int) -> str:
        """For the log; empty if the delay is not much longer than that of the others."""
        broker, others_s = self._brokers[name], self._delay_without(name, now_s, needed)
        part = _FAST_AGAIN if broker.is_slow else 1.0
        if others_s is None or broker.delay_s <= part * max(SLOW_S_MIN, SLOW_FACTOR * others_s):
            return ""
        return f"needs {broker.delay_s:.2f} s to store a change, and the others {others_s:.2f} s"

    def _judge(self, name: str, now_s: float, problem: str) -> None:
        """A period has ended, in which the broker was slow if it had a problem."""
        broker = self._brokers[name]
        if not problem:
            broker.slow_periods = 0
            return
        is_relapse = bool(broker.penalty_s) and now_s < broker.slow_s + 3 * broker.penalty_s
        broker.slow_periods += 1
        if not broker.is_slow and (is_relapse or broker.slow_periods >= SLOW_PERIODS):
            broker.is_slow = True
            broker.penalty_s = next_pause(
                broker.penalty_s if is_relapse else 0.0, PENALTY_S_MIN, PENALTY_S_MAX
            )
            self.names.add(name)
            log.warning("%s %s", name, problem)
        if broker.is_slow:
            broker.slow_s = now_s

    def _delay_without(self, name: str, now_s: float, needed: int) -> float | None:
        """How long a commit would take without this broker; None if that is unknown, or if too few others are there."""
        known = {
            other: broker.delay_s
            for other, broker in self._brokers.items()
            if other != name and now_s - broker.measured_s <= KNOWN_S
        }
        leader_s = known.pop(self._node, None) if name != self._node else 0.0
        others = sorted(known.values())[: needed if name == self._node else needed - 1]
        if leader_s is None or len(others) < (needed if name == self._node else needed - 1):
            return None
        return max([leader_s, *others])
