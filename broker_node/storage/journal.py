"""The write-ahead journal, which makes a commit durable with one sync. LMDB alone needs two.

A commit is durable when the journal has written and synced its changes. LMDB gets the changes of
many commits together, in one transaction, and writes its pages without a sync. Now and then, a
thread syncs the data file. This is a *checkpoint*: from then on, the journal no longer needs the
records before it.

Why an unsynced LMDB is safe. After a power failure, any subset of the pages that were written since
the last checkpoint can be on the disk. But LMDB never changes a page in place, and the journal
holds a read transaction on the state of the checkpoint, which keeps LMDB from reusing its pages. So
this whole state is still in the file, except for the two meta pages that point to it. The journal
has a copy of them. After a crash, recovery.py writes them back, and repeats the later commits.

The invariant: the read transaction and the records of a checkpoint are given up only after the
header of the next checkpoint is durable.

The file:

    byte 0, byte 512   two headers, each with a `Checkpoint`. Checkpoints write them alternately
    byte 2048          a copy of the newest header
    from byte 4096     a ring of records, one for each commit

Headers and records are *frames*: a length, a checksum, and the content.

Positions in the ring always increase: the record at position P is at byte P modulo the size of the
ring. A record never wraps around; if it does not fit before the end, it goes to the beginning. Its
checksum includes the number of its commit and the random id of the journal, so an older record
never looks like the next one. Its content begins with both numbers, so that a search finds it
behind corruption (docs/design/storage.md#corruption).
"""

import errno
import os
import secrets
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import ClassVar, Final, NamedTuple
from zlib import crc32

import lmdb
import msgspec

from broker_node.storage.directory import sync_directory
from broker_node.storage.interface import Batch, Changes
from mq9.common.config.limits import CHECKPOINT_BYTES, JOURNAL_BYTES
from mq9.common.files.disk import allocate, begin_sync, sync_data
from mq9.lmdb_format.lmdb_file import DATA_FILE, read_meta_pages

JOURNAL_FILE: Final = "journal"
_FRAME: Final = struct.Struct("<II")  # length of the content, checksum
_SEED: Final = struct.Struct("<QQ")  # of a record's checksum: id of the journal, commit number
_HEADER_BYTES: Final = 512  # A disk writes one sector completely or not at all.
_HEADER_COPY_START: Final = 2048
# The content of a record is a msgpack map from table numbers to changes. It begins with two tags
# that look like tables without changes, so that older releases skip them: minus the id of the
# journal, and this constant minus the number of the commit. Each tag has 9 bytes.
_COMMIT_TAG: Final = -(1 << 61)
_TAG: Final = struct.Struct(">11xq")  # From the start of the first tag, this reads the second.
_NO_CHANGES: Final[Changes] = {}
_RING_START: Final = 4096
_DISK_SHARE: Final = 64  # The ring takes at most 1/64 of a small disk.
_RING_BYTES_FIRST: Final = 1024 * 1024  # enough for a broker with little load
_RING_BYTES_MIN: Final = 64 * 1024
# The size of the pages that LMDB copies for a transaction with one message.
_TRANSACTION_BYTES: Final = 64 * 1024
_COPIES_FADING: Final = 0.98  # the decay of `_copied_bytes` per transaction: see `on_applied`
_ZERO_BYTES: Final = 128 * 1024  # how much of the unused ring one commit fills in advance
# Each commit counts at least this much towards a checkpoint, which limits how many commits a
# recovery must repeat.
_COMMIT_BYTES: Final = 1024


class Checkpoint(msgspec.Struct, array_like=True, frozen=True):
    """A state of the data file that is completely on the disk."""

    number: int  # counts the checkpoints of the directory
    journal: int  # the id of the journal: a random number for each start of the store
    txn: int  # the id of the LMDB transaction that has written this state
    position: int  # of the first record after the checkpoint
    ring_bytes: int
    is_closed: bool  # the store was closed: no record follows
    meta_pages: tuple[bytes, bytes]
    commit: int = -1  # -1 in format 2, where a commit has the number of its transaction

    @property
    def last_commit(self) -> int:
        """The number of the last commit in this state."""
        return self.txn if self.commit < 0 else self.commit


_checkpoints: Final = msgspec.msgpack.Decoder(Checkpoint)
_tables: Final = msgspec.msgpack.Decoder(dict[int, Changes] | list[Changes])  # a list: of format 2
_encode: Final = msgspec.msgpack.Encoder().encode


def _frame(content: bytes, seed: bytes = b"") -> bytes:
    return _FRAME.pack(len(content), crc32(content, crc32(seed))) + content


def _read_frame(data: bytes, position: int, seed: bytes = b"") -> bytes | None:
    """Return the content of the frame at `position`, or None if there is no intact frame."""
    end = _frame_end(data, position)
    if end > len(data):
        return None
    content = data[position + _FRAME.size : end]
    if not content:  # A length of zero marks unused space or an undone record.
        return None
    _, checksum = _FRAME.unpack_from(data, position)
    return content if crc32(content, crc32(seed)) == checksum else None


def _read_header(sector: bytes) -> Checkpoint | None:
    """Return the checkpoint in a header, or None if the header is corrupt or unused."""
    content = _read_frame(sector, 0)
    return None if content is None else _checkpoints.decode(content)


def _frame_end(data: bytes, position: int) -> int:
    """Return where the frame at `position` ends, if its length is right."""
    return position + _FRAME.size + int.from_bytes(data[position : position + 4], "little")


def decode_commit(content: bytes) -> Batch:
    """Return the changes in a record. Corruption raises msgspec.DecodeError or STORAGE_FAILED."""
    tables = _tables.decode(content)
    numbered = tables.items() if isinstance(tables, dict) else enumerate(tables)
    batch = Batch()
    batch.update({table: rows for table, rows in numbered if rows})  # The tags have no rows.
    return batch


class JournalRecord(NamedTuple):
    """One commit in the journal."""

    number: int
    content: bytes
    is_intact: bool = True


class JournalFile:
    """The content of a journal, which may be corrupt or missing.

    `checkpoint` is the newest one that can be read. `is_certain` is False if a corrupt header may
    contain a newer one.
    """

    def __init__(self, directory: Path, size_max: int = -1) -> None:
        """Read at most `size_max` bytes of the file; by default, all. Raises OSError."""
        self._data = b""
        with suppress(FileNotFoundError), (directory / JOURNAL_FILE).open("rb") as file:
            self._data = file.read(size_max)
        starts = (0, _HEADER_BYTES, _HEADER_COPY_START)
        sectors = [self._data[start : start + _HEADER_BYTES] for start in starts]
        headers = [_read_header(sector) for sector in sectors]
        self.checkpoint = max(
            filter(None, headers), key=lambda checkpoint: checkpoint.number, default=None
        )
        # The copy proves which header is the newest. Older releases write no copy; then each of the
        # two headers must be readable, or unused and so all zeros.
        self._has_copy = self.checkpoint is not None and headers[2] == self.checkpoint
        has_corrupt_header = any(headers[index] is None and any(sectors[index]) for index in (0, 1))
        self.is_certain = self._has_copy or not has_corrupt_header

    def records_after(self, checkpoint: Checkpoint) -> tuple[list[JournalRecord], bool]:
        """Return the records that follow the checkpoint without a gap, and whether some are lost.

        The first unreadable record is normally the end of the journal, or a torn last write. It is
        a loss if the file was truncated there, or if an intact record follows.
        """
        records: list[JournalRecord] = []
        position = checkpoint.position
        while True:
            number = checkpoint.last_commit + len(records) + 1
            seed = _SEED.pack(checkpoint.journal, number)
            start = _RING_START + position % checkpoint.ring_bytes
            content = _read_frame(self._data, start, seed)
            if content is None:
                # The record may not have fitted before the end of the ring: try its beginning.
                position += -position % checkpoint.ring_bytes
                content = _read_frame(self._data, _RING_START, seed)
            if content is None:
                break
            records.append(JournalRecord(number, content))
            position += _FRAME.size + len(content)

        end = _frame_end(self._data, start)
        ring_end = _RING_START + checkpoint.ring_bytes
        is_truncated = self._has_copy and len(self._data) < min(end, ring_end)
        # `search` would find the next record too, but not if an older release has written it.
        next_seed = _SEED.pack(checkpoint.journal, number + 1)
        has_next = _read_frame(self._data, end, next_seed) is not None
        return records, is_truncated or has_next

    def search(self, journal: int, after: int) -> Iterator[JournalRecord]:
        """Yield the records of the commits after the number `after`, wherever they are.

        They are found by their tags. A record that is not intact may contain anything.
        `journal` is the id of the journal, or 0 if that is unknown.
        """
        if not journal:
            return
        data, journal_tag = self._data, _encode(-journal)
        tag_start = _RING_START
        while True:
            tag_start = data.find(journal_tag, tag_start + 1)
            if not 0 <= tag_start <= len(data) - _TAG.size:
                return
            number = _COMMIT_TAG - _TAG.unpack_from(data, tag_start)[0]
            if number <= after:
                continue
            # In msgpack, a map of up to 15 tables begins with one byte that has its high bit set,
            # and a larger map with three bytes.
            map_header_bytes = 1 if data[tag_start - 1] & 0x80 else 3
            start = tag_start - map_header_bytes - _FRAME.size
            content = _read_frame(data, start, _SEED.pack(journal, number))
            if content is None:
                remains = data[start + _FRAME.size : _frame_end(data, start)]
                yield JournalRecord(number, remains, is_intact=False)
            else:
                yield JournalRecord(number, content)


def read_headers(directory: Path) -> JournalFile:
    """Read the journal without its records. Raises OSError."""
    return JournalFile(directory, _RING_START)


def unfinished_checkpoint(directory: Path) -> Checkpoint | None:
    """Return the last readable checkpoint, unless the store was closed.

    Only `loss.examine` knows whether this checkpoint can be used.
    """
    checkpoint = read_headers(directory).checkpoint
    return None if checkpoint is None or checkpoint.is_closed else checkpoint


def close_journal(directory: Path, checkpoint: Checkpoint) -> None:
    """Mark the journal as closed, after a recovery has completed the data file. Raises OSError."""
    closed = msgspec.structs.replace(checkpoint, number=checkpoint.number + 1, is_closed=True)
    fd = os.open(directory / JOURNAL_FILE, os.O_RDWR | os.O_CLOEXEC)
    try:
        _write_header(fd, closed)
        sync_data(fd)
    finally:
        os.close(fd)


def _write_header(fd: int, checkpoint: Checkpoint) -> None:
    """Overwrite the older of the two headers, and the copy. The caller syncs the file."""
    header = _frame(_encode(checkpoint))
    for position in (checkpoint.number % 2 * _HEADER_BYTES, _HEADER_COPY_START):
        os.pwrite(fd, header, position)


class _RunningCheckpoint(NamedTuple):
    """A checkpoint whose state is not completely on the disk yet."""

    checkpoint: Checkpoint
    transaction: lmdb.Transaction[bytes]
    thread: threading.Thread  # syncs the data file


class Journal:
    """The journal of an open store. One thread at a time may use it. All methods raise OSError.

    A checkpoint has three steps. `_start_checkpoint` pins the state of LMDB with a read
    transaction, and a thread syncs the data file. When the thread has ended, the header is written
    and synced. Only then does `_adopt_checkpoint` give up the previous checkpoint.
    """

    ring_bytes_max: ClassVar[int] = JOURNAL_BYTES
    checkpoint_bytes: ClassVar[int] = CHECKPOINT_BYTES

    def __init__(
        self,
        directory: Path,
        commit: int,
        checkpoints: int,
        begin: Callable[[], lmdb.Transaction[bytes]],
        apply: Callable[[], None],
    ) -> None:
        """Begin a new journal after the commit with the number `commit`.

        The data file must be complete on the disk, and the directory has had at least `checkpoints`
        checkpoints. `begin` begins a read transaction of LMDB. `apply` writes all commits to LMDB,
        between calls of `on_applying` and `on_applied`.
        """
        path = directory / JOURNAL_FILE
        is_new = not path.exists()
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._data_fd = os.open(directory / DATA_FILE, os.O_RDWR | os.O_CLOEXEC)
        self._ring_bytes = self._allocate()
        self._trim()
        self._begin = begin
        self._apply = apply
        self.commit = commit  # the number of the last commit
        self._position = self._last_position = 0  # of the next record, and of the last one
        self._used_bytes = 0  # Since the start, nothing was written beyond this offset of the ring.
        self._applied = commit, 0  # the last commit in LMDB, and the position after its record
        self._applying = self._applied  # what `_applied` will be after the running transaction
        # No transaction of LMDB runs, and one has ended since the last commit.
        self._is_after_transaction = False
        # An estimate of the pages that LMDB has written since the last checkpoint began.
        self._written_bytes = 0
        self._copied_bytes = 0  # an estimate for one transaction: see `on_applied`
        self._failure: OSError | None = None  # of the checkpoint thread
        self._running: _RunningCheckpoint | None = None
        last = read_headers(directory).checkpoint
        self._number = max(last.number if last else 0, checkpoints)  # of the newest checkpoint
        self.id = 1 << 62 | secrets.randbits(62)  # The high bit gives its tag a fixed length.
        self._transaction = begin()  # keeps LMDB from reusing the pages of `_checkpoint`
        self._checkpoint = self._next_checkpoint(self._transaction)
        _write_header(self._fd, self._checkpoint)
        sync_data(self._fd)
        if is_new:
            sync_directory(directory)

    @property
    def checkpoints(self) -> int:
        """The number of the newest checkpoint whose header is durable."""
        return self._checkpoint.number

    @property
    def is_checkpoint_due(self) -> bool:
        """Whether a checkpoint will begin with the first commit after the next LMDB transaction."""
        return self._running is None and self._written_bytes > self.checkpoint_bytes

    def _allocate(self) -> int:
        """Allocate the file, and return the size of the ring. A ring keeps its grown size."""
        existing_bytes = os.fstat(self._fd).st_size - _RING_START
        ring_bytes = min(max(existing_bytes, _RING_BYTES_FIRST), self._ring_limit())
        try:
            allocate(self._fd, 0, _RING_START + ring_bytes)
        except OSError:
            # A small ring is slower, but a full disk must not prevent the start.
            ring_bytes = _RING_BYTES_MIN
            allocate(self._fd, 0, _RING_START + ring_bytes)
        if ring_bytes > existing_bytes:
            # The size must be durable before the header: a shorter file counts as corrupt.
            sync_data(self._fd)
        return ring_bytes

    def _ring_limit(self) -> int:
        """Return the largest ring for this disk. It also limits the pages awaiting a checkpoint."""
        disk = os.fstatvfs(self._fd)
        return min(self.ring_bytes_max, disk.f_blocks * disk.f_frsize // _DISK_SHARE)

    def _grow(self) -> None:
        """Double the ring if possible.

        Positions map to other bytes afterwards. So the next checkpoint must contain all commits,
        which leaves no record that a recovery would need in the old ring.
        """
        ring_bytes = min(2 * self._ring_bytes, self._ring_limit())
        if ring_bytes <= self._ring_bytes:
            return
        try:
            allocate(self._fd, 0, _RING_START + ring_bytes)
        except OSError:
            return  # The disk is full. Commits will wait for a checkpoint more often.
        sync_data(self._fd)  # as in `_allocate`
        self._ring_bytes = ring_bytes

    def _trim(self) -> None:
        """Give back the disk space that a commit larger than the ring has taken."""
        if os.fstat(self._fd).st_size > _RING_START + self._ring_bytes:
            os.ftruncate(self._fd, _RING_START + self._ring_bytes)

    def append(self, batch: Batch) -> None:
        """Make the changes of the next commit durable. Also raises what `apply` raises."""
        number = self.commit + 1
        tagged = {-self.id: _NO_CHANGES, _COMMIT_TAG - number: _NO_CHANGES, **batch.tables}
        record = _frame(_encode(tagged), _SEED.pack(self.id, number))
        if self._is_after_transaction and self.is_checkpoint_due:
            self._start_checkpoint()
        self._is_after_transaction = False
        self._written_bytes += _COMMIT_BYTES + 2 * len(record)
        while (position := self._position_for(len(record))) is None:
            self._make_space()

        # If the thread has synced the data file, its header shares the sync of this record.
        finished = None
        if self._running is not None and not self._running.thread.is_alive():
            finished = self._running
            self._check_thread()
            _write_header(self._fd, finished.checkpoint)

        self._last_position = position
        self.commit += 1
        offset = position % self._ring_bytes
        end = offset + len(record)
        data = record if end <= self._used_bytes else record + self._zeros_after(end, len(record))
        try:
            if os.pwrite(self._fd, data, _RING_START + offset) < len(record):
                raise OSError(errno.ENOSPC, "the journal has no room for the commit")
            sync_data(self._fd)
        except OSError:
            with suppress(OSError):
                self.undo()
            raise
        self._position = position + len(record)
        if finished is not None:
            self._adopt_checkpoint(finished)

    def _make_space(self) -> None:
        """Free a part of the full ring by waiting for a checkpoint, and grow it if possible."""
        self._apply()
        if self._running is not None and self._ring_bytes < self._ring_limit():
            # The ring is too small for the duration of a checkpoint. It can grow only before a
            # checkpoint with all commits, so the running one must end first.
            self._finish_checkpoint()
        if self._running is None:
            self._grow()
        self._finish_checkpoint()

    def _zeros_after(self, end: int, record_bytes: int) -> bytes:
        """Return the zeros to write after a record that ends in the never used part of the ring.

        The first write to an allocated block changes the metadata of the file, and its sync then
        takes twice as long. With the zeros, only one of many small commits has such a write.
        """
        size = min(_ZERO_BYTES, max(self._ring_bytes - end, 0)) if record_bytes < _ZERO_BYTES else 0
        self._used_bytes = end + size
        return bytes(size)

    def undo(self) -> None:
        """Remove the last commit, because its write has failed or LMDB has no space for it."""
        self.commit -= 1
        self._position = self._last_position
        os.pwrite(self._fd, bytes(_FRAME.size), _RING_START + self._position % self._ring_bytes)
        sync_data(self._fd)
        self._trim()

    def on_applying(self) -> None:
        """Note that a transaction of LMDB begins, with all commits so far.

        No checkpoint may begin until the transaction has ended.
        """
        self._applying = self.commit, self._position
        self._is_after_transaction = False

    def on_applied(self, copied_bytes: int = 0) -> None:
        """Note that the transaction has ended, and count its pages towards the next checkpoint.

        `copied_bytes` is how much more the data file has grown than the size of the changes
        explains. Keys in random order need the copy of one page each, and the old page is free only
        after a checkpoint. Only a transaction that finds no free pages reveals this, so the next
        ones are assumed to be similar, with a slow decay.
        """
        self._applied = self._applying
        self._is_after_transaction = True
        self._copied_bytes = max(copied_bytes, int(_COPIES_FADING * self._copied_bytes))
        copies_many_pages = self._copied_bytes > CHECKPOINT_BYTES // 2
        self._written_bytes += self._copied_bytes if copies_many_pages else _TRANSACTION_BYTES

    def prepare_checkpoint(self) -> None:
        """Start the writeback of the pages of a large transaction.

        If one checkpoint wrote the pages of many transactions, commits would wait behind it.
        """
        begin_sync(self._data_fd)

    def checkpoint(self) -> None:
        """Wait until the data file is complete on the disk. Then LMDB may use all free pages."""
        if self._running is not None:
            self._finish_checkpoint()  # This one can lack the newest transactions.
        self._finish_checkpoint()

    def restart_transaction(self) -> None:
        """Begin the read transaction again, after a resize of LMDB's map has ended it.

        The caller has made a checkpoint before the resize, so the transaction pins the same state.
        """
        self._transaction.abort()
        self._transaction = self._begin()

    def close(self, *, is_complete: bool) -> None:
        """Close the files. With `is_complete`, make sure that the next start needs no recovery."""
        try:
            if is_complete:
                self.checkpoint()
                _write_header(self._fd, self._next_checkpoint(self._transaction, is_closed=True))
                sync_data(self._fd)
        finally:
            if self._running is not None:
                self._running.thread.join()
                self._running.transaction.abort()
            self._transaction.abort()
            os.close(self._data_fd)
            os.close(self._fd)

    def _position_for(self, size: int) -> int | None:
        """Return the position for a record, or None if a checkpoint must free the ring first."""
        position = self._position
        if position % self._ring_bytes + size > self._ring_bytes:
            position += -position % self._ring_bytes  # Round up to the beginning of the ring.
        oldest_needed = self._checkpoint.position
        if position + size - oldest_needed <= self._ring_bytes:
            return position
        # An empty ring takes any record. One that is larger extends the file, until `_trim`.
        is_ring_empty = self._position == oldest_needed
        return position if is_ring_empty else None

    # --- Checkpoints ------------------------------------------------------------------------------

    def _next_checkpoint(
        self, transaction: lmdb.Transaction[bytes], *, is_closed: bool = False
    ) -> Checkpoint:
        """Number and return a checkpoint for the newest state, which `transaction` reads."""
        self._number += 1
        pages = read_meta_pages(self._data_fd)
        commit, position = self._applied
        return Checkpoint(
            number=self._number,
            journal=self.id,
            txn=transaction.id(),
            position=position,
            ring_bytes=self._ring_bytes,
            is_closed=is_closed,
            meta_pages=pages,
            commit=commit,
        )

    def _start_checkpoint(self) -> None:
        transaction = self._begin()
        thread = threading.Thread(target=self._sync_data, name="mq9-checkpoint", daemon=True)
        self._running = _RunningCheckpoint(self._next_checkpoint(transaction), transaction, thread)
        self._written_bytes = 0
        thread.start()

    def _sync_data(self) -> None:
        try:
            sync_data(self._data_fd)
        except OSError as failure:
            self._failure = failure

    def _check_thread(self) -> None:
        """Raise the error of a failed sync of the data file, also in every later call."""
        if self._failure is not None:
            raise self._failure

    def _finish_checkpoint(self) -> None:
        """Make the running checkpoint durable. If none is running, start one first."""
        if self._running is None:
            self._start_checkpoint()
        running = self._running
        assert running is not None
        running.thread.join()
        self._check_thread()
        _write_header(self._fd, running.checkpoint)
        sync_data(self._fd)
        self._adopt_checkpoint(running)

    def _adopt_checkpoint(self, finished: _RunningCheckpoint) -> None:
        """Give up the previous checkpoint, now that the header of `finished` is durable."""
        self._transaction.abort()
        self._checkpoint, self._transaction = finished.checkpoint, finished.transaction
        self._running = None
        if self._checkpoint.position == self._position:  # the checkpoint contains all commits
            self._trim()
