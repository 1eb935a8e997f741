"""Counts all history in the slots that this broker leads, while the meta service asks for it.

The meta leader needs these sizes to decide whether a rebuilt replica fits on a disk that history
has filled (docs/design/cluster.md#replica-rebuilds).
"""

import logging
from collections.abc import Iterator
from typing import Final

from broker_node.base.scans import Scan
from broker_node.mailbox.disk_space import SlotSize
from broker_node.partitions.history.counting import count_mailbox
from broker_node.partitions.history.walk import (
    CENSUS_OWNER,
    HistoryHost,
    TimedSteps,
    stored_mailboxes,
)
from broker_node.storage.layout import SEQUENCE_BITS
from mq9.errors import Mq9Error

log = logging.getLogger("mq9.reclaim")

_REST_S_MIN: Final = 5.0  # between two counts


class HistoryCensus:
    """Keeps `DiskSpace.slot_sizes` up to date. The broker calls `tick`, and `close` once."""

    def __init__(self, host: HistoryHost) -> None:
        self._host = host
        self._disk = host.disk
        self._is_running = False
        self._next_count_s = 0.0

    def tick(self) -> None:
        """Begin a count if one is wanted, and the last one is old or lacks a slot."""
        if not self._disk.wants_census:
            self._disk.slot_sizes = {}
            return
        led = {slot for each in self._host.partitions() for slot in each.durable.shard or ()}
        known = self._disk.slot_sizes
        self._disk.slot_sizes = {slot: known[slot] for slot in led if slot in known}
        is_due = self._host.clock.monotonic_s() >= self._next_count_s or not led <= known.keys()
        if is_due and not self._is_running:
            self._is_running = True
            self._host.scans.run(CENSUS_OWNER, self._run(), self._on_failed)

    def close(self) -> None:
        """End a running count."""
        self._host.scans.drop(CENSUS_OWNER)

    def _run(self) -> Scan:
        steps = TimedSteps(self._count(), self._host.clock)
        while self._disk.wants_census and (rows := steps.step()) is not None:
            yield rows
        self._is_running = False
        self._next_count_s = self._host.clock.monotonic_s() + max(steps.rest_s, _REST_S_MIN)

    def _on_failed(self, failure: Mq9Error) -> None:
        log.debug("the history of the slots cannot be counted, will retry: %s", failure.text)
        self._is_running = False

    def _count(self) -> Iterator[int]:
        for partition in self._host.partitions():
            sizes = {slot: SlotSize() for slot in partition.durable.shard or ()}
            for stored in stored_mailboxes(partition):
                history_bytes = 0
                for found in count_mailbox(partition, stored):
                    history_bytes += found.history_bytes
                    yield found.rows
                size = sizes[stored.id >> SEQUENCE_BITS]
                size.history_bytes += min(history_bytes, stored.size_bytes)
                size.kept_bytes += max(stored.size_bytes - history_bytes, 0)
            if not partition.reclaimer.is_closed:  # Otherwise the walk has ended early.
                self._disk.slot_sizes.update(sizes)
