"""Copies a whole shard to a replica, part by part, while the leader continues to write.

Each part contains the rows as they are when the part is read. Together the parts are therefore not a state
that the shard ever had. At the end, the leader sends the present values of all keys that changed after
`offset`, in further parts if they are many. Then the copy is exact. A replica that is far behind, but not further than the log,
gets only these parts.
"""

from __future__ import annotations

from typing import Final

from broker_node.cluster.replication.slot_log import SLOT_TABLES, Difference, History, Rows, SlotLog, encode
from broker_node.storage.interface import Table
from broker_node.storage.layout import sequence_key, shard_range
from broker_node.storage.records import unseal
from mq9.limits import COPY_BYTES, COPY_ROWS, REPAIR_BYTES_MAX
from mq9.v1 import peer_pb2 as peer

_NEXT: Final = b"\0"  # appended to a key: the smallest key after it


def copy_history(epoch: int) -> History:
    """The history of an incomplete log whose copy the leader of this epoch can continue. Another leader may lack its values."""
    return [(epoch, 0)]


class SnapshotTransfer:
    """One snapshot for one replica. `number` identifies it, and `part` counts the parts that were sent."""

    def __init__(self, number: int, epoch: int, log: SlotLog, offset: int, *, keeps_rows: bool = False) -> None:
        self.number = number
        self.offset = offset  # the copy will lack only the changes after this entry
        self.part = 0
        self.unsent: peer.CopyRows | None = None  # waits for room on the link
        self._epoch = epoch
        self._log = log
        self._store = log.store
        self._keeps_rows = keeps_rows
        self._appended_bytes = log.appended_bytes  # when the last part was read
        self._tables = [] if keeps_rows else list(SLOT_TABLES)  # the first one is being read
        self._start, self._stop = shard_range(log.shard)

    @property
    def has_read_tables(self) -> bool:
        """Whether only the changes are left."""
        return not self._tables

    @property
    def changes_bytes(self) -> int:
        """The size for the next part with changes. It exceeds what clients have written meanwhile, so that the copy ends."""
        return min(COPY_BYTES + 2 * (self._log.appended_bytes - self._appended_bytes), REPAIR_BYTES_MAX)

    def next_part(self) -> peer.CopyRows:
        """Read the next part. Raises DATA_DAMAGED if a record cannot be read."""
        rows: dict[int, dict[bytes, bytes]] = {}
        size = 0
        for key in map(sequence_key, self._log.shard) if self.part == 0 else ():
            if (value := self._store.get(Table.META, key)) is not None:
                rows.setdefault(Table.META, {})[key] = value
        while size < COPY_BYTES and self._tables:
            table = self._tables[0]
            found = self._store.scan(table, self._start, self._stop, COPY_ROWS, COPY_BYTES - size)
            if not found:
                del self._tables[0]
                self._start = shard_range(self._log.shard)[0]
                continue
            rows.setdefault(int(table), {}).update(found)
            for key, value in found:
                unseal(key, value)  # damaged records must not reach another broker
                size += len(key) + len(value)
            self._start = found[-1][0] + _NEXT
        return self._pack(rows)

    def part_with(self, changes: Difference) -> peer.CopyRows:
        """The next part after those with the tables."""
        self.offset = changes.offset
        return self._pack(changes.rows)

    def _pack(self, rows: Rows) -> peer.CopyRows:
        part, self.part = self.part, self.part + 1
        self._appended_bytes = self._log.appended_bytes
        return peer.CopyRows(
            slot=self._log.slot, epoch=self._epoch, copy=self.number, part=part, first=part == 0, last=self.has_read_tables,
            rows=encode(rows), keeps_rows=self._keeps_rows, offset=self.offset if self.has_read_tables else 0,
        )  # fmt: skip
