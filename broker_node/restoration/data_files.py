"""Reads and writes data files that no server uses: without locks, journal and fsync.

Use them inside `storage_errors`.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Final

import lmdb

from broker_node.storage.format import Format, check_format, read_format_row
from broker_node.storage.interface import Batch, Row, Table
from broker_node.storage.layout import FORMAT_KEY
from broker_node.storage.lmdb_tables import existing_tables, open_tables, write_rows
from broker_node.storage.records import verified_payload, with_checksum
from broker_node.storage.reserved_names import check_stored_names
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import MAP_BYTES_INITIAL, SLOTS
from mq9.errors import error

_BATCH_BYTES: Final = 16 * 1024 * 1024  # of one transaction
_BATCH_ROWS: Final = internal_bound("restoration.data_files.batch_rows", 50_000)


@contextmanager
def storage_errors(directory: Path) -> Iterator[None]:
    """Raise STORAGE_FAILED for the errors of LMDB."""
    try:
        yield
    except lmdb.Error as failure:
        raise error(
            "STORAGE_FAILED",
            reason=f"{directory}: {failure}. It needs free space for twice the data",
        ) from failure


class FileReader:
    """The data file of a broker or a meta node.

    Raises STORAGE_FAILED if a newer release has written it.
    """

    def __init__(self, path: Path) -> None:
        self._env = lmdb.Environment(
            str(path), subdir=False, readonly=True, lock=False, max_dbs=len(Table)
        )
        self._tables = existing_tables(self._env)
        self._txn = self._env.begin()
        self.is_broker = bool(self._tables)
        try:
            if self.is_broker:
                found = read_format_row(self.get(Table.META, FORMAT_KEY), str(path))
                check_format(found, "the backup")
                check_stored_names(self._env, found, "the backup")
        except BaseException:  # the file must not stay open after any error
            self.close()
            raise

    def get(self, table: Table, key: bytes) -> bytes | None:
        return self._txn.get(key, db=self._tables[table])

    def payload(self, table: Table, key: bytes) -> bytes:
        """What a row contains; empty if there is none. Raises DATA_DAMAGED."""
        value = self.get(table, key)
        return b"" if value is None else verified_payload(key, value)

    def rows(self, table: Table, start: bytes = b"", stop: bytes | None = None) -> Iterator[Row]:
        """The rows with start <= key < stop. The file of an earlier release lacks some tables."""
        if table < len(self._tables):
            yield from _between(self._txn.cursor(self._tables[table]), start, stop)

    def close(self) -> None:
        self._env.close()


class FileWriter:
    """A new data file of a broker. Call `flush` after the last change."""

    def __init__(self, path: Path) -> None:
        self._env = lmdb.Environment(
            str(path),
            subdir=False,
            lock=False,
            sync=False,
            map_size=MAP_BYTES_INITIAL,
            max_dbs=len(Table),
            mode=0o600,
        )
        self._tables = open_tables(self._env, Format(0, SLOTS, 0), commit=0)
        self._batch = Batch()
        self._rows = 0

    def put(self, table: Table, key: bytes, value: bytes) -> None:
        self._batch.put(table, key, value)
        self._rows += 1
        if self._batch.bytes_staged >= _BATCH_BYTES or self._rows >= _BATCH_ROWS:
            self.flush()

    def put_payload(self, table: Table, key: bytes, payload: bytes) -> None:
        self.put(table, key, with_checksum(key, payload))

    def delete(self, table: Table, start: bytes, stop: bytes) -> None:
        """Delete the rows with start <= key < stop."""
        while True:
            self.flush()
            with self._env.begin() as txn:
                keys = [
                    key
                    for key, _ in islice(
                        _between(txn.cursor(self._tables[table]), start, stop), _BATCH_ROWS
                    )
                ]
            if not keys:
                return
            self._batch.update({table: dict.fromkeys(keys)})

    def flush(self) -> None:
        while self._batch:
            with suppress(lmdb.MapFullError):
                with self._env.begin(write=True) as txn:
                    write_rows(txn, self._tables, self._batch, commit=0)
                self._batch, self._rows = Batch(), 0
                return
            self._env.set_mapsize(2 * self._env.info()["map_size"])

    def close(self) -> None:
        self._env.close()


def _between(cursor: lmdb.Cursor[bytes], start: bytes, stop: bytes | None) -> Iterator[Row]:
    if cursor.set_range(start or b"\0"):
        for row in cursor:
            if stop is not None and row[0] >= stop:
                return
            yield row
