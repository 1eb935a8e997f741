"""The data of a directory at one moment, which another process can copy later while the server continues.

A read transaction of LMDB holds the moment. Until it ends, the server cannot reuse the space of deleted rows, so its data file
may grow.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

import lmdb

from broker_node.storage.directory import make_directory
from broker_node.storage.interface import Batch, Table
from broker_node.storage.journal import unfinished_checkpoint
from broker_node.storage.lmdb_tables import open_environment
from broker_node.storage.recovery import add_commits, read_commits, recover
from mq9.backups import is_backup
from mq9.disk import LMDB_LOCK_FILE, META_NODE_LOCK_FILE
from mq9.errors import StorageError, error
from mq9.lmdb_format.lmdb_file import DATA_FILE, check_file, newest_meta, read_meta_pages
from mq9.lmdb_format.pages import BadPage, PageReader

# the data file may grow by this much before the copy begins; the map uses address space only
_MAP_GROWTH: Final = 1 << 36
_WRITE_BYTES: Final = 16 * 1024 * 1024  # of one transaction that copies rows


class HeldData:
    """The data file of a broker or a meta node, which may run. All methods raise STORAGE_FAILED or DATA_DAMAGED."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        # then no server writes, and even the lock file of LMDB must not be created
        self.is_backup = is_backup(directory)
        self._commits: list[tuple[int, Batch]] = []  # those of the journal
        self._txn: lmdb.Transaction[bytes] | None = None
        if unfinished_checkpoint(directory) is not None and not self.is_backup:
            # a server uses the directory, or it is damaged, which the check of the copy finds
            with suppress(StorageError):
                recover(directory)
        with self._errors():
            self._open()

    def _open(self) -> None:
        self._file = (self.directory / DATA_FILE).stat()
        # A read behind the end of a file that is cut short would end this process.
        check = (
            _check_meta_node_file if (self.directory / META_NODE_LOCK_FILE).exists() else check_file
        )
        check(self.directory / DATA_FILE)
        self._map_bytes = self._file.st_size + _MAP_GROWTH
        self.env = lmdb.Environment(
            str(self.directory),
            readonly=True,
            create=False,
            lock=not self.is_backup,
            map_size=self._map_bytes,
            max_dbs=len(Table) + 4,
        )
        self.env.reader_check()  # ends the transactions of backups that have died
        with self.env.begin() as txn:
            self.is_broker = txn.get(Table.META.name.encode()) is not None

    @property
    def txn(self) -> lmdb.Transaction[bytes]:
        """Reads the rows that LMDB had at the moment."""
        assert self._txn is not None, "`hold` comes first"
        return self._txn

    def hold(self, *, with_journal: bool = True) -> None:
        """Hold the present moment, instead of an earlier one. Without `with_journal`, LMDB must have all commits."""
        with self._errors():
            if self._txn is not None:
                self._txn.abort()
            # a meta node that starts replaces its file
            if (self.directory / DATA_FILE).stat().st_ino != self._file.st_ino:
                self.env.close()
                self._open()
            # first: LMDB then has all earlier ones
            self._commits = read_commits(self.directory) if with_journal else []
            self._txn = self.env.begin()

    def has_meta_row(self, key: bytes) -> bool:
        """Whether this is the data of a broker, and has this row in the table META. A new row is only in the journal."""
        for _, batch in reversed(self._commits):
            if key in batch.tables.get(Table.META, ()):
                return batch.tables[Table.META][key] is not None
        with self._errors():
            return (
                self.is_broker
                and self.txn.get(key, db=self.env.open_db(Table.META.name.encode(), self.txn))
                is not None
            )

    def is_unchanged(self) -> bool:
        """Whether the server has committed nothing since `hold`."""
        with self._errors():
            last = [number for number, _ in read_commits(self.directory)[-1:]]
            return (
                last == [number for number, _ in self._commits[-1:]]
                and self.env.info()["last_txnid"] == self.txn.id()
            )

    def copy(self, folder: Path) -> None:
        """Create a data file in a new folder. It lacks the free pages, so a restored server uses only the space that it needs."""
        make_directory(folder)
        with self._errors(f"copied to {folder}"):
            try:
                self.env.copy(str(folder), compact=True, txn=self.txn)
            except (lmdb.IncompatibleError, TypeError):
                # LMDB has lost track of some free pages, which is harmless; or the LMDB of the system cannot copy a transaction.
                (folder / DATA_FILE).unlink(missing_ok=True)
                self.copy_rows(folder)
            if self.is_broker:
                add_commits(folder, self._commits)

    def copy_rows(self, folder: Path) -> None:
        """Write the rows of LMDB one by one, which is slower. Raises OSError or lmdb.Error."""
        with open_environment(folder, self._map_bytes, sync=False) as copy:
            for name in list(self.txn.cursor().iternext(keys=True, values=False)):
                table = copy.open_db(name)
                rows = self.txn.cursor(self.env.open_db(name, self.txn, create=False))
                has_more = rows.first()
                while has_more:
                    with copy.begin(table, write=True) as writer:
                        has_more = _copy_some(rows, writer)
        (folder / LMDB_LOCK_FILE).unlink()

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


def _check_meta_node_file(path: Path) -> None:
    """It has no ballast, so it can be shorter than its meta page states: LMDB does not write last pages that are free."""
    bad: list[BadPage] = []
    with path.open("rb") as file:
        meta = newest_meta(read_meta_pages(file.fileno()))
        if path.stat().st_size >= (meta.last_page + 1) * meta.page_bytes:
            return
        with closing(PageReader(path, meta)) as reader:
            for tree in reader.tables(bad.append).values():
                deque(reader.rows(tree, bad.append), maxlen=0)
        # otherwise a running node has used the pages again
        if bad and newest_meta(read_meta_pages(file.fileno())) == meta:
            raise error("DATA_DAMAGED", reason=f"{path} is cut short: page {bad[0].page} is in use")


def _copy_some(rows: lmdb.Cursor[bytes], writer: lmdb.Transaction[bytes]) -> bool:
    """Copy the rows for one transaction. Returns whether more follow."""
    size, has_more = 0, True
    while has_more and size < _WRITE_BYTES:
        key, value = rows.item()
        writer.put(key, value, append=True)
        size += len(key) + len(value)
        has_more = rows.next()
    return has_more
