"""Finds the brokers that store entries much more slowly than the others, for whatever reason.

Every commit waits for the slowest member of the in-sync set. So a leader continues without a slow
replica if enough others remain, and a broker that is slow itself gives up its shards. "Slow"
compares brokers: if all of them are slow, none is.

Brokers are judged once per *period* of a second. A period is slow for a broker if its delays are
long, or if its process has often stood still (membership/standstills.py). The delays do not show a
standstill well, because most of them are measured while the process runs.

A broker counts as slow after several slow periods. It is no longer slow when it has been fast, or
has had nothing to do, for its *penalty*: 10 s, and twice as long after each quick relapse.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from dataclasses import dataclass
from typing import Final

from mq9.common.base.backoff import next_pause

log = logging.getLogger("mq9.cluster")

SLOW_S_MIN: Final = 0.2  # Clients do not notice shorter delays.
SLOW_FACTOR: Final = 5.0  # A slow broker takes this many times as long as those a commit needs.
SLOW_PERIODS: Final = 3  # before a broker counts as slow
PERIOD_S: Final = 1.0
KNOWN_S: Final = 10.0  # how long the last delay of a broker is compared with others
# A broker is slow if it stands still for the first share of the time, while the brokers that a
# commit needs do so for at most the second.
STANDSTILL_MIN: Final = 0.4
OTHER_STANDSTILL_MAX: Final = 0.1
PENALTY_S_MIN: Final = 10.0
PENALTY_S_MAX: Final = 300.0
_RELAPSE_PENALTIES: Final = 3  # A slow period within so many penalties of the last is a relapse.
_FAST_AGAIN: Final = 0.5  # To recover, a slow broker must stay below this fraction of the limits.


@dataclass(slots=True)
class _Measurements:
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
    """Judges all brokers from the view of `node`, by the delays in the shards that it leads."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._brokers: defaultdict[str, _Measurements] = defaultdict(_Measurements)
        self._period_end_s = 0.0
        self._was_halting: set[str] = set()  # in the last period
        self.names: set[str] = set()  # the slow brokers, maybe this one too
        # The share of the time in which each connected broker, and this one, stands still. The
        # owner sets these.
        self.standstills: dict[str, float] = {}

    def add(self, name: str, delay_s: float) -> None:
        """Note that a broker has stored an entry, `delay_s` after it was made."""
        broker = self._brokers[name]
        broker.sum_s += delay_s
        broker.count += 1

    def update(self, now_s: float, needed: int) -> bool:
        """Judge the brokers if a period has ended, and return whether one has.

        A commit needs `needed` brokers, the leader included.
        """
        if now_s < self._period_end_s:
            return False
        self._period_end_s = now_s + PERIOD_S
        measured = [name for name, broker in self._brokers.items() if broker.count]
        for name in measured:
            broker = self._brokers[name]
            broker.delay_s, broker.measured_s = broker.sum_s / broker.count, now_s
            broker.sum_s, broker.count = 0.0, 0

        halting = self._halting(needed)
        for name in sorted({*measured, *halting, *self._was_halting}):
            if name in halting:
                problem = f"stands still {self.standstills[name]:.0%} of the time"
            elif name in measured:
                problem = self._long_delay(name, now_s, needed)
            else:
                problem = ""
            self._judge(name, now_s, problem)
        self._was_halting = halting

        for name in list(self.names):
            broker = self._brokers[name]
            if now_s >= broker.slow_s + broker.penalty_s:
                broker.is_slow, broker.slow_periods = False, 0
                self.names.discard(name)
                log.info("%s may be in sync again", name)
        return True

    def is_slow_for(self, name: str, periods: int) -> bool:
        """Whether a broker counts as slow, and was slow in each of the last `periods` periods."""
        return name in self.names and self._brokers[name].slow_periods >= periods

    def _halting(self, needed: int) -> set[str]:
        """Return the brokers that often stand still, if enough others do not."""
        steady = sum(share <= OTHER_STANDSTILL_MAX for share in self.standstills.values())
        if steady < needed:
            return set()
        return {name for name, share in self.standstills.items() if share >= STANDSTILL_MIN}

    def _long_delay(self, name: str, now_s: float, needed: int) -> str:
        """Describe a delay that is much longer than that of the others; otherwise return ""."""
        broker, others_s = self._brokers[name], self._delay_without(name, now_s, needed)
        if others_s is None:
            return ""
        fraction = _FAST_AGAIN if broker.is_slow else 1.0
        if broker.delay_s <= fraction * max(SLOW_S_MIN, SLOW_FACTOR * others_s):
            return ""
        return f"needs {broker.delay_s:.2f} s to store a change, and the others {others_s:.2f} s"

    def _judge(self, name: str, now_s: float, problem: str) -> None:
        """End the period of one broker. It was slow if there is a `problem`."""
        broker = self._brokers[name]
        if not problem:
            broker.slow_periods = 0
            return
        relapse_until_s = broker.slow_s + _RELAPSE_PENALTIES * broker.penalty_s
        is_relapse = broker.penalty_s > 0 and now_s < relapse_until_s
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
        """Return how long a commit would take without this broker.

        Returns None if that is unknown, or if there are too few others.
        """
        known = {
            other: broker.delay_s
            for other, broker in self._brokers.items()
            if other != name and now_s - broker.measured_s <= KNOWN_S
        }
        if name == self._node:
            # Other brokers would take all places, including that of the leader.
            leader_s, others_needed = 0.0, needed
        elif self._node in known:
            leader_s, others_needed = known.pop(self._node), needed - 1
        else:
            return None
        fastest = sorted(known.values())[:others_needed]
        if len(fastest) < others_needed:
            return None
        return max([leader_s, *fastest])
