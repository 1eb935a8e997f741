"""Whether this broker is isolated while others serve: then its clients should move (docs/design/cluster.md#isolation).

A broker that is connected to less than half of the living brokers cannot commit changes, and cannot forward requests to most
mailboxes, even if its lease is valid. It is isolated at once if the meta service says that the others run.

A broker that cannot reach the meta service soon loses its session. But if the whole meta service is down, no other
broker is better, and clients should stay. Brokers therefore tell each other whether they have a lease from the meta
service. This broker is isolated if it has had none for some time, and during all of this time

- a connected broker had one, or
- the connected brokers and this one were at most half of all living brokers: the meta service may be with the
  others.

It stops being isolated when its lease is valid and it is connected again. Only brokers with storage are counted.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from mq9.v1 import meta_pb2 as meta

if TYPE_CHECKING:
    from broker_node.cluster.membership.broker_session import BrokerSession
    from broker_node.cluster.membership.peer_status import PeerStatuses
    from mq9.clock import Clock

log = logging.getLogger("mq9.cluster")

# How long the lease must be invalid, in leases. Together with the lease itself, the last reply of the meta
# service is three leases old. By then the session has ended (1.6 leases by default), and the slots have other
# leaders. An election in the meta service takes less time.
PATIENCE_LEASES: Final = 2.0
# without a lease and without any link, no election explains the silence
ALONE_PATIENCE_LEASES: Final = 0.7
# a busy event loop, for example at the start, has not seen what happened meanwhile
STEP_S_MAX: Final = 0.5


class IsolationDetector:
    """Calls `on_change` when this broker becomes isolated, and when it no longer is."""

    def __init__(
        self,
        session: BrokerSession,
        statuses: PeerStatuses,
        clock: Clock,
        on_change: Callable[[bool], None],
    ) -> None:
        self.is_isolated = False
        self._session = session
        self._itself = 0 if session.without_storage else 1
        self._statuses = statuses
        self._clock = clock
        self._on_change = on_change
        self._true_s = 0.0  # how long the conditions have been true
        self._updated_s = clock.monotonic_s()

    def update(self) -> None:
        """Check the conditions: called at every tick, and when the lease changes."""
        has_lease, (others, connected) = self._session.has_meta_lease(), self._count_others()
        is_connected = 2 * (self._itself + connected) >= self._itself + others
        is_as_good_as_others = has_lease or (
            self._session.lease_lasts() and not self._may_others_serve()
        )
        now_s = self._clock.monotonic_s()
        passed_s, self._updated_s = min(now_s - self._updated_s, STEP_S_MAX), now_s
        if is_as_good_as_others and is_connected:
            self._true_s = 0.0
            self._set_isolated(False)
        elif has_lease and 2 * len(self._session.cut_from) > self._itself + others:
            self._set_isolated(True)
        elif not has_lease and not self._may_others_serve():
            # an isolated broker stays isolated: clients that have moved do not return for this
            self._true_s = 0.0
        else:
            self._true_s += passed_s
            is_alone = not (connected or self._session.lease_lasts())
            if (
                self._true_s
                >= (ALONE_PATIENCE_LEASES if is_alone else PATIENCE_LEASES) * self._session.lease_s
            ):
                self._set_isolated(True)

    def _count_others(self) -> tuple[int, int]:
        """How many other brokers live, and how many of them are connected."""
        brokers = self._session.brokers.values()
        others = {
            broker.id
            for broker in brokers
            if broker.state != meta.FENCED and not broker.without_storage
        } - {self._session.node}
        return len(others), len({link.node for link in self._statuses.received} & others)

    def _may_others_serve(self) -> bool:
        others, connected = self._count_others()
        has_lease = any(status.lease for status in self._statuses.received.values())
        return bool(others) and (
            has_lease or 2 * (self._itself + connected) <= self._itself + others
        )

    def _set_isolated(self, is_isolated: bool) -> None:
        if is_isolated is self.is_isolated:
            return
        self.is_isolated = is_isolated
        if is_isolated:
            reason = (
                "reaches too few other brokers"
                if self._session.has_meta_lease()
                else "has no valid lease"
            )
            log.warning("this broker is isolated: it %s, and other brokers may serve", reason)
        else:
            log.info("this broker is not isolated any more")
        self._on_change(is_isolated)
