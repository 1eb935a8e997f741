"""Recognizes a backup and an unfinished restore, so that no program uses them as a data directory.

A program calls `check_no_backup` and `check_no_restore` before it writes to a data directory.
broker_node/storage/backup.py writes and restores backups.
See docs/design/storage.md#backups.
"""

import hashlib
import os
import shlex
from pathlib import Path
from typing import Final

import msgspec

from mq9.common.files.file_systems import own_entries
from mq9.common.files.text_files import read_bytes
from mq9.errors import error

MANIFEST: Final = "backup.json"
# the job of the Helm chart writes it beside the parts, and lists the brokers in it
STATUS: Final = "status.json"
# This folder exists in a data directory until `mq9 restore` has succeeded.
PARTIAL_FILE: Final = "data.mdb.partial"


class File(msgspec.Struct):
    """One file of a backup."""

    size: int
    sha256: str

    @classmethod
    def of(cls, path: Path) -> File:
        """Read the size and the SHA-256 digest of a file. Raises OSError."""
        with path.open("rb") as file:
            return cls(path.stat().st_size, hashlib.file_digest(file, "sha256").hexdigest())

    def matches(self, path: Path) -> bool:
        """Whether `path` exists and has this content. Raises OSError."""
        return path.is_file() and path.stat().st_size == self.size and File.of(path) == self


class _Listing(msgspec.Struct):
    """The list of files, which the manifests of all versions contain."""

    files: dict[str, File]


def _listed_files(root: Path) -> dict[Path, File]:
    """The files that the manifest in `root` names; none if it is missing or corrupt."""
    try:
        listing = msgspec.json.decode(read_bytes(root / MANIFEST), type=_Listing)
    except OSError, msgspec.DecodeError:
        return {}
    return {root / name: file for name, file in listing.files.items()}


def backup_of(directory: Path) -> Path | None:
    """The folder with the manifest, if `directory` is a backup.

    It can also be the folder of one process in the backup of a cluster.
    """
    directory = Path(os.path.realpath(directory))
    if os.path.isfile(directory / MANIFEST):  # noqa: PTH113  # as the next one: `Path` raises an error without the permission
        return directory
    is_listed = any(path.parent == directory for path in _listed_files(directory.parent))
    return directory.parent if is_listed else None


def parts_in(directory: Path) -> list[Path]:
    """The backups in a folder that contains nothing else, such as that of `mq9 cluster backup`."""
    try:
        entries = [path for path in own_entries(directory) if path.name != STATUS]
    except OSError:
        return []
    return entries if all(os.path.isfile(path / MANIFEST) for path in entries) else []  # noqa: PTH113


def _has_been_served(directory: Path, root: Path) -> bool:
    """Whether a server has changed the data.

    Releases before 0.6 started on a backup, which then became their data directory.
    """
    try:
        return any(
            path.is_relative_to(directory)
            and any(path.parent.glob("mq9*.lock"))
            and not file.matches(path)
            for path, file in _listed_files(root).items()
        )
    except OSError:
        return False


def is_backup(directory: Path) -> bool:
    """Whether the files in this directory must stay as they are."""
    root = backup_of(directory)
    if root is None:
        return bool(parts_in(directory))
    return not _has_been_served(Path(os.path.realpath(directory)), root)


def check_no_backup(directory: Path) -> None:
    """Raises INVALID_REQUEST for a backup: after a change, it could not be restored."""
    if not is_backup(directory):
        return
    root = backup_of(directory)
    if root is None:
        command = f"mq9 restore --merge {shlex.quote(str(directory))} DIR"
        reason = f"{directory} contains only backups. For the parts of one cluster, run `{command}`, and use DIR"
        raise error(
            "INVALID_REQUEST",
            reason=f"{reason}. Otherwise restore one of them, or use another directory",
        )
    command = f"mq9 restore {shlex.quote(str(root))} DIR"
    reason = f"{directory} is a backup, which must not change: run `{command}`, and use DIR"
    raise error(
        "INVALID_REQUEST",
        reason=f"{reason}. If it is a copy that you do not need as a backup, delete {root / MANIFEST}",
    )


def check_no_restore(directory: Path) -> None:
    """Raise STORAGE_FAILED if a restore has not finished here, or in the folder of a process.

    A start would lack some or all of the restored data.
    """
    patterns = (PARTIAL_FILE, f"broker[0-9]*/{PARTIAL_FILE}", f"meta[0-9]*/{PARTIAL_FILE}")
    leftovers = [path for pattern in patterns for path in directory.glob(pattern)]
    if leftovers:
        raise error(
            "STORAGE_FAILED",
            reason=f"a restore to {directory} has not finished: it has left {leftovers[0]}. "
            "If it has failed, repeat it. To start without its data, empty the directory",
        )
