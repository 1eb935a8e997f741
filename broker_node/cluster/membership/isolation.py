"""Decides whether this broker is isolated while others serve, so that its clients should move.

Only running data brokers are counted (meta_service/api/data_brokers.py), and this broker only if it
is one. So brokers without data can be isolated, but cannot isolate another one.

A broker that is linked with less than half of them cannot commit changes, and cannot forward
requests to most mailboxes, even if its lease is valid. It is isolated after some time, or at once
if the meta service says that the others run.

A broker that cannot reach the meta service soon loses its session. But if the whole meta service
is down, no other broker is better, and clients should stay. Brokers therefore tell each other
whether they have a lease from the meta service. This broker is isolated if it has had none for
some time, and during all of this time

- a data broker with a link to this one had a lease, or
- its side had at most half of the data brokers: the meta service may be with the others.

A broker whose hung disk has stopped the input of its clients is isolated too.

It stops being isolated when its lease is valid and it is linked again.
See docs/design/cluster.md#isolation.
"""

import logging
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from broker_node.cluster.membership.lost_links import linked_brokers

if TYPE_CHECKING:
    from broker_node.cluster.membership.broker_session import BrokerSession
    from broker_node.cluster.membership.peer_status import PeerStatuses
    from mq9.common.base.clock import Clock

log = logging.getLogger("mq9.cluster")

# How long the lease must be invalid, in leases. Together with the lease itself, the last reply of
# the meta service is then three leases old. By then the session has ended (1.6 leases by default),
# and the slots have other leaders. An election in the meta service takes less time.
PATIENCE_LEASES: Final = 2.0
# The same without a lease and without any link, because no election explains that silence.
ALONE_PATIENCE_LEASES: Final = 0.7
# The most that one update adds to this time. An event loop that was busy, for example at the start,
# has not seen what happened meanwhile.
STEP_S_MAX: Final = 0.5
# A broker can be isolated for a moment while it or others restart, which is not worth a warning.
WARNING_AFTER_S: Final = 10.0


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
        self.is_blocked = False  # by its disk; the owner sets this
        self._session = session
        self._statuses = statuses
        self._clock = clock
        self._on_change = on_change
        self._suspected_s = 0.0  # how long this broker has seemed isolated without a break
        self._warning_s = math.inf  # when the present isolation is worth a warning
        self._updated_s = clock.monotonic_s()

    def update(self) -> None:
        """Check the conditions. Call this at every tick, and when the lease changes."""
        now_s = self._clock.monotonic_s()
        passed_s = min(now_s - self._updated_s, STEP_S_MAX)
        self._updated_s = now_s

        session = self._session
        others = session.other_data_brokers
        linked = others & linked_brokers(self._statuses.received)
        own_count = 1 if session.holds_data else 0
        total = len(others) + own_count
        on_this_side = len(linked) + own_count
        has_lease = session.has_meta_lease()
        has_majority = not others or 2 * on_this_side > total
        has_half = 2 * on_this_side >= total
        # The meta service confirms that most data brokers run, and have lost this one.
        is_cut_off = 2 * len(session.cut_from & others) > total
        # In an outage of the meta service, no other broker can offer clients more than this one.
        is_meta_outage = not has_lease and has_majority and not self._has_other_lease()

        if self.is_blocked:
            self._set_isolated(True)
        elif is_meta_outage:
            self._suspected_s = 0.0
            # Without promises this broker serves nothing, so clients that have left stay away.
            if session.lease_lasts():
                self._set_isolated(False)
        elif has_lease and has_half:
            self._suspected_s = 0.0
            self._set_isolated(False)
        elif has_lease and is_cut_off:
            self._set_isolated(True)
        else:
            self._suspected_s += passed_s
            is_alone = not linked and not session.lease_lasts()
            patience_leases = ALONE_PATIENCE_LEASES if is_alone else PATIENCE_LEASES
            if self._suspected_s >= patience_leases * session.lease_s:
                self._set_isolated(True)
        self._warn_if_lasting()

    def _warn_if_lasting(self) -> None:
        if self._updated_s < self._warning_s:
            return
        self._warning_s = math.inf
        log.warning("this broker is isolated: it %s, and other brokers may serve", self._reason())

    def _reason(self) -> str:
        if self.is_blocked:
            return "waits for its disk"
        if self._session.has_meta_lease():
            return "reaches too few other brokers with data"
        return "has no valid lease"

    def _has_other_lease(self) -> bool:
        """Return whether another data broker says that the meta service renews its lease."""
        return any(
            status.lease and link.node in self._session.other_data_brokers
            for link, status in self._statuses.received.items()
        )

    def _set_isolated(self, is_isolated: bool) -> None:
        if is_isolated is self.is_isolated:
            return
        self.is_isolated = is_isolated
        if is_isolated:
            self._warning_s = self._updated_s + WARNING_AFTER_S
            log.info("this broker %s, and sends its clients to other brokers", self._reason())
        else:
            self._warning_s = math.inf
            log.info("this broker accepts clients again")
        self._on_change(is_isolated)
