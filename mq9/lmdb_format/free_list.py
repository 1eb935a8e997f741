"""Reads the list of free pages of an LMDB file, which LMDB's interface does not show.

The list is a B-tree. A key is the number of a transaction, in the byte order of the machine. Its
value is a count, followed by pages that neither this transaction's state nor a later one uses
(lmdb's mdb.c: FREE_DBI, mdb_freelist_save).
"""

import os
import struct
from collections.abc import Iterator
from typing import Final

from mq9.errors import Mq9Error, error
from mq9.lmdb_format.lmdb_file import DATA_FILE, META_PAGES, NO_ROOT, newest_meta, read_meta_pages

_HEADER: Final = struct.Struct("=Q2xHH2x")  # page number, flags, end of the offsets of the nodes
_NODE: Final = struct.Struct("=IHH")  # size or child page, flags, key size
_NUMBER: Final = struct.Struct("=Q")
_BRANCH, _LEAF, _OVERFLOW = 0x01, 0x02, 0x04  # kinds of pages
_BIG_DATA: Final = 0x01  # The value of a node has pages of its own.


class FreeList:
    """The free pages of the newest transaction. No other transaction may begin meanwhile."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self.meta = newest_meta(read_meta_pages(fd))

    def records(self, first_txn: int) -> Iterator[tuple[int, list[range]]]:
        """Yield each transaction from `first_txn` on, with its ascending runs of adjacent pages.

        Raises DATA_DAMAGED or OSError.
        """
        to_read = [] if self.meta.free_root == NO_ROOT else [self.meta.free_root]
        seen: set[int] = set()
        while to_read:
            number = to_read.pop()
            if number in seen:
                raise _corruption_error(number)
            seen.add(number)
            try:
                page = self._read(number, self.meta.page_bytes, (_BRANCH, _LEAF))
                _, kind, end = _HEADER.unpack_from(page)
                starts = struct.unpack_from(f"={(end - _HEADER.size) // 2}H", page, _HEADER.size)
                if kind == _BRANCH:
                    to_read += _children_descending(page, starts, first_txn)
                    continue
                for start in starts:
                    if (txn := _key(page, start)) >= first_txn:
                        yield txn, self._runs(number, self._value(page, start))
            except struct.error:
                raise _corruption_error(number) from None

    def _read(self, number: int, size: int, kinds: tuple[int, ...]) -> bytes:
        if not META_PAGES <= number <= self.meta.last_page:
            raise _corruption_error(number)
        page = os.pread(self._fd, size, number * self.meta.page_bytes)
        found_number, kind, _ = _HEADER.unpack_from(page)
        if found_number != number or kind not in kinds:
            raise _corruption_error(number)
        return page

    def _value(self, leaf: bytes, start: int) -> bytes:
        size, flags, key_bytes = _NODE.unpack_from(leaf, start)
        value_at = start + _NODE.size + key_bytes
        if not flags & _BIG_DATA:
            return leaf[value_at : value_at + size]
        (number,) = _NUMBER.unpack_from(leaf, value_at)
        return self._read(number, _HEADER.size + size, (_OVERFLOW,))[_HEADER.size :]

    def _runs(self, leaf_number: int, value: bytes) -> list[range]:
        """Join the pages of a record, which LMDB stores in descending order."""
        (count,) = _NUMBER.unpack_from(value)
        runs: list[range] = []
        start = stop = META_PAGES
        for page in reversed(struct.unpack_from(f"={count}Q", value, _NUMBER.size)):
            if not stop <= page <= self.meta.last_page:
                raise _corruption_error(leaf_number)
            if page > stop:
                runs.append(range(start, stop))
                start = page
            stop = page + 1
        return [run for run in (*runs, range(start, stop)) if run]


def _key(page: bytes, start: int) -> int:
    return int(_NUMBER.unpack_from(page, start + _NODE.size)[0])


def _children_descending(branch: bytes, starts: tuple[int, ...], first_txn: int) -> Iterator[int]:
    """Yield the child pages that can have keys from `first_txn` on. The first child has no key."""
    for start in reversed(starts):
        low, high, _ = _NODE.unpack_from(branch, start)
        yield low | high << 32
        if start == starts[0] or _key(branch, start) <= first_txn:
            return


def _corruption_error(page: int) -> Mq9Error:
    return error("DATA_DAMAGED", reason=f"{DATA_FILE}: page {page} of the free list is invalid")
