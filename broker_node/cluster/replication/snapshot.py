"""Copies a whole slot to a replica, part by part, while the leader continues to write.

Each part contains the rows as they are when the part is read. Together the parts are therefore not a state
that the slot ever had. At the end, the leader sends the present values of all keys that changed after
`begun_at`. Then the copy is exact.
"""

from __future__ import annotations

from typing import Final

from broker_node.cluster.replication.slot_log import SLOT_TABLES, encode
from broker_node.storage.interface import Store, Table
from broker_node.storage.layout import sequence_key, slot_range
from broker_node.storage.records import unseal
from mq9.limits import COPY_BYTES, COPY_ROWS
from mq9.v1 import peer_pb2 as peer

_NEXT: Final = b"\0"  # appended to a key: the smallest key after it


class SnapshotTransfer:
    """One snapshot for one replica. `number` identifies it, and `part` counts the parts that were sent."""

    def __init__(self, number: int, slot: int, epoch: int, store: Store, begun_at: int) -> None:
        self.number = number
        self.begun_at = begun_at  # the offset that was durable when the snapshot began
        self.part = 0
        self.is_done = False
        self._slot = slot
        self._epoch = epoch
        self._store = store
        self._tables = list(SLOT_TABLES)  # the first one is being read
        self._start, self._stop = slot_range(slot)

    def next_part(self) -> peer.CopyRows:
        """Read the next part. Raises DATA_DAMAGED if a record cannot be read."""
        rows: dict[int, dict[bytes, bytes]] = {}
        size = 0
        if self.part == 0:
            key = sequence_key(self._slot)
            value = self._store.get(Table.META, key)
            if value is not None:
                rows[Table.META] = {key: value}
        while size < COPY_BYTES and self._tables:
            table = self._tables[0]
            found = self._store.scan(table, self._start, self._stop, COPY_ROWS, COPY_BYTES - size)
            if not found:
                del self._tables[0]
                self._start = slot_range(self._slot)[0]
                continue
            rows.setdefault(int(table), {}).update(found)
            for key, value in found:
                unseal(key, value)  # damaged records must not reach another broker
                size += len(key) + len(value)
            self._start = found[-1][0] + _NEXT
        self.is_done = not self._tables
        part, self.part = self.part, self.part + 1
        return peer.CopyRows(
            slot=self._slot, epoch=self._epoch, copy=self.number, part=part, first=part == 0, last=self.is_done, rows=encode(rows)
        )
