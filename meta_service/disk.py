"""The LMDB environment of a meta node, which commits the Raft log and the state together.

    journal   index u64 -> term, command    the Raft log
    node      name -> value                 term, vote, commit and applied index, admission, digest
    config, brokers, slots, offsets, clients    the state after the applied entry (state.py)

One transaction can therefore store "the state after entry 1,000, and a journal that begins at 990".
There is no separate dump that could be newer or older than its journal.

One thread writes, through one open transaction (`write`); `commit` makes it durable with one fsync.
After a failed write the node must stop, because its memory is then ahead of its disk. Each start
checks all rows (integrity.py) and writes them to a new file, so LMDB never opens a corrupt one.
This module knows neither Raft nor the meaning of a row.
"""

import errno
import fcntl
import logging
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import lmdb

from meta_service.integrity import (
    COMMITS_FILE,
    DIGEST_KEY,
    DIGEST_TABLE,
    LEVEL_KEY,
    ROW_VERSION,
    TABLE_NAMES,
    Digest,
    Table,
    check_commits,
    commits_record,
    corruption_error,
    read_tables,
    verified_payload,
    weight,
    with_checksum,
)
from mq9.common.config import limits
from mq9.common.files.backups import check_no_backup
from mq9.common.files.disk import LMDB_LOCK_FILE, META_NODE_LOCK_FILE, allocate_lmdb_lock, sync_file
from mq9.errors import Mq9Error, error
from mq9.lmdb_format.lmdb_file import DATA_FILE, Ballast

log = logging.getLogger(__name__)

JOURNAL, NODE, CONFIG, BROKERS, SLOTS, OFFSETS, CLIENTS = range(len(TABLE_NAMES))
# Snapshots contain the numbers of the tables, so add new ones at the end, and never renumber.
STATE_TABLES = (CONFIG, BROKERS, SLOTS, OFFSETS, CLIENTS)
DAMAGED_FOLDER = "damaged"


class Disk:
    """A data directory. Raises DATA_DAMAGED or STORAGE_FAILED; after that, the node must stop."""

    def __init__(self, directory: Path, *, sync: bool = True, ballast_bytes: int = 0) -> None:
        """Open the directory.

        `ballast_bytes` stay allocated in the file, so that the node survives a full disk.
        """
        self._ballast_bytes = ballast_bytes
        self.directory = directory
        self._path = directory / DATA_FILE
        self._sync = sync
        self._txn: lmdb.Transaction[bytes] | None = None
        self._corruption: Mq9Error | None = None  # found by a reader, possibly in another thread
        self.commits = 0  # since the start
        self.commit_s = 0.0  # duration of the last commit
        # After corruption, an empty disk does not mean that the cluster is new.
        self.was_corrupt = (directory / DAMAGED_FOLDER).exists()
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._lock = _lock(directory / META_NODE_LOCK_FILE)
        try:
            self._open()
        except BaseException:  # the directory must not stay locked, whatever the reason is
            os.close(self._lock)
            raise

    def _open(self) -> None:
        try:
            tables, self._digest = self._read()
            self._renew(tables)
            self._file = self._path.stat()
            self._env = self._environment(self.directory)
            self._tables = [self._env.open_db(name, create=False) for name in TABLE_NAMES]
            self._commits_file = os.open(
                self.directory / COMMITS_FILE, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600
            )
            os.ftruncate(self._commits_file, self._count_commits())
            self._ballast = Ballast(self._path, self._ballast_bytes)
            self._top_up_ballast()
        except (OSError, lmdb.Error) as failure:
            raise _read_failure(failure, self._path) from failure

    def _read(self) -> tuple[list[Table], Digest]:
        """Return the checked rows of the directory; none if it is new."""
        if self._path.exists():
            tables, digest = read_tables(self._path)
            check_commits(self.directory, digest.commits)
            return tables, digest
        # These files are created after the data file, so they prove that it has existed.
        if any((self.directory / name).exists() for name in (COMMITS_FILE, LMDB_LOCK_FILE)):
            raise corruption_error(f"{DATA_FILE} is missing")
        return [{} for _ in TABLE_NAMES], Digest()

    def _environment(self, folder: Path) -> lmdb.Environment:
        allocate_lmdb_lock(folder)
        size, sync = limits.META_MAP_BYTES, self._sync
        return lmdb.Environment(
            str(folder),
            map_size=size,
            sync=sync,
            metasync=sync,
            max_dbs=len(TABLE_NAMES),
            mode=0o600,
        )

    def _renew(self, tables: list[Table]) -> None:
        """Replace the data file with a new one that has these rows.

        This discards the parts that have no checksum, such as the free list. The file is written
        in another folder and renamed, so a power cut leaves the old file or the complete new one.
        """
        folder = self.directory / "new"
        shutil.rmtree(folder, ignore_errors=True)
        try:
            folder.mkdir(mode=0o700)
            with self._environment(folder) as env, env.begin(write=True) as txn:
                trees = [env.open_db(name, txn=txn) for name in TABLE_NAMES]
                for tree, table in zip(trees, tables, strict=True):
                    txn.cursor(db=tree).putmulti(table.items(), append=True)
                txn.put(DIGEST_KEY, self._digest.row(), db=trees[DIGEST_TABLE])
        except (OSError, lmdb.Error) as failure:
            shutil.rmtree(folder, ignore_errors=True)
            if not self._path.exists():
                raise
            # The disk is probably full. The old file has passed the checks, so the node can start.
            log.warning(
                "%s cannot be written again, so the node uses it as it is: %s", self._path, failure
            )
            return
        if self._sync:
            _sync_paths(folder / DATA_FILE, folder)
        (folder / DATA_FILE).rename(self._path)
        # A backup that still reads the old file keeps the old lock file in use.
        (self.directory / LMDB_LOCK_FILE).unlink(missing_ok=True)
        (folder / LMDB_LOCK_FILE).unlink()
        folder.rmdir()
        if self._sync:
            _sync_paths(self.directory, self.directory.parent)

    # --- Writing: one thread only -----------------------------------------------------------------

    def write(self) -> lmdb.Transaction[bytes]:
        """Return the open write transaction, and begin one if necessary."""
        if self._txn is None:
            self.check_file()
            self._txn = self._env.begin(write=True)
        return self._txn

    def check_file(self) -> None:
        """Raise DATA_DAMAGED if a reader has found corruption, or the data file is gone or shorter.

        LMDB would keep writing to a deleted file, and die of SIGBUS in a truncated one.
        """
        if self._corruption is not None:
            raise self._corruption
        with suppress(FileNotFoundError):
            before, file = self._file, self._path.stat()
            if file.st_ino == before.st_ino and file.st_size >= before.st_size:
                return
        raise corruption_error(
            f"{self._path} was deleted, replaced or cut short while the node ran"
        )

    def put(self, table: int, key: bytes, value: bytes, version: int = ROW_VERSION) -> None:
        row = with_checksum(key, value, version)
        try:
            old = self.write().replace(key, row, db=self._tables[table])
        except lmdb.Error as failure:
            raise self._failed(failure) from failure
        self._digest.sums[table] += weight(row) - weight(old)

    def get(self, table: int, key: bytes) -> bytes | None:
        """Return the value of a row, committed or not."""
        row = self.write().get(key, db=self._tables[table])
        return None if row is None else verified_payload(key, row)

    def delete(self, table: int, key: bytes) -> None:
        self.delete_range(table, key, key + b"\0")

    def delete_range(self, table: int, start: bytes, stop: bytes | None) -> int:
        """Delete the rows with start <= key < stop (None: to the end); return their number."""
        count = 0
        try:
            with self.write().cursor(db=self._tables[table]) as cursor:
                cursor.set_range(start)
                # the key is empty after the last row
                while cursor.key() and (stop is None or cursor.key() < stop):
                    self._digest.sums[table] -= weight(cursor.value())
                    cursor.delete()
                    count += 1
        except (lmdb.Error, SystemError) as failure:
            # cursor.delete raises the second one beside a corrupt page
            raise self._failed(failure) from failure
        return count

    def clear(self, table: int) -> None:
        try:
            self.write().drop(self._tables[table], delete=False)
        except lmdb.Error as failure:
            raise self._failed(failure) from failure
        self._digest.sums[table] = 0

    def written(self) -> Snapshot:
        """Return a view of all rows, committed or not, which is valid until the next commit."""
        return Snapshot(self.write(), self._tables)

    def commit(self) -> None:
        """Write the open transaction to stable storage."""
        if self._txn is None:
            return
        txn, self._txn = self._txn, None
        started_s = time.perf_counter()
        self._digest.commits += 1
        try:
            txn.put(DIGEST_KEY, self._digest.row(), db=self._tables[DIGEST_TABLE])
            txn.commit()
            if sys.platform == "darwin" and self._sync:
                # LMDB writes the page that makes the transaction valid without F_FULLFSYNC
                # (mq9/common/files/disk.py)
                self._env.sync(True)
            self._file = self._path.stat()
            self._count_commits()
            self._top_up_ballast()
        except (OSError, lmdb.Error) as failure:
            raise self._failed(failure) from failure
        self.commit_s = time.perf_counter() - started_s
        self.commits += 1

    def _top_up_ballast(self) -> None:
        if self._ballast.size:
            end_bytes = (self._env.info()["last_pgno"] + 1) * self._env.stat()["psize"]
            self._ballast.top_up(end_bytes, 0)

    def _count_commits(self) -> int:
        """Write the number of commits to its file, and return the number of bytes written.

        The file may lag behind the data file, so it needs no fsync.
        """
        return os.pwrite(self._commits_file, commits_record(self._digest.commits), 0)

    def _failed(self, failure: Exception) -> Mq9Error:
        return error("STORAGE_FAILED", reason=f"{self.directory}: {failure}")

    # --- Reading committed rows: any thread -------------------------------------------------------

    @contextmanager
    def snapshot(self) -> Iterator[Snapshot]:
        """Provide the rows that are committed now. Later commits do not change them.

        Leave the block soon, because LMDB cannot reuse pages until then. Corruption found here also
        fails the writing thread, so that the node stops.
        """
        try:
            with self._env.begin() as txn:
                yield Snapshot(txn, self._tables)
        except Mq9Error as failure:
            if failure.code == "DATA_DAMAGED":
                self._corruption = failure
            raise

    def open_snapshot(self) -> Snapshot:
        """Return the rows that are committed now. The caller must close the snapshot."""
        return Snapshot(self._env.begin(), self._tables)

    def free_bytes(self) -> int:
        """Return the free space on the disk."""
        stats = os.statvfs(self.directory)
        return stats.f_bavail * stats.f_frsize

    def close(self) -> None:
        """Release the directory. Rows that are not committed are lost, as after a crash."""
        if self._lock < 0:
            return
        if self._txn is not None:
            self._txn.abort()
            self._txn = None
        self._env.close()
        self._ballast.close()
        os.close(self._commits_file)
        os.close(self._lock)
        self._lock = -1


class Snapshot:
    """A consistent view of all tables."""

    def __init__(self, txn: lmdb.Transaction[bytes], tables: list[lmdb._Database]) -> None:
        self._txn = txn
        self._tables = tables

    def get(self, table: int, key: bytes) -> bytes | None:
        try:
            row = self._txn.get(key, db=self._tables[table])
        except lmdb.Error as failure:
            raise _read_failure(failure, TABLE_NAMES[table].decode()) from failure
        return None if row is None else verified_payload(key, row)

    def rows(
        self, table: int, start: bytes = b"", stop: bytes | None = None
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the key and value of each row with start <= key < stop in key order."""
        try:
            with self._txn.cursor(db=self._tables[table]) as cursor:
                if not (cursor.set_range(start) if start else cursor.first()):
                    return
                for key, row in cursor.iternext(keys=True, values=True):
                    if stop is not None and key >= stop:
                        return
                    yield key, verified_payload(key, row)
        except lmdb.Error as failure:
            raise _read_failure(failure, TABLE_NAMES[table].decode()) from failure

    def all_rows(self, table: int) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows of a state table, and check them against the digest of the last commit.

        A difference raises DATA_DAMAGED after the last row.
        """
        total = 0
        for key, value in self.rows(table):
            total += weight(with_checksum(key, value))
            yield key, value
        Digest.from_row(self._txn.get(DIGEST_KEY, b"", db=self._tables[DIGEST_TABLE])).check(
            table, total
        )

    def close(self) -> None:
        self._txn.abort()


def check_rows(directory: Path) -> int:
    """Check all rows of a copied data file, and return its feature level. Raises DATA_DAMAGED."""
    tables, _ = read_tables(directory / DATA_FILE)
    row = tables[NODE].get(LEVEL_KEY)
    return int.from_bytes(verified_payload(LEVEL_KEY, row)) if row else 0


def set_aside(directory: Path) -> Path:
    """Move the files of an unused data directory to a new folder in it, and return that folder."""
    lock = _lock(directory / META_NODE_LOCK_FILE)
    try:
        parent = directory / DAMAGED_FOLDER
        parent.mkdir(mode=0o700, exist_ok=True)
        folder = Path(
            tempfile.mkdtemp(dir=parent, prefix=time.strftime("%Y%m%dT%H%M%SZ-", time.gmtime()))
        )
        _sync_paths(parent, directory)
        # after a crash in between, the data file counts as missing
        for name in (DATA_FILE, COMMITS_FILE, LMDB_LOCK_FILE):
            with suppress(FileNotFoundError):
                (directory / name).rename(folder / name)
            _sync_paths(folder, directory)
    finally:
        os.close(lock)
    return folder


def _sync_paths(*paths: Path) -> None:
    for path in paths:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            sync_file(descriptor)
        finally:
            os.close(descriptor)


def _read_failure(failure: Exception, what: object) -> Mq9Error:
    """Return DATA_DAMAGED if LMDB or the disk reports corruption, else STORAGE_FAILED."""
    kinds = (
        lmdb.CorruptedError,
        lmdb.InvalidError,
        lmdb.NotFoundError,
        lmdb.PageNotFoundError,
        lmdb.VersionMismatchError,
    )
    if isinstance(failure, kinds) or (isinstance(failure, OSError) and failure.errno == errno.EIO):
        return corruption_error(f"{what}: {failure}")
    return error("STORAGE_FAILED", reason=f"{what} cannot be read: {failure}")


def _lock(path: Path) -> int:
    """Lock the directory for this process, and return the descriptor that holds the lock.

    Raises STORAGE_FAILED if another process has it, or INVALID_REQUEST if it is a backup.
    """
    check_no_backup(path.parent)
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as failure:
        holder = os.read(descriptor, 32).decode(errors="replace").strip() or "unknown"
        os.close(descriptor)
        raise error(
            "STORAGE_FAILED", reason=f"{path.parent} is in use by process {holder}"
        ) from failure
    os.ftruncate(descriptor, 0)
    os.pwrite(descriptor, b"%d\n" % os.getpid(), 0)
    return descriptor
