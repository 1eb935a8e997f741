"""Returns the free pages of data files to the disk (broker_node/storage/trimming.py).

The file of a stopped server is trimmed in this process. A running server is asked with a request
file, which it deletes when it has finished.
"""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from broker_node.storage import trimming
from broker_node.storage.directory import LOCK_FILE, locked_for_reading
from mq9.errors import StorageError, error
from mq9.lmdb_format.lmdb_file import DATA_FILE

_POLL_S: Final = 0.1
_STALLED_S: Final = 60.0  # A broker whose file has not shrunk for so long does not trim it.


class Trimmed(NamedTuple):
    """The result for the directory of one broker."""

    folder: Path
    returned_bytes: int
    file_bytes: int  # what the data file still takes on the disk


def trim_brokers(directory: Path) -> Iterator[Trimmed]:
    """Trim the data of a broker, or that of each broker of a local cluster."""
    folders = [
        folder
        for folder in (directory, *sorted(directory.glob("broker[0-9]*")))
        if (folder / DATA_FILE).exists() and (folder / LOCK_FILE).exists()
    ]
    if not folders:
        raise error("INVALID_REQUEST", reason=f"{directory} is not the data directory of a broker")
    for folder in folders:
        before_bytes = trimming.allocated_bytes(folder / DATA_FILE)
        try:
            _trim_file(folder / DATA_FILE)
        except OSError as failure:
            raise error("STORAGE_FAILED", reason=f"{folder}: {failure.strerror}") from failure
        file_bytes = trimming.allocated_bytes(folder / DATA_FILE)
        yield Trimmed(folder, max(before_bytes - file_bytes, 0), file_bytes)


def _trim_file(path: Path) -> None:
    """Trim the file of a stopped server, or ask a running one and wait."""
    with path.open("r+b") as file:
        if not trimming.can_punch_holes(file.fileno()):
            reason = f"{path} cannot be trimmed on this system: take a backup, and restore it"
            raise error("INVALID_REQUEST", reason=reason)
    if not _is_in_use(path.parent):
        trimming.trim_stopped(path.parent)
        return

    request = path.with_name(trimming.REQUEST_FILE)
    request.touch()
    least_bytes = trimming.allocated_bytes(path)
    shrunk_s = time.monotonic()
    while request.exists():
        time.sleep(_POLL_S)
        file_bytes = trimming.allocated_bytes(path)
        if file_bytes < least_bytes:
            least_bytes = file_bytes
            shrunk_s = time.monotonic()
        elif time.monotonic() > shrunk_s + _STALLED_S:
            request.unlink(missing_ok=True)
            reason = f"the server does not trim {path}: it has stopped, or hangs"
            raise error("UNAVAILABLE", reason=reason)


def _is_in_use(directory: Path) -> bool:
    try:
        with locked_for_reading(directory):
            return False
    except StorageError:
        return True
