"""Sets the clock of this broker to the time of the cluster.

The leader of the meta service sends the time in each reply to a heartbeat
(meta_service/cluster_time.py). The clock of the broker then shows this time, whatever the clock of
its machine shows. Small differences are corrected in steps, and large ones at once.

A new leader sends no time at first. The broker then continues the time that it has.
"""

import logging
from typing import Final

from mq9.common.base.clock import SMALL_MS, Clock

log = logging.getLogger("mq9.cluster")

STEP_MS_MAX: Final = 10  # of one correction; there are about two in a second


class ClusterTime:
    """Sets the clock of the broker."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._is_known = False  # whether the clock shows the time of the cluster
        self.doubt_ms = 0  # how far the clock may be ahead of that time

    def resume(self, doubt_ms: int) -> None:
        """Note that the clock continues the time of an earlier process in this cluster."""
        self._is_known, self.doubt_ms = True, doubt_ms

    def clock_ms(self) -> int:
        """Return what the clock of this machine shows. Any thread may call this."""
        return self._clock.machine_ms()

    def time_ms(self) -> int:
        """Return the time of the cluster, or 0 if it is unknown. Any thread may call this."""
        return self._clock.wall_ms() if self._is_known else 0

    def observe(self, sent_s: float, received_s: float, time_ms: int, real_ms: int = 0) -> None:
        """Correct the clock with the times in the reply to a heartbeat.

        `sent_s` and `received_s` are the monotonic times of the request and of its reply. Call
        this on the event loop, before the reply renews the lease. A time of 0 is unknown.
        """
        if not time_ms:
            return
        # This is what the clock showed when the reply arrived.
        shown_ms = self._clock.wall_ms() - (self._clock.monotonic_s() - received_s) * 1000
        # The reply was sent at some moment after the request. So it proves only that the time of
        # the cluster was in this range, and a clock within the range needs no correction.
        earliest_ms, latest_ms = time_ms, time_ms + (received_s - sent_s) * 1000
        change_ms = min(max(shown_ms, earliest_ms), latest_ms) - shown_ms
        if self._is_known and abs(change_ms) <= SMALL_MS:
            change_ms = max(-STEP_MS_MAX, min(STEP_MS_MAX, change_ms))
        elif abs(change_ms) > SMALL_MS:
            log.info(
                "this broker uses the time of the cluster, which differs from its own by %+.1f s",
                change_ms / 1000,
            )
        self._clock.move(change_ms / 1000)
        self._is_known, self.doubt_ms = True, 0
        if real_ms:
            self._clock.set_shift(real_ms - time_ms)
