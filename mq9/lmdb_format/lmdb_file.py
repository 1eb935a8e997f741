"""Checks an LMDB data file without LMDB, and allocates disk space ahead for the store.

LMDB trusts its file. When the file is shorter than its meta page states, the first read raises
SIGBUS. When a meta page has a wrong page number, LMDB aborts the process. Therefore this module
reads and checks the meta pages before LMDB opens the file.

The layout is LMDB 0.9's data format 1 on a 64-bit machine in the byte order of the machine: an
`MDB_page` header of 16 bytes, then `MDB_meta` (lmdb's mdb.c). LMDB writes meta pages alternately:
transaction N goes to page N & 1.
"""

import errno
import os
import struct
from pathlib import Path
from typing import Final, NamedTuple

from mq9.common.files.disk import allocate, sync_data
from mq9.errors import error

DATA_FILE: Final = "data.mdb"
META_PAGES: Final = 2
_PAGE_HEADER: Final = struct.Struct("=QHHHH")  # page number, pad, flags, lower, upper
_META: Final = struct.Struct("=IIQQ" + "IHHQQQQQ" * 2 + "QQ")
_META_BYTES: Final = _PAGE_HEADER.size + _META.size
_META_FLAG: Final = 0x08
_MAGIC: Final = 0xBEEFC0DE
_DATA_FORMAT: Final = 1
_INTEGER_KEYS: Final = 0x08  # a flag of the tree of the free list
NEW_FILE_TXN: Final = 2  # the transaction that `new_meta_pages` names
NO_ROOT: Final = (1 << 64) - 1  # the root page number of an empty tree
_PAGE_BYTES_MAX: Final = 0x8000
_ROUND_BYTES: Final = 64 * 1024  # the ballast ends at a multiple of this
DISK_FULL_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})


MetaPages = tuple[bytes, bytes]


class Meta(NamedTuple):
    """One meta page: the state of the file after transaction `txnid`."""

    page_bytes: int
    free_root: int
    main_entries: int  # named databases
    main_root: int
    last_page: int
    txnid: int


def _parse_meta(page: bytes, number: int) -> Meta:
    """Parse the meta page `number`. Raises DATA_DAMAGED."""
    if len(page) < _META_BYTES:
        raise error(
            "DATA_DAMAGED", reason=f"{DATA_FILE} is cut short: meta page {number} is missing"
        )
    flags = _PAGE_HEADER.unpack_from(page)[2]
    fields = _META.unpack_from(page, _PAGE_HEADER.size)
    magic, data_format = fields[0], fields[1]
    if magic != _MAGIC or not flags & _META_FLAG:
        raise error("DATA_DAMAGED", reason=f"meta page {number} of {DATA_FILE} is not a meta page")
    if data_format != _DATA_FORMAT:
        raise error(
            "DATA_DAMAGED",
            reason=f"meta page {number} of {DATA_FILE} has LMDB data format {data_format}",
        )
    # Fields 4 to 11 are the tree of the free list, 12 to 19 the main tree. Each has: pad, flags,
    # depth, branch pages, leaf pages, overflow pages, entries, root.
    return Meta(fields[4], fields[11], fields[18], fields[19], fields[20], fields[21])


def _check_meta(meta: Meta, number: int) -> None:
    """Raise DATA_DAMAGED when a meta page contradicts itself."""
    size = meta.page_bytes
    if size < 512 or size > _PAGE_BYTES_MAX or size & (size - 1):
        raise error(
            "DATA_DAMAGED", reason=f"meta page {number} of {DATA_FILE} names a page size of {size}"
        )
    if meta.txnid and meta.txnid & 1 != number:
        raise error(
            "DATA_DAMAGED",
            reason=f"meta page {number} of {DATA_FILE} names transaction {meta.txnid}",
        )
    for root in (meta.free_root, meta.main_root):
        if root != NO_ROOT and not META_PAGES <= root <= meta.last_page:
            raise error(
                "DATA_DAMAGED",
                reason=f"meta page {number} of {DATA_FILE} points to page {root} of {meta.last_page}",
            )


def read_meta_pages(fd: int) -> MetaPages:
    """The contents of both meta pages. Raises DATA_DAMAGED."""
    first = os.pread(fd, _META_BYTES, 0)
    meta = _parse_meta(first, 0)
    _check_meta(meta, 0)
    return first, os.pread(fd, _META_BYTES, meta.page_bytes)


def write_meta_pages(path: Path, pages: MetaPages) -> None:
    """Replace both meta pages durably."""
    fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        for number, page in enumerate(pages):
            os.pwrite(fd, page, number * _parse_meta(page, number).page_bytes)
        sync_data(fd)
    finally:
        os.close(fd)


def new_meta_pages(page_bytes: int, main_tree: tuple[int, ...], last_page: int) -> bytes:
    """Return the first two pages of a file without free pages. Both describe the same state."""
    free_tree = (page_bytes, _INTEGER_KEYS, 0, 0, 0, 0, 0, NO_ROOT)
    map_bytes = (last_page + 1) * page_bytes
    state = (_MAGIC, _DATA_FORMAT, 0, map_bytes, *free_tree, *main_tree, last_page)
    pages = (
        _PAGE_HEADER.pack(number, 0, _META_FLAG, 0, 0) + _META.pack(*state, NEW_FILE_TXN - number)
        for number in range(META_PAGES)
    )
    return b"".join(page.ljust(page_bytes, b"\0") for page in pages)


def check_file(path: Path, pages: MetaPages | None = None) -> Meta:
    """The newest meta page of the LMDB file `path`, if LMDB can open the file safely.

    Raises DATA_DAMAGED.

    `pages`: use these meta pages instead of those of the file.
    """
    with path.open("rb") as file:
        newest = newest_meta(pages or read_meta_pages(file.fileno()))
        size = file.seek(0, os.SEEK_END)
    needed = (newest.last_page + 1) * newest.page_bytes
    if size < needed:
        raise error("DATA_DAMAGED", reason=f"{path} is cut short: {size} bytes of {needed}")
    return newest


def newest_meta(pages: MetaPages) -> Meta:
    """The newer of two meta pages. Raises DATA_DAMAGED."""
    first, second = _parse_meta(pages[0], 0), _parse_meta(pages[1], 1)
    _check_meta(first, 0)
    _check_meta(second, 1)
    if first.page_bytes != second.page_bytes:
        raise error(
            "DATA_DAMAGED", reason=f"the meta pages of {DATA_FILE} disagree on the page size"
        )
    if abs(first.txnid - second.txnid) > 1:
        # The transactions write the two pages alternately, so their numbers always differ by one.
        raise error(
            "DATA_DAMAGED",
            reason=f"the meta pages of {DATA_FILE} name transactions {first.txnid} and {second.txnid}",
        )
    return max(first, second, key=lambda meta: meta.txnid)


class Ballast:
    """Disk space that stays allocated in the data file beyond its last page.

    LMDB copies a page before it changes it, so even a delete needs new pages. On a full disk there
    are none, and no client could delete the data that fills the disk. But the store can write to
    pages that are allocated already. (Copy-on-write file systems, such as btrfs and ZFS, do not
    guarantee that; there only the free-space reserve helps.)
    """

    def __init__(self, path: Path, size_bytes: int) -> None:
        """Keep `size_bytes` allocated ahead in the existing file `path`. 0 disables the ballast."""
        self._fd = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        self.size = size_bytes
        self._allocated = 0  # bytes of the file known to be allocated
        self.starved = False  # True while the disk has no space for the whole ballast

    def top_up(self, used_bytes: int, needed_bytes: int, spare_bytes: int | None = None) -> None:
        """Allocate space before a commit that may write `needed_bytes`.

        The file has `used_bytes` in use.

        `spare_bytes`: the disk counts as full if the file would have to grow by more. The first
        ballast may take more, because without one, nothing could be deleted on a full disk.

        Never raises. The commit that follows uses `starved` to detect a full disk.
        """
        if not self.size:
            return
        target = -(-(used_bytes + max(self.size, needed_bytes)) // _ROUND_BYTES) * _ROUND_BYTES
        # The pages below are in use. Some file systems emulate the allocation by writing zeros,
        # which must not touch them.
        is_first = not self._allocated
        self._allocated = self._allocated or used_bytes
        if target <= self._allocated:
            self.starved = False
            return
        # Allocate half a ballast more than needed, so that one allocation is enough for many
        # commits.
        for goal in (target + self.size // 2, target):
            if spare_bytes is not None and not is_first and goal - self.file_bytes() > spare_bytes:
                self.starved = True
                continue
            try:
                allocate(self._fd, self._allocated, goal - self._allocated)
            except OSError as failure:
                if failure.errno not in DISK_FULL_ERRNOS:
                    # this file system cannot allocate ahead, so the store works without a ballast
                    self.size = 0
                    return
                self.starved = True
            else:
                self._allocated = goal
                self.starved = False
                return

    def is_low(self, used_bytes: int) -> bool:
        """Whether the disk is full and half of the ballast is used up."""
        return self.starved and self._allocated - used_bytes < self.size // 2

    def file_bytes(self) -> int:
        return os.fstat(self._fd).st_size

    def close(self) -> None:
        os.close(self._fd)
