"""Counters since the start of the broker. The hot path adds to them, and monitoring reads them.

They are plain integers without a lock or a metrics object, so that a message pays only for the
addition. Each field is a metric.
"""

from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

# The upper bounds of the buckets of `Durations`.
BUCKETS_S: Final = (
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
    60.0,
    600.0,
    3600.0,
)


class Durations:
    """A histogram of durations. `counts` is not cumulative, and its last bucket is unbounded."""

    __slots__ = ("counts", "sum_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(BUCKETS_S) + 1)
        self.sum_s = 0.0

    def add(self, duration_s: float, times: int = 1) -> None:
        self.counts[bisect_left(BUCKETS_S, duration_s)] += times
        self.sum_s += duration_s * times


@dataclass(slots=True)
class Counters:
    """The counters of commands, and of what they do with messages and agents."""

    acks: int = 0
    agents_registered: int = 0
    archive_uploads: int = 0
    archived: int = 0
    attempts_timed_out: int = 0
    audit_events: int = 0
    audit_events_evicted: int = 0
    cleanup_tasks: int = 0
    commands: int = 0
    damaged_records: int = 0
    dead_letters: int = 0
    delayed_promoted: int = 0
    deletes: int = 0
    discovers: int = 0
    duplicates: int = 0
    errors: int = 0
    fetched_messages: int = 0
    fetches: int = 0
    key_limit_waits: int = 0
    leases_expired: int = 0
    nacks: int = 0
    output_parts: int = 0
    outputs_dropped: int = 0
    queries: int = 0
    rate_limit_waits: int = 0
    reclaimed: int = 0
    redeliveries: int = 0
    refused: int = 0
    replaced_by_key: int = 0
    overdraft_bytes: int = 0
    sends: int = 0
    signals: int = 0
    steps_stored: int = 0
    task_waits: int = 0
    tasks_canceled: int = 0
    tasks_completed: int = 0
    tasks_evicted: int = 0
    tasks_trimmed: int = 0
    tasks_failed: int = 0
    tasks_rejected: int = 0
    transfers_dropped: int = 0
    waits: int = 0
    # These two measure the time from the request to the reply.
    send_seconds: Durations = field(default_factory=Durations)
    fetch_seconds: Durations = field(default_factory=Durations)
    # The time from the delivery of a message to its acknowledgement.
    ack_seconds: Durations = field(default_factory=Durations)
    # The counters of extensions, by the names in `Extension.counters`.
    of_extensions: Counter[str] = field(default_factory=Counter)


@dataclass(slots=True)
class Traffic:
    """The counters of client connections. As in nats-server, bytes count headers and payloads."""

    connections: int = 0  # accepted, rejected ones included
    in_msgs: int = 0
    in_bytes: int = 0
    out_msgs: int = 0
    out_bytes: int = 0
    refused_connections: int = 0
    auth_failures: int = 0
    protocol_errors: int = 0
    permission_violations: int = 0
    no_responders: int = 0
    slow_consumers: int = 0
    stale_connections: int = 0
    write_timeouts: int = 0
