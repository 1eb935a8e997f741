"""Counts the history in the partitions of a broker, without a change.

A disk asks for a count to learn whether deleting would give it enough space, and what to report to
its operator. The count ends when it has found as much as the disk wants to know.
"""

import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from broker_node.base.scans import Scan
from broker_node.partitions.history.walk import (
    COUNTING_OWNER,
    MAILBOX_ROWS,
    HistoryHost,
    StoredMailbox,
    TimedSteps,
    brokers_of,
    load_mailbox,
    stored_mailboxes,
)
from broker_node.partitions.partition import Partition
from mq9.errors import Mq9Error, StorageError

log = logging.getLogger("mq9.reclaim")

_REST_S_MIN: Final = 1.0  # between two counts


class _StepCount(NamedTuple):
    """What one step of a count has found."""

    rows: int  # the rows that the step has read
    history_bytes: int = 0


class HistoryCount:
    """Keeps `DiskSpace.history_bytes` up to date. The broker calls `tick`, and `close` once."""

    def __init__(self, host: HistoryHost) -> None:
        self._host = host
        self._disk = host.disk
        self._is_running = False
        self._next_count_s = 0.0

    def tick(self) -> None:
        """Begin a count, if a disk wants one."""
        reports = self._disk.reports()
        limits = {name: each.count_bytes for name, each in reports.items() if each.count_bytes}
        known = self._disk.history_bytes
        self._disk.history_bytes = {name: known[name] for name in known if name in limits}
        if not limits or self._is_running:
            return
        if self._host.clock.monotonic_s() >= self._next_count_s:
            self._is_running = True
            self._host.scans.run(COUNTING_OWNER, self._run(limits), self._on_failed)

    def close(self) -> None:
        """End a running count."""
        self._host.scans.drop(COUNTING_OWNER)

    def _run(self, limits: dict[str, int]) -> Scan:
        steps = TimedSteps(self._count(limits), self._host.clock)
        while (rows := steps.step()) is not None:
            yield rows
        self._end(steps.rest_s)

    def _on_failed(self, failure: Mq9Error) -> None:
        log.debug("the history cannot be counted, will retry: %s", failure.text)
        self._end(0.0)

    def _end(self, rest_s: float) -> None:
        self._is_running = False
        self._next_count_s = self._host.clock.monotonic_s() + max(rest_s, _REST_S_MIN)

    def _count(self, limits: dict[str, int]) -> Iterator[int]:
        """Count the history on the disks of these brokers, for each one up to its limit."""
        counted: Counter[str] = Counter()

        def wants_more(broker: str) -> bool:
            return counted[broker] < limits.get(broker, 0)

        for partition in self._host.partitions():
            brokers = list(filter(wants_more, brokers_of(partition)))
            if not brokers:
                continue
            for found in _count_partition(partition):
                for name in brokers:
                    counted[name] += found.history_bytes
                if not any(map(wants_more, brokers)):
                    break
                yield found.rows
        self._disk.history_bytes = dict(counted)


def _count_partition(partition: Partition) -> Iterator[_StepCount]:
    for stored in stored_mailboxes(partition):
        yield from count_mailbox(partition, stored)


def count_mailbox(partition: Partition, stored: StoredMailbox) -> Iterator[_StepCount]:
    """Count the history of one mailbox in steps."""
    yield _StepCount(rows=1)
    if stored.may_have_history:
        with suppress(StorageError):  # One corrupt mailbox must not hide the others.
            yield from _count_messages(partition, stored.id)
            yield from _count_tasks(partition, stored.id)


def _count_messages(partition: Partition, mailbox_id: int) -> Iterator[_StepCount]:
    after_id = 0
    while mailbox := load_mailbox(partition, mailbox_id):
        page = partition.retention.count_removable(mailbox, after_id)
        yield _StepCount(MAILBOX_ROWS + page.rows, history_bytes=page.size_bytes)
        if not page.next_after_id:
            return
        after_id = page.next_after_id


def _count_tasks(partition: Partition, mailbox_id: int) -> Iterator[_StepCount]:
    after_key = b""
    while mailbox := load_mailbox(partition, mailbox_id):
        page = partition.pressure.count_finished(mailbox, after_key)
        yield _StepCount(page.rows, history_bytes=page.history_bytes)
        if not page.next_after_key:
            return
        after_key = page.next_after_key
