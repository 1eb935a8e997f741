"""The lease of this broker: until when it may serve its slots.

    lease.begin(incarnation, lease_s, short_s)        # registered: a new session
    lease.on_renewed(incarnation, sent_s, rev)        # the meta service has replied to a heartbeat
    lease.on_applied(rev)                             # this broker has applied all changes up to `rev`
    lease.holds()
    lease.end()

Three rules make sure that no other broker serves a slot at the same time:

- A renewal counts from the time when the heartbeat was sent, and not from the reply. So the lease never ends later here than in
  the meta service.
- A renewal names the newest change of the cluster, and has no effect until this broker has applied this change. By then it has
  closed all slots that other brokers lead.
- A renewal is valid for its session only. After the end of a session, late replies have no effect.

While its heartbeats get their replies in time, a broker asks for short renewals, so that its successor need not wait long after a
crash (docs/design/replication.md#leases). When a short renewal has run out, the lease does not *hold*, but it still *lasts*:
requests wait, and the partitions stay open. The other brokers can renew the lease in place of the meta service
(replication/promises.py).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

SHORT_SHARE: Final = 0.44  # of the whole lease
# a short renewal leaves at least this time for the reply to the next heartbeat
REPLY_S: Final = 0.6
LATE_S: Final = 0.3  # before the end of a short renewal, the next one is late
# after a reply that has missed that end, the broker asks for whole leases for this time
STEADY_S: Final = 10.0


def short_lease_s(lease_s: float, heartbeat_s: float) -> float:
    """The length of a short renewal."""
    return min(lease_s, max(SHORT_SHARE * lease_s, heartbeat_s + REPLY_S))


class _Renewal(NamedTuple):
    incarnation: int
    sent_s: float
    rev: int  # the newest change when the meta service replied
    length_s: float


class Lease:
    """`next_length_s` and `on_renewed` may run on another thread; all other methods belong to the event loop."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        """`now_s` is a monotonic clock."""
        self.duration_s = 0.0  # how long the lease lasts after the last heartbeat that got a reply
        self._short_s = 0.0
        self._now_s = now_s
        self._incarnation = 0  # of the session; 0: it has ended
        self._rev = 0
        self._renewals: deque[_Renewal] = deque()  # that may have an effect later, oldest first
        self._answered: _Renewal | None = None  # the newest one
        self._missed_s = -math.inf  # when a reply has last come too late for a short renewal
        self._renewed_s = self._renewed_until_s = -math.inf  # by the meta service
        self._promised_s = self._promised_until_s = -math.inf  # by the other brokers

    def begin(self, incarnation: int, duration_s: float, short_s: float = math.inf) -> None:
        """A new session. The lease begins with its first renewal."""
        self._incarnation, self.duration_s, self._short_s = (
            incarnation,
            duration_s,
            min(short_s, duration_s),
        )

    def end(self) -> None:
        """The session has ended, or this broker gives up its slots."""
        self._incarnation = 0
        self._renewed_s = self._renewed_until_s = self._promised_s = (
            self._promised_until_s
        ) = -math.inf

    def next_length_s(self) -> float:
        """The length of the renewal that the next heartbeat asks for."""
        return self._short_s if self._now_s() >= self._missed_s + STEADY_S else self.duration_s

    def on_renewed(
        self, incarnation: int, sent_s: float, rev: int, length_s: float = math.inf
    ) -> None:
        """The meta service has replied to a heartbeat that was sent at `sent_s`, and has asked for `length_s`."""
        before, now_s = self._answered, self._now_s()
        if (
            before is not None
            and before.incarnation == incarnation
            and now_s > before.sent_s + self._short_s
        ):
            self._missed_s = now_s
        self._answered = _Renewal(incarnation, sent_s, rev, length_s)
        self._renewals.append(self._answered)

    def on_promised(self, asked_s: float, length_s: float) -> None:
        """All other brokers have given a promise for which this one asked at `asked_s`. This replaces earlier promises."""
        self.update()
        if self._renewed_s > -math.inf:  # so the view contains the registration
            self._promised_s, self._promised_until_s = asked_s, asked_s + length_s

    def on_applied(self, rev: int) -> None:
        """This broker has applied all changes up to `rev`, and serves no slot that another broker leads."""
        self._rev = rev

    def holds(self) -> bool:
        """Whether this broker may serve: no other broker can have become the leader of its slots."""
        now_s = self._now_s()
        if now_s < self._renewed_until_s:
            return True
        self.update()  # the event loop may have been busy since renewals arrived
        return now_s < self._renewed_until_s or now_s < self._promised_until_s

    @property
    def until_s(self) -> float:
        """When the partitions close."""
        return max(self._renewed_s, self._promised_s) + self.duration_s

    def lasts(self) -> bool:
        """Whether the partitions may stay open."""
        self.update()
        return self._now_s() < self.until_s

    def is_from_meta(self) -> bool:
        """Whether the lease would last without the promises of other brokers."""
        self.update()
        return self._now_s() < self._renewed_s + self.duration_s

    def is_late(self) -> bool:
        """Whether the session has had a renewal, and the next one should have arrived."""
        self.update()
        return -math.inf < self._renewed_s < self._now_s() - self._short_s + LATE_S

    def update(self) -> None:
        """Use the renewals whose changes this broker has applied."""
        while self._renewals and self._renewals[0].rev <= self._rev:
            renewal = self._renewals.popleft()
            if renewal.incarnation == self._incarnation:
                self._renewed_s = max(self._renewed_s, renewal.sent_s)
                self._renewed_until_s = max(
                    self._renewed_until_s, renewal.sent_s + min(renewal.length_s, self.duration_s)
                )
