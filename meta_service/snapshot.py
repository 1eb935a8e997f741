"""Snapshots: the state after one entry, for a peer whose next entry has left the journal.

There is no snapshot file. The sender reads the chunks from one LMDB read transaction, which has the
state, the index of the entry, and the last entries of the journal, all from the same moment. The
receiver collects the chunks in a file, checks their number and checksum, and writes all rows in one
transaction: after a crash it has either the old state or the new one. This replaces PySyncObj's
Serializer, which pickles the state in a forked process.
"""

import logging
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from meta_service.api.v1 import raft_pb2 as pb
from meta_service.disk import JOURNAL, NODE, STATE_TABLES, Disk, Snapshot
from meta_service.frames import LENGTH
from meta_service.integrity import corruption_error
from meta_service.journal import INDEX, Entry, unpack_entry
from mq9.common.config import limits

log = logging.getLogger(__name__)

APPLIED_KEY = b"applied"


def checksum(table: int, key: bytes, value: bytes, before: int = 0) -> int:
    """Add a row to a running CRC-32. It covers the lengths, so no byte can change its field."""
    return zlib.crc32(value, zlib.crc32(b"%d:%d:%d:" % (table, len(key), len(value)) + key, before))


def state_rows(snapshot: Snapshot) -> Iterator[tuple[int, bytes, bytes]]:
    """Yield the table, key and value of each row of the committed state, in order."""
    for table in STATE_TABLES:
        for key, value in snapshot.all_rows(table):
            yield table, key, value


class _Outgoing:
    """A snapshot that is being sent to one peer."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._snapshot = snapshot
        applied = snapshot.get(NODE, APPLIED_KEY)
        assert applied is not None, "no entry was applied, so the journal still has all of them"
        self.index: int = INDEX.unpack(applied)[0]
        self._rows = state_rows(snapshot)
        self._number = self._count = self._checksum = 0

    def next_chunk(self) -> pb.SnapshotChunk:
        """Return the next rows. The first chunk adds two entries, and the last the checksum."""
        chunk = pb.SnapshotChunk(index=self.index, number=self._number, last=True)
        if self._number == 0:
            for index in (self.index - 1, self.index):
                key = INDEX.pack(index)
                value = self._snapshot.get(JOURNAL, key)
                assert value is not None, (
                    f"the journal does not have entry {index}, but the state includes it"
                )
                command, _, term = unpack_entry(key, value)
                chunk.entries.append(pb.Entry(term=term, command=command))
        self._number += 1
        size = 0
        for table, key, value in self._rows:
            chunk.rows.append(pb.SnapshotRow(table=table, key=key, value=value))
            self._count += 1
            self._checksum = checksum(table, key, value, self._checksum)
            size += len(key) + len(value) + 16
            if size >= limits.META_SNAPSHOT_CHUNK_BYTES:
                chunk.last = False
                break
        if chunk.last:
            chunk.row_count = self._count
            chunk.checksum = self._checksum
        return chunk

    def close(self) -> None:
        # The cursor in this generator must be closed before its transaction.
        self._rows.close()  # type: ignore[attr-defined]  # it is a generator
        self._snapshot.close()


@dataclass(slots=True)
class ReceivedSnapshot:
    """A complete snapshot from a peer: its last two entries, and the file with its rows."""

    entries: list[Entry]  # index - 1 and index
    path: Path
    checksum: int

    @property
    def index(self) -> int:
        return self.entries[-1][1]

    def rows(self) -> Iterator[pb.SnapshotRow]:
        """Yield the rows. Raises DATA_DAMAGED after the last one if the file has changed."""
        found = 0
        with self.path.open("rb") as file:
            while header := file.read(LENGTH.size):
                for row in pb.SnapshotChunk.FromString(file.read(LENGTH.unpack(header)[0])).rows:
                    found = checksum(row.table, row.key, row.value, found)
                    yield row
        if found != self.checksum:
            raise corruption_error(f"{self.path} has other rows than the node wrote")


class Snapshots:
    """Sends and receives snapshots."""

    def __init__(self, disk: Disk, flush_state: Callable[[], None]) -> None:
        """`flush_state` commits the state, so that a snapshot is not older than the journal."""
        self._disk = disk
        self._flush_state = flush_state
        self._outgoing: dict[str, _Outgoing] = {}
        self._path = disk.directory / "incoming-snapshot"
        self._path.unlink(missing_ok=True)
        # The number of the next chunk. None while no snapshot is being received.
        self._expected: int | None = None
        self._index = self._count = self._checksum = 0
        self._entries: list[Entry] = []

    def next_chunk(self, peer: str) -> pb.SnapshotChunk:
        """Return the next chunk for this peer. The first call starts a new snapshot."""
        if peer not in self._outgoing:
            self._flush_state()
            self._outgoing[peer] = _Outgoing(self._disk.open_snapshot())
            log.info(
                "sending %s a snapshot with all entries up to %d", peer, self._outgoing[peer].index
            )
        chunk = self._outgoing[peer].next_chunk()
        if chunk.last:
            self.cancel(peer)
        return chunk

    def cancel(self, peer: str) -> None:
        """End the read transaction, because the peer has disconnected or has the whole snapshot."""
        outgoing = self._outgoing.pop(peer, None)
        if outgoing is not None:
            outgoing.close()

    def receive(self, chunk: pb.SnapshotChunk) -> ReceivedSnapshot | None:
        """Store a chunk, and return the snapshot once it is complete.

        A chunk that does not follow the previous one is ignored.
        """
        is_valid_start = chunk.number == 0 and len(chunk.entries) == 2 and chunk.index >= 2
        if is_valid_start:
            self._begin(chunk)
        elif chunk.number != self._expected or chunk.index != self._index:
            self._expected = None  # a chunk is missing, so the following ones are useless
            return None
        self._expected = chunk.number + 1
        for row in chunk.rows:
            self._count += 1
            self._checksum = checksum(row.table, row.key, row.value, self._checksum)
        body = chunk.SerializeToString()
        with self._path.open("ab") as file:
            file.write(LENGTH.pack(len(body)) + body)
        if not chunk.last:
            return None
        self._expected = None
        if (chunk.row_count, chunk.checksum) != (self._count, self._checksum):
            log.error(
                "the snapshot with all entries up to %d is damaged; waiting for another one",
                chunk.index,
            )
            return None
        return ReceivedSnapshot(self._entries, self._path, self._checksum)

    def _begin(self, chunk: pb.SnapshotChunk) -> None:
        self._path.unlink(missing_ok=True)
        self._index, self._count, self._checksum = chunk.index, 0, 0
        self._entries = [
            (entry.command, index, entry.term)
            for index, entry in enumerate(chunk.entries, chunk.index - 1)
        ]

    def close(self) -> None:
        for peer in list(self._outgoing):
            self.cancel(peer)
