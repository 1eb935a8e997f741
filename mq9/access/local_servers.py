"""Finds the data directory of a broker that runs on this machine, from any working directory.

    DATA_DIR/server.id                the `server_id` of its INFO; locked while the process runs
    ~/.config/mq9/servers/PORT.ID     a symbolic link to DATA_DIR

Neither is a secret, and neither grants anything: a login needs the operator key in that directory.
This module needs a Unix system, as brokers do.
"""

import fcntl
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

ID_FILE: Final = "server.id"
_ID_BYTES_MAX: Final = 128


def announce(data_dir: Path, server_id: str, port: int) -> None:
    """Mark a directory as that of this process, until it ends.

    A failure is ignored, because a broker must also start on a full disk or without a home.
    """
    with suppress(OSError, RuntimeError):
        # A reader could hold the lock of the old file. The new one stays open, to keep its lock.
        (data_dir / ID_FILE).unlink(missing_ok=True)
        descriptor = os.open(data_dir / ID_FILE, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        os.write(descriptor, server_id.encode())

        folder = _folder()
        existing = next(each for each in folder.parents if each.exists())
        if existing.stat().st_uid != os.geteuid():
            return  # Under sudo, the owner of this home could not use the new folders.
        for each in (folder.parent.parent, folder.parent, folder):
            each.mkdir(mode=0o700, exist_ok=True)
        (folder / f"{port}.{server_id}").symlink_to(data_dir.resolve())
        for link in folder.iterdir():
            if link.is_symlink() and not _is_current(link):
                link.unlink(missing_ok=True)


def running_id(data_dir: Path) -> str:
    """Return the id of the broker that runs in a directory; empty if none is known to."""
    with suppress(OSError), (data_dir / ID_FILE).open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return file.read(_ID_BYTES_MAX).decode(errors="replace")
    return ""


def announced(port: int | None = None) -> list[Path]:
    """Return the directories of this user's running brokers, or of those with this client port."""
    with suppress(OSError, RuntimeError):
        links = _folder().glob(f"{port or '*'}.*")
        return sorted(link.resolve() for link in links if _is_current(link))
    return []


def directory_of(server_id: str, roots: Iterable[Path]) -> Path | None:
    """Return the directory of the running broker with this id.

    `roots` are further directories of servers or local clusters, which another user may run.
    """
    directories = announced()
    for root in roots:
        with suppress(OSError):
            directories += (root, *root.glob("broker*"))
    return next((each for each in directories if server_id and running_id(each) == server_id), None)


def _is_current(link: Path) -> bool:
    return link.suffix == f".{running_id(link)}"


def _folder() -> Path:
    """Return the folder of the links. Raises RuntimeError if the user has no home."""
    return Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "mq9" / "servers"
