"""The monitoring pages of a meta node: health, the state of Raft, and metrics. They only read.

A node shows brokers and slots as it has applied them, so a node without connection shows old data.
`mq9 cluster status` asks the leader.
"""

import platform
from collections.abc import Iterable, Iterator
from typing import Any, Final

from aiohttp import web
from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily, Metric
from prometheus_client.registry import Collector

from meta_service.api.jobs import stalled
from meta_service.api.missing_brokers import REBUILD_STATES
from meta_service.api.summary import summary
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.zones import slots_needing_zones
from meta_service.engine import Engine
from meta_service.sessions import Sessions
from meta_service.token_check import TokenCheck
from meta_service.waiting import token_text
from meta_service.watch_cache import WatchCache
from mq9 import __version__
from mq9.monitor.http import MonitorServer, json_page, metrics_page
from mq9.monitor.queries import IN_SYNC, is_set

ROLES: Final = ("leader", "follower", "candidate", "joining")
_GAUGES: Final = {
    "term": "Raft term.",
    "commit_index": "Last entry that is committed, as far as this node knows.",
    "applied_index": "Last entry that this node has applied.",
    "first_index": "First entry in the journal of this node.",
    "last_index": "Last entry in the journal of this node.",
}
_SLOTS: Final = {
    "without_primary": "Slots without a leader.",
    "under_replicated": "Slots with a replica that is not in sync.",
    "below_replication_factor": "Slots with fewer in-sync replicas than the replication factor.",
    "not_writable": (
        "Slots that accept no messages: they have no leader or too few in-sync replicas."
    ),
    "lost": "Slots whose last in-sync replica restarted with another disk.",
    "moving": "Slots that are being moved.",
}


class MetaMonitor(MonitorServer):
    """The HTTP server of one meta node."""

    def __init__(
        self, engine: Engine, cache: WatchCache, sessions: Sessions, zone: str, tokens: TokenCheck
    ) -> None:
        self._engine = engine
        self._cache = cache
        self._tokens = tokens
        self._registry = CollectorRegistry(auto_describe=False)
        self._registry.register(_Numbers(engine, cache, sessions, zone))
        ProcessCollector(registry=self._registry)
        pages = {
            "/": self._index,
            "/healthz": self._healthz,
            "/raftz": self._raftz,
            "/metrics": self._metrics,
        }
        super().__init__([web.get(path, handler) for path, handler in pages.items()])

    async def _index(self, request: web.Request) -> web.Response:
        return json_page({"pages": ["/healthz", "/raftz", "/metrics"]})

    async def _healthz(self, request: web.Request) -> web.Response:
        problem = self._health_problem()
        if not problem and is_set(request.query, IN_SYNC):
            problem = self._sync_problem()
        if problem:
            return json_page({"status": "unavailable", "error": problem}, status=503)
        return json_page({"status": "ok"})

    def _health_problem(self) -> str:
        """Return why this node is unhealthy; empty if it is healthy."""
        status, failure = self._engine.status(), self._engine.failure
        if failure:
            return str(failure)
        if status.role == "joining":
            return "joining"
        return "" if status.leader else "no leader"

    def _sync_problem(self) -> str:
        """Return why this node could not yet replace another in the majority; empty if it could."""
        raft = self._engine.raft
        # This comes first, because such a node cannot ask for the entries that it has missed.
        if not raft.is_leader and raft.leader not in raft.connected:
            return f"this node cannot connect to {raft.leader}, whose log may say why"
        if not (raft.is_leader or raft.admission.has_caught_up):
            return "this node has not caught up with the log of the leader yet"
        if peers := self._engine.transport.unheard_peers():
            return (
                f"{', '.join(peers)} cannot connect to this node yet: its name may still have an "
                "old address in DNS"
            )
        return self._token_problem()

    def _token_problem(self) -> str:
        """Return why brokers could not use this node as their leader; empty if they could."""
        engine = self._engine
        if text := token_text(engine.raft):
            return f"this node {text}"
        # A sole node has no peers with which it could compare its token.
        depends_on_brokers = self._cache.view.brokers and not engine.raft.members.peers
        has_token = bool(engine.options.identity.tokens)
        return self._tokens.problem() if has_token and depends_on_brokers else ""

    async def _raftz(self, request: web.Request) -> web.Response:
        return json_page(raftz(self._engine.status()))

    async def _metrics(self, request: web.Request) -> web.Response:
        return await metrics_page(request.headers.get("Accept", ""), self._registry)


def raftz(status: meta.StatusReply) -> dict[str, Any]:
    """Return a status as JSON values, with the field names of StatusReply and bytes in hex."""
    page: dict[str, Any] = {}
    for field in status.DESCRIPTOR.fields:
        value = getattr(status, field.name)
        if isinstance(value, bytes):
            page[field.name] = value.hex()
        elif field.is_repeated:
            page[field.name] = list(value)
        else:
            page[field.name] = value
    return page


class _Numbers(Collector):
    """All metrics of this node."""

    def __init__(self, engine: Engine, cache: WatchCache, sessions: Sessions, zone: str) -> None:
        self._engine = engine
        self._cache = cache
        self._sessions = sessions
        self._zone = zone

    def describe(self) -> Iterable[Metric]:
        """Describe nothing, so that the registration does not read a node that has not started."""
        return ()

    def collect(self) -> Iterator[Metric]:
        yield InfoMetricFamily(
            "mq9_build",
            "This build.",
            {"version": __version__, "python": platform.python_version()},
        )
        yield InfoMetricFamily("mq9_meta_zone", "The --zone of this node.", {"zone": self._zone})
        status = self._engine.status()
        for name, doc in _GAUGES.items():
            yield GaugeMetricFamily(f"mq9_meta_{name}", doc, getattr(status, name))
        role = GaugeMetricFamily(
            "mq9_meta_role", "1 for the current role of this node.", labels=["role"]
        )
        for each in ROLES:
            role.add_metric([each], status.role == each)
        yield role
        yield GaugeMetricFamily(
            "mq9_meta_peers_connected",
            "Other meta nodes that are connected.",
            len(status.connected),
        )
        yield GaugeMetricFamily(
            "mq9_meta_peers", "Other members of the meta service.", len(status.peer_levels)
        )
        yield CounterMetricFamily("mq9_meta_fsyncs", "Transactions made durable.", status.fsyncs)
        yield CounterMetricFamily(
            "mq9_meta_proposals", "Commands that this node proposed.", self._engine.proposals
        )
        view = self._cache.view
        brokers = GaugeMetricFamily(
            "mq9_meta_brokers", "Brokers with storage by state.", labels=["state"]
        )
        for state in (meta.ALIVE, meta.FENCED, meta.DRAINING):
            count = sum(
                broker.state == state and not broker.without_storage
                for broker in view.brokers.values()
            )
            brokers.add_metric([meta.BrokerState.Name(state).lower()], count)
        yield brokers
        without_storage = sum(broker.without_storage for broker in view.brokers.values())
        yield GaugeMetricFamily(
            "mq9_meta_brokers_without_storage", "Running brokers with weight 0.", without_storage
        )
        slots = summary(view.config, view.brokers.values(), view.slots.values())
        yield GaugeMetricFamily("mq9_meta_slots", "Slots of the cluster.", len(view.slots))
        yield GaugeMetricFamily(
            "mq9_meta_shards", "Ranges of slots with one leader and one log.", len(view.shards())
        )
        for name, doc in _SLOTS.items():
            yield GaugeMetricFamily(f"mq9_meta_slots_{name}", doc, len(getattr(slots, name)))
        yield self._slots_needing_zones()
        yield self._missing_brokers()
        jobs = self._sessions.balancer.jobs.current
        yield GaugeMetricFamily(
            "mq9_meta_jobs",
            "Work on shards that has not ended; only the leader knows it.",
            len(jobs),
        )
        yield GaugeMetricFamily(
            "mq9_meta_jobs_stalled",
            "Of these jobs, those that need an operator.",
            len(stalled(jobs)),
        )

    def _missing_brokers(self) -> Metric:
        metric = GaugeMetricFamily(
            "mq9_meta_missing_brokers",
            "Missing brokers by the state of their replica rebuild; only the leader knows them.",
            labels=["rebuild"],
        )
        reports = self._sessions.balancer.rebuilds.reports
        for state in REBUILD_STATES:
            metric.add_metric([state], sum(each.rebuild == state for each in reports))
        return metric

    def _slots_needing_zones(self) -> Metric:
        view = self._cache.view
        metric = GaugeMetricFamily(
            "mq9_meta_slots_needing_zone",
            "Slots that would accept no messages after the loss of this zone.",
            labels=["zone"],
        )
        needing = slots_needing_zones(view.config, view.brokers.values(), view.slots.values())
        for zone, slots in needing.items():
            metric.add_metric([zone], slots)
        return metric
