"""The working folder of a restore, DIRECTORY/data.mdb.partial. No server starts while it exists.

It is the first thing that a restore creates, and stays after a failure. Otherwise a server would
take the directory for a new one, and start without the data. The next attempt uses it again.
"""

import fcntl
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from broker_node.storage.directory import make_directory, sync_directory
from mq9.common.files.backups import PARTIAL_FILE
from mq9.common.files.disk import sync_file
from mq9.common.files.file_systems import own_entries
from mq9.errors import error
from mq9.lmdb_format.lmdb_file import DATA_FILE

# A restore that is killed in its last step has moved some of these files into place.
_RESULTS: Final = (DATA_FILE, "access.path", "access.last", "access.restored", "archive.original")


class Folders(NamedTuple):
    """Where a restore writes."""

    work: Path  # for temporary files
    result: Path  # Its entries become those of the data directory.


def has_data(directory: Path) -> bool:
    """Whether a directory contains more than an interrupted restore leaves."""
    return bool(_foreign_names(directory))


def _foreign_names(directory: Path) -> list[str]:
    names = [path.name for path in own_entries(directory)]
    leftovers = (PARTIAL_FILE, *_RESULTS) if PARTIAL_FILE in names else ()
    return [name for name in names if name not in leftovers]


@contextmanager
def restoring(directory: Path) -> Iterator[Folders]:
    """Provide the folders, and move the result into `directory` if the block succeeds.

    Raises INVALID_REQUEST if the directory has data, or another restore uses it.
    """
    directory = directory.resolve()
    make_directory(directory)
    with _locked(directory):
        if names := _foreign_names(directory):
            reason = f"{directory} is not empty: it contains {names[0]}"
            raise error("INVALID_REQUEST", reason=reason)
        folders = Folders(directory / PARTIAL_FILE, directory / PARTIAL_FILE / "result")
        _clear(directory)
        make_directory(folders.result)
        try:
            yield folders
        except BaseException:  # The next attempt needs the space.
            _clear(directory)
            raise
        _install(folders, directory)


def _install(folders: Folders, directory: Path) -> None:
    """Move the result into place. The working folder is deleted only when all is durable."""
    for path in folders.result.rglob("*"):
        if path.is_dir():
            sync_directory(path)
            continue
        path.chmod(0o600)
        with path.open("rb") as file:
            sync_file(file.fileno())
    for path in sorted(folders.result.iterdir()):
        path.rename(directory / path.name)
    sync_directory(directory)
    shutil.rmtree(folders.work)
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
    for name in _RESULTS:
        (directory / name).unlink(missing_ok=True)
    if folder.is_file():  # The restore of an earlier release has left it.
        folder.unlink()
    make_directory(folder)
    for path in folder.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
