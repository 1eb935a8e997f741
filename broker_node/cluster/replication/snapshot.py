"""Copies a whole shard to a replica, part by part, while the leader continues to write.

Each part contains the rows as they are when the part is read. Together, the parts are therefore not
a state that the shard ever had. At the end, the leader sends the present values of all keys that
changed after `offset`, in further parts if they are many. Then the copy is exact. A replica that is
far behind, but not further than the log reaches, gets only these last parts.

The replica keeps its rows. While it has some that are not compared yet, each part begins as a
digest, and its rows follow only if they differ. So any leader can continue a copy, and a corrupt
row costs one part (docs/design/replication.md#snapshots).
"""

import struct
from collections.abc import Mapping
from contextlib import suppress
from enum import Enum, auto
from typing import Final

from broker_node.cluster.replication.shard_log import (
    SLOT_TABLES,
    Difference,
    History,
    Rows,
    ShardLog,
    encode,
)
from broker_node.cluster.replication.spans import NEXT, digest_of
from broker_node.storage.interface import Row, Table
from broker_node.storage.layout import sequence_key, shard_range
from broker_node.storage.records import unpack_state, verified_payload
from meta_service.api.v1 import peer_pb2 as peer
from mq9.common.config.limits import COPY_BYTES, COPY_ROWS, REPAIR_BYTES_MAX

_MESSAGES: Final = (Table.MESSAGE, Table.DELAYED)  # the tables whose bytes a STATE row counts


class SnapshotKind(Enum):
    """What the parts of a snapshot contain."""

    SPANS = auto()  # the rows that differ
    CHANGES = auto()  # only the changes after an entry
    # No values: a replica without free space deletes the rows that the leader has deleted.
    KEYS = auto()


def copy_history(epoch: int) -> History:
    """Return the history that marks an incomplete copy from the leader of this epoch.

    Only that leader can continue with the later changes, because the copy can contain uncommitted
    values that another leader lacks.
    """
    return [(epoch, 0)]


class SnapshotTransfer:
    """One snapshot for one replica. `number` identifies it, and `part` counts the parts so far."""

    def __init__(
        self,
        number: int,
        epoch: int,
        log: ShardLog,
        offset: int,
        *,
        kind: SnapshotKind,
    ) -> None:
        self.number = number
        self.kind = kind
        self.offset = offset  # The copy will lack only the changes after this entry.
        self.part = 0
        self.latest = peer.CopyRows()  # the newest part
        self.is_unsent = False  # That part waits for capacity on the link, or for the copy rate.
        self.began_s = 0.0  # set by the sender
        self.sent_s = 0.0  # when the sender last sent a part
        self.done_bytes = 0  # of all parts, also those that needed only a digest
        self._unread_bytes = 0  # of the messages that the STATE rows announce
        self.compares = (
            kind is SnapshotKind.SPANS
        )  # The replica may have rows after the newest part.
        self._epoch = epoch
        self._log = log
        self._store = log.store
        self._appended_bytes = log.appended_bytes  # when the last part was read
        # The tables that are left. The first one is being read, from `_start` on.
        self._tables = [] if kind is SnapshotKind.CHANGES else list(SLOT_TABLES)
        self._start, self._stop = shard_range(log.shard)
        self._held_rows: Rows = {}  # of the newest part, if it has only their digest

    @property
    def has_read_tables(self) -> bool:
        """Whether only the changes are left."""
        return not self._tables

    @property
    def changes_bytes(self) -> int:
        """The size for the next part with changes.

        It exceeds what clients have written since the last part, so that the copy comes to an end.
        """
        written_bytes = self._log.appended_bytes - self._appended_bytes
        return min(COPY_BYTES + 2 * written_bytes, REPAIR_BYTES_MAX)

    @property
    def total_bytes(self) -> int:
        """An estimate from the sizes of the mailboxes, or 0 if there is none.

        It lacks the later tables, such as files.
        """
        has_read_sizes = bool(self._tables) and self._tables[0] > Table.STATE
        if not has_read_sizes or self._unread_bytes <= 0:
            return 0
        return self.done_bytes + self._unread_bytes

    @property
    def limited_bytes(self) -> int:
        """How much the newest part counts for the copy rate.

        Changes count less than their size, so that the copy can outrun the clients.
        """
        size = len(self.latest.rows)
        has_changes = self.latest.offset > 0 and not self.latest.HasField("span")
        return min(size, COPY_BYTES) if has_changes else size

    def next_part(self) -> peer.CopyRows:
        """Read the next part. Raises DATA_DAMAGED if a record cannot be read."""
        span = peer.Span(first_table=self._tables[0], start=self._start)
        counters = self._counters() if self.part == 0 else {}
        rows, size = self._read_rows()
        self._update_estimate(rows, size)
        if self._tables:
            span.last_table, span.stop = self._tables[0], self._start
        else:
            span.last_table, span.stop = SLOT_TABLES[-1], self._stop
        if self.compares and rows:
            self._held_rows = counters | rows
            part = self._pack(counters)
            part.digest, part.size = digest_of(rows), size
        else:
            part = self._pack(counters | rows)
        part.span.CopyFrom(span)
        return part

    def with_rows(self) -> peer.CopyRows:
        """Return the newest part with its rows, because the replica has reported another digest."""
        self.latest.rows, self.latest.digest = encode(self._held_rows), b""
        self._held_rows = {}
        return self.latest

    def part_with(self, changes: Difference) -> peer.CopyRows:
        """Return a part with changes. These follow the parts with the tables."""
        self.offset = changes.offset
        part = self._pack(changes.rows)
        self.done_bytes += len(part.rows)
        return part

    def _update_estimate(self, rows: Mapping[int, Mapping[bytes, bytes]], size: int) -> None:
        """Count the rows of a part for `done_bytes` and `total_bytes`."""
        self.done_bytes += size
        if self.kind is not SnapshotKind.KEYS:
            for key, value in rows.get(Table.STATE, {}).items():
                with suppress(struct.error):  # An estimate must not end a copy.
                    self._unread_bytes += unpack_state(key, value).size
        self._unread_bytes -= sum(
            len(value) for table in _MESSAGES for value in rows.get(table, {}).values()
        )

    def _counters(self) -> dict[int, dict[bytes, bytes]]:
        """Return the counters of the slots, which are the only rows of a shard in META."""
        keys = map(sequence_key, self._log.shard)
        found = {
            key: value for key in keys if (value := self._store.get(Table.META, key)) is not None
        }
        return {Table.META: found} if found else {}

    def _read_rows(self) -> tuple[dict[int, dict[bytes, bytes]], int]:
        """Read the next rows of the tables, and return them with their size."""
        rows: dict[int, dict[bytes, bytes]] = {}
        size = 0
        while size < COPY_BYTES and self._tables:
            if found := self._scan(self._tables[0], COPY_BYTES - size):
                rows.setdefault(int(self._tables[0]), {}).update(found)
                size += sum(len(key) + len(value) for key, value in found)
                self._start = found[-1][0] + NEXT
            else:
                del self._tables[0]
                self._start = shard_range(self._log.shard)[0]
        return rows, size

    def _scan(self, table: Table, bytes_max: int) -> list[Row]:
        if self.kind is SnapshotKind.KEYS:
            return [
                (key, b"") for key in self._store.keys(table, self._start, self._stop, COPY_ROWS)
            ]
        found = self._store.scan(table, self._start, self._stop, COPY_ROWS, bytes_max)
        for key, value in found:
            verified_payload(key, value)  # Corrupt records must not reach another broker.
        return found

    def _pack(self, rows: Rows) -> peer.CopyRows:
        """Make the next part of these rows, and keep it as `latest`."""
        part, self.part = self.part, self.part + 1
        self._appended_bytes = self._log.appended_bytes
        has_only_keys = self.kind is SnapshotKind.KEYS
        self.latest = peer.CopyRows(
            slot=self._log.slot,
            epoch=self._epoch,
            copy=self.number,
            part=part,
            first=part == 0,
            last=self.has_read_tables,
            rows=encode(rows),
            keeps_rows=self.kind is SnapshotKind.CHANGES,
            has_only_keys=has_only_keys,
            offset=self.offset if self.has_read_tables and not has_only_keys else 0,
        )
        return self.latest
