"""Reads an LMDB file page by page, without LMDB. This is slower, and safe for corrupt files.

LMDB trusts its pages: a page of zeros aborts the process, and a page number beyond the end of the
file raises SIGBUS. This reader checks each page: its number, its type, its bounds, and its keys
against the range that the parent page gives. It reads no page twice. It reports each corrupt page
with the range of keys that the page should contain.

Layout: LMDB 0.9, data format 1, 64 bits (lmdb's mdb.c: MDB_page, MDB_node, MDB_db). No table of mq9
has duplicate keys, so the leaves contain only plain nodes.
"""

import os
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from mq9.lmdb_format.lmdb_file import META_PAGES, NO_ROOT, Meta

HEADER: Final = struct.Struct("=QHHHH")  # page number, pad, flags, lower, upper
HEADER_BYTES: Final = HEADER.size
_OVERFLOW_PAGES: Final = struct.Struct("=12xI")
NODE: Final = struct.Struct("=HHHH")  # low, high, flags, key size
NODE_BYTES: Final = NODE.size
POINTER: Final = struct.Struct("=Q")
# pad, flags, depth, branch, leaf and overflow pages, entries, root
TREE: Final = struct.Struct("=IHHQQQQQ")
BRANCH: Final = 0x01
LEAF: Final = 0x02
OVERFLOW: Final = 0x04
BIG_DATA: Final = 0x01
TREE_DATA: Final = 0x02
_DEPTH_MAX: Final = 32  # the size of LMDB's cursor stack
_OUTSIDE_RANGE: Final = "its keys are outside the range of its parent page"


class Tree(NamedTuple):
    """A B-tree of the file: the number of rows that the file states, and the root page."""

    entries: int
    root: int


class BadPage(NamedTuple):
    """A corrupt page, and the keys that it should contain: low <= key < high.

    If `high` is None, there is no upper bound.
    """

    page: int
    reason: str
    low: bytes
    high: bytes | None


class _Corruption(Exception):
    """The reason why a page is corrupt."""


class PageReader:
    """The trees of one file, as of its newest meta page.

    No process may write to the file meanwhile.
    """

    def __init__(self, path: Path, meta: Meta) -> None:
        self._fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        self._page_bytes = meta.page_bytes
        self._last_page = meta.last_page
        self._seen = bytearray(meta.last_page + 1)
        self._main = Tree(meta.main_entries, meta.main_root)

    def close(self) -> None:
        os.close(self._fd)

    def tables(self, bad: Callable[[BadPage], None]) -> dict[bytes, Tree]:
        """The trees of the file by name. `bad` receives each corrupt page."""
        trees = {}
        for name, value in self._walk(self._main.root, bad, TREE_DATA):
            fields = TREE.unpack(value)
            trees[name] = Tree(fields[6], fields[7])
        return trees

    def rows(self, tree: Tree, bad: Callable[[BadPage], None]) -> Iterator[tuple[bytes, bytes]]:
        """All readable rows of `tree`, in key order. `bad` receives each corrupt page."""
        return self._walk(tree.root, bad, 0)

    def row_counts(self, tree: Tree, bad: Callable[[BadPage], None]) -> Iterator[int]:
        """The number of rows in each leaf page.

        Much faster than `rows`, because it reads only the first and the last key.
        """
        for number, page, low, high in self._leaves(tree.root, bad):
            try:
                starts = self._starts(page)
                if (
                    not starts
                    or self._node(page, starts[0])[2] < low
                    or (high and self._node(page, starts[-1])[2] >= high)
                ):
                    raise _Corruption(_OUTSIDE_RANGE)
            except _Corruption as corruption:
                bad(BadPage(number, str(corruption), low, high))
                continue
            yield len(starts)

    def _leaves(
        self, root: int, bad: Callable[[BadPage], None]
    ) -> Iterator[tuple[int, bytes, bytes, bytes | None]]:
        """(number, content, low, high) of each leaf page, in key order."""
        if root == NO_ROOT:
            return
        # The pages still to read: number, depth, and the range of keys that the parent page gives.
        todo: list[tuple[int, int, bytes, bytes | None]] = [(root, 1, b"", None)]
        while todo:
            number, depth, low, high = todo.pop()
            try:
                page = self._read(number, 1)
                flags = HEADER.unpack_from(page)[2]
                if flags == BRANCH and depth < _DEPTH_MAX:
                    children = self._branch(page, low, high)
                    todo.extend(
                        (child, depth + 1, first, stop) for child, first, stop in reversed(children)
                    )
                    continue
                if flags != LEAF:
                    raise _Corruption(f"type {flags:#x}")
            except _Corruption as corruption:
                bad(BadPage(number, str(corruption), low, high))
                continue
            yield number, page, low, high

    def _walk(
        self, root: int, bad: Callable[[BadPage], None], kind: int
    ) -> Iterator[tuple[bytes, bytes]]:
        for number, page, low, high in self._leaves(root, bad):
            try:
                rows = self._leaf(page, kind, low, high)
            except _Corruption as corruption:
                bad(BadPage(number, str(corruption), low, high))
                continue
            for key, value in rows:
                if isinstance(value, bytes):
                    yield key, value
                    continue
                try:
                    yield key, self._overflow(*value)
                except _Corruption as corruption:
                    bad(BadPage(value[0], str(corruption), key, key + b"\0"))

    def _read(self, number: int, count: int) -> bytes:
        """Read `count` pages from page `number` on, and check that none was read before."""
        if not META_PAGES <= number <= self._last_page - count + 1:
            raise _Corruption("outside the file")
        if any(self._seen[number : number + count]):
            raise _Corruption("already part of the file elsewhere")
        try:
            page = os.pread(self._fd, count * self._page_bytes, number * self._page_bytes)
        except OSError as failure:
            raise _Corruption(f"cannot be read: {failure.strerror}") from failure
        if len(page) < count * self._page_bytes:
            raise _Corruption("beyond the end of the file")
        if HEADER.unpack_from(page)[0] != number:
            raise _Corruption("empty" if not any(page) else "a different page is in its place")
        self._seen[number : number + count] = b"\1" * count
        return page

    def _starts(self, page: bytes) -> tuple[int, ...]:
        """The offset of each node of a branch or leaf page."""
        lower, upper = HEADER.unpack_from(page)[3:]
        if not HEADER_BYTES <= lower <= upper <= self._page_bytes or lower % 2:
            raise _Corruption("its bounds contradict each other")
        starts = struct.unpack_from(f"={(lower - HEADER_BYTES) // 2}H", page, HEADER_BYTES)
        if starts and (min(starts) < upper or max(starts) + NODE_BYTES > self._page_bytes):
            raise _Corruption("an entry lies outside it")
        return starts

    def _node(self, page: bytes, start: int) -> tuple[int, int, bytes, int]:
        """(48-bit number, flags, key, offset of the data)."""
        low, high, flags, key_bytes = NODE.unpack_from(page, start)
        data_at = start + NODE_BYTES + key_bytes
        if data_at > self._page_bytes:
            raise _Corruption("a key runs beyond its end")
        return low | high << 16, flags, page[start + NODE_BYTES : data_at], data_at

    def _nodes(self, page: bytes) -> list[tuple[int, int, bytes, int]]:
        return [self._node(page, start) for start in self._starts(page)]

    def _branch(
        self, page: bytes, low: bytes, high: bytes | None
    ) -> list[tuple[int, bytes, bytes | None]]:
        """(page, low, high) of each child page."""
        nodes = self._nodes(page)
        if len(nodes) < 2:
            raise _Corruption("a branch page with fewer than two children")
        # LMDB does not store the first key of a branch page
        firsts = [low, *(key for _, _, key, _ in nodes[1:])]
        if any(map(bytes.__ge__, firsts, firsts[1:])) or (high is not None and firsts[-1] >= high):
            raise _Corruption(_OUTSIDE_RANGE)
        stops = [*firsts[1:], high]
        return [
            (number | flags << 32, first, stop)
            for (number, flags, _, _), first, stop in zip(nodes, firsts, stops, strict=True)
        ]

    def _leaf(
        self, page: bytes, kind: int, low: bytes, high: bytes | None
    ) -> list[tuple[bytes, bytes | tuple[int, int]]]:
        """(key, value) of each row.

        A large value has pages of its own; it is given as (first page, size).
        """
        rows: list[tuple[bytes, bytes | tuple[int, int]]] = []
        previous = b""
        for size, flags, key, at in self._nodes(page):
            if not key or key <= previous or key < low or (high is not None and key >= high):
                raise _Corruption(_OUTSIDE_RANGE)
            previous = key
            if flags == BIG_DATA and kind == 0 and at + POINTER.size <= len(page):
                rows.append((key, (POINTER.unpack_from(page, at)[0], size)))
            elif flags == kind and at + size <= len(page) and (kind == 0 or size == TREE.size):
                rows.append((key, page[at : at + size]))
            else:
                raise _Corruption("an entry has the wrong kind or size")
        return rows

    def _overflow(self, number: int, size: int) -> bytes:
        """Read a value of `size` bytes that has pages of its own."""
        count = (HEADER_BYTES + size - 1) // self._page_bytes + 1
        pages = self._read(number, count)
        # It can have more pages than it needs: LMDB reuses those of a larger value of the same
        # transaction.
        if (
            HEADER.unpack_from(pages)[2] != OVERFLOW
            or _OVERFLOW_PAGES.unpack_from(pages)[0] < count
        ):
            raise _Corruption("not the pages of a large value")
        return pages[HEADER_BYTES : HEADER_BYTES + size]
