"""This broker's part in finding slow brokers: it reports to the meta service, and tells operators.

The meta leader judges (meta_service/health.py), and its replies to heartbeats have the verdicts.
The leaders of shards read them in the session. See docs/design/replication.md#slow-brokers.
"""

import logging
import math
from collections.abc import Callable
from typing import Final

from broker_node.base.callbacks import ignore_result
from broker_node.cluster.membership.broker_session import BrokerSession
from broker_node.cluster.membership.peer_waits import PeerWaits
from broker_node.cluster.replication.replicator import Replicator
from broker_node.cluster.view import PeerLink
from broker_node.storage.interface import Table
from meta_service.api.shards import shards_in
from meta_service.api.slow_brokers import slow_text
from meta_service.api.v1 import meta_pb2 as meta

log = logging.getLogger("mq9.cluster")

PROBE_S: Final = 1.0  # between two probes of an idle disk
# No row has this key. So its deletion changes nothing, but needs a sync.
_PROBE_KEY: Final = b"disk probe"


class BrokerHealth:
    """Connects the measurements of one broker with its session and its shards."""

    def __init__(
        self,
        session: BrokerSession,
        replicator: Replicator,
        link_to: Callable[[str], PeerLink | None],
        takeover_s: Callable[[], int],
    ) -> None:
        """`takeover_s` estimates how long another broker would need to open these shards."""
        self._session = session
        self._replicator = replicator
        self._commit = replicator.commit
        self._link_to = link_to
        self._takeover_s = takeover_s
        self.waits = PeerWaits(replicator.now_s, self._commit.wait_s)
        self.is_stopping = False  # Then slow replicas must rejoin, to take the place of this one.
        self._peers: list[str] = []  # the brokers with which this one shares a shard
        self._logged: dict[str, bool] = {}  # for each slow broker, whether it hangs
        self._commits = 0  # at the last look at the disk
        self._next_probe_s = -math.inf

    @property
    def verdict(self) -> meta.SlowBroker | None:
        """What the meta service says of this broker, if it is slow."""
        return self._session.slow_brokers.get(self._session.node)

    def on_view_changed(self) -> None:
        """Find the brokers to measure."""
        node, peers = self._session.node, set[str]()
        for shard in shards_in(self._session.slots.values()):
            names = {*shard.replicas, *shard.adding}
            if node in names:
                peers |= names
        self._peers = sorted(peers - {node})

    def tick(self) -> None:
        """Measure, and log new verdicts."""
        self.waits.tick([link for link in map(self._link_to, self._peers) if link is not None])
        self._replicator.waits_s = self.waits.waits_s()
        self._probe_disk()
        self._log_verdicts()

    def _probe_disk(self) -> None:
        """Commit a change without effect, if the meta service needs the time of an idle disk."""
        now_s, commit = self._replicator.now_s(), self._commit
        if not self._session.wants_probes or now_s < self._next_probe_s:
            return
        self._next_probe_s = now_s + PROBE_S
        is_idle = commit.stats.commits == self._commits and not commit.staged_bytes
        self._commits = commit.stats.commits
        # A full disk would reject the commit, and that ends the leadership of all shards.
        has_space = self._session.node not in self._replicator.space_levels
        if is_idle and has_space and self._session.holds_data:
            self._commits += 1  # The probe itself must not make the disk look busy.
            commit.batch.delete(Table.META, _PROBE_KEY)
            commit.then(ignore_result)

    def _log_verdicts(self) -> None:
        verdicts = self._session.slow_brokers
        for name, verdict in verdicts.items():
            if self._logged.get(name) != verdict.is_hung:
                log.warning("%s", slow_text(verdict))
        for name in self._logged.keys() - verdicts.keys():
            log.info("%s no longer counts as slow", name)
        self._logged = {name: verdict.is_hung for name, verdict in verdicts.items()}

    def report(self) -> meta.HealthReport:
        """Return the part of the next heartbeat. The heartbeat thread adds `stuck_s`."""
        leaders = self._replicator.leaders.values()
        report = meta.HealthReport(
            waits_s={
                name: wait_s
                for name, wait_s in self.waits.waits_s().items()
                # A copy fills the link and the disk on purpose.
                if not any(leader.is_copying_to(name) for leader in leaders)
            },
            takeover_s=self._takeover_s(),
            is_stopping=self.is_stopping,
            stalled_slots=sum(len(each.shard) for each in leaders if each.confirms_nothing()),
        )
        for name, verdict in self._session.slow_brokers.items():
            report.slow_brokers.add(
                node=name,
                wait_s=verdict.wait_s,
                peers_wait_s=verdict.peers_wait_s,
                standby_shards=[leader.slot for leader in leaders if leader.has_on_standby(name)],
            )
        return report
