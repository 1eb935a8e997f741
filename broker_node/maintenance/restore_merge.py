"""`mq9 restore --merge`: any backup becomes the directory of a single server.

The parts are read one after the other, and the newest copy of each slot goes into one file.
restore_checks.py decides whether that is enough. The file is then rewritten in the form of a single
server, and moved into place (docs/design/storage.md#merged-restore).
"""

import shutil
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

from broker_node.cluster.membership import archive_owner
from broker_node.cluster.replication.stored_view import ACCESS_KEY, VIEW_KEY
from broker_node.maintenance import directory_notes
from broker_node.maintenance.restore_checks import check_moments, find_losses
from broker_node.restoration.data_files import FileReader, FileWriter, storage_errors
from broker_node.restoration.other_slots import change_slots
from broker_node.restoration.single_form import write_single
from broker_node.restoration.slot_copies import BrokerDisk, SlotCopies, is_single
from broker_node.storage.backup import Backup, Manifest, find_backups
from broker_node.storage.backup_progress import BackupProgress
from broker_node.storage.directory import make_directory
from broker_node.storage.interface import Table
from broker_node.storage.restore_folder import Folders, restoring
from broker_node.storage.restore_folder import has_data as has_data  # noqa: PLC0414  # for callers
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.stored_state import StoredState, read_state
from mq9.common.config.limits import SLOTS
from mq9.common.files.access_notes import PATH_FILE, RESTORED_FILE, default_file
from mq9.errors import Mq9Error, StorageError, error
from mq9.lmdb_format.lmdb_file import DATA_FILE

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
    # The ACLs that the brokers have stored, each after the revision of its view.
    acls: list[tuple[int, str]] = field(default_factory=list)


class _Merged(NamedTuple):
    """The result of a merge."""

    manifest: Manifest
    path: Path  # The data file, in the working folder.


class MergeHooks(NamedTuple):
    """What the caller does during a merge. See `restore` in storage/backup.py."""

    mark: Callable[[Path, Manifest], None] | None
    prepare: Callable[[Path], None]
    note: Callable[[str], None]  # gets each warning


def restore_merged(
    url: str, directory: Path, hooks: MergeHooks, progress: BackupProgress, *, lose_data: bool
) -> Manifest:
    """Restore the backup, or all parts below it. Returns a manifest with the files of all parts.

    Raises INVALID_REQUEST if the parts are not one backup; without `lose_data`, DATA_DAMAGED if
    they are not enough.
    """
    with restoring(directory) as folders:
        with storage_errors(directory):
            backups = find_backups(url, folders.work, hooks.note, progress)
            merged = _merge(backups, folders, hooks.note, lose_data=lose_data)
        _copy_archive_notes(backups, folders)
        if hooks.mark is not None:
            hooks.mark(merged.path, merged.manifest)
        merged.path.rename(folders.result / DATA_FILE)
        hooks.prepare(folders.result)
    if default_file(directory):
        hooks.note(
            f"the users and grants are in {directory / RESTORED_FILE}; a server or a cluster takes them from there"
        )
    return merged.manifest


def _copy_archive_notes(backups: list[Backup], folders: Folders) -> None:
    """List the archives that any part names in one file of the result."""
    urls: set[str] = set()
    copy = folders.work / archive_owner.URL_FILE
    for backup in backups:
        for name in backup.manifest.files:
            if PurePosixPath(name).name in archive_owner.FILES:
                # A corrupt part is skipped, and the data files name the archive too.
                with suppress(StorageError):
                    backup.read(name, copy)
                    urls |= archive_owner.read_urls(copy)
    (folders.result / archive_owner.ORIGINAL_FILE).write_text("\n".join(urls), encoding="utf-8")


def _merge(
    backups: list[Backup], folders: Folders, note: Callable[[str], None], *, lose_data: bool
) -> _Merged:
    """Merge the parts of a backup into one data file. The files about the ACL go to the result."""
    folder = folders.work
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
        for name in backup.manifest.files.keys() & directory_notes.OF_SERVER:
            backup.read(name, folders.result / name)
        return _Merged(backup.manifest, parts.singles[0])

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
    # Even --lose-data must not lose the protection of the data.
    users = view.config.access if view is not None else max(parts.acls, default=(0, ""))[1]
    if users:
        (folders.result / RESTORED_FILE).write_bytes(users.encode())
        (folders.result / PATH_FILE).write_bytes(RESTORED_FILE.encode())
    return _Merged(manifest, path)


def _stored_acl(source: FileReader) -> tuple[int, str]:
    """Return the revision of the view that a broker has stored, and its ACL."""
    view = meta.KnownView.FromString(source.payload(Table.META, VIEW_KEY))
    return view.version.rev, source.payload(Table.META, ACCESS_KEY).decode()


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
                parts.acls.append(_stored_acl(source))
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
