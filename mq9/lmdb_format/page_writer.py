"""Writes an LMDB file from sorted rows, front to back, for a target that is no local file.

LMDB can copy itself to a pipe, but not with further rows, such as those of a journal. This writer
builds each tree from its leaves up, and keeps one unfinished page for each level in memory.
pages.py reads the same layout.
"""

import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import accumulate
from operator import sub
from typing import Final

from mq9.errors import error
from mq9.lmdb_format.lmdb_file import META_PAGES, NO_ROOT, new_meta_pages
from mq9.lmdb_format.pages import (
    BIG_DATA,
    BRANCH,
    HEADER,
    HEADER_BYTES,
    LEAF,
    NODE,
    NODE_BYTES,
    OVERFLOW,
    POINTER,
    TREE,
    TREE_DATA,
)

Rows = Iterable[tuple[bytes, bytes]]

_OFFSET_BYTES: Final = 2  # A page begins with the offset of each of its nodes.
_OVERFLOW_HEADER: Final = struct.Struct("=QHHI")  # page number, pad, flags, number of pages


@dataclass(slots=True)
class _Branch:
    """An unfinished branch page."""

    children: list[tuple[bytes, int]] = field(default_factory=list)  # first key and page number
    used_bytes: int = HEADER_BYTES

    def add(self, key: bytes, page: int) -> None:
        self.children.append((key, page))
        self.used_bytes += _OFFSET_BYTES + len(_node(page, 0, key))


class PageWriter:
    """Passes all pages behind the two meta pages to `write`, in order."""

    def __init__(self, write: Callable[[bytes], None], page_bytes: int) -> None:
        self._write = write
        self._page_bytes = page_bytes
        # As in LMDB, two nodes must fit into a page. A larger value gets pages of its own.
        self._node_bytes_max = (page_bytes - HEADER_BYTES) // 2 - _OFFSET_BYTES
        self._next_page = META_PAGES
        self._tables: dict[bytes, bytes] = {}
        # Of the present tree: its unfinished branches from the bottom up, and its pages by type.
        self._branches: list[_Branch] = []
        self._page_counts: dict[int, int] = {}

    def add_table(self, name: bytes, rows: Rows) -> None:
        """Write a table. Raises DATA_DAMAGED unless its keys ascend."""
        self._tables[name] = TREE.pack(*self._write_tree(rows, 0))

    def finish(self) -> bytes:
        """Write the list of the tables, and return the meta pages, with which the file begins."""
        main_tree = self._write_tree(sorted(self._tables.items()), TREE_DATA)
        return new_meta_pages(self._page_bytes, main_tree, self._next_page - 1)

    def _write_tree(self, rows: Rows, flags: int) -> tuple[int, ...]:
        """Write all pages of a tree, and return the fields of TREE."""
        self._branches = []
        self._page_counts = dict.fromkeys((BRANCH, LEAF, OVERFLOW), 0)
        entries = self._write_leaves(rows, flags)
        root = NO_ROOT
        for level, branch in enumerate(self._branches):  # The list can grow meanwhile.
            if len(branch.children) == 1:
                _, root = branch.children[0]
            else:
                self._write_branch(level, branch.children)
        return (0, 0, len(self._branches), *self._page_counts.values(), entries, root)

    def _write_leaves(self, rows: Rows, flags: int) -> int:
        """Write the rows, and return their number."""
        nodes: list[bytes] = []
        first_key = last_key = b""
        count, used_bytes = 0, HEADER_BYTES
        for key, value in rows:
            if key <= last_key:
                raise error("DATA_DAMAGED", reason=f"the key {key.hex()} is out of order")
            if NODE_BYTES + len(key) + len(value) > self._node_bytes_max:
                node = _node(len(value), BIG_DATA, key, POINTER.pack(self._write_overflow(value)))
            else:
                node = _node(len(value), flags, key, value)
            needed_bytes = _OFFSET_BYTES + len(node)
            if used_bytes + needed_bytes > self._page_bytes:
                self._add_child(0, first_key, self._write_page(LEAF, nodes))
                nodes, first_key, used_bytes = [], key, HEADER_BYTES
            nodes.append(node)
            count, used_bytes, last_key = count + 1, used_bytes + needed_bytes, key
        if nodes:
            self._add_child(0, first_key, self._write_page(LEAF, nodes))
        return count

    def _add_child(self, level: int, key: bytes, page: int) -> None:
        if level == len(self._branches):
            self._branches.append(_Branch())
        branch = self._branches[level]
        branch.add(key, page)
        if branch.used_bytes <= self._page_bytes:
            return
        # A branch needs two children, so the next one begins with two: no further one may come.
        self._branches[level] = _Branch()
        for child in branch.children[-2:]:
            self._branches[level].add(*child)
        self._write_branch(level, branch.children[:-2])

    def _write_branch(self, level: int, children: list[tuple[bytes, int]]) -> None:
        (first_key, first_page), *others = children
        # The first key is only in the parent. The flags hold the high bits of the page number.
        nodes = [_node(page, page >> 32, key) for key, page in ((b"", first_page), *others)]
        self._add_child(level + 1, first_key, self._write_page(BRANCH, nodes))

    def _write_page(self, kind: int, nodes: list[bytes]) -> int:
        """Write a leaf or a branch, and return its number. Nodes fill a page from its end."""
        _, *offsets = accumulate(map(len, nodes), sub, initial=self._page_bytes)
        lower, upper = HEADER_BYTES + _OFFSET_BYTES * len(nodes), offsets[-1]
        number = self._allocate(kind, 1)
        header = HEADER.pack(number, 0, kind, lower, upper) + struct.pack(
            f"={len(nodes)}H", *offsets
        )
        self._write(header.ljust(upper, b"\0") + b"".join(reversed(nodes)))
        return number

    def _write_overflow(self, value: bytes) -> int:
        """Write a large value, and return the number of its first page."""
        count = (HEADER_BYTES + len(value) - 1) // self._page_bytes + 1
        number = self._allocate(OVERFLOW, count)
        padding = bytes(count * self._page_bytes - HEADER_BYTES - len(value))
        self._write(b"".join((_OVERFLOW_HEADER.pack(number, 0, OVERFLOW, count), value, padding)))
        return number

    def _allocate(self, kind: int, count: int) -> int:
        self._page_counts[kind] += count
        self._next_page += count
        return self._next_page - count


def _node(number: int, flags: int, key: bytes, data: bytes = b"") -> bytes:
    """Return a node of even size. `number` is the size of a value, or the page of a child."""
    node = NODE.pack(number & 0xFFFF, number >> 16 & 0xFFFF, flags, len(key)) + key + data
    return node + b"\0" if len(node) % 2 else node
