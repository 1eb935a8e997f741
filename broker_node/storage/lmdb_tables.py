"""LMDB as the store uses it: its options, its tables, and how a batch of changes is written."""

from bisect import bisect_right
from collections.abc import Callable, Iterator
from itertools import chain, compress, cycle, islice
from operator import not_
from pathlib import Path
from typing import Final, cast

import lmdb

from broker_node.storage import layout, records
from broker_node.storage.directory import sync_directory
from broker_node.storage.format import COMMIT_KEY, FORMAT, FORMAT_ROW, Format
from broker_node.storage.interface import Batch, Row, Table
from mq9.common.config.limits import SLOTS
from mq9.common.files.disk import LMDB_LOCK_FILE, allocate_lmdb_lock
from mq9.errors import Mq9Error, error
from mq9.lmdb_format.lmdb_file import DATA_FILE

_NEW_DIRECTORY: Final = "new"  # a new data file is created in this folder
# Ascending keys that are inserted before the end of a table leave each page half empty. So a first
# pass puts four of every seven keys, and a second pass puts the others into the empty halves. This
# is done only for a run of at least _RUN_ROWS rows of at most _SMALL_ROW_BYTES.
_FIRST_PASS: Final = (True, False, True, False, True, False, True)
_RUN_ROWS: Final = 200
_SMALL_ROW_BYTES: Final = 320
_STEP_ROWS: Final = 128  # between two calls of `on_step`
# LMDB reports a bad transaction when an earlier call in it has read a corrupt page.
CORRUPTION_ERRORS: Final = (
    lmdb.CorruptedError,
    lmdb.PageNotFoundError,
    lmdb.InvalidError,
    lmdb.VersionMismatchError,
    lmdb.BadTxnError,
)


def open_environment(folder: Path, map_bytes: int, *, sync: bool) -> lmdb.Environment:
    """Open LMDB with the options of this store.

    Readahead stays on, because a FETCH reads neighboring rows, and a start reads many.
    """
    allocate_lmdb_lock(folder)
    return lmdb.Environment(
        str(folder),
        map_size=map_bytes,
        sync=sync,
        metasync=sync,
        max_dbs=len(Table) + 4,
        mode=0o600,
        lib_version=0,
    )


def create_data_file(directory: Path, map_bytes: int, *, sync: bool) -> None:
    """Create the data file of a new store. Raises STORAGE_FAILED.

    The file is made in another folder and then moved, so that a crash cannot leave a partial one.
    """
    path, folder = directory / DATA_FILE, directory / _NEW_DIRECTORY
    folder.mkdir(mode=0o700, exist_ok=True)
    for name in (DATA_FILE, LMDB_LOCK_FILE):
        (folder / name).unlink(missing_ok=True)
    try:
        env = open_environment(folder, map_bytes, sync=sync)
        open_tables(env, Format(0, SLOTS, 0), commit=0)
        env.close()
        if sync:
            sync_directory(folder)
        (folder / DATA_FILE).rename(path)
        (folder / LMDB_LOCK_FILE).unlink()
        folder.rmdir()
        if sync:
            sync_directory(directory)
    except (OSError, lmdb.Error) as failure:
        raise error("STORAGE_FAILED", reason=f"{path} cannot be created: {failure}") from failure


def existing_tables(env: lmdb.Environment) -> list[lmdb._Database]:
    """Open the tables that a data file has. The file of an older release has fewer."""
    with env.begin() as txn:
        names = [table.name.encode() for table in Table if txn.get(table.name.encode()) is not None]
    return [env.open_db(name, create=False) for name in names]


def open_tables(env: lmdb.Environment, found: Format, commit: int) -> list[lmdb._Database]:
    """Open all tables. If the format `found` is older, create missing ones and write the new row.

    One transaction does all this, so after a crash the file has either the old format or the new
    one. A table that belongs to the old format is never created, because its absence is corruption.
    `commit` is the number of the last commit.
    """
    with env.begin(write=True) as txn:
        tables = [
            env.open_db(table.name.encode(), txn, create=table >= found.tables) for table in Table
        ]
        if found != FORMAT:
            txn.put(layout.FORMAT_KEY, FORMAT_ROW, db=tables[Table.META])
            txn.put(COMMIT_KEY, commit_row(txn.id(), commit), db=tables[Table.META])
    return tables


def no_pause(_rows: float) -> None:
    """Do nothing. This is the default of `on_step`."""


def write_rows(
    txn: lmdb.Transaction[bytes],
    tables: list[lmdb._Database],
    batch: Batch,
    commit: int,
    on_step: Callable[[float], None] = no_pause,
) -> None:
    """Write the changes, and the commit row for `commit`. `on_step` gets the rows of each step."""
    for table, changes in batch.tables.items():
        if changes:
            for row_count in _write_table(txn, tables[table], changes):
                on_step(row_count)
    txn.put(COMMIT_KEY, commit_row(txn.id(), commit), db=tables[Table.META])


def _write_table(
    txn: lmdb.Transaction[bytes], table: lmdb._Database, changes: dict[bytes, bytes | None]
) -> Iterator[int]:
    """Apply the changes of one table in steps, and yield the number of rows of each."""
    cursor = txn.cursor(table)
    # Most tables have no deletions. `all` shows that in a third of the time of a search for None.
    # Only the keys are sorted: a list of rows would take longer, and cause garbage collections.
    if all(changes.values()):
        keys = sorted(changes)
    else:
        yield from _delete(cursor, changes)
        keys = sorted([key for key, row in changes.items() if row is not None])
    if not keys:
        return

    # LMDB can append the keys that are greater than its last one, which is twice as fast as
    # searching for their position. The keys before them are the inner ones.
    inner_count = bisect_right(keys, cursor.key()) if cursor.last() else 0
    if inner_count > _RUN_ROWS and _is_run_of_small_rows(keys, inner_count, changes):
        inner = keys[:inner_count]
        first_pass = compress(inner, cycle(_FIRST_PASS))
        second_pass = compress(inner, cycle(map(not_, _FIRST_PASS)))
        keys[:inner_count] = chain(first_pass, second_pass)

    rows = cast("Iterator[Row]", zip(keys, map(changes.__getitem__, keys), strict=True))
    for count, appends in ((inner_count, False), (len(keys) - inner_count, True)):
        for left in range(count, 0, -_STEP_ROWS):
            consumed, _ = cursor.putmulti(islice(rows, min(left, _STEP_ROWS)), append=appends)
            yield consumed


def _delete(cursor: lmdb.Cursor[bytes], changes: dict[bytes, bytes | None]) -> Iterator[int]:
    """Apply the deletions among the changes in steps, and yield the number of rows of each."""
    last = cursor.key() if cursor.last() else b""  # The table has no row to delete behind this key.
    keys = sorted([key for key, row in changes.items() if row is None and key <= last])
    for start in range(0, len(keys), _STEP_ROWS):
        step = keys[start : start + _STEP_ROWS]
        try:
            for _ in filter(cursor.set_key, step):  # The filter moves to each key that exists.
                cursor.delete()
        except SystemError as failure:
            # py-lmdb does not check its move to the next row, which can be on a corrupt page.
            raise lmdb.CorruptedError(str(failure.__cause__ or failure)) from failure
        yield len(step)


def _is_run_of_small_rows(
    keys: list[bytes], count: int, changes: dict[bytes, bytes | None]
) -> bool:
    """Whether the middle of the first `count` keys is a run of small rows of one mailbox.

    Large rows have too few neighbors in a page to gain from two passes.
    """
    first = (count - _RUN_ROWS) // 2
    is_one_mailbox = keys[first][:8] == keys[first + _RUN_ROWS][:8]
    return is_one_mailbox and len(changes[keys[first]] or b"") <= _SMALL_ROW_BYTES


def finish(txn: lmdb.Transaction[bytes]) -> None:
    """Commit the transaction. A wrong size at this point is corruption in LMDB's own tables."""
    try:
        txn.commit()
    except lmdb.BadValsizeError as failure:
        raise lmdb.CorruptedError(str(failure)) from failure


def commit_row(txn: int, commit: int) -> bytes:
    """Return the value of the row COMMIT_KEY."""
    return records.with_checksum(COMMIT_KEY, layout.pack_u64(txn) + layout.pack_u64(commit))


def read_commit_row(row: bytes | None) -> tuple[int, int]:
    """Return the transaction and the last commit in the row COMMIT_KEY. Raises DATA_DAMAGED."""
    if row is None:
        return 0, 0
    numbers = records.verified_payload(COMMIT_KEY, row)
    txn = layout.unpack_u64(numbers[:8])
    if not numbers[8:]:
        return txn, txn  # Until format 2, each commit was one transaction.
    return txn, layout.unpack_u64(numbers[8:])


def open_failure(failure: Exception, path: Path) -> Mq9Error:
    """Return the error to raise when LMDB cannot open a file."""
    if isinstance(failure, (*CORRUPTION_ERRORS, lmdb.NotFoundError)):
        return error("DATA_DAMAGED", reason=f"{path}: {failure}")
    return error("STORAGE_FAILED", reason=f"{path} cannot be opened: {failure}")


def read_failure(failure: lmdb.Error, table: Table) -> Mq9Error:
    """Return the error to raise when LMDB cannot read a table."""
    if isinstance(failure, CORRUPTION_ERRORS):
        return error("DATA_DAMAGED", reason=f"table {table.name} cannot be read: {failure}")
    return error("STORAGE_FAILED", reason=f"table {table.name} cannot be read: {failure}")
