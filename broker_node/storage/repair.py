"""Accepts a loss, so that a corrupt data directory can be used again.

The corrupt files stay in a new folder below `damaged`. The lock file changes last, so an
interrupted repair leaves a directory that is still reported as corrupt, and can be repeated.
See docs/design/storage.md#corruption.
"""

import shutil
import time
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from tempfile import mkdtemp
from typing import Final, NamedTuple

import lmdb

from broker_node.storage import layout, records
from broker_node.storage.directory import (
    ACCEPTED_FILE,
    ACKNOWLEDGED_FILE,
    CRASH_FILE,
    DAMAGED_FOLDER,
    LOCK_FILE,
    DirectoryLock,
    Progress,
    sync_directory,
)
from broker_node.storage.findings import Finding
from broker_node.storage.format import COMMIT_KEY
from broker_node.storage.interface import Batch, Table
from broker_node.storage.journal import JOURNAL_FILE
from broker_node.storage.lmdb_tables import (
    existing_tables,
    open_environment,
    open_failure,
    read_commit_row,
    write_rows,
)
from broker_node.storage.loss import examine
from broker_node.storage.receipts import RECEIPTS_FILE
from broker_node.storage.recovery import repeat_commits
from broker_node.storage.verify import VerificationReport, verify_directory
from mq9.common.config.limits import DISK_RESERVE_BYTES, LOST_IDS_MAX, MAP_BYTES_INITIAL
from mq9.common.files.disk import LMDB_LOCK_FILE, sync_file
from mq9.errors import StorageError, error
from mq9.lmdb_format.lmdb_file import DATA_FILE, write_meta_pages

# The kinds of findings with which the rest of a data file can be read.
USABLE: Final = ("record", "count", "page", "structure")

# Gets the payloads of all MAILBOX rows, and returns the mailboxes that issue their own message ids.
IdOwners = Callable[[Iterable[bytes]], Iterable[int]]


class Repair(NamedTuple):
    """What was found, and the folder of the corrupt files; None if nothing changed."""

    report: VerificationReport
    folder: Path | None


def accept_loss(
    directory: Path, id_owners: IdOwners | None, *, tolerated: Container[str] = USABLE
) -> Repair:
    """Return to the newest state that the files contain completely.

    Pass `id_owners` if this is the only copy of the data: these mailboxes must then skip the ids
    that may be lost. `tolerated` are the kinds of corruption that the data file may keep. Raises
    DATA_DAMAGED if the data file cannot be kept, or STORAGE_FAILED.
    """
    with _locked(directory) as lock:
        report = verify_directory(directory, locked=True)
        if report.ok:
            return Repair(report, None)
        fatal = [each for each in report.findings if not _is_tolerable(each, tolerated)]
        if fatal:
            reason = f"{fatal[0]}; {directory / DATA_FILE} cannot be repaired: restore a backup"
            raise error("DATA_DAMAGED", reason=reason)
        found = examine(directory)
        folder = _new_folder(directory)
        # The newer states in the data file may contain lost messages, and the recovery overwrites
        # them. So the only copy of the data is saved first, if the disk has space for it.
        free_bytes = shutil.disk_usage(directory).free
        has_capacity = free_bytes > (directory / DATA_FILE).stat().st_size + DISK_RESERVE_BYTES
        saved_names = [JOURNAL_FILE]
        if has_capacity and id_owners is not None:
            saved_names.append(DATA_FILE)
        _copy(directory, folder, saved_names)
        if found.checkpoint is not None:
            write_meta_pages(directory / DATA_FILE, found.checkpoint.meta_pages)
            repeat_commits(directory, found.records)
        _move(directory, folder, (JOURNAL_FILE, CRASH_FILE))
        is_tree_corrupt = any(finding.is_in_tree for finding in report.findings)
        if id_owners is not None and (found.findings or is_tree_corrupt):
            _skip_ids(directory, id_owners, found.last_ids)
        if is_tree_corrupt:
            (folder / ACCEPTED_FILE).touch()
        _finish(lock, folder)
        return Repair(report, folder)


def set_aside(directory: Path) -> Path:
    """Move all data to a new folder, and return that. Raises STORAGE_FAILED.

    The next start creates an empty store.
    """
    with _locked(directory) as lock:
        folder = _new_folder(directory)
        _move(directory, folder, (DATA_FILE, JOURNAL_FILE, LMDB_LOCK_FILE, CRASH_FILE))
        _finish(lock, folder)
        return folder


def corrupt_folders(directory: Path) -> list[Path]:
    """Return the folders of earlier repairs, the oldest one first."""
    return sorted((directory / DAMAGED_FOLDER).glob("*"))


def _is_tolerable(finding: Finding, tolerated: Container[str]) -> bool:
    """Whether a store can run with this corruption. It needs META, and the list of the tables."""
    is_vital = finding.table == Table.META.name or (finding.kind == "page" and not finding.table)
    return finding.kind == "loss" or (finding.kind in tolerated and not is_vital)


@contextmanager
def _locked(directory: Path) -> Iterator[DirectoryLock]:
    if not any((directory / name).exists() for name in (DATA_FILE, LOCK_FILE)):
        raise error(
            "STORAGE_FAILED", reason=f"{directory} is not a data directory: it has no {DATA_FILE}"
        )
    lock = DirectoryLock(directory)
    try:
        yield lock
    except (OSError, lmdb.Error) as failure:
        raise open_failure(failure, directory / DATA_FILE) from failure
    finally:
        lock.release()


def _new_folder(directory: Path) -> Path:
    """Create a folder with a copy of the files that state what was acknowledged."""
    parent = directory / DAMAGED_FOLDER
    parent.mkdir(mode=0o700, exist_ok=True)
    folder = Path(mkdtemp(prefix=time.strftime("%Y%m%dT%H%M%SZ-", time.gmtime()), dir=parent))
    sync_directory(parent)
    sync_directory(directory)
    _copy(directory, folder, (LOCK_FILE, ACKNOWLEDGED_FILE))
    return folder


def _copy(directory: Path, folder: Path, names: Iterable[str]) -> None:
    for name in names:
        if (directory / name).exists():
            with Path(shutil.copy(directory / name, folder)).open("rb") as file:
                sync_file(file.fileno())
    sync_directory(folder)


def _move(directory: Path, folder: Path, names: Iterable[str]) -> None:
    for name in names:
        if (directory / name).exists():
            (directory / name).replace(folder / name)
    sync_directory(folder)
    sync_directory(directory)


def _finish(lock: DirectoryLock, folder: Path) -> None:
    """Forget what was acknowledged.

    The receipts go too: they can name lost mailboxes and groups, whose ids others will get.
    """
    receipts = [path.name for path in lock.directory.glob(RECEIPTS_FILE % "*")]
    _move(lock.directory, folder, (*receipts, ACKNOWLEDGED_FILE))
    lock.mark(b"repaired", Progress(), sync=True)


def _skip_ids(directory: Path, id_owners: IdOwners, last_ids: Mapping[int, int]) -> None:
    """Raise the last id of each mailbox above all ids that the lost commits may have issued.

    `last_ids` are the ids that could be read in them, and LOST_IDS_MAX covers the others.
    """
    size = 3 * (directory / DATA_FILE).stat().st_size + MAP_BYTES_INITIAL
    with open_environment(directory, size, sync=True) as env:
        tables = existing_tables(env)
        with env.begin(write=True) as txn:
            batch = Batch()
            for mailbox in id_owners(_intact_payloads(txn.cursor(tables[Table.MAILBOX]))):
                key = layout.pack_u64(mailbox)
                try:
                    state = records.unpack_state(key, txn.get(key, db=tables[Table.STATE]) or b"")
                except StorageError:
                    # The mailbox is in memory, or it issues no ids because its row is corrupt.
                    continue
                last_id = max(state.last_id, last_ids.get(mailbox, 0)) + LOST_IDS_MAX
                raised = state._replace(last_id=last_id)
                batch.put(Table.STATE, key, records.pack_state(key, raised))
            _, commit = read_commit_row(txn.get(COMMIT_KEY, db=tables[Table.META]))
            write_rows(txn, tables, batch, commit)


def _intact_payloads(rows: lmdb.Cursor[bytes]) -> Iterator[bytes]:
    for key, value in rows:
        try:
            yield records.verified_payload(key, value)
        except StorageError:
            continue
