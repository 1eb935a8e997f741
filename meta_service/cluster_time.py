"""The time of the cluster, which the meta leader gives to the brokers in its heartbeat replies.

This module is pure logic; the caller passes the heartbeats. It keeps every time as an *offset*: the
difference to the monotonic clock of this node, which stays constant while both clocks run. It
answers two questions:

- **What is the real time?** What most machines show: the median of the clocks of the data brokers
  and, if their number is even, of this node. So one wrong clock changes nothing. The clocks of
  brokers without data are only compared with it.
- **What is the broker time?** (see mq9/common/base/clock.py) It must continue after each change of
  the leader.
  The brokers remember it: the first heartbeat of a broker that knows it is enough for a new leader.

After a restart of all machines, the time that brokers have saved is old, and only their clocks tell
how long they were off. One of them can be wrong. Until most brokers have reported, the leader
continues the saved time. That deletes nothing too early.
"""

import logging
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.base.clock import SMALL_MS, Clock, SystemClock

log = logging.getLogger(__name__)

SAMPLES: Final = 8  # of one clock; on a busy machine, some heartbeats arrive seconds late
WRONG_MS: Final = 5000  # more than clocks that are synchronized ever differ
UPDATE_S: Final = 0.25  # between two looks at all clocks
# If most brokers have not reported after this time, the cluster uses the time of those that have.
REPORTS_S: Final = 30.0
# A delay is undone only so soon after the first heartbeat. Later, the step would shorten leases.
_UNDO_S: Final = 2.0


class Times(NamedTuple):
    """Milliseconds since 1970; 0 if this node does not know the time yet, or gives none."""

    broker_ms: int
    real_ms: int


@dataclass(slots=True)
class _Broker:
    """The times that a broker has reported to this leader, as offsets in milliseconds."""

    clocks: deque[float] = field(default_factory=lambda: deque(maxlen=SAMPLES))
    # The broker time in its first heartbeat, without the part in doubt. None: it knew none.
    saved: float | None = None
    guess: float = 0.0  # the broker time as the broker's own clock suggests it

    @property
    def clock(self) -> float:
        """The best sample of the broker's clock: the largest, because delay only lowers one."""
        return max(self.clocks)


class ClusterTime:
    """The time that this node gives to brokers while it leads."""

    def __init__(self, node: str, clock: Clock) -> None:
        self._node = node
        self._clock = clock
        self.on_role_changed()

    def on_role_changed(self) -> None:
        """Begin again: another node may have led meanwhile."""
        self._brokers: dict[str, _Broker] = {}  # the data brokers
        self._bystanders: dict[str, _Broker] = {}  # the other brokers, whose clocks have no vote
        # The brokers of a release that does not know the time of the cluster.
        self._older: set[str] = set()
        # This clock continues the broker time, and follows small corrections of the real time.
        self._steady: SystemClock | None = None
        self._is_settled = False  # whether later reports cannot change the broker time
        self._have_most_reported = False  # else one wrong clock could be the median
        self._first_s = self._update_s = self._clock.monotonic_s()
        self._wrong: dict[str, int] = {}  # the clocks of the last warnings

    # --- Heartbeats -------------------------------------------------------------------------------

    def on_heartbeat(self, request: meta.HeartbeatRequest, members: Collection[str]) -> None:
        """Record the times in a heartbeat. `members` are the data brokers of the cluster."""
        if request.node not in members:
            self._on_bystander(request)
            return
        self._bystanders.pop(request.node, None)
        if not request.clock_ms:
            self._older.add(request.node)
            self._brokers.pop(request.node, None)
            return
        self._older.discard(request.node)
        now_s = self._clock.monotonic_s()
        if not self._brokers:
            self._first_s = now_s
        is_new = request.node not in self._brokers
        if is_new:
            broker = self._brokers[request.node] = _Broker()
            if request.time_ms:
                broker.guess = request.time_ms - now_s * 1000
                broker.saved = broker.guess - request.time_doubt_ms
        self._brokers[request.node].clocks.append(request.clock_ms - now_s * 1000)
        if not self._have_most_reported:
            is_majority = 2 * len(self._brokers) > len(members)
            self._have_most_reported = is_majority or now_s - self._first_s >= REPORTS_S
        if not self._is_settled:
            self._settle()
        elif not is_new:
            self._undo_delay(request, now_s)
        if is_new or now_s - self._update_s >= UPDATE_S:
            self._update(now_s, members)

    def _on_bystander(self, request: meta.HeartbeatRequest) -> None:
        if request.clock_ms:
            broker = self._bystanders.setdefault(request.node, _Broker())
            broker.clocks.append(request.clock_ms - self._clock.monotonic_s() * 1000)

    def keep_only(self, names: Collection[str]) -> None:
        """Forget the clocks of brokers that the cluster does not have any more."""
        self._bystanders = {name: each for name, each in self._bystanders.items() if name in names}

    def _settle(self) -> None:
        """Choose the broker time from the best evidence so far."""
        known = [broker for broker in self._brokers.values() if broker.saved is not None]
        exact = [broker.guess for broker in known if broker.saved == broker.guess]
        if exact:
            self._set(min(exact))
        elif self._have_most_reported and known:
            self._set(_median([broker.guess for broker in known]))
        elif self._have_most_reported:
            self._set(self._real_offset_ms())  # No broker has a saved time to continue.
        elif known:
            # Until more clocks can be compared, assume that no time has passed since the last save.
            self._set(max(broker.saved or 0.0 for broker in known))
        self._is_settled = bool(exact) or self._have_most_reported

    def _undo_delay(self, request: meta.HeartbeatRequest, now_s: float) -> None:
        """Advance the broker time, if it was taken from a heartbeat that had been delayed.

        After a partition, the first heartbeats can be seconds old. Their brokers have given up on
        the replies, so their next heartbeats still have the right time.
        """
        broker = self._brokers[request.node]
        was_exact = broker.saved == broker.guess
        if self._steady is None or not was_exact or now_s - self._first_s > _UNDO_S:
            return
        noticeable_ms = self._steady.wall_ms() - now_s * 1000 + SMALL_MS
        offset_ms = request.time_ms - request.time_doubt_ms - now_s * 1000
        if broker.guess <= noticeable_ms < offset_ms:
            self._set(offset_ms)

    def _set(self, offset_ms: float) -> None:
        """Continue the broker time from this offset."""
        clock = self._clock
        if self._steady is None:
            self._steady = SystemClock(self._real_s, clock.monotonic_s, clock.since_boot_s)
        self._steady.move((offset_ms - self._steady.wall_ms()) / 1000 + clock.monotonic_s())

    def _update(self, now_s: float, members: Collection[str]) -> None:
        """Follow the real time, and report clocks that are wrong."""
        if self._steady is not None:
            self._steady.resync(now_s - self._update_s)
        self._update_s = now_s
        for name in self._brokers.keys() - members:
            del self._brokers[name]
        self._older.intersection_update(members)
        self._log_wrong_clocks()

    def _log_wrong_clocks(self) -> None:
        """Warn once about each wrong clock, and again if its error changes much."""
        wrong = self.wrong_clocks() if self._have_most_reported else {}
        for name, error_ms in wrong.items():
            if abs(error_ms - self._wrong.get(name, 0)) >= WRONG_MS:
                text = (
                    "the clock of %s is wrong: it is %.1f s %s those of most machines. Check its "
                    "time service (NTP)"
                )
                direction = "ahead of" if error_ms > 0 else "behind"
                log.warning(text, name, abs(error_ms) / 1000, direction)
                self._wrong[name] = error_ms
        for name in self._wrong.keys() - wrong:
            log.info("the clock of %s is right again", name)
            del self._wrong[name]

    # --- Results ----------------------------------------------------------------------------------

    def _real_offset_ms(self) -> float:
        clocks = [broker.clock for broker in self._brokers.values()]
        if len(clocks) % 2 == 0:
            clocks.append(self._own_offset_ms())
        return _median(clocks)

    def _own_offset_ms(self) -> float:
        return self._clock.machine_ms() - self._clock.monotonic_s() * 1000

    def _real_s(self) -> float:
        return self._clock.monotonic_s() + self._real_offset_ms() / 1000

    def times(self) -> Times:
        """Return the times for a reply; none while an older broker could not follow them."""
        if self._steady is None or self._older:
            return Times(0, 0)
        broker_ms = self._steady.wall_ms()
        real_ms = broker_ms + self._steady.shift_ms if self._have_most_reported else 0
        return Times(broker_ms, real_ms)

    def wrong_clocks(self) -> dict[str, int]:
        """Return the machines with a wrong clock, and by how many milliseconds each is ahead."""
        if not self._brokers:
            return {}
        real = self._real_offset_ms()
        clocks = {name: each.clock for name, each in (self._brokers | self._bystanders).items()}
        clocks[self._node] = self._own_offset_ms()
        return {
            name: round(clock - real)
            for name, clock in sorted(clocks.items())
            if abs(clock - real) >= WRONG_MS
        }


def _median(values: list[float]) -> float:
    """Return the median, or the lower of two middle values: an early time deletes nothing."""
    return sorted(values)[(len(values) - 1) // 2]
