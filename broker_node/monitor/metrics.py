"""Prometheus metrics.

The collector reads the counters at each scrape, so that a message pays nothing for them.

No label contains a mail address, a subject or a client, because their number has no limit.
"""

import platform
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from prometheus_client import CollectorRegistry, ProcessCollector
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from broker_node.base.counters import BUCKETS_S, Durations
from broker_node.base.latency import MEASURED, Cause
from broker_node.monitor.pages import cluster_backlog, count_stops, model_services
from broker_node.monitor.server_extension import Measure
from broker_node.storage import backup_age
from broker_node.storage.commit import CHANGES_BUCKETS, SYNC_BUCKETS_S
from mq9 import __version__
from mq9.protocol.model_status import ModelState

if TYPE_CHECKING:
    from broker_node.monitor.pages import Server

# field of `Traffic` -> (metric, description)
TRAFFIC: Final = {
    "connections": ("mq9_connections_accepted", "New connections, rejected ones included."),
    "refused_connections": (
        "mq9_connections_refused",
        "Connections rejected because of a limit, or because only other brokers serve clients.",
    ),
    "in_msgs": ("mq9_messages_in", "Messages published by clients, commands included."),
    "out_msgs": ("mq9_messages_out", "Messages sent to clients, replies included."),
    "in_bytes": ("mq9_bytes_in", "Header and payload bytes received from clients."),
    "out_bytes": ("mq9_bytes_out", "Header and payload bytes sent to clients."),
    "auth_failures": ("mq9_auth_failures", "Connections with wrong credentials."),
    "protocol_errors": (
        "mq9_protocol_errors",
        "Connections closed because they sent an invalid frame.",
    ),
    "permission_violations": (
        "mq9_permission_violations",
        "Publishes and subscriptions denied for lack of permission.",
    ),
    "no_responders": ("mq9_no_responders", "Requests without a subscriber."),
    "slow_consumers": (
        "mq9_slow_consumers",
        "Connections closed because too many bytes waited for the client.",
    ),
    "stale_connections": (
        "mq9_stale_connections",
        "Connections closed because the client did not answer pings.",
    ),
    "write_timeouts": (
        "mq9_write_timeouts",
        "Connections closed because the socket accepted nothing until the write deadline.",
    ),
}

# field of `ClusterNode.stats` -> (metric, description)
CLUSTER: Final = {
    "lease": (
        "mq9_cluster_lease",
        "1 while the broker has a valid lease, 0 while it may not serve any slot.",
    ),
    "reaches_meta": (
        "mq9_cluster_reaches_meta",
        "1 while the meta service renews the lease. At 0, other brokers may do that.",
    ),
    "cut_off": (
        "mq9_cluster_cut_off",
        "1 while the broker is isolated, and sends its clients to brokers that can serve slots.",
    ),
    "is_slow": (
        "mq9_cluster_slow",
        "1 while other brokers wait much longer for this one than for its peers.",
    ),
    "clock_error_s": (
        "mq9_cluster_clock_error_seconds",
        "Clock skew: how far this machine is ahead of the cluster's majority.",
    ),
    "brokers_alive": (
        "mq9_cluster_brokers_alive",
        "Brokers with a valid session in the latest cluster view.",
    ),
    "peers_up": ("mq9_cluster_peers_up", "Brokers with a link to this one."),
    "slots_led": ("mq9_cluster_slots_led", "Slots this broker leads."),
    "shards_led": (
        "mq9_cluster_shards_led",
        "Shards this broker leads. A shard is a range of slots with one log.",
    ),
    "slots_served": (
        "mq9_cluster_slots_served",
        "Slots this broker serves: it leads them with enough replicas and a valid lease.",
    ),
    "slots_followed": ("mq9_cluster_slots_followed", "Slots this broker is a follower of."),
}

# field of `Counters` -> description
COUNTERS: Final = {
    "acks": "Acknowledgements processed.",
    "agents_registered": "Successful agent registrations.",
    "archive_uploads": "Uploads of archived messages to the S3-compatible store.",
    "archived": "Messages that were compressed into blocks of the archive.",
    "attempts_timed_out": "Attempts that timed out.",
    "audit_events": "Events that were written to the audit log.",
    "audit_events_evicted": "Audit events that were deleted early, because the log was full.",
    "cleanup_tasks": "Compensation tasks opened.",
    "commands": "Requests that the broker has received as commands.",
    "damaged_records": "Reads that hit a corrupt record.",
    "dead_letters": "Messages that became dead letters.",
    "delayed_promoted": "Delayed messages that became due and entered their mailbox.",
    "deletes": "Messages that clients have deleted.",
    "discovers": "Searches for agents.",
    "duplicates": "Messages deduplicated by their idempotency key.",
    "errors": "Requests that failed because of a bug in the broker; see its log.",
    "fetched_messages": "Messages delivered to mailbox readers.",
    "fetches": "FETCH requests, including empty ones.",
    "key_limit_waits": "Times that key_limit held messages back from a reader.",
    "leases_expired": "Leases that expired without an acknowledgement.",
    "nacks": "Requests that returned messages for another attempt.",
    "output_parts": "Parts of live output that workers have sent.",
    "outputs_dropped": "Live outputs whose content was dropped to free memory.",
    "overdraft_bytes": "Bytes that accepted work has stored beyond the limit of a mailbox, a quota or the disk.",
    "queries": "QUERY requests.",
    "rate_limit_waits": "Times that a rate limit held messages back from a reader.",
    "reclaimed": "Expired, removed or acknowledged items that were cleaned up in the background.",
    "redeliveries": "Redeliveries to consumer groups.",
    "refused": "Requests that were rejected, or left to another broker.",
    "replaced_by_key": "Messages that a newer one with the same message key has replaced.",
    "sends": "Messages that were accepted for mailboxes and JetStream streams.",
    "signals": "Signals that were stored for tasks.",
    "steps_stored": "Steps that workers have stored for tasks.",
    "task_waits": "Task suspensions for a timer, a signal or subtasks.",
    "tasks_canceled": "Canceled tasks.",
    "tasks_completed": "Completed tasks.",
    "tasks_evicted": "Finished tasks that were removed early, to free space.",
    "tasks_failed": "Failed tasks.",
    "tasks_rejected": "Rejected tasks.",
    "tasks_trimmed": "Completed tasks whose steps, signals and live output were removed, to free space.",
    "transfers_dropped": "Messages lost on their way to another mailbox, for example because it was removed.",
    "waits": "FETCH requests that had to wait for messages.",
    "send_seconds": "SEND latency, until the durable reply.",
    "fetch_seconds": "FETCH latency, including the wait for messages.",
    "ack_seconds": "Time from the delivery of a message to a consumer group until its acknowledgement.",
}


class BrokerCollector(Collector):
    """All metrics of one server."""

    def __init__(self, server: Server) -> None:
        self._server = server

    def collect(self) -> Iterator[Metric]:
        yield InfoMetricFamily(
            "mq9_build",
            "Version of the broker.",
            {"version": __version__, "python": platform.python_version()},
        )
        yield GaugeMetricFamily("mq9_uptime_seconds", "Time since start.", self._server.uptime_s())
        yield from self._clients()
        yield from self._backlog()
        yield from self._commands()
        yield self._findings()
        yield from self._model_services()
        yield GaugeMetricFamily(
            "mq9_stopped",
            "Background activities that lack a permission.",
            count_stops(self._server),
        )
        yield from self._commits()
        yield from self._latency()
        yield from self._store()
        yield from self._archive()
        yield from self._backups()
        yield from self._cluster()
        for extension in self._server.extensions:
            yield from map(_family, extension.metrics())

    def _clients(self) -> Iterator[Metric]:
        clients, sublist = self._server.clients, self._server.broker.core.sublist
        yield GaugeMetricFamily("mq9_connections", "Connected clients.", len(clients.sessions))
        yield GaugeMetricFamily(
            "mq9_connections_limit", "Maximum number of connected clients.", clients.max_connections
        )
        yield GaugeMetricFamily(
            "mq9_connections_unauthenticated",
            "Clients that have not authenticated.",
            len(clients.unauthenticated),
        )
        yield GaugeMetricFamily("mq9_subscriptions", "Subscriptions.", len(sublist))
        totals = self._server.totals()
        for name, (metric, doc) in TRAFFIC.items():
            yield CounterMetricFamily(metric, doc, totals[name])
        yield CounterMetricFamily(
            "mq9_route_cache_hits", "Publishes that hit the subscription cache.", sublist.hits
        )
        yield CounterMetricFamily(
            "mq9_route_cache_misses",
            "Publishes that missed the subscription cache.",
            sublist.misses,
        )

    def _commands(self) -> Iterator[Metric]:
        counters = self._server.broker.counters
        for name in counters.__slots__:
            value = getattr(counters, name)
            if isinstance(value, Durations):
                yield _histogram(
                    f"mq9_{name}", COUNTERS[name], BUCKETS_S, value.counts, value.sum_s
                )
            elif isinstance(value, int):
                yield CounterMetricFamily(f"mq9_{name}", COUNTERS[name], value)
        for extension in self._server.broker.extensions:
            for name, doc in extension.counters.items():
                yield CounterMetricFamily(f"mq9_{name}", doc, counters.of_extensions[name])
            for name, doc in extension.gauges.items():
                yield GaugeMetricFamily(f"mq9_{name}", doc, extension.measure(name))

    def _findings(self) -> Metric:
        """Return the counter of policy findings. The access document limits the number of kinds."""
        doc = "Requests in which the content policy has found this kind, and what it did."
        findings = CounterMetricFamily("mq9_policy_findings", doc, labels=("kind", "action"))
        for (kind, action), count in sorted(self._server.broker.access.findings.items()):
            findings.add_metric((kind, str(action)), count)
        return findings

    def _model_services(self) -> Iterator[Metric]:
        states = GaugeMetricFamily(
            "mq9_model_service_state",
            "1 for the state of the embedding service, the judge or a guard: up, busy or down.",
            labels=("role", "name", "state"),
        )
        errors = GaugeMetricFamily(
            "mq9_model_service_last_error",
            "Always 1; a label has the last error of a model service.",
            labels=("role", "name", "error"),
        )
        for each in model_services(self._server):
            service = each["role"], each["name"]
            for state in ModelState:
                states.add_metric((*service, state.value), int(state == each["state"]))
            if each["last_error"]:
                errors.add_metric((*service, each["last_error"]), 1)
        yield states
        yield errors
        yield CounterMetricFamily(
            "mq9_guard_late_verdicts",
            "Verdicts that came after --guard-timeout-s, when `guard-down` had decided already.",
            sum(each.late_verdicts for each in self._server.broker.access.guards.referees),
        )

    def _backlog(self) -> Iterator[Metric]:
        """Yield the metrics that show whether anything is stuck.

        In a cluster, each broker reports the mailboxes of the slots that it leads.
        """
        broker = self._server.broker
        backlog = broker.lag_reporter.backlog
        age_ms = max(0, broker.clock.wall_ms() - backlog.oldest_ms) if backlog.oldest_ms else 0
        yield GaugeMetricFamily(
            "mq9_messages_ready",
            "Messages awaiting delivery, capped at 10,000 per group.",
            backlog.ready,
        )
        yield GaugeMetricFamily(
            "mq9_messages_leased", "Messages in flight in consumer groups.", backlog.leased
        )
        yield GaugeMetricFamily(
            "mq9_tasks_paused", "Tasks whose replay does not match their journal.", backlog.paused
        )
        yield GaugeMetricFamily(
            "mq9_tasks_agent_gone",
            "Routed tasks that cannot leave an agent that is gone; estimated from samples.",
            backlog.agent_gone,
        )
        yield GaugeMetricFamily(
            "mq9_tasks_kept_error",
            "Tasks that keep deferring with the error of a call that never runs again.",
            backlog.kept_error,
        )
        yield GaugeMetricFamily(
            "mq9_oldest_message_age_seconds",
            "Age of the oldest message that a group has not acknowledged.",
            age_ms / 1000,
        )
        yield GaugeMetricFamily(
            "mq9_group_lag_max",
            "Unacknowledged messages of the group with the largest lag; the count stops at 10,000.",
            backlog.lag_max,
        )
        yield GaugeMetricFamily(
            "mq9_mailboxes_unread",
            "Mailboxes without a group in which a message waits for more than an hour.",
            len(backlog.unread),
        )
        yield GaugeMetricFamily(
            "mq9_mailboxes_paused",
            "Mailboxes, also those of agents, whose delivery is paused.",
            backlog.paused_mailboxes,
        )
        yield GaugeMetricFamily(
            "mq9_mailboxes_almost_full",
            "Mailboxes that are almost full of data that the broker cannot reclaim.",
            len(backlog.almost_full),
        )
        yield GaugeMetricFamily(
            "mq9_quotas_almost_full",
            "Byte quotas, cluster-wide, that are almost full of unreclaimable data.",
            len(cluster_backlog(self._server).almost_full_quotas),
        )
        yield GaugeMetricFamily("mq9_tasks", "Tasks that have not ended.", backlog.tasks)
        yield GaugeMetricFamily(
            "mq9_tasks_asking", "Tasks awaiting their caller's answer.", backlog.questions
        )

    def _commits(self) -> Iterator[Metric]:
        commit = self._server.broker.commit
        stats = commit.stats
        yield CounterMetricFamily("mq9_commits", "Durable transactions.", stats.commits)
        yield CounterMetricFamily(
            "mq9_commit_failures", "Transactions that failed.", stats.failures
        )
        yield CounterMetricFamily("mq9_commit_bytes", "Bytes of durable rows.", stats.bytes)
        yield CounterMetricFamily(
            "mq9_commit_seconds", "Total time of all commits.", stats.commit_sum_s
        )
        yield _histogram(
            "mq9_commit_sync_seconds",
            "fsync latency per commit.",
            SYNC_BUCKETS_S,
            stats.sync_counts,
            stats.sync_sum_s,
        )
        yield _histogram(
            "mq9_commit_rows",
            "Rows in one commit.",
            CHANGES_BUCKETS,
            stats.changes_counts,
            stats.changes,
        )
        yield GaugeMetricFamily(
            "mq9_staged_bytes", "Bytes that wait for a commit.", commit.staged_bytes
        )
        yield GaugeMetricFamily(
            "mq9_commit_stuck_seconds",
            "Age of the running commit, if it is more than 0.3 s.",
            commit.stuck_s(),
        )
        intake = self._server.broker.intake
        yield GaugeMetricFamily(
            "mq9_slowed_connections", "Connections under backpressure.", len(intake.waiting)
        )
        yield CounterMetricFamily(
            "mq9_slowed_inputs", "Times that a connection got backpressure.", intake.delayed
        )

    def _latency(self) -> Iterator[Metric]:
        latency = self._server.broker.latency
        yield _histograms_by_cause(
            "mq9_wait_seconds",
            "Event-loop lag, garbage collections, commits, waits for replicas, and forwards.",
            latency.waits,
        )
        longest = {str(cause): latency.longest_s(cause) for cause in MEASURED}
        doc = "The longest of these waits in the last one to two minutes."
        yield _family(Measure("mq9_wait_max_seconds", doc, longest, label="cause"))
        yield _histograms_by_cause(
            "mq9_slow_request_seconds",
            "Requests that took longer than --slow-request-s, by their largest part.",
            latency.slow_requests,
        )
        stalls = {str(cause): latency.stalls[cause] for cause in MEASURED}
        doc = "Single waits that took longer than --slow-request-s, by their largest part."
        yield _family(Measure("mq9_stalls", doc, stalls, is_counter=True, label="cause"))

    def _store(self) -> Iterator[Metric]:
        stat = self._server.broker.store.stat()
        yield GaugeMetricFamily("mq9_store_used_bytes", "Used bytes of the store.", stat.used_bytes)
        yield GaugeMetricFamily(
            "mq9_store_file_bytes", "Size of the files of the store.", stat.file_bytes
        )
        if self._server.settings.weight:
            yield GaugeMetricFamily(
                "mq9_disk_free_bytes", "Free bytes on the disk of the store.", stat.disk_free_bytes
            )
            yield GaugeMetricFamily(
                "mq9_disk_reserve_bytes",
                "With less free space, SEND is rejected.",
                stat.reserve_bytes,
            )
            disk = self._server.broker.disk
            yield GaugeMetricFamily(
                "mq9_disk_available_bytes",
                "Room for new data above the reserve, with the history that would give way to it."
                " History is counted at least until the sum is half of the reserve.",
                disk.available_bytes,
            )
            yield CounterMetricFamily(
                "mq9_disk_reclaimed_bytes",
                "Bytes of history that were deleted because a disk needed room.",
                disk.deletions.total_bytes,
            )
        yield GaugeMetricFamily(
            "mq9_store_writable",
            "1 while the store accepts new messages, 0 while the disk is full.",
            stat.writable,
        )

        audit_logs = [
            partition.audit
            for partition in self._server.broker.cluster.partitions()
            if partition.audit is not None
        ]
        yield GaugeMetricFamily(
            "mq9_audit_log_bytes",
            "Size of the audit log of the slots that this broker leads.",
            sum(log.size_bytes for log in audit_logs),
        )

    def _backups(self) -> Iterator[Metric]:
        directory = Path(self._server.settings.data_dir)
        yield GaugeMetricFamily(
            "mq9_backup_age_seconds",
            "Time since the last complete backup with this broker; no value before the first.",
            backup_age.age_s(directory / backup_age.COMPLETED_FILE),
        )
        yield GaugeMetricFamily(
            "mq9_backup_pending_seconds",
            "Time since the first later backup began; no value unless one runs or has failed.",
            backup_age.age_s(directory / backup_age.ATTEMPTED_FILE),
        )

    def _archive(self) -> Iterator[Metric]:
        """Yield the metrics of the archive. Without --archive, they exist but have no value."""
        objects = self._server.broker.objects
        missing = len(self._server.broker.contents.missing.by_key)
        works, downloads, failures = (
            (None, None, None)
            if objects is None
            else (not (objects.problem or missing), objects.downloads, objects.failures)
        )
        yield GaugeMetricFamily(
            "mq9_archive_works",
            "1 while the store of --archive can be used, 0 while it fails or lacks an object.",
            works,
        )
        yield GaugeMetricFamily(
            "mq9_archive_missing_objects",
            "Objects that readers have found missing or damaged in it, up to 1,000.",
            None if objects is None else missing,
        )
        yield CounterMetricFamily(
            "mq9_archive_downloads",
            "Blocks of archived messages that were read from it.",
            downloads,
        )
        yield CounterMetricFamily(
            "mq9_archive_failures", "Failed uploads, downloads and deletions.", failures
        )

    def _cluster(self) -> Iterator[Metric]:
        """Yield the metrics of the cluster. Outside a cluster, they exist but have no value."""
        node = self._server.node
        stats = node.stats() if node is not None else {}
        for name, (metric, doc) in CLUSTER.items():
            # A broker without storage must not lower the average of the slots that brokers lead.
            value = (
                None
                if stats.get("without_storage") and name.startswith(("slots_", "shards_"))
                else stats.get(name)
            )
            yield GaugeMetricFamily(metric, doc, len(value) if isinstance(value, list) else value)


def _family(measure: Measure) -> Metric:
    kind = CounterMetricFamily if measure.is_counter else GaugeMetricFamily
    if not isinstance(measure.value, Mapping):
        return kind(measure.name, measure.doc, measure.value)
    metric = kind(measure.name, measure.doc, labels=(measure.label,))
    for label, value in measure.value.items():
        metric.add_metric((label,), value)
    return metric


def _histogram(
    name: str, doc: str, bounds: Sequence[float], counts: Sequence[int], total: float
) -> Metric:
    """A histogram from the counts per bucket. The last bucket has no upper bound."""
    return HistogramMetricFamily(name, doc, buckets=_buckets(bounds, counts), sum_value=total)


def _histograms_by_cause(name: str, doc: str, by_cause: Mapping[Cause, Durations]) -> Metric:
    metric = HistogramMetricFamily(name, doc, labels=("cause",))
    for cause, durations in by_cause.items():
        metric.add_metric((str(cause),), _buckets(BUCKETS_S, durations.counts), durations.sum_s)
    return metric


def _buckets(bounds: Sequence[float], counts: Sequence[int]) -> list[tuple[str, float]]:
    cumulative = 0
    buckets: list[tuple[str, float]] = []
    for bound, count in zip((*map(str, map(float, bounds)), "+Inf"), counts, strict=True):
        cumulative += count
        buckets.append((bound, cumulative))
    return buckets


def registry_of(server: Server) -> CollectorRegistry:
    """A registry with the metrics of the server and of its process (CPU, memory, descriptors)."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(BrokerCollector(server))
    ProcessCollector(registry=registry)
    return registry
