"""Collects the newest copy of each slot in one file. It gets the brokers one at a time, so only one of them needs disk space.

An entry and its rows are one commit, so each complete copy is a state that its slot has had. As in an election (decision 0064),
the highest position wins. The caller decides whether the brokers are enough to prove that it has every committed entry.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from broker_node.cluster.membership.disk_identity import CLUSTER_KEY, DISK_KEY
from broker_node.cluster.replication.slot_log import SLOT_TABLES, SlotRow
from broker_node.restoration.data_files import FileReader, FileWriter
from broker_node.storage.interface import Table
from broker_node.storage.layout import sequence_key, slot_range
from broker_node.storage.records import unseal
from broker_node.storage.timekeeper import TIME_KEY

Position = tuple[int, int]  # the epoch and the offset of the last entry
NO_ENTRY: Final[Position] = (0, 0)

_slot_rows: Final = msgspec.msgpack.Decoder(SlotRow)


class BrokerDisk(NamedTuple):
    """What the file of a broker says about itself."""

    disk_id: bytes
    cluster_id: bytes
    incomplete: frozenset[int]  # slots that it was receiving or deleting


def is_single(source: FileReader) -> bool:
    """Whether this is the file of a server without a cluster."""
    return source.is_broker and source.get(Table.META, DISK_KEY) is None


class SlotCopies:
    """`positions` has that of each slot in `target`."""

    def __init__(self, target: FileWriter) -> None:
        self.positions: dict[int, Position] = {}
        self._target = target
        self._time = b""

    def add(self, source: FileReader) -> BrokerDisk:
        """Take the slots of which this broker has a newer copy. Raises DATA_DAMAGED."""
        incomplete = set()
        for key, value in source.rows(Table.SLOT):
            slot, row = int.from_bytes(key), _slot_rows.decode(unseal(key, value))
            position = max((epoch for epoch, start in row.history if start <= row.last), default=0), row.last
            if row.needs_snapshot:
                incomplete.add(slot)
            elif position > self.positions.get(slot, NO_ENTRY):
                self._replace(slot, source)
                self.positions[slot] = position
        if (time := source.payload(Table.META, TIME_KEY)) > self._time:  # it begins with the broker time, which must not go back
            self._time = time
            self._target.put_payload(Table.META, TIME_KEY, time)
        self._target.flush()
        return BrokerDisk(source.payload(Table.META, DISK_KEY), source.payload(Table.META, CLUSTER_KEY), frozenset(incomplete))

    def _replace(self, slot: int, source: FileReader) -> None:
        counters, target = sequence_key(slot), self._target
        ranges = [(table, *slot_range(slot)) for table in SLOT_TABLES] + [(Table.META, counters, counters + b"\0")]
        for table, start, stop in ranges if slot in self.positions else ():
            target.delete(table, start, stop)
        for table, start, stop in ranges:
            for key, value in source.rows(table, start, stop):
                target.put(table, key, value)
