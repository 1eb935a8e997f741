"""The data of a directory at one moment, which can be copied later while the server continues.

A read transaction of LMDB holds the moment, together with the commits that are only in the journal.
Until it ends, the server cannot reuse the space of deleted rows, so its data file may grow. A copy
gives up before this growth makes the server refuse messages.
"""

import fcntl
import os
import shutil
import sys
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Final, NoReturn

import lmdb

from broker_node.storage.backup_space import ask_for_more_space
from broker_node.storage.directory import make_directory, read_reserve
from broker_node.storage.findings import Finding
from broker_node.storage.format import COMMIT_KEY, KEY_BYTES_MAX
from broker_node.storage.interface import Batch, Row, Table
from broker_node.storage.journal import unfinished_checkpoint
from broker_node.storage.lmdb_tables import commit_row, read_commit_row
from broker_node.storage.recent import RecentChanges
from broker_node.storage.recovery import add_commits, read_commits, recover
from broker_node.storage.row_checks import RowChecker
from broker_node.storage.trimming import allocated_bytes
from mq9.common.config.limits import BALLAST_BYTES
from mq9.common.files.backups import is_backup
from mq9.common.files.disk import META_NODE_LOCK_FILE
from mq9.errors import StorageError, error
from mq9.lmdb_format.lmdb_file import (
    DATA_FILE,
    META_PAGES,
    NEW_FILE_TXN,
    check_file,
    newest_meta,
    read_meta_pages,
)
from mq9.lmdb_format.page_writer import PageWriter
from mq9.lmdb_format.pages import BadPage, PageReader

# The data file may grow by this much before the copy begins. The map uses only address space.
_MAP_GROWTH: Final = 1 << 36
_CHUNK_BYTES: Final = 1024 * 1024  # The free disk space is checked after so many bytes.
# The file may grow by less than this in the reserve, so that a full disk can be backed up. The
# store tolerates twice as much (`LmdbStore._on_growth`).
_RESERVE_GROWTH_BYTES: Final = BALLAST_BYTES
_RESERVE_BYTES_MIN: Final = 4 * BALLAST_BYTES  # for a server that has no reserve, or states none
_AFTER_ALL_KEYS: Final = b"\xff" * (KEY_BYTES_MAX + 1)


class HeldData:
    """A consistent view of the data file of a broker or a meta node, which may be running.

    All methods raise STORAGE_FAILED or DATA_DAMAGED.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        # No server writes to a backup, and not even the lock file of LMDB may be created there.
        self.is_backup = is_backup(directory)
        self._commits: list[tuple[int, Batch]] = []  # from the journal, with their numbers
        self._txn: lmdb.Transaction[bytes] | None = None
        if unfinished_checkpoint(directory) is not None and not self.is_backup:
            # The recovery fails if a server uses the directory, which is fine, or if the data is
            # corrupt, which the check of the copy finds.
            with suppress(StorageError):
                recover(directory)
        with self._errors():
            self._open()
        self._reserve_bytes = read_reserve(directory) or _RESERVE_BYTES_MIN
        self._harmless_file_bytes = self._file_bytes()  # its last size outside the reserve
        self._unchecked_bytes = 0

    def _open(self) -> None:
        self._file = (self.directory / DATA_FILE).stat()
        # A read behind the end of a file that is cut short would end this process.
        if (self.directory / META_NODE_LOCK_FILE).exists():
            _check_meta_node_file(self.directory / DATA_FILE)
        else:
            check_file(self.directory / DATA_FILE)
        self.env = lmdb.Environment(
            str(self.directory),
            readonly=True,
            create=False,
            lock=not self.is_backup,
            map_size=self._file.st_size + _MAP_GROWTH,
            max_dbs=len(Table) + 4,
        )
        self._page_bytes = self.env.stat()["psize"]
        self.env.reader_check()  # ends the transactions of backups that have died
        with self.env.begin() as txn:
            self.is_broker = txn.get(Table.META.name.encode()) is not None

    @property
    def txn(self) -> lmdb.Transaction[bytes]:
        """The transaction that reads the rows that LMDB had at the held moment."""
        assert self._txn is not None, "`hold` comes first"
        return self._txn

    def hold(self, *, with_journal: bool = True) -> None:
        """Hold the present moment, instead of an earlier one.

        Without `with_journal`, LMDB must have all commits.
        """
        with self._errors():
            if self._txn is not None:
                self._txn.abort()
            # A meta node that starts replaces its file.
            if (self.directory / DATA_FILE).stat().st_ino != self._file.st_ino:
                self.env.close()
                self._open()
            # Read the journal first: LMDB is then sure to have all commits before these.
            self._commits = read_commits(self.directory) if with_journal else []
            self._txn = self.env.begin()

    def meta_row(self, key: bytes) -> bytes | None:
        """Return a META row of a broker, from the journal or from LMDB."""
        for _, batch in reversed(self._commits):
            if key in batch.tables.get(Table.META, ()):
                return batch.tables[Table.META][key]
        if not self.is_broker:
            return None
        with self._errors():
            return self.txn.get(key, db=self._table(Table.META.name.encode()))

    @property
    def header_bytes(self) -> int:
        """The size of the meta pages, with which a data file begins."""
        return META_PAGES * self._page_bytes

    def estimate_bytes(self) -> int:
        """Return the approximate size of a copy."""
        with self._errors():
            stats = [self.txn.stat(self._table(name)) for name in self._table_names()]
        pages = sum(
            stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"] for stat in stats
        )
        return self.header_bytes + pages * self._page_bytes

    def is_unchanged(self) -> bool:
        """Whether the server has committed nothing since `hold`."""
        with self._errors():
            if _last_number(read_commits(self.directory)) != _last_number(self._commits):
                return False
            return self.env.info()["last_txnid"] == self.txn.id()

    # --- Copying to a folder ----------------------------------------------------------------------

    def copy(self, folder: Path, advance: Callable[[int], None] = lambda _: None) -> None:
        """Create a data file in a new folder. `advance` gets the size of each written piece.

        The copy lacks the free pages, so a restored server uses only the space that it needs.
        """
        make_directory(folder)
        with self._errors(f"copied to {folder}"):
            try:
                with _create(folder / DATA_FILE) as file:
                    self._copy_pages(self._guarded(file.write, advance))
            except lmdb.IncompatibleError, TypeError:
                # Either LMDB has lost track of some free pages, which is harmless, or the LMDB of
                # the system cannot copy a transaction.
                (folder / DATA_FILE).unlink()
                self.copy_rows(folder, advance)
            if self.is_broker:
                add_commits(folder, self._commits)

    def _copy_pages(self, write: Callable[[bytes], None]) -> None:
        """Let LMDB copy itself through a pipe. If `write` raises, the closed pipe stops LMDB."""
        read_fd, write_fd = os.pipe()
        if sys.platform == "linux":
            with suppress(OSError):  # With the default of 64 KiB, the threads alternate too often.
                fcntl.fcntl(write_fd, fcntl.F_SETPIPE_SZ, _CHUNK_BYTES)

        def copy() -> None:
            try:
                self.env.copyfd(write_fd, compact=True, txn=self.txn)
            finally:
                os.close(write_fd)

        with ThreadPoolExecutor(1, "mq9-copy") as thread, os.fdopen(read_fd, "rb") as pipe:
            copied = thread.submit(copy)
            while chunk := pipe.read(_CHUNK_BYTES):
                write(chunk)
            copied.result()

    def copy_rows(self, folder: Path, advance: Callable[[int], None] = lambda _: None) -> None:
        """Write the rows of LMDB one by one, which is slower. Raises OSError or lmdb.Error."""
        with _create(folder / DATA_FILE) as file:
            file.seek(self.header_bytes)
            writer = PageWriter(self._guarded(file.write, advance), self._page_bytes)
            for name in self._table_names():
                writer.add_table(name, self._stored_rows(name))
            header = writer.finish()
            file.seek(0)
            file.write(header)

    # --- Streaming --------------------------------------------------------------------------------

    def stream(
        self, write: Callable[[bytes], None], advance: Callable[[int], None]
    ) -> tuple[bytes, int]:
        """Pass the data file of a broker to `write`, and verify its rows on the way.

        Its first `header_bytes` are known only at the end. Returns them, and the level of the data.
        """
        with self._errors():
            writer = PageWriter(self._guarded(write, advance), self._page_bytes)
            checker = RowChecker(NEW_FILE_TXN, _raise_corruption)
            changes, names = self._changes(), self._table_names()
            for table in Table:
                name = table.name.encode()
                if name in names:
                    rows = changes.merge(table, self._stored_rows(name), b"", _AFTER_ALL_KEYS)
                    writer.add_table(name, checker.checked(table, rows))
                else:
                    checker.on_missing_table(table)
            checker.check_counts()
            return writer.finish(), checker.format.level

    def _changes(self) -> RecentChanges:
        """Return the commits that LMDB lacks, and the commit row for the new file."""
        row = self.txn.get(COMMIT_KEY, db=self._table(Table.META.name.encode()))
        _, last = read_commit_row(row)
        changes = RecentChanges()
        for number, batch in self._commits:
            if number > last:
                changes.add(batch)
                last = number
        changes.put(Table.META, COMMIT_KEY, commit_row(NEW_FILE_TXN, last))
        return changes

    # --- Reading ----------------------------------------------------------------------------------

    def _table_names(self) -> list[bytes]:
        return list(self.txn.cursor().iternext(keys=True, values=False))

    def _table(self, name: bytes) -> lmdb._Database:
        return self.env.open_db(name, self.txn, create=False)

    def _stored_rows(self, name: bytes) -> Iterator[Row]:
        """Yield the rows of a table in LMDB. A corrupt page can hide some, so they are counted."""
        table, count = self._table(name), 0
        for row in self.txn.cursor(table):
            count += 1
            yield row
        if count != (entries := self.txn.stat(table)["entries"]):
            _raise_corruption(Finding("count", f"{count} rows of {entries}", name.decode()))

    def _guarded(
        self, write: Callable[[bytes], object], advance: Callable[[int], None]
    ) -> Callable[[bytes], None]:
        """Return a `write` that also reports its progress, and watches the disk of the server."""

        def guarded(data: bytes) -> None:
            write(data)
            advance(len(data))
            self._unchecked_bytes += len(data)
            if self._unchecked_bytes >= _CHUNK_BYTES:
                self._unchecked_bytes = 0
                self._check_growth()

        return guarded

    def _file_bytes(self) -> int:
        """Return the size of the data file without its holes, which a trimmed file fills first."""
        path = self.directory / DATA_FILE
        return min(path.stat().st_size, allocated_bytes(path))

    def _check_growth(self) -> None:
        """Raise STORAGE_FAILED if the data file grows into the reserve of its disk."""
        file_bytes = self._file_bytes()
        if shutil.disk_usage(self.directory).free >= self._reserve_bytes:
            self._harmless_file_bytes = file_bytes
        elif file_bytes - self._harmless_file_bytes >= _RESERVE_GROWTH_BYTES:
            advice = "Back up under less load, or to a faster target, as with --stage-dir"
            if self.is_broker and ask_for_more_space(self.directory):
                advice = "Try again later: its history will leave more room for backups"
            raise error(
                "STORAGE_FAILED",
                reason=f"the backup has stopped, so that the server of {self.directory} can keep "
                "accepting messages: it reuses no space during a backup, and has reached its disk "
                f"reserve. {advice}",
            )

    def close(self) -> None:
        self.env.close()

    @contextmanager
    def _errors(self, action: str = "read") -> Iterator[None]:
        try:
            yield
        except (OSError, lmdb.Error) as failure:
            raise error(
                "STORAGE_FAILED",
                reason=f"{self.directory / DATA_FILE} cannot be {action}: {failure}",
            ) from failure


def _last_number(commits: list[tuple[int, Batch]]) -> int | None:
    return commits[-1][0] if commits else None


def _check_meta_node_file(path: Path) -> None:
    """Raise DATA_DAMAGED if the file of a meta node lacks a page that is in use.

    The file can be shorter than its meta page states and still be intact, because LMDB does not
    write last pages that are free.
    """
    bad: list[BadPage] = []
    with path.open("rb") as file:
        meta = newest_meta(read_meta_pages(file.fileno()))
        if path.stat().st_size >= (meta.last_page + 1) * meta.page_bytes:
            return
        with closing(PageReader(path, meta)) as reader:
            for tree in reader.tables(bad.append).values():
                deque(reader.rows(tree, bad.append), maxlen=0)  # reads and discards all rows
        # If the meta page has changed, a running node has only reused the pages that looked bad.
        if bad and newest_meta(read_meta_pages(file.fileno())) == meta:
            raise error("DATA_DAMAGED", reason=f"{path} is cut short: page {bad[0].page} is in use")


def _create(path: Path) -> BinaryIO:
    return os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb")


def _raise_corruption(finding: Finding) -> NoReturn:
    raise error(
        "DATA_DAMAGED", reason=f"{finding}; `mq9 verify` lists all damage of a stopped server"
    )
