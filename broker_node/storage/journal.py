"""The journal makes a commit durable with one sync of the disk. LMDB alone needs two, one after the other.

A commit is durable when the journal has written and synced its changes. LMDB gets the changes of many commits together, in one
transaction, and writes its pages without a sync. Now and then, a thread syncs the data file. This is a checkpoint: from then on,
the journal no longer needs the changes before it.

After a power failure, the pages that were written since the last checkpoint may be on the disk or not. But LMDB never changes a
page in place, and a read transaction on the state of the checkpoint prevents that LMDB uses its pages for something else. So
everything of this state is still in the file, except the two meta pages that point to it. The journal has a copy of them. After a
crash, `LmdbStore` writes them back, and repeats the later commits.

The file contains two headers, which the checkpoints write alternately, and a ring of records. Positions in the ring always
increase: the record at position P is at byte P modulo the size of the ring. The checksum of a record includes the number of its
commit and a random number of the journal, so an older record never looks like the next one. Its content begins with both numbers,
so that a search finds it behind damage (docs/design/storage.md#corruption). The newest header has a copy.
"""

from __future__ import annotations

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
from mq9.disk import allocate, begin_sync, sync_data
from mq9.limits import CHECKPOINT_BYTES, JOURNAL_BYTES
from mq9.lmdb_format.lmdb_file import DATA_FILE, read_meta_pages

JOURNAL_FILE: Final = "journal"
_FRAME: Final = struct.Struct("<II")  # length of the content, checksum
_SEED: Final = struct.Struct("<QQ")  # random number of the journal, number of the commit
_HEADER_BYTES: Final = 512  # a disk writes one sector completely or not at all
_COPY: Final = 2048  # of the newest header
# A record is a map from tables to changes. It begins with two negative numbers without changes, which older releases skip: minus
# the number of the journal, and this constant minus the number of the commit. Each has 9 bytes in msgpack.
_COMMIT_TAG: Final = -(1 << 61)
_TAG: Final = struct.Struct(">11xq")  # reads the second number
_NO_CHANGES: Final[Changes] = {}
_START: Final = 4096  # of the ring
_DISK_SHARE: Final = 64  # the ring has at most this part of a small disk
_RING_BYTES_FIRST: Final = 1024 * 1024  # enough for a broker with little load
_RING_BYTES_MIN: Final = 64 * 1024
# the pages that LMDB copies for a transaction with one message
_TRANSACTION_BYTES: Final = 64 * 1024
_COPIES_FADING: Final = 0.98  # with each transaction: see `on_applied`
_ZERO_BYTES: Final = 128 * 1024  # of the ring that one commit writes in advance
_COMMIT_BYTES: Final = 1024  # limits how many commits a recovery repeats


class Checkpoint(msgspec.Struct, array_like=True, frozen=True):
    """A state of the data file that is completely on the disk."""

    number: int  # counts the checkpoints of the directory
    journal: int  # a random number for each start of the store
    txn: int
    position: int  # of the first record after the checkpoint
    ring_bytes: int
    is_closed: bool  # the store was closed: no record follows
    meta_pages: tuple[bytes, bytes]
    commit: int = -1  # -1: of format 2, where a commit has the number of its transaction

    @property
    def last_commit(self) -> int:
        """The last one in this state."""
        return self.txn if self.commit < 0 else self.commit


_checkpoints: Final = msgspec.msgpack.Decoder(Checkpoint)
_tables: Final = msgspec.msgpack.Decoder(dict[int, Changes] | list[Changes])  # a list: of format 2
_encode: Final = msgspec.msgpack.Encoder().encode


def _frame(content: bytes, seed: bytes = b"") -> bytes:
    return _FRAME.pack(len(content), crc32(content, crc32(seed))) + content


def _read_frame(data: bytes, position: int, seed: bytes = b"") -> bytes | None:
    """The content of the frame at `position`, or None if there is no intact frame."""
    end = _frame_end(data, position)
    if end > len(data):
        return None
    content = data[position + _FRAME.size : end]
    return (
        content
        if content and crc32(content, crc32(seed)) == _FRAME.unpack_from(data, position)[1]
        else None
    )


def _frame_end(data: bytes, position: int) -> int:
    """Where the frame at `position` ends, if its length is right."""
    return position + _FRAME.size + int.from_bytes(data[position : position + 4], "little")


def decode_commit(content: bytes) -> Batch:
    """The changes in a record. Raises msgspec.DecodeError or STORAGE_FAILED if it is damaged."""
    tables = _tables.decode(content)
    batch = Batch()
    batch.update(
        {
            table: rows
            for table, rows in (tables.items() if isinstance(tables, dict) else enumerate(tables))
            if rows
        }
    )
    return batch


class Record(NamedTuple):
    """One commit in the journal."""

    number: int
    content: bytes
    is_intact: bool = True


class JournalFile:
    """The content of a journal, which may be damaged or missing.

    `checkpoint` is the newest one that can be read. `is_certain` is False if a damaged header may contain a newer one.
    """

    def __init__(self, directory: Path, size_max: int = -1) -> None:
        """Raises OSError."""
        self._data = b""
        with suppress(FileNotFoundError), (directory / JOURNAL_FILE).open("rb") as file:
            self._data = file.read(size_max)
        sectors = [self._data[start : start + _HEADER_BYTES] for start in (0, _HEADER_BYTES, _COPY)]
        headers = [
            _checkpoints.decode(content) if (content := _read_frame(sector, 0)) else None
            for sector in sectors
        ]
        self.checkpoint = max(
            filter(None, headers), key=lambda checkpoint: checkpoint.number, default=None
        )
        # older releases write none
        self._has_copy = self.checkpoint is not None and headers[2] == self.checkpoint
        self.is_certain = self._has_copy or all(
            headers[index] or not any(sectors[index]) for index in (0, 1)
        )

    def records_after(self, checkpoint: Checkpoint) -> tuple[list[Record], bool]:
        """The commits that follow the checkpoint without a gap, and whether the file shows that they end too early."""
        records: list[Record] = []
        position = checkpoint.position
        while True:
            number = checkpoint.last_commit + len(records) + 1
            seed = _SEED.pack(checkpoint.journal, number)
            start = _START + position % checkpoint.ring_bytes
            content = _read_frame(self._data, start, seed)
            if content is None:  # the record did not fit before the end of the ring
                position += -position % checkpoint.ring_bytes
                content = _read_frame(self._data, _START, seed)
            if content is None:
                break
            records.append(Record(number, content))
            position += _FRAME.size + len(content)
        end = _frame_end(self._data, start)
        is_cut = self._has_copy and len(self._data) < min(end, _START + checkpoint.ring_bytes)
        # `search` does not find the records of older releases.
        has_next = (
            _read_frame(self._data, end, _SEED.pack(checkpoint.journal, number + 1)) is not None
        )
        return records, is_cut or has_next

    def search(self, journal: int, after: int) -> Iterator[Record]:
        """The records of later commits than `after`, wherever they are. Those that are not intact may contain anything."""
        data, tag = self._data, _encode(-journal)
        at = _START
        while journal and 0 <= (at := data.find(tag, at + 1)) <= len(data) - _TAG.size:
            number = _COMMIT_TAG - _TAG.unpack_from(data, at)[0]
            if number > after:
                # msgpack begins a small or a large map
                start = at - _FRAME.size - (1 if data[at - 1] & 0x80 else 3)
                content = _read_frame(data, start, _SEED.pack(journal, number))
                yield Record(
                    number,
                    content or data[start + _FRAME.size : _frame_end(data, start)],
                    content is not None,
                )


def read_headers(directory: Path) -> JournalFile:
    """The journal without its records. Raises OSError."""
    return JournalFile(directory, _START)


def unfinished_checkpoint(directory: Path) -> Checkpoint | None:
    """The last readable checkpoint of a store that was not closed. Only `loss.examine` knows whether it can be used."""
    checkpoint = read_headers(directory).checkpoint
    return None if checkpoint is None or checkpoint.is_closed else checkpoint


def close_journal(directory: Path, checkpoint: Checkpoint) -> None:
    """After a recovery: nothing needs the journal any more, because the data file is complete. Raises OSError."""
    closed = msgspec.structs.replace(checkpoint, number=checkpoint.number + 1, is_closed=True)
    fd = os.open(directory / JOURNAL_FILE, os.O_RDWR | os.O_CLOEXEC)
    try:
        _write_header(fd, closed)
        sync_data(fd)
    finally:
        os.close(fd)


def _write_header(fd: int, checkpoint: Checkpoint) -> None:
    header = _frame(_encode(checkpoint))
    for position in (checkpoint.number % 2 * _HEADER_BYTES, _COPY):
        os.pwrite(fd, header, position)


class _Running(NamedTuple):
    """A checkpoint whose state is not completely on the disk yet."""

    checkpoint: Checkpoint
    transaction: lmdb.Transaction[bytes]
    thread: threading.Thread  # syncs the data file


class Journal:
    """The journal of an open store. One thread at a time may use it. All methods raise OSError."""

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
        """Begin a new journal after the commit with the number `commit`. The data file must be complete on the disk.

        `checkpoints`: the directory has had at least so many. `begin` begins a read transaction.
        `apply` writes all commits to LMDB, between `on_applying` and `on_applied`.
        """
        path = directory / JOURNAL_FILE
        is_new = not path.exists()
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        self._data_fd = os.open(directory / DATA_FILE, os.O_RDWR | os.O_CLOEXEC)
        self._ring_bytes = self._allocate()
        self._trim()
        self._begin = begin
        self._apply = apply
        self.commit = commit  # the last one
        self._position = self._last_position = 0  # of the next record, and of the last one
        self._used_bytes = 0  # of the ring: the journal has written nothing behind them
        self._applied = commit, 0  # the last commit in LMDB, and the position after it
        self._applying = self._applied  # the same after the running transaction
        self._is_after_transaction = False  # none runs, and one has ended since the last commit
        # pages that LMDB has written since the last checkpoint began, estimated
        self._written_bytes = 0
        self._copied_bytes = 0
        self._failure: OSError | None = None  # of the thread
        self._running: _Running | None = None
        last = read_headers(directory).checkpoint
        self._number = max(last.number if last else 0, checkpoints)
        self.id = 1 << 62 | secrets.randbits(62)
        self._transaction = begin()
        self._checkpoint = self._describe(self._transaction)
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
        """Whether a checkpoint begins with the commit that follows the next transaction of LMDB."""
        return self._running is None and self._written_bytes > self.checkpoint_bytes

    def _allocate(self) -> int:
        """Allocate the file. Returns the size of the ring, which is that of the last start if it is larger than the first one."""
        known = os.fstat(self._fd).st_size - _START
        ring_bytes = min(max(known, _RING_BYTES_FIRST), self._ring_limit())
        try:
            allocate(self._fd, 0, _START + ring_bytes)
        except OSError:
            ring_bytes = _RING_BYTES_MIN  # slower, but then a full disk is no reason not to start
            allocate(self._fd, 0, _START + ring_bytes)
        if ring_bytes > known:
            sync_data(self._fd)  # a file that is shorter than its header states counts as damaged
        return ring_bytes

    def _ring_limit(self) -> int:
        """The largest ring on this disk. It also limits the pages that wait for a checkpoint."""
        disk = os.fstatvfs(self._fd)
        return min(self.ring_bytes_max, disk.f_blocks * disk.f_frsize // _DISK_SHARE)

    def _grow(self) -> None:
        """Double the ring if possible. The next checkpoint must contain all commits, so that no record is in the old ring."""
        ring_bytes = min(2 * self._ring_bytes, self._ring_limit())
        if ring_bytes <= self._ring_bytes:
            return
        try:
            allocate(self._fd, 0, _START + ring_bytes)
        except OSError:
            return  # the disk is full: commits wait more often for a checkpoint
        sync_data(self._fd)  # as in `_allocate`
        self._ring_bytes = ring_bytes

    def _trim(self) -> None:
        """After a commit that was larger than the ring: give its space back to the disk."""
        if os.fstat(self._fd).st_size > _START + self._ring_bytes:
            os.ftruncate(self._fd, _START + self._ring_bytes)

    def append(self, batch: Batch) -> None:
        """Make the changes of the next commit durable. Also raises what `apply` raises."""
        number = self.commit + 1
        content = _encode(
            {-self.id: _NO_CHANGES, _COMMIT_TAG - number: _NO_CHANGES, **batch.tables}
        )
        record = _frame(content, _SEED.pack(self.id, number))
        if self._is_after_transaction and self.is_checkpoint_due:
            self._start_checkpoint()
        self._is_after_transaction = False
        self._written_bytes += _COMMIT_BYTES + 2 * len(record)
        while (position := self._place(len(record))) is None:
            self._apply()
            if self._running is not None and self._ring_bytes < self._ring_limit():
                self._finish_checkpoint()  # the ring is too small for the time of a checkpoint
            if self._running is None:
                self._grow()
            self._finish_checkpoint()
        finished = (
            self._running
            if self._running is not None and not self._running.thread.is_alive()
            else None
        )
        if finished is not None:
            self._check_thread()
            _write_header(self._fd, finished.checkpoint)  # one sync for the header and the record
        self._last_position = position
        self.commit += 1
        offset = position % self._ring_bytes
        end = offset + len(record)
        data = record if end <= self._used_bytes else record + self._zeros_after(end, len(record))
        try:
            if os.pwrite(self._fd, data, _START + offset) < len(record):
                raise OSError(errno.ENOSPC, "the journal has no room for the commit")
            sync_data(self._fd)
        except OSError:
            with suppress(OSError):
                self.undo()
            raise
        self._position = position + len(record)
        if finished is not None:
            self._release(finished)

    def _zeros_after(self, end: int, record_bytes: int) -> bytes:
        """What to write after a record that ends in a part of the ring that was never used.

        The first write to an allocated block changes the metadata of the file, and then its sync takes twice as long. With the
        zeros, only one of many small commits has such a write.
        """
        size = min(_ZERO_BYTES, max(self._ring_bytes - end, 0)) if record_bytes < _ZERO_BYTES else 0
        self._used_bytes = end + size
        return bytes(size)

    def undo(self) -> None:
        """Remove the last commit, because LMDB has no room for its changes."""
        self.commit -= 1
        self._position = self._last_position
        os.pwrite(self._fd, bytes(_FRAME.size), _START + self._position % self._ring_bytes)
        sync_data(self._fd)
        self._trim()

    def on_applying(self) -> None:
        """A transaction of LMDB begins, with all commits so far. No checkpoint may begin until it has ended."""
        self._applying, self._is_after_transaction = (self.commit, self._position), False

    def on_applied(self, copied_bytes: int = 0) -> None:
        """LMDB has the changes of these commits. `copied_bytes`: how much more the data file has grown than their size explains.

        Keys in random order need a copy of a page each, which is free again only after a checkpoint. Only a transaction that
        finds no free pages shows this, so the next ones count as similar.
        """
        self._applied, self._is_after_transaction = self._applying, True
        self._copied_bytes = max(copied_bytes, int(_COPIES_FADING * self._copied_bytes))
        self._written_bytes += (
            self._copied_bytes if self._copied_bytes > CHECKPOINT_BYTES // 2 else _TRANSACTION_BYTES
        )

    def prepare_checkpoint(self) -> None:
        """Begin to write the pages of a large transaction. If a checkpoint wrote those of many, commits would wait behind it."""
        begin_sync(self._data_fd)

    def checkpoint(self) -> None:
        """Wait until the data file is complete on the disk. Then LMDB may use all free pages."""
        if self._running is not None:
            self._finish_checkpoint()
        self._finish_checkpoint()

    def restart_transaction(self) -> None:
        """Begin the read transaction again. A new size of LMDB's map, which needs a checkpoint first, has ended it."""
        self._transaction.abort()
        self._transaction = self._begin()

    def close(self, *, is_complete: bool) -> None:
        """`is_complete`: the next start needs no recovery. False after a failure."""
        try:
            if is_complete:
                self.checkpoint()
                _write_header(self._fd, self._describe(self._transaction, is_closed=True))
                sync_data(self._fd)
        finally:
            if self._running is not None:
                self._running.thread.join()
                self._running.transaction.abort()
            self._transaction.abort()
            os.close(self._data_fd)
            os.close(self._fd)

    def _place(self, size: int) -> int | None:
        """The position for a record, or None if the next checkpoint must end first."""
        position = self._position
        if position % self._ring_bytes + size > self._ring_bytes:
            position += -position % self._ring_bytes  # the beginning of the ring
        oldest = self._checkpoint.position  # that a recovery needs
        has_room = position + size - oldest <= self._ring_bytes or self._position == oldest
        return position if has_room else None

    # --- Checkpoints --------------------------------------------------------------------------------------------

    def _describe(
        self, transaction: lmdb.Transaction[bytes], *, is_closed: bool = False
    ) -> Checkpoint:
        """The last committed transaction, which `transaction` reads, as the next checkpoint."""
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
        self._running = _Running(self._describe(transaction), transaction, thread)
        self._written_bytes = 0
        thread.start()

    def _sync_data(self) -> None:
        try:
            sync_data(self._data_fd)
        except OSError as failure:
            self._failure = failure

    def _check_thread(self) -> None:
        if self._failure is not None:
            raise self._failure

    def _finish_checkpoint(self) -> None:
        """Wait for the running checkpoint; if there is none, for a new one."""
        if self._running is None:
            self._start_checkpoint()
        running = self._running
        assert running is not None
        running.thread.join()
        self._check_thread()
        _write_header(self._fd, running.checkpoint)
        sync_data(self._fd)
        self._release(running)

    def _release(self, finished: _Running) -> None:
        """The header of a new checkpoint is durable: nothing needs the previous one any more."""
        self._transaction.abort()
        self._checkpoint, self._transaction = finished.checkpoint, finished.transaction
        self._running = None
        if self._checkpoint.position == self._position:  # the checkpoint contains all commits
            self._trim()
