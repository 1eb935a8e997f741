"""The system calls that allocate disk space and make files durable.

Linux and macOS have different ones.

The standard library shows which of them the system has, so that tests can remove some
(tests/support/fewer_functions).
"""

import errno
import fcntl
import os
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Final

LMDB_LOCK_FILE: Final = "lock.mdb"
META_NODE_LOCK_FILE: Final = "mq9-meta.lock"
_LMDB_LOCK_BYTES: Final = 16 * 1024  # LMDB needs 8 KiB for its 126 readers
# by this file system, such as one in a network
_NOT_SUPPORTED: Final = frozenset({errno.ENOTSUP, errno.EINVAL, errno.ENOTTY})
_SYNC_FILE_RANGE_WRITE: Final = 2  # of Linux; with the size 0, for the whole file
_PUNCH_HOLE: Final = 3  # of Linux: FALLOC_FL_PUNCH_HOLE, with FALLOC_FL_KEEP_SIZE
_ZEROS: Final = bytes(256 * 1024)
# On macOS, fsync only gives the data to the drive, which can lose them in a power failure. This
# call waits for the drive.
_FULL_SYNC: Final[int | None] = getattr(fcntl, "F_FULLFSYNC", None)


def sync_file(fd: int) -> None:
    """Make a file or a directory durable, with its attributes. Raises OSError."""
    if _FULL_SYNC is not None:
        try:
            fcntl.fcntl(fd, _FULL_SYNC)
        except OSError as failure:
            # after another failure, fsync could succeed although data are lost
            if failure.errno not in _NOT_SUPPORTED:
                raise
        else:
            return
    os.fsync(fd)


def _write_zeros(fd: int, start: int, size: int) -> None:
    """Allocate by writing, for systems without posix_fallocate.

    If the disk is full, the file keeps its size.
    """
    old_end = position = os.fstat(fd).st_size
    try:
        while position < start + size:
            position += os.pwrite(fd, _ZEROS[: start + size - position], position)
    except OSError:
        os.ftruncate(fd, old_end)
        raise


def allocate_lmdb_lock(folder: Path) -> None:
    """Allocate the lock file of an LMDB environment. Raises OSError.

    LMDB writes it through a mapping, which would end the process with SIGBUS on a full disk.
    """
    fd = os.open(folder / LMDB_LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        allocate(fd, 0, _LMDB_LOCK_BYTES)
    finally:
        os.close(fd)


def begin_sync(fd: int) -> None:
    """Let the system begin to write the changed pages of a file, if it can.

    The next sync reports all errors.
    """
    import ctypes  # noqa: PLC0415  # only a busy broker needs it

    if (call := getattr(ctypes.CDLL(None), "sync_file_range", None)) is not None:
        call(fd, ctypes.c_int64(0), ctypes.c_int64(0), _SYNC_FILE_RANGE_WRITE)


def punch_hole(fd: int, start: int, size: int) -> None:
    """Return a part of a file to the disk. It then reads as zeros. Raises OSError."""
    import ctypes  # noqa: PLC0415  # only a broker needs it

    if _fallocate()(fd, _PUNCH_HOLE, ctypes.c_int64(start), ctypes.c_int64(size)):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


@cache
def _fallocate() -> Callable[..., int]:
    import ctypes  # noqa: PLC0415  # as above

    try:
        return ctypes.CDLL(None, use_errno=True).fallocate
    except AttributeError:
        raise OSError(errno.ENOTSUP, "this system cannot punch holes into files") from None


# Make the content and the size of a file durable. Raises OSError.
sync_data: Final[Callable[[int], None]] = getattr(os, "fdatasync", sync_file)

# Allocate disk space for `size` bytes of a file from `start` on, without a change of its content.
# Raises OSError, also for a full disk.
allocate: Final[Callable[[int, int, int], None]] = getattr(os, "posix_fallocate", _write_zeros)
