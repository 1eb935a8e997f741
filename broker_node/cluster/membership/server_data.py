"""The files of a data directory on its way from `mq9 server` to a cluster.

    growth.json      exists from the start of the conversion until all slots have their replicas
    copied           a cluster has copied this data, and has newer data since

mq9/common/files/access_notes.py lists the files about its ACL.
See first_broker.py and docs/design/deployment.md#growth.
"""

import logging
import os
import shlex
import shutil
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from broker_node.cluster.membership.disk_identity import CLUSTER_KEY
from broker_node.storage.directory import (
    ACKNOWLEDGED_FILE,
    LOCK_FILE,
    make_directory,
    sync_directory,
)
from broker_node.storage.interface import Store, Table
from broker_node.storage.journal import JOURNAL_FILE, decode_commit
from broker_node.storage.layout import FORMAT_KEY, SEQUENCE_KEY, slot_range
from broker_node.storage.loss import examine
from broker_node.storage.receipts import RECEIPTS_FILE, split_receipts
from mq9.common.files import access_notes
from mq9.common.files.disk import LMDB_LOCK_FILE, sync_file
from mq9.common.files.text_files import read_text
from mq9.errors import Mq9Error, error
from mq9.lmdb_format.lmdb_file import DATA_FILE, check_file
from mq9.lmdb_format.pages import BadPage, PageReader

log = logging.getLogger("mq9.cluster")

ACCESS_PATH_FILE: Final = access_notes.PATH_FILE
CARRIED_FILE: Final = access_notes.CARRIED_FILE
GROWTH_FILE: Final = "growth.json"
COPIED_FILE: Final = "copied"
PROCESSES_FILE: Final = "cluster.json"  # of `mq9 server --workers` and `mq9 cluster up`
MERGING_FOLDER: Final = "merging"  # has a store that is not complete, or not in its place yet
# This file exists while `mq9 cluster up` has not moved the store to its first broker yet.
CONVERTING_FILE: Final = "converting"
# The directory of a single server has none of these.
OF_PROCESSES: Final = (PROCESSES_FILE, MERGING_FOLDER, CONVERTING_FILE, CARRIED_FILE)

# Merges the stores of the workers in the first directory into one store in the second directory.
# If both are the same, that store replaces the workers.
MergeWorkers = Callable[[Path, Path], None]


def cannot_merge(source: Path, _target: Path) -> None:
    """The `MergeWorkers` of a program that cannot read the data of a meta node."""
    raise error(
        "INVALID_REQUEST",
        reason=f"{source} has the data of several processes: start the broker with `mq9 broker`",
    )


def is_outside_cluster(directory: Path) -> bool:
    """Return whether the directory has an intact data file that no cluster knows.

    This reads the files without opening the store, so it changes nothing.
    """
    path = directory / DATA_FILE
    bad: list[BadPage] = []
    try:
        found = examine(directory)
        meta_pages = found.checkpoint.meta_pages if found.checkpoint else None
        with closing(PageReader(path, check_file(path, meta_pages))) as reader:
            table = reader.tables(bad.append).get(Table.META.name.encode())
            keys = (
                {key for key, _ in reader.rows(table, bad.append)} if table is not None else set()
            )
        # The id of the cluster may still be only in the journal.
        is_member = CLUSTER_KEY in keys or any(
            CLUSTER_KEY in decode_commit(record.content).tables[Table.META]
            for record in found.records
        )
    except Mq9Error, OSError:
        return False
    return FORMAT_KEY in keys and not (is_member or bad)


def has_processes(directory: Path) -> bool:
    """Return whether the data is in the directories of several processes, or is being merged."""
    has_brokers = (directory / PROCESSES_FILE).exists() and any(
        directory.glob(f"broker*/{DATA_FILE}")
    )
    return has_brokers or (directory / MERGING_FOLDER / PROCESSES_FILE).exists()


def has_data(store: Store) -> bool:
    """Return whether clients have ever stored something."""
    if store.get(Table.META, SEQUENCE_KEY) is not None:
        return True
    return any(store.keys(table, *slot_range(None), 1) for table in Table if table != Table.META)


def write_file(path: Path, text: str) -> None:
    """Replace a small private file atomically and durably. Raises STORAGE_FAILED."""
    draft = path.with_name(f"{path.name}.new")
    try:
        descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        with os.fdopen(descriptor, "w", encoding="utf-8") as file:
            file.write(text)
            file.flush()
            sync_file(file.fileno())
        draft.replace(path)
        sync_directory(path.parent)
    except OSError as failure:
        raise error(
            "STORAGE_FAILED", reason=f"{path} cannot be written: {failure.strerror}"
        ) from failure


def copy_store(source: Path, target: Path) -> None:
    """Copy a closed store to an empty directory. Raises OSError."""
    for receipts in source.glob(RECEIPTS_FILE % "*"):
        shutil.copyfile(receipts, target / receipts.name)
    shutil.copy(source / DATA_FILE, target)
    with (target / DATA_FILE).open("rb") as file:
        sync_file(file.fileno())


def move_store(source: Path, target: Path) -> None:
    """Move a closed store, and replace that of `target`. Raises OSError.

    After an interruption, call this again.
    """
    make_directory(target)
    for receipts in source.glob(RECEIPTS_FILE % "-*"):
        receipts.replace(target / receipts.name)
    split_receipts(source, target)
    if (source / GROWTH_FILE).exists():
        (source / GROWTH_FILE).replace(target / GROWTH_FILE)
    # These files describe the data file that is being replaced.
    for name in (LOCK_FILE, ACKNOWLEDGED_FILE, LMDB_LOCK_FILE, JOURNAL_FILE):
        (target / name).unlink(missing_ok=True)
    sync_directory(target)
    # The data file of a closed store is complete without its journal.
    (source / DATA_FILE).replace(target / DATA_FILE)
    sync_directory(target)
    (source / JOURNAL_FILE).unlink(missing_ok=True)
    sync_directory(source)


# --- Users ----------------------------------------------------------------------------------------


def note_access_file(directory: Path, access_file: str) -> None:
    """Remember the --access-file of a server, or that it has none.

    A path inside the directory is stored as a relative one, so that the directory can move.
    """
    note = directory / ACCESS_PATH_FILE
    path, root = Path(access_file).absolute(), directory.absolute()
    text = str(path.relative_to(root) if path.is_relative_to(root) else path)
    try:
        if not access_file:
            note.unlink(missing_ok=True)
        elif not note.exists() or note.read_text(encoding="utf-8") != text:
            write_file(note, text)
    except (Mq9Error, OSError, ValueError) as failure:  # A server with a full disk must start.
        log.warning(
            "%s cannot be written, so this data can start without --access-file: %s",
            note,
            failure,
        )


def carried_users(directory: Path) -> str:
    """Return the access document of the directory's former workers; empty if there is none."""
    with suppress(FileNotFoundError):
        return (directory / CARRIED_FILE).read_bytes().decode()
    return ""


def read_users(access_file: str) -> str:
    """Return the document in --access-file, which a server creates only with the first change."""
    return read_text(access_file) if access_file and Path(access_file).exists() else ""


def users_of(directory: Path, access_file: str) -> str:
    """Return the access document of the server in `directory`; empty if it has none.

    `access_file` is the setting. Raises INVALID_REQUEST if the server's file is missing.
    """
    if document := carried_users(directory):
        return document
    noted = access_notes.noted_file(directory)
    if noted is None:
        return read_users(access_file)
    path = Path(access_file) if access_file else noted
    last = directory / access_notes.LAST_FILE
    was_never_written = last.exists() and not access_notes.has_content(last)
    if not (path.exists() or was_never_written):
        reason = f"the server in {directory} has its users in {path}, which is missing"
        raise error("INVALID_REQUEST", reason=f"{reason}. {access_notes.way_out(directory)}")
    return read_users(str(path))


# --- Copies ---------------------------------------------------------------------------------------


def mark_copied(directory: Path) -> None:
    """Record in a server's directory that a cluster has its data now. Raises STORAGE_FAILED."""
    write_file(
        directory / COPIED_FILE,
        "A cluster has copied this data. `mq9 server` does not start while this file exists.\n",
    )


def check_not_copied(directory: Path) -> None:
    """Raise INVALID_REQUEST if clients would get data that a cluster has changed since."""
    if (directory / COPIED_FILE).exists():
        command = f"rm {shlex.quote(str(directory / COPIED_FILE))}"
        reason = (
            f"a cluster has copied the data in {directory}, and has all later changes: "
            f"use the cluster. To run a server with the older data, first run `{command}`"
        )
        raise error("INVALID_REQUEST", reason=reason)
