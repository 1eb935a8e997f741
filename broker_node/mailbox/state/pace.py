"""Enforces `rate_limit`: decides when a group may get its next messages. No store, clock or IO.

Deliveries are 1 / rate seconds apart, and each may be RATE_TOLERANCE_S early (the generic cell rate
algorithm). So a group gets at most 1 + rate * (T + RATE_TOLERANCE_S) messages in T seconds, even
after a long pause.

A new leader does not know the latest delivery of the old one, so it waits for one interval after it
has opened the partition. If the interval is longer than UNSTORED_S, it waits only that long, and
the GROUP row has the time of the latest delivery.

There is no burst, because a service that allows 60 calls per minute may not allow them in one
second. Only intervals above UNSTORED_S are worth a commit.
"""

from dataclasses import dataclass
from math import inf
from typing import Final

from broker_node.base.timers import Timer
from mq9.common.config.limits import RATE_TOLERANCE_S

UNSTORED_S: Final = 1.0


@dataclass(slots=True, eq=False)
class Pace:
    """The schedule of one group's deliveries, in monotonic seconds.

    The rate is a parameter of each method, because it can change.
    """

    last_s: float = -inf  # When the latest delivery was due.
    opened_s: float = -inf  # Until this time, another leader may have delivered messages.
    is_pending: bool = False  # The latest messages wait for a commit.
    timer: Timer | None = None  # Wakes the mailbox when the next delivery is due.

    def next_s(self, rate: float) -> float:
        """Return when the next delivery is due."""
        interval_s = 1 / rate
        after_takeover_s = self.opened_s + min(interval_s, UNSTORED_S) + RATE_TOLERANCE_S
        return max(self.last_s + interval_s, after_takeover_s)

    def allowed(self, rate: float, now_s: float) -> int:
        """Return how many messages the group may get now."""
        spare_s = now_s + RATE_TOLERANCE_S - max(self.next_s(rate), now_s)
        return 0 if spare_s < 0 or self.is_pending else 1 + int(spare_s * rate)

    def count(self, rate: float, now_s: float, messages: int) -> None:
        """Record that the group gets this many messages now."""
        self.last_s = max(self.next_s(rate), now_s) + (messages - 1) / rate

    def on_late(self, rate: float, now_s: float, messages: int) -> None:
        """Shift the schedule, because the latest messages leave only now, after their commit."""
        self.last_s = max(self.last_s, now_s + (messages - 1) / rate)
