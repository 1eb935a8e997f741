"""`mq9 restore --merge`: any backup becomes the directory of a single server.

The parts are read one after the other, and the newest copy of each slot goes into one file.
restore_checks.py decides whether that is enough. The file is then rewritten in the form of a single
server, and moved into place (docs/design/storage.md#merged-restore).

All work happens in the folder DIRECTORY/data.mdb.partial. No server starts while it exists, and a
new attempt deletes it.
"""

from __future__ import annotations

import fcntl
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

from broker_node.maintenance.restore_checks import check_moments, find_losses
from broker_node.restoration.data_files import FileReader, FileWriter, storage_errors
from broker_node.restoration.other_slots import change_slots
from broker_node.restoration.single_form import write_single
from broker_node.restoration.slot_copies import BrokerDisk, SlotCopies, is_single
from broker_node.storage.backup import Backup, Manifest, find_backups
from broker_node.storage.backup_progress import BackupProgress
from broker_node.storage.directory import PARTIAL_FILE, make_directory, sync_directory
from meta_service.stored_state import StoredState, read_state
from mq9.common.config.limits import SLOTS
from mq9.common.config.settings import RESTORED_ACCESS_FILE
from mq9.common.files.disk import sync_file
from mq9.common.files.file_systems import own_entries
from mq9.common.files.text_files import read_text
from mq9.errors import Mq9Error, error
from mq9.lmdb_format.lmdb_file import DATA_FILE

_ACCESS_NOTE: Final = "access.path"  # It tells a cluster that takes this data where the users are.
_RESULTS: Final = (DATA_FILE, RESTORED_ACCESS_FILE, _ACCESS_NOTE)
_NOT_ONE_MOMENT: Final = (
    "the parts were copied one after the other, so messages between slots can be lost or doubled"
)


@dataclass(slots=True)
class _Parts:
    """The parts of a backup that have been read."""

    brokers: list[BrokerDisk] = field(default_factory=list)
    metas: list[StoredState] = field(default_factory=list)
    singles: list[Path] = field(default_factory=list)  # The data files of single servers.
    manifests: dict[str, Manifest] = field(default_factory=dict)  # By URL.


class _Merged(NamedTuple):
    """The result of a merge."""

    manifest: Manifest
    path: Path  # The data file, in the working folder.
    users: str | None  # The access document, if the backup has one.


def has_data(directory: Path) -> bool:
    """Whether a directory contains more than an interrupted restore leaves."""
    names = {path.name for path in own_entries(directory)}
    is_interrupted = PARTIAL_FILE in names
    if is_interrupted:
        names -= {PARTIAL_FILE, *_RESULTS}
    return bool(names)


def restore_merged(
    url: str,
    directory: Path,
    mark: Callable[[Path, Manifest], None] | None,
    *,
    lose_data: bool,
    progress: BackupProgress | None = None,
    note: Callable[[str], None] = lambda _: None,
) -> Manifest:
    """Restore the backup, or all parts below it. Returns a manifest with the files of all parts.

    Raises INVALID_REQUEST if the parts are not one backup; without `lose_data`, DATA_DAMAGED if
    they are not enough. `note` gets each warning.
    """
    directory = directory.absolute()
    make_directory(directory)
    with _locked(directory):
        if has_data(directory):
            raise error("INVALID_REQUEST", reason=f"{directory} is not empty")
        folder = directory / PARTIAL_FILE
        _clear(directory)
        try:
            with storage_errors(directory):
                backups = find_backups(url, folder, note, progress)
                merged = _merge(backups, folder, note, lose_data=lose_data)
            if mark is not None:
                mark(merged.path, merged.manifest)
        except Mq9Error, OSError:
            # The folder stays: a server that starts anyway must not begin without the data.
            _clear(directory)
            raise
        _install(merged, directory, note)
    return merged.manifest


def _install(merged: _Merged, directory: Path, note: Callable[[str], None]) -> None:
    """Move the result into place. The working folder is deleted only when all is durable."""
    if merged.users is not None:
        _write(directory / RESTORED_ACCESS_FILE, merged.users)
        _write(directory / _ACCESS_NOTE, RESTORED_ACCESS_FILE)
        note(
            f"the users and grants are in {directory / RESTORED_ACCESS_FILE}; a server or a cluster takes them from there"
        )
    merged.path.chmod(0o600)
    with merged.path.open("rb") as file:
        sync_file(file.fileno())
    merged.path.rename(directory / DATA_FILE)
    sync_directory(directory)
    shutil.rmtree(directory / PARTIAL_FILE)
    sync_directory(directory)


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise error(
                "INVALID_REQUEST", reason=f"another restore is writing to {directory}"
            ) from None
        yield
    finally:
        os.close(descriptor)


def _clear(directory: Path) -> None:
    """Delete the files of an earlier restore, leaving only its empty working folder."""
    folder = directory / PARTIAL_FILE
    if folder.is_file():  # A restore without --merge has left it.
        folder.unlink()
    make_directory(folder)
    for path in (*folder.iterdir(), *(directory / name for name in _RESULTS)):
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)


def _write(path: Path, text: str) -> None:
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(text.encode())
        file.flush()
        sync_file(file.fileno())


def _merge(
    backups: list[Backup], folder: Path, note: Callable[[str], None], *, lose_data: bool
) -> _Merged:
    """Merge the parts of a backup into one data file in `folder`."""
    path = folder / "slots"
    parts = _Parts()
    with closing(FileWriter(path)) as target:
        copies = SlotCopies(target)
        for backup in backups:
            for name in backup.manifest.files:
                if PurePosixPath(name).name == DATA_FILE:
                    _read_part(backup, name, folder, copies, parts, note)
    if not parts.manifests:
        raise error("DATA_DAMAGED", reason="no part of the backup can be read")
    if parts.singles:
        if len(parts.manifests) > 1:
            raise error(
                "INVALID_REQUEST",
                reason=f"these are several backups; name one of them: {', '.join(parts.manifests)}",
            )
        backup = next(backup for backup in backups if backup.url in parts.manifests)
        return _Merged(backup.manifest, parts.singles[0], _read_restored_users(backup, folder))

    view = max(parts.metas, key=lambda state: state.last_entry).view if parts.metas else None
    manifest, is_one_moment = check_moments(parts.manifests, parts.brokers, view)
    if not is_one_moment and len(parts.brokers) > 1:
        note(f"warning: {_NOT_ONE_MOMENT}")
    if losses := find_losses(view, parts.brokers, copies.newest, is_one_moment=is_one_moment):
        if not lose_data:
            raise error(
                "DATA_DAMAGED",
                reason=f"{losses}. Use a complete backup, or accept the loss with --lose-data",
            )
        note(f"warning: {losses}")
    known_slots = view.config.slots if view is not None else None
    path = _rewrite_as_single(path, copies, known_slots)
    users = view.config.access if view is not None else ""
    return _Merged(manifest, path, users or None)


def _read_restored_users(backup: Backup, folder: Path) -> str | None:
    """Return the access document in the backup of a single server, if it has one."""
    if RESTORED_ACCESS_FILE not in backup.manifest.files:
        return None
    backup.read(RESTORED_ACCESS_FILE, folder / RESTORED_ACCESS_FILE)
    return read_text(str(folder / RESTORED_ACCESS_FILE))


def _rewrite_as_single(path: Path, copies: SlotCopies, known_slots: int | None) -> Path:
    """Replace the file of a cluster's slots with that of a single server, which has SLOTS slots.

    `known_slots` is the cluster's number of slots, or None if the backup lacks the meta service.
    """
    is_known = known_slots is not None
    guessed_slots = max([SLOTS, *(slot + 1 for slot in copies.newest)])
    slots = guessed_slots if known_slots is None else known_slots
    if known_slots != SLOTS:  # This step is right for any number of slots.
        path = _rewrite(
            path,
            "other-slots",
            lambda source, target: change_slots(source, target, slots, is_known=is_known),
        )
    return _rewrite(path, "single", lambda source, target: write_single(source, target, slots))


def _read_part(
    backup: Backup,
    name: str,
    folder: Path,
    copies: SlotCopies,
    parts: _Parts,
    note: Callable[[str], None],
) -> None:
    """Add one data file of a backup to `parts`.

    A corrupt file is skipped with a warning, because other replicas may have all its data.
    """
    copy = folder / "part" / DATA_FILE
    make_directory(copy.parent)
    try:
        backup.read(name, copy)
        with closing(FileReader(copy)) as source:
            is_meta = not source.is_broker
            is_alone = is_single(source)
            if not (is_meta or is_alone):
                parts.brokers.append(copies.add(source))
        if is_alone:
            parts.singles.append(copy.rename(folder / "server"))
        elif is_meta:
            state = read_state(copy.parent)
            if state.view.is_bootstrapped:
                parts.metas.append(state)
        parts.manifests[backup.url] = backup.manifest
    except Mq9Error as failure:
        if failure.code != "DATA_DAMAGED":
            raise
        note(f"warning: the restore continues without a part: {failure.text}")
    shutil.rmtree(copy.parent)


def _rewrite(path: Path, name: str, write: Callable[[FileReader, FileWriter], None]) -> Path:
    """Replace a file with a new one of this name."""
    with closing(FileReader(path)) as source, closing(FileWriter(path.with_name(name))) as target:
        write(source, target)
    path.unlink()
    return path.with_name(name)
