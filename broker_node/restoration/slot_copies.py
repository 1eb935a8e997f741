"""Collects the newest copy of each slot in one file.

It gets the brokers one at a time, so only one of them needs disk space.

An entry and its rows are one commit, so each complete copy is a state that its slot has had. As in
an election (docs/design/replication.md#elections), the highest position wins.
The caller decides whether the brokers are enough to prove that it has every committed entry.

Unacknowledged entries can survive, as after a power failure. Each slot gets its part of the
idempotency ids that its shard shares. Old logs that end at the origin of a new shard count as
reaching its first mark.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from broker_node.access.latest_logins import LOGIN_ROWS, newest_rows
from broker_node.cluster.membership.disk_identity import CLUSTER_KEY, DISK_KEY
from broker_node.cluster.membership.slot_rows import ranges_of, rows_of
from broker_node.cluster.replication.shard_log import SlotRow
from broker_node.restoration.data_files import FileReader, FileWriter
from broker_node.storage.interface import Row, Table
from broker_node.storage.records import verified_payload
from broker_node.storage.timekeeper import TIME_KEY

Position = tuple[int, int]  # the epoch and the offset of the last entry

_slot_rows: Final = msgspec.msgpack.Decoder(SlotRow)


class Copy(NamedTuple):
    """The log that a slot has on one broker."""

    shard: range
    position: Position


NO_COPY: Final = Copy(range(0), (0, 0))


class BrokerDisk(NamedTuple):
    """What the file of a broker says about itself."""

    disk_id: bytes
    cluster_id: bytes
    incomplete: frozenset[int]  # slots that it was receiving or deleting


def is_single(source: FileReader) -> bool:
    """Whether this is the file of a server without a cluster."""
    return source.is_broker and source.get(Table.META, DISK_KEY) is None


class SlotCopies:
    """Collects the newest copy of each slot in `target`. `newest` says which copy that is."""

    def __init__(self, target: FileWriter) -> None:
        self.newest: dict[int, Copy] = {}
        self._target = target
        self._time = b""
        self._logins: list[Row] = []

    def add(self, source: FileReader) -> BrokerDisk:
        """Take the slots of which this broker has a newer copy. Raises DATA_DAMAGED."""
        incomplete = set[int]()
        for shard, row in _logs(source):
            position = (
                max((epoch for epoch, start in row.history if start <= row.last), default=0),
                row.last,
            )
            if row.needs_snapshot:
                incomplete.update(shard)
            else:
                self._take(source, Copy(shard, position))
        self._logins = newest_rows((*self._logins, *source.rows(Table.META, *LOGIN_ROWS)))
        for login in self._logins:
            self._target.put(Table.META, *login)
        # it begins with the broker time, which must not go back
        if (time := source.payload(Table.META, TIME_KEY)) > self._time:
            self._time = time
            self._target.put_payload(Table.META, TIME_KEY, time)
        self._target.flush()
        return BrokerDisk(
            source.payload(Table.META, DISK_KEY),
            source.payload(Table.META, CLUSTER_KEY),
            frozenset(incomplete),
        )

    def _take(self, source: FileReader, copy: Copy) -> None:
        """Copy the slots for which this log is the newest so far.

        Brokers can have different shards, but the epoch of a slot only grows. So each slot is
        compared by itself.
        """
        slots = {
            slot for slot in copy.shard if copy.position > self.newest.get(slot, NO_COPY).position
        }
        for slot in slots & self.newest.keys():
            for rows in ranges_of(slot):
                self._target.delete(*rows)
        for row in rows_of(source.rows, copy.shard, slots):
            self._target.put(*row)
        self.newest |= dict.fromkeys(slots, copy)


def _logs(source: FileReader) -> Iterator[tuple[range, SlotRow]]:
    """The shards of a broker, from the SLOT rows of shard_log.py."""
    for key, value in source.rows(Table.SLOT):
        if len(key) == 2:
            slot, size = (
                int.from_bytes(key),
                int.from_bytes(source.payload(Table.SLOT, key + b"\0")) or 1,
            )
            yield range(slot, slot + size), _slot_rows.decode(verified_payload(key, value))
