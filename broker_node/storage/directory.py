"""The lock and the crash report of a data directory.

A process that uses the directory keeps `mq9.lock` locked (flock). The file has one line of text:

    mq9 1 pid=12 host=web-1 phase=serving txn=42 commit=977 checkpoint=3 journal=4 data=open crc=...

`phase` tells the next process how this one ended:

    closed     cleanly
    serving    by a kill or a power cut, which does not harm LMDB
    opening    while it opened the data file, which a corrupt file may have caused
    repaired   after an accepted loss

The rest of the line is `Progress`. Data files that contain less than it states are corrupt, or old
copies. Only a start and a stop sync the line. After a power cut it may be old, but it is never
ahead of the data. The same holds for `mq9.acknowledged`, which has the number of the last commit.

A server adds a second line, such as `reserve=1073741824`, so that a backup knows its disk reserve.

Python's faulthandler writes `crash.txt` when a fatal signal ends the process. A read of a corrupt
page aborts the process, and a read beyond the end of a truncated file raises SIGBUS. After a
kill -9, the file is empty. So only an end that corruption may have caused makes the next start
verify every record before it serves.
"""

import contextlib
import faulthandler
import fcntl
import logging
import mmap
import os
import re
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple, TextIO
from zlib import crc32

from mq9.common.files.backups import check_no_backup, check_no_restore
from mq9.common.files.disk import sync_data, sync_file
from mq9.errors import Mq9Error, error

log = logging.getLogger("mq9.storage")

LOCK_FILE: Final = "mq9.lock"
ACKNOWLEDGED_FILE: Final = "mq9.acknowledged"
DAMAGED_FOLDER: Final = "damaged"  # has a folder with the corrupt files for each repair
# In such a folder, this file says that the operator wants to use the corrupt data file.
ACCEPTED_FILE: Final = "accepted"
CRASH_FILE: Final = "crash.txt"
CRASH_FILE_OLD: Final = "crash.old.txt"
# The line is padded to this length, so that nothing remains of a longer line.
_LINE_BYTES: Final = 256
_LINE: Final = re.compile(rb"mq9 1 pid=(\d+) host=(\S*) phase=(\w+) (.*)")
_PROGRESS: Final = re.compile(
    rb"(txn=(\d+) commit=(\d+) checkpoint=(\d+) journal=(\d+) data=(\w+)) crc=([0-9a-f]{8})"
)
_OLD_PROGRESS: Final = re.compile(rb"txn=(\d+)")  # of releases up to feature level 3
# `mq9.acknowledged`: the number of a commit, and that number XOR the id of its journal. The XOR
# serves as a checksum, because corruption in either half yields the id of no journal.
_COUNTER: Final = struct.Struct("<QQ")


class Progress(NamedTuple):
    """What a store has made durable. 0 stands for an unknown number."""

    txn: int = 0  # of LMDB
    commit: int = 0
    checkpoint: int = 0
    journal: int = 0  # the random id of the journal
    data: str = "unknown"  # `open`: the data file needs the journal; `complete`: it does not


class LockHolder(NamedTuple):
    """The process that holds the directory, or held it last, as the lock file describes it."""

    pid: int
    host: str
    phase: str
    progress: Progress


_NO_HOLDER: Final = LockHolder(0, "", "closed", Progress())


def _host() -> str:
    return os.uname().nodename[:64]


def _read_holder(fd: int) -> LockHolder:
    match = _LINE.match(os.pread(fd, _LINE_BYTES, 0))
    if match is None:
        return _NO_HOLDER
    phase = match[3].decode()
    return LockHolder(
        int(match[1]),
        match[2].decode("utf-8", "replace"),
        phase,
        _parse_progress(match[4].rstrip(), phase),
    )


def _parse_progress(text: bytes, phase: str) -> Progress:
    """Parse the end of the line. A corrupt one states nothing."""
    match = _PROGRESS.fullmatch(text)
    if match is not None:
        checked_text, txn, commit, checkpoint, journal, data, checksum = match.groups()
        if crc32(checked_text) == int(checksum, 16):
            return Progress(int(txn), int(commit), int(checkpoint), int(journal), data.decode())
    old_match = _OLD_PROGRESS.fullmatch(text)
    if old_match is not None and int(old_match[1]):
        data_by_phase = {"serving": "open", "closed": "complete"}
        return Progress(int(old_match[1]), data=data_by_phase.get(phase, "unknown"))
    return Progress()


def read_progress(directory: Path) -> Progress:
    """Return what the lock file states, also while a process holds it. Raises OSError."""
    try:
        with (directory / LOCK_FILE).open("rb") as file:
            return _read_holder(file.fileno()).progress
    except FileNotFoundError:
        return Progress()


def write_reserve(directory: Path, reserve_bytes: int) -> None:
    """As the holder of the lock, state the disk reserve. The store also works without this."""
    with contextlib.suppress(OSError), (directory / LOCK_FILE).open("r+b") as file:
        os.pwrite(file.fileno(), b"reserve=%-20d\n" % reserve_bytes, _LINE_BYTES)


def read_reserve(directory: Path) -> int:
    """Return the disk reserve of the last server, or 0 if it has stated none."""
    try:
        return int((directory / LOCK_FILE).read_bytes()[_LINE_BYTES:].removeprefix(b"reserve="))
    except OSError, ValueError:
        return 0


def _lock(fd: int, directory: Path) -> None:
    """Lock the lock file. Raises STORAGE_FAILED, which names the process that holds the lock."""
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as failure:
        holder = _read_holder(fd)
        where = f"process {holder.pid}" + (f" on {holder.host}" if holder.host != _host() else "")
        raise error(
            "STORAGE_FAILED", reason=f"directory {directory} is in use by {where}"
        ) from failure
    except OSError as failure:  # a file system without locks
        raise error(
            "STORAGE_FAILED", reason=f"{directory / LOCK_FILE} cannot be locked: {failure.strerror}"
        ) from failure


def sync_directory(path: Path) -> None:
    """Make the directory entries of `path` durable."""
    fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync_file(fd)
    finally:
        os.close(fd)


def is_corruption_accepted(directory: Path) -> bool:
    """Whether the operator has decided to use a data file with corrupt pages."""
    return any(directory.glob(f"{DAMAGED_FOLDER}/*/{ACCEPTED_FILE}"))


def make_directory(path: Path) -> None:
    """Create `path` and its missing parents durably. Raises STORAGE_FAILED."""
    try:
        missing = [folder for folder in (path, *path.parents) if not folder.exists()]
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        for folder in missing:
            sync_directory(folder.parent)
    except OSError as failure:
        raise error(
            "STORAGE_FAILED", reason=f"{path} cannot be created: {failure.strerror}"
        ) from failure


class DirectoryLock:
    """The exclusive lock of a data directory. `previous` describes its last holder."""

    def __init__(self, directory: Path) -> None:
        """Lock an existing directory. Raises STORAGE_FAILED, or INVALID_REQUEST for a backup."""
        self.directory = directory
        check_no_backup(directory)
        check_no_restore(directory)
        try:
            self._fd = os.open(directory / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as failure:
            raise error(
                "STORAGE_FAILED", reason=f"{directory / LOCK_FILE}: {failure.strerror}"
            ) from failure
        try:
            _lock(self._fd, directory)
        except Mq9Error:
            os.close(self._fd)
            raise
        self.previous = _read_holder(self._fd)
        self._prefix = b"mq9 1 pid=%d host=%s phase=" % (os.getpid(), _host().encode())
        self._phase = b"closed"
        self._has_warned = False

    def mark(self, phase: bytes, progress: Progress, *, sync: bool = False) -> None:
        """Write the phase (`opening`, `serving`, `closed` or `repaired`) and the progress."""
        self._phase = phase
        self.advance(progress, sync=sync)

    def advance(self, progress: Progress, *, sync: bool = False) -> None:
        """Write the progress, which costs one write to the page cache.

        If the write fails, the commit is still valid: an older number in the file is never wrong.
        """
        text = b"txn=%d commit=%d checkpoint=%d journal=%d data=%s" % (
            *progress[:4],
            progress.data.encode(),
        )
        line = b"%s%s %s crc=%08x" % (self._prefix, self._phase, text, crc32(text))
        try:
            os.pwrite(self._fd, line.ljust(_LINE_BYTES - 1) + b"\n", 0)
            if sync:
                sync_data(self._fd)
        except OSError as failure:
            if not self._has_warned:
                self._has_warned = True
                log.warning("%s cannot be written: %s", self.directory / LOCK_FILE, failure)

    def release(self) -> None:
        """Unlock the directory, by closing the file descriptor."""
        os.close(self._fd)


class CommitCounter:
    """Writes the number of the last commit to `mq9.acknowledged`, as evidence for loss.py.

    The file is mapped, because a system call after each commit would have to wait for the GIL.
    """

    def __init__(self, directory: Path, journal: int) -> None:
        """Create the file. If the disk has no space for it, the counter is only in memory."""
        self._journal = journal
        try:
            with open(
                directory / ACKNOWLEDGED_FILE, "w+b", buffering=0, opener=_open_private
            ) as file:
                file.write(bytes(_COUNTER.size))
                self._map = mmap.mmap(file.fileno(), _COUNTER.size)
        except (OSError, ValueError) as failure:
            log.warning("%s cannot be written: %s", directory / ACKNOWLEDGED_FILE, failure)
            self._map = mmap.mmap(-1, _COUNTER.size)

    def advance(self, commit: int) -> None:
        """Record a commit that is durable, and will not be undone."""
        _COUNTER.pack_into(self._map, 0, commit, commit ^ self._journal)

    def close(self) -> None:
        self._map.close()


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o600)


def read_acknowledged(directory: Path) -> dict[int, int]:
    """Return {id of the journal: last acknowledged commit}, or nothing. Raises OSError."""
    try:
        commit, mixed = _COUNTER.unpack_from((directory / ACKNOWLEDGED_FILE).read_bytes())
    except FileNotFoundError, struct.error:
        return {}
    journal = commit ^ mixed
    return {journal: commit} if journal else {}  # The file has zeros until the first commit.


@contextlib.contextmanager
def locked_for_reading(directory: Path) -> Iterator[None]:
    """Lock a directory, even a read-only one, and change nothing in it. Raises STORAGE_FAILED."""
    try:
        fd = os.open(directory / LOCK_FILE, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        yield  # No broker has used this directory, or it is a copy of the data file alone.
        return
    except OSError as failure:
        raise error(
            "STORAGE_FAILED", reason=f"{directory / LOCK_FILE}: {failure.strerror}"
        ) from failure
    try:
        _lock(fd, directory)
        yield
    finally:
        os.close(fd)


class CrashMarker:
    """`crash.txt`, which a dying process writes for the next one. A process has at most one."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / CRASH_FILE
        self._old = directory / CRASH_FILE_OLD
        self._file: TextIO | None = None

    def read(self) -> str:
        """Return the traceback of the last process, or "" if no fatal signal ended it."""
        try:
            return self._path.read_text(errors="replace")
        except FileNotFoundError:
            return ""

    def report(self, text: str) -> None:
        """Make the next start verify the data, although this process does not die."""
        with contextlib.suppress(OSError), self._path.open("a") as file:
            file.write(f"{text}\n")

    def archive(self) -> None:
        """Rename a verified report, so that operators can read it but the next start ignores it."""
        with contextlib.suppress(FileNotFoundError):
            self._path.replace(self._old)

    def arm(self) -> None:
        """Write a traceback at a fatal signal, unless faulthandler is enabled already."""
        if faulthandler.is_enabled():
            return
        self._file = self._path.open("w")
        faulthandler.enable(self._file)

    def disarm(self) -> None:
        """Undo `arm`."""
        if self._file is not None:
            faulthandler.disable()
            self._file.close()
            self._file = None
