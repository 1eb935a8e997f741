"""Returns free pages of the data file to the file system, by punching holes into the file.

No row moves, and only pages that LMDB could overwrite change. So trimming needs no free space, and
a crash at any moment is harmless.

LMDB reuses its oldest free pages first, and would soon fill the holes although newer free pages
have disk space. So a sparse file has a *limit*, and behaves like a plain file of that size: when it
takes more of the disk, further free pages are returned. The limit rises with the rows.

For a running server, `mq9 trim` creates REQUEST_FILE, which the store removes after the work. See
docs/design/storage.md#trimming.

The sizes of a sparse file count only allocated blocks, and a start recognizes such a file by its
holes.
"""

import logging
import math
import os
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import cached_property
from pathlib import Path
from typing import Final

import lmdb

from broker_node.storage.directory import locked_for_reading
from broker_node.storage.interface import StoreStat
from broker_node.storage.journal import unfinished_checkpoint
from broker_node.storage.lmdb_tables import open_environment, open_failure
from broker_node.storage.recovery import recover
from mq9.common.config.limits import DISK_STEP_BYTES
from mq9.common.files.disk import allocate, punch_hole
from mq9.errors import Mq9Error, error
from mq9.lmdb_format.free_list import FreeList
from mq9.lmdb_format.lmdb_file import DATA_FILE

log = logging.getLogger("mq9.storage")

REQUEST_FILE: Final = "mq9.trim"
_BLOCK_BYTES: Final = 512  # the unit of `st_blocks`
_HOLE_PAGES_MAX: Final = 256  # for one system call, so that a step ends near its limit and its time
_PROBE_BYTES: Final = 1 << 40  # so far behind the end of the file, no write can be under way


def allocated_bytes(file: Path | int) -> int:
    """Return the disk space of a file, which excludes its holes."""
    return os.stat(file).st_blocks * _BLOCK_BYTES  # noqa: PTH116  # also for a descriptor


def can_punch_holes(fd: int) -> bool:
    """Whether the file system can return parts of this file."""
    try:
        punch_hole(fd, os.fstat(fd).st_size + _PROBE_BYTES, _BLOCK_BYTES)
    except OSError:
        return False
    return True


def kept_bytes(stat: StoreStat) -> int:
    """Return the free space that a trimmed file keeps. In the reserve, it stays writable by it."""
    least_bytes = stat.slack_bytes // 2
    free_after_bytes = stat.disk_free_bytes + stat.file_bytes - stat.used_bytes - least_bytes
    return least_bytes if free_after_bytes >= stat.reserve_bytes else stat.safe_space_bytes


class Trimmer:
    """Trims one data file. Other threads than the committing one may only measure it and `ask`."""

    def __init__(self, directory: Path, env: lmdb.Environment, end_bytes: int) -> None:
        """`end_bytes` is where the last page of LMDB ends. Raises OSError."""
        self._fd = os.open(directory / DATA_FILE, os.O_RDWR | os.O_CLOEXEC)
        self._request = directory / REQUEST_FILE
        self._env = env
        # A file system with compression also allocates less than the size, but shows no hole.
        self.is_sparse = (
            self._hole_bytes() >= DISK_STEP_BYTES
            and os.lseek(self._fd, 0, os.SEEK_HOLE) < end_bytes
        )
        self.is_shrinking = False  # The limit was lowered, and the file has not reached it yet.
        self._limit_bytes = allocated_bytes(self._fd)
        self._asked_bytes = 0
        self._has_request = False
        self._has_lent_ballast = False
        self._has_failed = False
        self._next = 0, 0  # Before this transaction and page, all free pages have been returned.

    @cached_property
    def is_supported(self) -> bool:
        return can_punch_holes(self._fd)

    def file_bytes(self) -> int:
        """Return the size of the file without its holes."""
        return allocated_bytes(self._fd) if self.is_sparse else os.fstat(self._fd).st_size

    def _hole_bytes(self) -> int:
        return os.fstat(self._fd).st_size - allocated_bytes(self._fd)

    def ask(self, size_bytes: int) -> None:
        """Return up to so much to the disk soon."""
        self._asked_bytes = size_bytes

    def look_for_request(self) -> None:
        """Notice that an operator asks for all free pages."""
        if not self._has_request and os.access(self._request, os.F_OK):
            self._has_request, self._has_failed, self._next = True, False, (0, 0)
            self.ask(self.file_bytes())

    @property
    def is_active(self) -> bool:
        """Whether the store must call `plan` and `step` from time to time."""
        return self.is_sparse or self.is_shrinking or self._asked_bytes > 0

    def plan(self, stat: StoreStat) -> None:
        """Update the limit for these sizes."""
        asked_bytes, self._asked_bytes = self._asked_bytes, 0
        if asked_bytes:
            wanted_bytes = max(stat.file_bytes - asked_bytes, stat.used_bytes + kept_bytes(stat))
            present_bytes = self._limit_bytes if self.is_sparse else stat.file_bytes
            self._limit_bytes = min(wanted_bytes, present_bytes)
            self.is_shrinking = True
        # A plain file is ahead of its rows by this much too: by one and a half ballasts.
        self._limit_bytes = max(self._limit_bytes, stat.used_bytes + stat.slack_bytes * 3 // 8)
        self.is_sparse = self.is_sparse and self._hole_bytes() > 0

    @property
    def is_above_limit(self) -> bool:
        return self.file_bytes() > self._limit_bytes

    def step(self, limit_s: float, least_bytes: int = 0) -> bool:
        """Return free pages for about this time. The result says whether more can be returned.

        `least_bytes` go also below the limit. No write transaction may be open.
        """
        if self._has_failed or not (self.is_above_limit or least_bytes):
            return False
        size_bytes = min(self._limit_bytes, self.file_bytes() - least_bytes)
        try:
            return self.trim_to(size_bytes, time.monotonic() + limit_s)
        except (OSError, Mq9Error, lmdb.Error) as failure:
            self._has_failed = True
            log.warning("%s cannot be trimmed: %s", self._request.with_name(DATA_FILE), failure)
        return False

    def trim_to(self, size_bytes: int, end_s: float = math.inf) -> bool:
        """Like `step`, with this limit. Raises OSError, DATA_DAMAGED or lmdb.Error."""
        free_list = FreeList(self._fd)
        page_bytes = free_list.meta.page_bytes
        for txn, pages in self._returnable_pages(free_list):
            punch_hole(self._fd, pages.start * page_bytes, len(pages) * page_bytes)
            self.is_sparse, self._next = True, (txn, pages.stop)
            if self.file_bytes() <= size_bytes:
                break
            if time.monotonic() >= end_s:
                return True
        return False

    def _returnable_pages(self, free_list: FreeList) -> Iterator[tuple[int, range]]:
        """Yield the next free pages that no reader can see, with the transaction that freed them.

        The readers include backups in other processes, and the checkpoint of the journal.
        """
        # After a heading, each line has a process, a thread, and a transaction or `-`.
        last_words = (line.split()[-1] for line in self._env.readers().splitlines())
        oldest_txn = min([free_list.meta.txnid, *map(int, filter(str.isdigit, last_words))])
        for txn, runs in free_list.records(self._next[0]):
            if txn > oldest_txn:
                return
            for run in runs:
                parts = (
                    run[at : at + _HOLE_PAGES_MAX] for at in range(0, len(run), _HOLE_PAGES_MAX)
                )
                yield from ((txn, part) for part in parts if (txn, part.stop) > self._next)

    def end_shrinking(self) -> None:
        """Report that the file has become as small as it can."""
        self.is_shrinking = False
        if self._has_request:
            with suppress(OSError):
                self._request.unlink(missing_ok=True)
                self._has_request = False

    def lend_ballast(self, end_bytes: int, *, is_needed: bool) -> None:
        """Give the space behind the last page to a full disk, or take it back.

        LMDB writes into the holes before it uses the ballast, so deletions need the space there.
        """
        if not (is_needed or self._has_lent_ballast):
            return
        change = punch_hole if is_needed else allocate
        with suppress(OSError):  # A commit that finds no space reports that itself.
            change(self._fd, end_bytes, os.fstat(self._fd).st_size - end_bytes)
            self._has_lent_ballast = is_needed

    def close(self) -> None:
        os.close(self._fd)


def trim_stopped(directory: Path) -> None:
    """Return all free pages of a stopped server's file, which keeps its format.

    Raises an Mq9Error or OSError.
    """
    recover(directory)  # After a crash, the journal needs pages that the file lists as free.
    path = directory / DATA_FILE
    with locked_for_reading(directory):
        if unfinished_checkpoint(directory) is not None:
            raise error("STORAGE_FAILED", reason=f"a server has used {directory} meanwhile")
        size_bytes = path.stat().st_size
        try:
            with (
                open_environment(directory, size_bytes, sync=False) as env,
                closing(Trimmer(directory, env, size_bytes)) as trimmer,
            ):
                trimmer.trim_to(0)
        except lmdb.Error as failure:
            raise open_failure(failure, path) from failure
