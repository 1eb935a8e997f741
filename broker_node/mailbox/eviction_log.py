"""Logs what a broker deletes before its time, because a limit needs the space.

A busy broker does this all the time, so each kind has at most one line in an interval.
"""

import logging
import math
from collections import Counter
from enum import Enum
from typing import Final

log = logging.getLogger("mq9.reclaim")

_INTERVAL_S: Final = 60.0


class Evicted(Enum):
    """A kind of data, with its log line. The loss of something unread is a warning."""

    AUDIT_EVENTS = (
        logging.WARNING,
        (
            "the audit log is full: deleted %d events before the end of --audit-retention-s; "
            "raise --audit-max-bytes to keep them longer"
        ),
    )
    STEPS = (logging.INFO, "to free space, evicted the steps and output of %d completed tasks")
    READ_TASKS = (logging.INFO, "to free space, evicted %d tasks whose result was read")
    LIVE_OUTPUT = (logging.INFO, "to free memory, dropped the live output of %d running tasks")
    QUEUED_MESSAGES = (logging.WARNING, "the full queues of sessions have dropped %d messages")


class EvictionLog:
    """Collects the evictions of one broker. Call `tick` a few times a second, and `flush` last."""

    def __init__(self) -> None:
        self._unlogged: Counter[Evicted] = Counter()
        self._next_lines_s = -math.inf

    def add(self, kind: Evicted, number: int = 1) -> None:
        """Record that so many items were deleted early."""
        if number:
            self._unlogged[kind] += number

    def tick(self, now_s: float) -> None:
        """Write the lines, unless the last ones are too recent."""
        if self._unlogged and now_s >= self._next_lines_s:
            self._next_lines_s = now_s + _INTERVAL_S
            self.flush()

    def flush(self) -> None:
        """Write a line for each kind that has unlogged evictions."""
        for kind, number in self._unlogged.items():
            level, text = kind.value
            log.log(level, text, number)
        self._unlogged.clear()
