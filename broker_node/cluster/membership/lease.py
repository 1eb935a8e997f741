"""The lease of this broker: until when it may serve its slots.

    lease.begin(incarnation, lease_s, short_s)    # registered: a new session
    lease.on_renewed(incarnation, sent_s, rev)    # the meta service has replied to a heartbeat
    lease.on_applied(rev)                         # this broker has applied all changes up to `rev`
    lease.holds()
    lease.end()

Three rules make sure that no other broker serves a slot at the same time:

- A renewal counts from the time when the heartbeat was sent, and not from the reply. So the lease
  never ends later here than in the meta service.
- A renewal names the newest change of the cluster, and has no effect until this broker has applied
  this change. By then it has closed all slots that other brokers lead.
- A renewal is valid for its session only. After the end of a session, late replies have no effect.

While its heartbeats get their replies in time, a broker asks for short renewals, so that its
successor need not wait long after a crash (docs/design/replication.md#leases). When a short renewal
has run out, the lease does not *hold*, but it still *lasts*: requests wait, and the partitions stay
open. The other brokers can renew the lease in place of the meta service (replication/promises.py).
"""

import math
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

SHORT_SHARE: Final = 0.44  # the length of a short renewal, as a share of the whole lease
# A short renewal leaves at least this time for the reply to the next heartbeat.
REPLY_S: Final = 0.6
LATE_S: Final = 0.3  # from this long before the end of a short renewal, the next one is late
# After a reply that has missed that end, the broker asks for whole leases for this time.
STEADY_S: Final = 10.0
_NEVER: Final = -math.inf  # the time of an event that has not happened


def short_lease_s(lease_s: float, heartbeat_s: float) -> float:
    """Return the length of a short renewal."""
    return min(lease_s, max(SHORT_SHARE * lease_s, heartbeat_s + REPLY_S))


class _Renewal(NamedTuple):
    incarnation: int
    sent_s: float
    rev: int  # the newest change when the meta service replied
    length_s: float


class BrokerLease:
    """The lease of one broker, across its sessions.

    `next_length_s` and `on_renewed` may run on another thread. All other methods belong to the
    event loop.
    """

    def __init__(self, now_s: Callable[[], float]) -> None:
        """`now_s` is a monotonic clock."""
        self.duration_s = 0.0  # how long the lease lasts after the last heartbeat that got a reply
        self._short_s = 0.0
        self._now_s = now_s
        self._incarnation = 0  # of the session; 0: it has ended
        self._rev = 0  # the newest change that this broker has applied
        self._renewals: deque[_Renewal] = deque()  # those that `update` has not used, oldest first
        self._answered: _Renewal | None = None  # the newest renewal
        self._missed_s = _NEVER  # when a reply has last come too late for a short renewal
        # For each source of renewals: from when the lease lasts, and until when it holds.
        self._renewed_s = self._renewed_until_s = _NEVER  # by the meta service
        self._promised_s = self._promised_until_s = _NEVER  # by the other brokers

    def begin(self, incarnation: int, duration_s: float, short_s: float = math.inf) -> None:
        """Begin a new session. The lease itself begins with its first renewal."""
        self._incarnation = incarnation
        self.duration_s = duration_s
        self._short_s = min(short_s, duration_s)

    def end(self) -> None:
        """End the lease, because the session has ended or this broker gives up its slots."""
        self._incarnation = 0
        self._renewed_s = self._renewed_until_s = _NEVER
        self._promised_s = self._promised_until_s = _NEVER

    def next_length_s(self) -> float:
        """Return the length of the renewal that the next heartbeat asks for."""
        is_steady = self._now_s() >= self._missed_s + STEADY_S
        return self._short_s if is_steady else self.duration_s

    def on_renewed(
        self, incarnation: int, sent_s: float, rev: int, length_s: float = math.inf
    ) -> None:
        """Record the reply to a heartbeat that was sent at `sent_s`, and asked for `length_s`."""
        previous, now_s = self._answered, self._now_s()
        if previous is not None and previous.incarnation == incarnation:
            short_end_s = previous.sent_s + self._short_s
            if now_s > short_end_s:
                self._missed_s = now_s
        self._answered = _Renewal(incarnation, sent_s, rev, length_s)
        self._renewals.append(self._answered)

    def on_promised(self, asked_s: float, length_s: float) -> None:
        """Record that all other brokers have given the promise that was requested at `asked_s`.

        This replaces earlier promises.
        """
        self.update()
        # Only after a renewal is it certain that the view contains this session's registration.
        if self._renewed_s > _NEVER:
            self._promised_s, self._promised_until_s = asked_s, asked_s + length_s

    def on_applied(self, rev: int) -> None:
        """Note that all changes up to `rev` are applied, so no slot of another leader is open."""
        self._rev = rev

    def holds(self) -> bool:
        """Return whether this broker may serve: no other one can have become its slots' leader."""
        now_s = self._now_s()
        if now_s < self._renewed_until_s:
            return True
        self.update()  # The event loop may have been busy since renewals arrived.
        return now_s < self._renewed_until_s or now_s < self._promised_until_s

    @property
    def until_s(self) -> float:
        """The time at which the lease stops lasting, and the partitions close."""
        return max(self._renewed_s, self._promised_s) + self.duration_s

    def lasts(self) -> bool:
        """Return whether the partitions may stay open."""
        self.update()
        return self._now_s() < self.until_s

    def is_from_meta(self) -> bool:
        """Return whether the lease would last without the promises of other brokers."""
        self.update()
        return self._now_s() < self._renewed_s + self.duration_s

    def is_late(self) -> bool:
        """Return whether the session has had a renewal, and the next one should have arrived."""
        self.update()
        return _NEVER < self._renewed_s < self._now_s() - self._short_s + LATE_S

    def update(self) -> None:
        """Use the renewals whose changes this broker has applied."""
        while self._renewals and self._renewals[0].rev <= self._rev:
            renewal = self._renewals.popleft()
            if renewal.incarnation == self._incarnation:
                self._renewed_s = max(self._renewed_s, renewal.sent_s)
                self._renewed_until_s = max(
                    self._renewed_until_s, renewal.sent_s + min(renewal.length_s, self.duration_s)
                )
