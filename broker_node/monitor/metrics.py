"""Prometheus metrics. The collector reads the counters at each scrape, so that a message pays nothing for
them.

No label contains a mail address, a subject or a client, because their number has no limit.
"""

from __future__ import annotations

import platform
from collections.abc import Iterator, Mapping, Sequence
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
from broker_node.monitor.pages import cluster_backlog, count_stops
from broker_node.monitor.server_extension import Measure
from broker_node.storage.commit import CHANGES_BUCKETS, SYNC_BUCKETS_S
from mq9 import __version__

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
    "in_bytes": ("mq9_bytes_in", "Bytes of headers and payloads of messages from clients."),
    "out_bytes": ("mq9_bytes_out", "Bytes of headers and payloads of messages to clients."),
    "auth_failures": ("mq9_auth_failures", "Connections with wrong credentials."),
    "protocol_errors": ("mq9_protocol_errors", "Connections closed because they sent an invalid frame."),
    "permission_violations": (
        "mq9_permission_violations",
        "Publications and subscriptions rejected because of missing permissions.",
    ),
    "no_responders": ("mq9_no_responders", "Requests without a subscriber."),
    "slow_consumers": ("mq9_slow_consumers", "Connections closed because too many bytes waited for the client."),
    "stale_connections": ("mq9_stale_connections", "Connections closed because the client did not answer pings."),
    "write_timeouts": ("mq9_write_timeouts", "Connections closed because the socket accepted nothing until the write deadline."),
}

# field of `ClusterNode.stats` -> (metric, description)
CLUSTER: Final = {
    "lease": ("mq9_cluster_lease", "1 while the broker has a valid lease, 0 while it may not serve any slot."),
    "reaches_meta": ("mq9_cluster_reaches_meta", "1 while the meta service renews the lease. At 0, other brokers may do that."),
    "cut_off": ("mq9_cluster_cut_off", "1 while the broker is isolated, and sends its clients to brokers that can serve slots."),
    "clock_error_s": (
        "mq9_cluster_clock_error_seconds",
        "How much the clock of this machine is ahead of those of most machines of the cluster.",
    ),
    "brokers_alive": ("mq9_cluster_brokers_alive", "Brokers with a valid session in the latest cluster view."),
    "peers_up": ("mq9_cluster_peers_up", "Brokers with a link to this one."),
    "slots_led": ("mq9_cluster_slots_led", "Slots this broker leads."),
    "shards_led": ("mq9_cluster_shards_led", "Shards this broker leads. A shard is a range of slots with one log."),
    "slots_served": (
        "mq9_cluster_slots_served",
        "Slots this broker serves: it leads them with enough replicas and a valid lease.",
    ),
    "slots_followed": ("mq9_cluster_slots_followed", "Slots this broker is a follower of."),
}

# field of `Counters` -> description
COUNTERS: Final = {
    "acks": "Acknowledgements that were processed.",
    "agents_registered": "Successful registrations of agents.",
    "archive_uploads": "Uploads of archived messages to the S3-compatible store.",
    "archived": "Messages that were compressed into blocks of the archive.",
    "attempts_timed_out": "Attempts that took longer than their time limit.",
    "audit_events": "Events that were written to the audit log.",
    "cleanup_tasks": "Tasks that the broker has opened to clean up after a task without a result.",
    "commands": "Requests that the broker has received as commands.",
    "damaged_records": "Times that a stored record could not be read.",
    "dead_letters": "Messages that became dead letters.",
    "delayed_promoted": "Delayed messages that became due and entered their mailbox.",
    "deletes": "Messages that clients have deleted.",
    "discovers": "Searches for agents.",
    "duplicates": "Messages that were not stored again, because their idempotency id was known.",
    "errors": "Requests that failed because of a bug in the broker; see its log.",
    "fetched_messages": "Messages that were delivered to readers of mailboxes.",
    "fetches": "FETCH requests, also those that got no message.",
    "key_limit_waits": "Times that key_limit held messages back from a reader.",
    "leases_expired": "Leases that expired without an acknowledgement.",
    "nacks": "Requests that returned messages for another attempt.",
    "output_parts": "Parts of live output that workers have sent.",
    "outputs_dropped": "Live outputs whose content was dropped to free memory.",
    "overdraft_bytes": "Bytes that accepted work has stored beyond the limit of a mailbox, a quota or the disk.",
    "queries": "QUERY requests.",
    "rate_limit_waits": "Times that a rate limit held messages back from a reader.",
    "reclaimed": "Expired, removed or acknowledged items that were cleaned up in the background.",
    "redeliveries": "Deliveries of a message to a consumer group after the first one.",
    "refused": "Requests that were rejected, or left to another broker.",
    "replaced_by_key": "Messages that a newer one with the same message key has replaced.",
    "sends": "Messages that were accepted for mailboxes and JetStream streams.",
    "signals": "Signals that were stored for tasks.",
    "steps_stored": "Steps that workers have stored for tasks.",
    "task_waits": "Times that a task began to wait without a worker, for a time, a signal or subtasks.",
    "tasks_canceled": "Tasks that have ended because they were canceled.",
    "tasks_completed": "Tasks that have ended with success.",
    "tasks_evicted": "Finished tasks that were removed early, to free space.",
    "tasks_failed": "Tasks that have ended with a failure.",
    "tasks_rejected": "Tasks that have ended because they were rejected.",
    "tasks_trimmed": "Completed tasks whose steps, signals and live output were removed, to free space.",
    "transfers_dropped": "Messages lost on their way to another mailbox, for example because it was removed.",
    "unread_tasks_evicted": "Evicted tasks that had failed, or whose result nobody had read.",
    "waits": "FETCH requests that had to wait for messages.",
    "send_seconds": "Time from a SEND to its reply, when the message is durable.",
    "fetch_seconds": "Time from a FETCH to its reply, with the time that it waited for messages.",
    "ack_seconds": "Time from the delivery of a message to a consumer group until its acknowledgement.",
}


class BrokerCollector(Collector):
    """All metrics of one server."""

    def __init__(self, server: Server) -> None:
        self._server = server

    def collect(self) -> Iterator[Metric]:
        yield InfoMetricFamily(
            "mq9_build", "Version of the broker.", {"version": __version__, "python": platform.python_version()}
        )
        yield GaugeMetricFamily("mq9_uptime_seconds", "Time since start.", self._server.uptime_s())
        yield from self._clients()
        yield from self._backlog()
        yield from self._commands()
        yield self._findings()
        yield GaugeMetricFamily("mq9_stopped", "Streams, schedules and others that lack a right.", count_stops(self._server))
        yield from self._commits()
        yield from self._store()
        yield from self._archive()
        yield from self._cluster()
        for extension in self._server.extensions:
            yield from map(_family, extension.metrics())

    def _clients(self) -> Iterator[Metric]:
        clients, sublist = self._server.clients, self._server.broker.core.sublist
        yield GaugeMetricFamily("mq9_connections", "Connected clients.", len(clients.sessions))
        yield GaugeMetricFamily("mq9_connections_limit", "Maximum number of connected clients.", clients.max_connections)
        yield GaugeMetricFamily(
            "mq9_connections_unauthenticated", "Clients that have not authenticated.", len(clients.unauthenticated)
        )
        yield GaugeMetricFamily("mq9_subscriptions", "Subscriptions.", len(sublist))
        totals = self._server.totals()
        for name, (metric, doc) in TRAFFIC.items():
            yield CounterMetricFamily(metric, doc, totals[name])
        yield CounterMetricFamily("mq9_route_cache_hits", "Publications whose subscriptions were in the cache.", sublist.hits)
        yield CounterMetricFamily(
            "mq9_route_cache_misses", "Publications whose subscriptions were searched in the tree.", sublist.misses
        )

    def _commands(self) -> Iterator[Metric]:
        counters = self._server.broker.counters
        for name in counters.__slots__:
            value = getattr(counters, name)
            if isinstance(value, Durations):
                yield _histogram(f"mq9_{name}", COUNTERS[name], BUCKETS_S, value.counts, value.sum_s)
            elif isinstance(value, int):
                yield CounterMetricFamily(f"mq9_{name}", COUNTERS[name], value)
        for extension in self._server.broker.extensions:
            for name, doc in extension.counters.items():
                yield CounterMetricFamily(f"mq9_{name}", doc, counters.of_extensions[name])

    def _findings(self) -> Metric:
        """The access document limits the number of kinds."""
        doc = "Requests in which the content policy has found this kind, and what it did."
        findings = CounterMetricFamily("mq9_policy_findings", doc, labels=("kind", "action"))
        for (kind, action), count in sorted(self._server.broker.access.findings.items()):
            findings.add_metric((kind, str(action)), count)
        return findings

    def _backlog(self) -> Iterator[Metric]:
        """Whether anything is stuck. In a cluster, each broker reports the mailboxes of the slots that it leads."""
        broker = self._server.broker
        backlog = broker.lag_reporter.backlog
        age_ms = max(0, broker.clock.wall_ms() - backlog.oldest_ms) if backlog.oldest_ms else 0
        yield GaugeMetricFamily(
            "mq9_messages_ready", "Messages that wait for a group; at most 10,000 of each group count.", backlog.ready
        )
        yield GaugeMetricFamily("mq9_messages_leased", "Messages that clients of groups process now.", backlog.leased)
        yield GaugeMetricFamily("mq9_tasks_paused", "Tasks whose replay does not match their journal.", backlog.paused)
        yield GaugeMetricFamily(
            "mq9_oldest_message_age_seconds", "Age of the oldest message that a group has not acknowledged.", age_ms / 1000
        )
        yield GaugeMetricFamily(
            "mq9_group_lag_max", "Unacknowledged messages of the group with the largest lag; at most 10,000.", backlog.lag_max
        )
        yield GaugeMetricFamily(
            "mq9_mailboxes_unread",
            "Mailboxes without a group in which a message waits for more than an hour.",
            len(backlog.unread),
        )
        yield GaugeMetricFamily(
            "mq9_mailboxes_almost_full",
            "Mailboxes that are almost full of data that the broker cannot reclaim.",
            len(backlog.almost_full),
        )
        yield GaugeMetricFamily(
            "mq9_quotas_almost_full",
            "Quotas of bytes that are almost full of data that the brokers cannot reclaim; of the whole cluster.",
            len(cluster_backlog(self._server).almost_full_quotas),
        )
        yield GaugeMetricFamily("mq9_tasks", "Tasks that have not ended.", backlog.tasks)
        yield GaugeMetricFamily("mq9_tasks_asking", "Tasks that wait for an answer of their caller.", backlog.questions)

    def _commits(self) -> Iterator[Metric]:
        commit = self._server.broker.commit
        stats = commit.stats
        yield CounterMetricFamily("mq9_commits", "Durable transactions.", stats.commits)
        yield CounterMetricFamily("mq9_commit_failures", "Transactions that failed.", stats.failures)
        yield CounterMetricFamily("mq9_commit_bytes", "Bytes of durable rows.", stats.bytes)
        yield CounterMetricFamily("mq9_commit_seconds", "Total time of all commits.", stats.commit_sum_s)
        yield _histogram(
            "mq9_commit_sync_seconds", "Time of the fsync in one commit.", SYNC_BUCKETS_S, stats.sync_counts, stats.sync_sum_s
        )
        yield _histogram("mq9_commit_rows", "Rows in one commit.", CHANGES_BUCKETS, stats.changes_counts, stats.changes)
        yield GaugeMetricFamily("mq9_staged_bytes", "Bytes that wait for a commit.", commit.staged_bytes)
        intake = self._server.broker.intake
        yield GaugeMetricFamily("mq9_slowed_connections", "Connections that wait because of overload.", len(intake.waiting))
        yield CounterMetricFamily("mq9_slowed_inputs", "How often a connection waited because of overload.", intake.delayed)

    def _store(self) -> Iterator[Metric]:
        stat = self._server.broker.store.stat()
        yield GaugeMetricFamily("mq9_store_used_bytes", "Used bytes of the store.", stat.used_bytes)
        yield GaugeMetricFamily("mq9_store_file_bytes", "Size of the files of the store.", stat.file_bytes)
        if self._server.settings.weight:
            yield GaugeMetricFamily("mq9_disk_free_bytes", "Free bytes on the disk of the store.", stat.disk_free_bytes)
            yield GaugeMetricFamily("mq9_disk_reserve_bytes", "With less free space, SEND is rejected.", stat.reserve_bytes)
        yield GaugeMetricFamily(
            "mq9_store_writable", "1 while the store accepts new messages, 0 while the disk is full.", stat.writable
        )

        audit_logs = [partition.audit for partition in self._server.broker.cluster.partitions() if partition.audit is not None]
        yield GaugeMetricFamily(
            "mq9_audit_log_bytes",
            "Size of the audit log of the slots that this broker leads.",
            sum(log.size_bytes for log in audit_logs),
        )

    def _archive(self) -> Iterator[Metric]:
        """Without --archive, these metrics exist but have no value."""
        objects = self._server.broker.objects
        works, downloads, failures = (
            (None, None, None) if objects is None else (not objects.problem, objects.downloads, objects.failures)
        )
        yield GaugeMetricFamily("mq9_archive_works", "1 while the store of --archive can be used, 0 while it fails.", works)
        yield CounterMetricFamily("mq9_archive_downloads", "Blocks of archived messages that were read from it.", downloads)
        yield CounterMetricFamily("mq9_archive_failures", "Failed uploads, downloads and deletions.", failures)

    def _cluster(self) -> Iterator[Metric]:
        """Outside a cluster, these metrics exist but have no value."""
        node = self._server.node
        stats = node.stats() if node is not None else {}
        for name, (metric, doc) in CLUSTER.items():
            # A broker without storage must not lower the average of the slots that brokers lead.
            value = None if stats.get("without_storage") and name.startswith(("slots_", "shards_")) else stats.get(name)
            yield GaugeMetricFamily(metric, doc, len(value) if isinstance(value, list) else value)


def _family(measure: Measure) -> Metric:
    kind = CounterMetricFamily if measure.is_counter else GaugeMetricFamily
    if not isinstance(measure.value, Mapping):
        return kind(measure.name, measure.doc, measure.value)
    metric = kind(measure.name, measure.doc, labels=(measure.label,))
    for label, value in measure.value.items():
        metric.add_metric((label,), value)
    return metric


def _histogram(name: str, doc: str, bounds: Sequence[float], counts: Sequence[int], total: float) -> Metric:
    """A histogram from the counts per bucket. The last bucket has no upper bound."""
    cumulative = 0
    buckets: list[tuple[str, float]] = []
    for bound, count in zip((*map(str, map(float, bounds)), "+Inf"), counts, strict=True):
        cumulative += count
        buckets.append((bound, cumulative))
    return HistogramMetricFamily(name, doc, buckets=buckets, sum_value=total)


def registry_of(server: Server) -> CollectorRegistry:
    """A registry with the metrics of the server and of its process (CPU, memory, descriptors)."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(BrokerCollector(server))
    ProcessCollector(registry=registry)
    return registry
