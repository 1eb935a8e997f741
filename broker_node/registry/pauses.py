"""Records the times in which this broker has not run, and so could not hear its agents.

The caller passes all times. See docs/design/liveness.md#pauses.

The broker reads its time at each tick and request. The `ttl` and the heartbeat timeout of each
running instance move by the pauses since its last sign of life. The deadlines of a silent agent, or
of one without a pulse row, stay, as after a restart. `last_seen` stays too, and nothing is written.
"""

from bisect import bisect_right
from collections import deque
from operator import attrgetter
from typing import Final, NamedTuple

from mq9.common.config.limits import RECLAIM_TICK_S

RECONNECT_MS_MAX: Final = 10_000  # a client may have given up its connection during a pause
# an agent that has been silent for more pauses gets no time for the oldest
PAUSES_MAX: Final = 1024


class _Pause(NamedTuple):
    end_ms: int
    earlier_ms: int  # the length of all pauses before it


class Pauses:
    """Finds pauses as gaps in the broker's time.

    A frozen process, a sleeping machine and a step of the cluster's time therefore look alike.
    """

    def __init__(self, now_ms: int) -> None:
        # without a pause, the broker calls `observe` at each tick
        self.gap_ms_max = 2000 * RECLAIM_TICK_S
        self._observed_ms = now_ms
        self._total_ms = 0
        self._pauses: deque[_Pause] = deque(maxlen=PAUSES_MAX)

    def observe(self, now_ms: int) -> None:
        """Note that the broker runs at this time."""
        gap_ms, self._observed_ms = now_ms - self._observed_ms, now_ms
        if gap_ms > self.gap_ms_max:
            self._pauses.append(_Pause(now_ms, self._total_ms))
            self._total_ms += gap_ms

    def resumed_ms(self, seen_ms: int) -> int:
        """Return the time from which deadlines count after a sign of life at `seen_ms`.

        That is `seen_ms` plus the pauses since then, plus as much again for the client to
        reconnect. The second part is at most RECONNECT_MS_MAX, so frequent pauses do not keep a
        dead agent. The result is at most the end of the last pause, and 0 if none has followed.
        """
        if not self._pauses or self._pauses[-1].end_ms <= seen_ms:
            return 0
        first = self._pauses[bisect_right(self._pauses, seen_ms, key=attrgetter("end_ms"))]
        paused_ms = self._total_ms - first.earlier_ms
        return min(seen_ms + paused_ms + min(paused_ms, RECONNECT_MS_MAX), self._pauses[-1].end_ms)
