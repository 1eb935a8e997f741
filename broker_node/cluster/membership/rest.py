"""Decides which ticks of a cluster's broker can be skipped, because nothing happens.

A broker *rests* after some seconds in which it has stored nothing, its view and its links have not
changed, and it has seen no sign of a failure. Then a tick only repeats what the last one has found.
Any such event ends the rest before the next tick, so no failure is noticed later.
See docs/design/cluster.md#idle-clusters.
"""

from typing import Final

QUIET_TICKS_MIN: Final = 30  # before the rest begins; the retries after a change take fewer
# A resting broker works in one of so many ticks, which is about as often as a single server.
TICKS_PER_WORK: Final = 3


class Rest:
    """Counts the ticks since something has happened."""

    def __init__(self) -> None:
        self._quiet_ticks = 0

    def interrupt(self) -> None:
        """Something has happened, or is not as it should be."""
        self._quiet_ticks = 0

    def skips_tick(self) -> bool:
        """Count a tick, and return whether its work can be left out."""
        self._quiet_ticks += 1
        return self._quiet_ticks > QUIET_TICKS_MIN and self._quiet_ticks % TICKS_PER_WORK != 0
