"""`mq9 trim` returns the free pages of data files to the disk (broker_node/storage/trimming.py).

The command trims the file of a stopped server itself. A running server is asked with a request
file, which it deletes when it has finished.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated, Final

import click

from mq9.cli.common import output
from mq9.cli.common.command import Json, command
from mq9.cli.common.parameters import argument
from mq9.errors import StorageError, error

app = click.Group()

_POLL_S: Final = 0.1
_STALLED_S: Final = 60.0  # A broker whose file has not shrunk for so long does not trim it.


@command(app, "trim")
def trim(
    directory: Annotated[Path, argument("Data directory of a running or stopped server.")],
    json: Json = False,
) -> None:
    """Return the unused space of a data file to the disk. Deletes nothing, and needs no free space.

    Run it on the server's machine, as the same user.
    """
    # `--help` does not need the store.
    from broker_node.storage.directory import LOCK_FILE  # noqa: PLC0415
    from broker_node.storage.trimming import allocated_bytes  # noqa: PLC0415
    from mq9.lmdb_format.lmdb_file import DATA_FILE  # noqa: PLC0415

    folders = [
        folder
        for folder in (directory, *sorted(directory.glob("broker[0-9]*")))
        if (folder / DATA_FILE).exists() and (folder / LOCK_FILE).exists()
    ]
    if not folders:
        raise error("INVALID_REQUEST", reason=f"{directory} is not the data directory of a broker")
    for folder in folders:
        before_bytes = allocated_bytes(folder / DATA_FILE)
        try:
            _trim_file(folder / DATA_FILE)
        except OSError as failure:
            raise error("STORAGE_FAILED", reason=f"{folder}: {failure.strerror}") from failure
        file_bytes = allocated_bytes(folder / DATA_FILE)
        returned_bytes = max(before_bytes - file_bytes, 0)
        output.result(
            {"directory": str(folder), "returned_bytes": returned_bytes, "file_bytes": file_bytes},
            f"{folder}: returned {output.size_text(returned_bytes)}; "
            f"the data file takes {output.size_text(file_bytes)}",
            as_json=json,
        )


def _trim_file(path: Path) -> None:
    """Trim the file of a stopped server, or ask a running one and wait."""
    from broker_node.storage import trimming  # noqa: PLC0415  # as above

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
            reason = f"the server does not trim {path}: it has stopped, or runs an older release"
            raise error("UNAVAILABLE", reason=reason)


def _is_in_use(directory: Path) -> bool:
    from broker_node.storage.directory import locked_for_reading  # noqa: PLC0415  # as above

    try:
        with locked_for_reading(directory):
            return False
    except StorageError:
        return True
