"""How many bytes a link may have on the network (docs/design/federation.md#slow-links). No I/O.

A call cannot overtake what the socket has accepted. So the window must be large enough to keep the
network busy, and small enough that the network delivers it soon. Probes measure this: the peer
answers each one at once, which confirms all bytes before it.

    speed    = the bytes ahead of a probe / its round trip
    window   = speed * the target for a round trip

frames.py divides a frame that does not fit into the window into *parts*, and writes the probes.

A probe is a call with the id 0, and its answer has the clock of the peer. All brokers aim at the
same round trip, so the queue of a shared network does not grow with their number. An idle link
keeps its window.
"""

from collections import deque
from math import inf
from typing import Final, NamedTuple

from mq9.common.base.clock import Clock

FIRST_WINDOW_BYTES: Final = 8 * 1024  # a quarter of a second at 256 kbit/s
PART_BYTES_MIN: Final = 2 * 1024  # The envelopes of a part add about 5 % to this size.
_BYTES_MIN: Final = 2 * PART_BYTES_MIN
_BYTES_MAX: Final = 16 * 1024 * 1024  # below PENDING_BYTES_MAX, where a broker disconnects
_PARTS: Final = 8  # in one window
# The growth in one round trip is limited, because a traffic shaper lets a short burst pass at any
# speed.
_GROWTH_MAX: Final = 8
# Each measurement adds this, so that the windows of links that share a network become equal.
_FAIRNESS_BYTES: Final = 512
_TARGET_S: Final = 0.4  # the round trip of a busy link
_QUEUE_S_MIN: Final = 0.25  # The target exceeds the shortest round trip by at least this time.
_LATE_S: Final = 2.0  # An older probe waits behind more bytes than the windows intend.
# If the window has shrunk by this factor, and probes stay slow for this time, the route is longer.
_COLLAPSE_FACTOR: Final = 4
_COLLAPSE_S: Final = 10.0


class _Probe(NamedTuple):
    """A probe that has no answer yet."""

    sent_s: float
    offset: int  # the bytes that the link has written before it
    ahead_bytes: int  # those of them that the network must carry during its round trip
    writing_s: float  # how long the link has taken to write these


class SendWindow:
    """The window of one direction of a link.

    Its size is what the measured speed carries in the target time. Any probe can enlarge it, but
    only a probe that exceeds this time can shrink it.
    """

    def __init__(self, clock: Clock) -> None:
        self.size_bytes = FIRST_WINDOW_BYTES
        self._clock = clock
        self._probes: deque[_Probe] = deque()
        # Offsets in the stream: confirmed <= probed <= written.
        self._confirmed = 0
        self._probed = 0
        self._written = 0
        self._shortest_trip_s = inf
        # The shortest time of an answer from the peer to this broker. It includes the difference
        # between the two clocks, so only the excess of a later answer over it has a meaning.
        self._shortest_return_s = inf
        self._largest_bytes = 0  # of the windows on this route
        # When the present collapse of the window began, and the shortest round trip since then.
        # Both are infinite without a collapse; see `_follow_route`.
        self._collapsed_s = self._collapsed_trip_s = inf

    @property
    def part_bytes(self) -> int:
        """The size of a part, and the distance between two probes."""
        return max(self.size_bytes // _PARTS, PART_BYTES_MIN)

    @property
    def whole_bytes_max(self) -> int:
        """The largest frame that needs no parts, because all of them would leave at once."""
        return max(self.size_bytes - (self._written - self._confirmed), self.part_bytes)

    @property
    def has_capacity(self) -> bool:
        """Whether a further part may be written. If not, the answer to a probe will follow."""
        return self._written - self._confirmed < self.size_bytes or not self._probes

    @property
    def is_probing(self) -> bool:
        return bool(self._probes)

    @property
    def needs_probe(self) -> bool:
        return self._written - self._probed >= self.part_bytes

    @property
    def is_congested(self) -> bool:
        """Whether a backlog in the network delays calls or answers, in either direction."""
        return self.is_probing and self._clock.monotonic_s() - self._probes[0].sent_s > _LATE_S

    @property
    def _target_s(self) -> float:
        return max(_TARGET_S, self._shortest_trip_s + _QUEUE_S_MIN)

    def on_written(self, size: int) -> None:
        self._written += size

    def on_probe_written(self, frame_bytes: int) -> None:
        """Record a probe that directly follows a frame of this size."""
        # Other frames since the last probe may have arrived long ago, and so prove no speed.
        ahead_bytes = self._probed - self._confirmed + frame_bytes
        now_s = self._clock.monotonic_s()
        writing_s = now_s - self._probes[0].sent_s if self._probes else 0.0
        self._probes.append(_Probe(now_s, self._written, ahead_bytes, writing_s))
        self._probed = self._written

    def on_probe_answered(self, peer_clock_s: float | None) -> None:
        """Adapt the window to the round trip of the oldest probe. None: its answer has no clock."""
        if not self._probes:
            return
        probe = self._probes.popleft()
        self._confirmed = probe.offset
        now_s = self._clock.monotonic_s()
        trip_s = now_s - probe.sent_s
        self._shortest_trip_s = min(self._shortest_trip_s, trip_s)
        self._follow_route(probe, now_s)
        target_s = self._target_s
        if peer_clock_s is not None:
            # The target grows by the time that the answer has waited in the other direction, whose
            # queue a smaller window would not shorten. The peer keeps that queue near `_TARGET_S`,
            # so a larger value comes from a drifting clock.
            return_s = now_s - peer_clock_s
            self._shortest_return_s = min(self._shortest_return_s, return_s)
            target_s += min(return_s - self._shortest_return_s, _TARGET_S)

        # Answers in a bunch shorten the trip, but no bytes arrive faster than they were written.
        factor = target_s / max(trip_s, probe.writing_s, target_s / _GROWTH_MAX)
        measured = int(probe.ahead_bytes * factor) + _FAIRNESS_BYTES
        measured = min(max(measured, _BYTES_MIN), _BYTES_MAX)
        # A small value from a punctual probe shows only that there was little to send.
        is_too_slow = trip_s > target_s and probe.ahead_bytes > 0
        if is_too_slow or measured > self.size_bytes:
            self.size_bytes = measured

    def _follow_route(self, probe: _Probe, now_s: float) -> None:
        """Accept a longer round trip as the shortest, if a far smaller window does not cure it.

        In a *collapse*, the window has shrunk by `_COLLAPSE_FACTOR`, and probes are still slow.
        The queue of other brokers looks like a longer route. So this happens only once for each
        collapse, or the brokers would raise each other's targets without end.
        """
        trip_s = now_s - probe.sent_s
        used_bytes = max(self.size_bytes, probe.ahead_bytes)
        self._largest_bytes = max(self._largest_bytes, self.size_bytes)
        has_shrunk = used_bytes * _COLLAPSE_FACTOR <= self._largest_bytes
        is_slow = self._target_s < trip_s < _LATE_S
        if not (has_shrunk and is_slow):
            self._collapsed_s = self._collapsed_trip_s = inf
            return
        self._collapsed_s = min(self._collapsed_s, now_s)
        self._collapsed_trip_s = min(self._collapsed_trip_s, trip_s)
        if now_s - self._collapsed_s > _COLLAPSE_S:
            self._shortest_trip_s = self._collapsed_trip_s
            self._shortest_return_s = inf
            self._largest_bytes = 0  # The next collapse counts from the present window.
