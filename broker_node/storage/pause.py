"""Lets a backup pause the commits of brokers, so that it can read all disks at one moment.

The two processes use the file `pause` in the data directory. The backup creates and locks it. Its
only byte is the state:

    ?  the backup asks for the pause
    P  the broker commits nothing, and LMDB has all earlier commits
    -  the broker commits again; it writes this first

The broker continues as soon as the file is not locked, which is also the case when the backup dies,
and at the latest after BACKUP_PAUSE_S_MAX. See docs/design/storage.md#backups.

A lock needs no credentials, and the time limit ends the pause before a replica would fall out of
sync.
"""

import fcntl
import logging
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from broker_node.storage.commit import GroupCommit
from broker_node.storage.lmdb_store import LmdbStore
from mq9.common.base.clock import Clock
from mq9.common.config.limits import BACKUP_PAUSE_S_MAX

log = logging.getLogger("mq9.storage")

PAUSE_FILE: Final = "pause"
POLL_S: Final = 0.005  # while one process waits for the other
_ASKED, _PAUSED, _ENDED = b"?", b"P", b"-"


class PauseRequest:
    """The request of a backup that one broker pauses."""

    def __init__(self, directory: Path) -> None:
        """Ask for the pause. Raises OSError."""
        self._path = directory / PAUSE_FILE
        # Each request has a new file, so that it cannot read the reply to an earlier one.
        self._path.unlink(missing_ok=True)
        self._file = self._path.open("xb+", buffering=0)
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX)
            self._file.write(_ASKED)
        except OSError:
            self.close()
            raise

    def is_waiting(self) -> bool:
        """Whether the broker has not replied yet."""
        return os.pread(self._file.fileno(), 1, 0) == _ASKED

    def is_paused(self) -> bool:
        """Whether the pause has begun, and has not ended."""
        return os.pread(self._file.fileno(), 1, 0) == _PAUSED

    def close(self) -> None:
        """Let the broker continue."""
        self._file.close()
        self._path.unlink(missing_ok=True)


class BackupPauses:
    """Pauses the commits of a broker while a backup requests it."""

    def __init__(
        self,
        store: LmdbStore,
        commit: GroupCommit,
        clock: Clock,
        call_later: Callable[[float, Callable[[], None]], object],
    ) -> None:
        self._store = store
        self._commit = commit
        self._clock = clock
        self._call_later = call_later
        self._path = store.directory / PAUSE_FILE
        self._fd: int | None = None  # of the present request
        self._begun_s = 0.0

    def tick(self) -> None:
        """Begin a pause if a backup asks for one."""
        if self._fd is not None:
            return
        try:
            fd = os.open(self._path, os.O_RDWR | os.O_CLOEXEC)
        except OSError:
            return
        if not _is_asked(fd):
            os.close(fd)
            return
        self._fd, self._begun_s = fd, self._clock.monotonic_s()
        self._commit.pause(self._on_paused)
        self._call_later(POLL_S, self._poll)

    def _on_paused(self) -> None:
        self._store.flush()
        # Without space, the flush may have failed. With no reply, the backup reads the journal.
        if self._store.stat().writable:
            self._reply(_PAUSED)

    def _poll(self) -> None:
        if self._fd is None:
            return
        if _is_locked(self._fd) and self._clock.monotonic_s() - self._begun_s < BACKUP_PAUSE_S_MAX:
            self._call_later(POLL_S, self._poll)
        else:
            self.end()

    def end(self) -> None:
        """Let the commits continue. Call this also before the commit closes."""
        if self._fd is None:
            return
        self._reply(_ENDED)
        os.close(self._fd)
        self._fd = None
        self._commit.resume()
        log.info(
            "commits have paused for %.0f ms for a backup",
            1000 * (self._clock.monotonic_s() - self._begun_s),
        )

    def _reply(self, state: bytes) -> None:
        assert self._fd is not None, "only a request gets a reply"
        with suppress(OSError):  # The commits must continue in any case.
            os.pwrite(self._fd, state, 0)


def _is_asked(fd: int) -> bool:
    try:
        return os.pread(fd, 1, 0) == _ASKED and _is_locked(fd)
    except OSError:
        return False


def _is_locked(fd: int) -> bool:
    try:
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as failure:
        return isinstance(failure, BlockingIOError)
    return False
