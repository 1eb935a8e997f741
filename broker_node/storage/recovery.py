"""Recovers a store that was not closed: restores the last checkpoint, and repeats later commits.

journal.py explains why the data file still has the state of the checkpoint. Backups use the same
steps to add the commits of the journal to a copy of the data file.
"""

import logging
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import lmdb

from broker_node.storage.directory import LOCK_FILE, CrashMarker, DirectoryLock
from broker_node.storage.format import COMMIT_KEY
from broker_node.storage.interface import Batch, Table
from broker_node.storage.journal import (
    JOURNAL_FILE,
    JournalRecord,
    close_journal,
    decode_commit,
    unfinished_checkpoint,
)
from broker_node.storage.lmdb_tables import (
    existing_tables,
    open_environment,
    open_failure,
    read_commit_row,
    write_rows,
)
from broker_node.storage.loss import examine
from broker_node.storage.start_checks import check_small_file, verify_after_crash
from mq9.common.config.limits import MAP_BYTES_INITIAL
from mq9.common.files.disk import LMDB_LOCK_FILE
from mq9.errors import Mq9Error
from mq9.lmdb_format.lmdb_file import DATA_FILE, write_meta_pages

log = logging.getLogger("mq9.storage")

_MAP_BYTES_PER_BYTE: Final = 16  # the space in the map for each byte of the repeated commits


def complete_data_file(lock: DirectoryLock, crash: CrashMarker, *, is_server: bool) -> None:
    """Add the commits that the data file lacks. Changes nothing if acknowledged commits are lost.

    With `is_server`, also check a small file, and arm the crash marker. Raises DATA_DAMAGED or
    STORAGE_FAILED.
    """
    directory, path = lock.directory, lock.directory / DATA_FILE
    try:
        found = examine(directory)
        found.check()
        if found.checkpoint is not None:
            write_meta_pages(path, found.checkpoint.meta_pages)
        verify_after_crash(directory, crash, lock)
        if is_server:
            check_small_file(directory)
        lock.mark(b"opening", lock.previous.progress)  # from here on, LMDB reads the file
        if is_server:
            crash.arm()
        if found.checkpoint is not None:
            repeat_commits(directory, found.records)
            close_journal(directory, found.checkpoint)
    except OSError as failure:
        raise open_failure(failure, path) from failure


def recover(directory: Path) -> None:
    """Complete the data file after a crash. Raises an Mq9Error.

    The file keeps its format, so the release that wrote it can still use it.
    """
    lock = DirectoryLock(directory)
    try:
        complete_data_file(lock, CrashMarker(directory), is_server=False)
        lock.mark(lock.previous.phase.encode(), lock.previous.progress)
    finally:
        lock.release()


def read_commits(directory: Path) -> list[tuple[int, Batch]]:
    """Return the commits that the data file of a running server may lack, with their numbers.

    The server keeps writing, so the read is repeated until no checkpoint has come in between.
    Raises DATA_DAMAGED or OSError.
    """
    if not (directory / JOURNAL_FILE).exists() and not (directory / LOCK_FILE).exists():
        return []  # a copy of a data file, or the directory of a meta node
    suspected = None  # the commit after which the previous read seemed to find corruption
    while True:
        checkpoint = unfinished_checkpoint(directory)
        try:
            found = examine(directory)
        except Mq9Error:
            if unfinished_checkpoint(directory) == checkpoint:
                raise
            continue
        if unfinished_checkpoint(directory) != checkpoint:
            continue  # the server may have overwritten the commits meanwhile
        # A write of the server during the read can look like corruption, but not twice in one
        # place.
        if not found.findings or found.last_commit == suspected:
            found.check()
            return [(record.number, decode_commit(record.content)) for record in found.records]
        suspected = found.last_commit


def add_commits(folder: Path, commits: list[tuple[int, Batch]]) -> None:
    """Add the commits that a copy of the data file lacks. Raises OSError or lmdb.Error."""
    commit_bytes = sum(batch.bytes_staged for _, batch in commits)
    file_bytes = (folder / DATA_FILE).stat().st_size
    size = file_bytes + _MAP_BYTES_PER_BYTE * commit_bytes + MAP_BYTES_INITIAL
    with open_environment(folder, size, sync=False) as env:
        if not _repeat(env, commits):
            _renumber(env)
        env.sync(force=True)
    (folder / LMDB_LOCK_FILE).unlink()


def _repeat(env: lmdb.Environment, commits: Iterable[tuple[int, Batch]]) -> int:
    """Write the commits that LMDB does not have, and return their number."""
    tables = existing_tables(env)
    with env.begin(tables[Table.META]) as reader:
        _, last = read_commit_row(reader.get(COMMIT_KEY))
    count = 0
    for number, batch in commits:
        if number > last:
            with env.begin(write=True) as writer:
                write_rows(writer, tables, batch, number)
            count += 1
    return count


def _renumber(env: lmdb.Environment) -> None:
    """Rewrite the commit row, because LMDB numbers the transactions of a compact copy anew."""
    tables = existing_tables(env)
    with env.begin(write=True) as writer:
        _, commit = read_commit_row(writer.get(COMMIT_KEY, db=tables[Table.META]))
        write_rows(writer, tables, Batch(), commit)


def repeat_commits(directory: Path, records: list[JournalRecord]) -> None:
    """Add these commits to the data file, and sync it."""
    journal_bytes = (directory / JOURNAL_FILE).stat().st_size
    file_bytes = (directory / DATA_FILE).stat().st_size
    size = file_bytes + _MAP_BYTES_PER_BYTE * journal_bytes + MAP_BYTES_INITIAL
    commits = ((record.number, decode_commit(record.content)) for record in records)
    try:
        # As in journal.py, the read transaction keeps the pages of the checkpoint from being
        # reused. So a crash during the recovery leaves it possible to recover again.
        with open_environment(directory, size, sync=False) as env, env.begin():
            count = _repeat(env, commits)
            env.sync(force=True)
    except (OSError, lmdb.Error) as failure:
        raise open_failure(failure, directory / DATA_FILE) from failure
    log.info(
        "repeated %d commits of the journal, because the last process did not close the data", count
    )
