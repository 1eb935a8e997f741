"""The time of the cluster, as this broker follows it.

    request.clock_ms, request.time_ms = time.clock_ms(), time.time_ms()
    time.observe(sent_s, received_s, reply.time_ms, reply.real_ms)

The leader of the meta service sends the time in each reply to a heartbeat (meta_service/cluster_time.py). The clock of the
broker then shows this time, whatever the clock of its machine shows. An older meta node sends no time; the broker continues
the time that it has.
"""

from __future__ import annotations

import logging
from typing import Final

from mq9.clock import SMALL_MS, Clock

log = logging.getLogger("mq9.cluster")

STEP_MS_MAX: Final = 10  # of one correction; there are about two in a second


class ClusterTime:
    """Sets the clock of the broker."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._is_known = False  # whether the clock shows the time of the cluster
        self.doubt_ms = 0  # how much it may be ahead of it

    def resume(self, doubt_ms: int) -> None:
        """The clock continues the time of an earlier process, which was a member of the cluster."""
        self._is_known, self.doubt_ms = True, doubt_ms

    def clock_ms(self) -> int:
        """What the clock of this machine shows. Any thread may call it."""
        return self._clock.machine_ms()

    def time_ms(self) -> int:
        """The time of the cluster; 0 if this broker does not know it. Any thread may call it."""
        return self._clock.wall_ms() if self._is_known else 0

    def observe(self, sent_s: float, received_s: float, time_ms: int, real_ms: int = 0) -> None:
        """Use the times in a reply to a heartbeat. `sent_s` and `received_s` are monotonic times of the request and its reply.

        Call it on the event loop, before the reply renews the lease. An older meta node sends 0.
        """
        if not time_ms:
            return
        shown_ms = self._clock.wall_ms() - (self._clock.monotonic_s() - received_s) * 1000
        # The reply was sent at some moment after the request, so this is all that the two times prove.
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
