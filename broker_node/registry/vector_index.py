"""Search by meaning: the vectors of the agents, and the agents that are most similar to a query.

An agent has several vectors (one for itself, one for each skill), and its score is the highest similarity of
them. The vectors of an agent form one block of rows in a float32 matrix. An exact search is one matrix
product: 0.4 ms for 10,000 vectors of 384 dimensions, 6 ms for 100,000. Above EXACT_VECTORS_MAX vectors, an
HNSW graph proposes candidates if hnswlib is installed. The scores of the candidates are still exact, so the
graph may miss an agent but never gives a wrong score. Every method is thread-safe.
"""

from __future__ import annotations

import importlib
import logging
import threading
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from broker_node.registry.embedding import Vectors
from mq9.extras import install_command

log = logging.getLogger("mq9.registry")

Docs = npt.NDArray[np.int64]

EXACT_VECTORS_MAX: Final = 50_000  # takes 4 ms on one core; below this number a graph saves no time
REMOVED_FRACTION_MAX: Final = 0.25  # with more removed rows, the index compacts itself, because they make the graph less accurate
ROWS_MIN: Final = 1024
GRAPH_LINKS: Final = 16
GRAPH_EF_BUILD: Final = 200
GRAPH_EF_SEARCH: Final = 256  # finds 97 % of the ten nearest vectors among 100,000
GRAPH_CANDIDATES: Final = 256  # rows that the graph proposes; a page that needs more agents uses exact search
GRAPH_ROWS_PER_STEP: Final = 512  # rows added to the graph in one step, about 0.2 s
PRODUCT_ROWS: Final = 1024  # 1.5 MB for 384 dimensions
COPIED_BLOCKS_MAX: Final = 256  # and a quarter of all. For more, it is faster to compare all rows than to copy theirs
_REMOVED: Final = -1


class Scores(NamedTuple):
    """The similarities of agents: `best[i, j]` is the highest similarity of agent `docs[i]` to query j.

    `docs[i]` is -1 if the agent was removed or excluded. `positions` maps the requested documents to i. `complete` is
    False if the search examined only the candidates of the graph.
    """

    docs: Docs
    best: Vectors
    positions: dict[int, int]
    complete: bool


class VectorIndex:
    """The vectors of one vector space."""

    def __init__(self, dimensions: int, exact_vectors_max: int = EXACT_VECTORS_MAX) -> None:
        self.dimensions = dimensions
        self._exact_max = exact_vectors_max
        self._lock = threading.Lock()
        self._rows: Vectors = np.empty((ROWS_MIN, dimensions), np.float32)
        self._row_count = 0
        self._starts: Docs = np.empty(ROWS_MIN, np.int64)  # first row of each block
        self._docs: Docs = np.empty(ROWS_MIN, np.int64)  # document of each block, or _REMOVED
        self._block_count = 0
        self._block_of: dict[int, int] = {}
        self._removed_rows = 0
        self._graph: _Graph | None = None
        self._is_graph_available = True

    def __len__(self) -> int:
        """Number of vectors, without removed ones."""
        return self._row_count - self._removed_rows

    @property
    def agents(self) -> int:
        """Number of agents with at least one vector."""
        return len(self._block_of)

    def add(self, doc: int, vectors: Vectors) -> None:
        """Set the vectors of a document. Each row has length 1."""
        if not len(vectors):
            self.remove([doc])
            return
        with self._lock:
            self._remove(doc)
            start, stop = self._row_count, self._row_count + len(vectors)
            self._rows = _grown(self._rows, self._row_count, stop)
            self._starts = _grown(self._starts, self._block_count, self._block_count + 1)
            self._docs = _grown(self._docs, self._block_count, self._block_count + 1)
            self._rows[start:stop] = vectors
            self._starts[self._block_count] = start
            self._docs[self._block_count] = doc
            self._block_of[doc] = self._block_count
            self._row_count = stop
            self._block_count += 1

    def remove(self, docs: Iterable[int]) -> None:
        """Remove documents. Unknown documents are ignored."""
        with self._lock:
            for doc in docs:
                self._remove(doc)
            if self._removed_rows > max(ROWS_MIN, REMOVED_FRACTION_MAX * self._row_count):
                self._compact()

    def scores(self, queries: Vectors, include: Sequence[int] = (), only: Docs | None = None, limit: int = 0) -> Scores:
        """The highest similarity of each agent to each row of `queries`.

        `only` restricts the search to these documents. `limit` is the number of best agents that the caller
        needs; 0 means all. The result always contains the documents of `include` and their positions.
        """
        with self._lock:
            blocks = self._blocks(queries, include, only, limit)
            if blocks is None or (only is not None and len(blocks) > COPIED_BLOCKS_MAX + self._block_count // 4):
                chosen = slice(self._block_count) if blocks is None else blocks
                docs = np.full(self._block_count, _REMOVED, np.int64)
                docs[chosen] = self._docs[chosen]
                rows, starts = self._rows[: self._row_count], self._starts[: self._block_count]
                positions = {doc: self._block_of[doc] for doc in include if doc in self._block_of}
            else:
                docs = self._docs[blocks]
                rows, starts = self._gather(blocks)
                position_of = {int(doc): position for position, doc in enumerate(docs)} if include else {}
                positions = {doc: position_of[doc] for doc in include if doc in position_of}
            complete = blocks is None or only is not None
            if not len(docs):
                return Scores(docs, np.empty((0, len(queries)), np.float32), positions, complete)
            best = np.maximum.reduceat(_products(rows, queries), starts, axis=1).T
        return Scores(docs, best, positions, complete)

    def rows(self, doc: int) -> Vectors:
        """The vectors of a document."""
        with self._lock:
            blocks = [self._block_of[doc]] if doc in self._block_of else []
            return self._gather(np.asarray(blocks, np.int64))[0]

    def step(self) -> bool:
        """Do one step of building the graph.

        Returns True if there is more to do. The indexing thread calls it when idle.
        """
        with self._lock:
            if not self._is_graph_available or len(self) <= self._exact_max:
                return False
            if self._graph is None:
                try:
                    self._graph = _Graph(importlib.import_module("hnswlib"), self.dimensions)
                except ImportError:
                    self._is_graph_available = False
                    log.info(
                        "hnswlib is not installed (%s): each search compares all %d vectors", install_command("hnsw"), len(self)
                    )
                    return False
            graph, start = self._graph, self._graph.rows
            stop = min(start + GRAPH_ROWS_PER_STEP, self._row_count)
            block = self._rows[start:stop].copy()
        # This needs no lock: searches do not use the graph until it contains every row.
        graph.insert(start, block)
        with self._lock:
            return self._graph is graph and graph.rows < self._row_count

    def _blocks(self, queries: Vectors, include: Sequence[int], only: Docs | None, limit: int) -> Docs | None:
        """The blocks to compare with the queries. None means all blocks."""
        if only is not None:
            return np.asarray(sorted(self._block_of[doc] for doc in only.tolist() if doc in self._block_of), np.int64)
        graph = self._graph
        is_usable = graph is not None and graph.rows == self._row_count and len(self) > self._exact_max
        if graph is None or not is_usable or not 0 < limit <= GRAPH_CANDIDATES // 4:
            return None
        near = graph.nearest(queries, min(GRAPH_CANDIDATES, len(self)))
        if near is None:
            return None
        proposed = np.searchsorted(self._starts[: self._block_count], near, side="right") - 1
        included = np.asarray([self._block_of[doc] for doc in include if doc in self._block_of], np.int64)
        blocks = np.union1d(proposed, included)
        existing: Docs = blocks[self._docs[blocks] != _REMOVED]
        return existing

    def _gather(self, blocks: Docs) -> tuple[Vectors, Docs]:
        """Copy the rows of some blocks. Returns the rows and the first row of each block in the copy."""
        ends = np.append(self._starts[: self._block_count], self._row_count)
        sizes = ends[blocks + 1] - ends[blocks]
        starts = np.cumsum(sizes) - sizes
        rows = np.repeat(ends[blocks] - starts, sizes) + np.arange(int(sizes.sum()))
        return self._rows[rows], starts

    def _remove(self, doc: int) -> None:
        block = self._block_of.pop(doc, None)
        if block is None:
            return
        start = int(self._starts[block])
        stop = int(self._starts[block + 1]) if block + 1 < self._block_count else self._row_count
        self._docs[block] = _REMOVED
        self._removed_rows += stop - start
        if self._graph is not None:
            self._graph.delete(start, stop)

    def _compact(self) -> None:
        """Drop the removed rows. This changes the row numbers, so the index must build a new graph."""
        blocks = np.flatnonzero(self._docs[: self._block_count] != _REMOVED).astype(np.int64)
        rows, starts = self._gather(blocks)
        docs = self._docs[blocks]
        self._row_count, self._block_count, self._removed_rows = len(rows), len(blocks), 0
        self._rows = _grown(rows, len(rows), ROWS_MIN)
        self._starts = _grown(starts, len(starts), ROWS_MIN)
        self._docs = _grown(docs, len(docs), ROWS_MIN)
        self._block_of = {int(doc): block for block, doc in enumerate(docs)}
        self._graph = None


class _Graph:
    """An hnswlib index that is safe to use.

    hnswlib may crash or raise if a program searches an index that is empty or growing, or requests more rows
    than the index contains. This class prevents that.

    The labels of the index are row numbers. Rows never change, and all vectors have length 1.
    """

    def __init__(self, library: Any, dimensions: int) -> None:
        self._index = library.Index(space="ip", dim=dimensions)
        self._index.init_index(max_elements=ROWS_MIN, M=GRAPH_LINKS, ef_construction=GRAPH_EF_BUILD)
        self._index.set_ef(GRAPH_EF_SEARCH)
        self._lock = threading.Lock()
        self._deleted: set[int] = set()
        self._capacity = ROWS_MIN
        self.rows = 0

    def insert(self, first: int, rows: Vectors) -> None:
        """Add rows. `first` is the number of the first one."""
        if not len(rows):
            return
        with self._lock:
            stop = first + len(rows)
            if stop > self._capacity:
                self._capacity = max(stop, 2 * self._capacity)
                self._index.resize_index(self._capacity)
            self._index.add_items(rows, np.arange(first, stop), num_threads=1)
            self.rows = stop
            for row in range(first, stop):
                if row in self._deleted:
                    self._index.mark_deleted(row)

    def delete(self, start: int, stop: int) -> None:
        """Delete the rows of a removed block. `insert` deletes the rows that are not in the graph yet."""
        with self._lock:
            for row in range(start, stop):
                self._deleted.add(row)
                if row < self.rows:
                    self._index.mark_deleted(row)

    def nearest(self, queries: Vectors, count: int) -> Docs | None:
        """The rows near any of the queries.

        None if the graph finds too few; the caller then searches exactly.
        """
        with self._lock:
            count = min(count, self.rows - len(self._deleted))
            if count < 1:
                return None
            try:
                labels, _ = self._index.knn_query(queries, k=count, num_threads=1)
            except RuntimeError as failure:  # hnswlib raises if it reaches fewer than `count` rows
                log.debug("exact search, because the graph search failed: %s", failure)
                return None
        return np.unique(labels.astype(np.int64))


def _products(rows: Vectors, queries: Vectors) -> Vectors:
    """The product queries x rows.

    A block of rows stays in the CPU cache for all queries. One large product would read all rows from memory
    for each query and take three times as long for a query with two clauses.
    """
    products = np.empty((len(queries), len(rows)), np.float32)
    for start in range(0, len(rows), PRODUCT_ROWS):
        block = rows[start : start + PRODUCT_ROWS]
        for index, query in enumerate(queries):
            np.dot(block, query, out=products[index, start : start + PRODUCT_ROWS])
    return products


def _grown(array: Any, used: int, needed: int) -> Any:
    """`array`, or a larger copy of its first `used` rows if it has fewer than `needed` rows."""
    if needed <= len(array):
        return array
    larger = np.empty((max(needed, 2 * len(array)), *array.shape[1:]), array.dtype)
    larger[:used] = array[:used]
    return larger
