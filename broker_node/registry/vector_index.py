"""Search by meaning: the vectors of the agents, and the agents that are most similar to a query.

An agent has several vectors (one for itself, one for each skill), and its score is the highest
similarity of them. The vectors of an agent form one block of rows in a matrix. An exact search is
one matrix product: 0.4 ms for 10,000 vectors of 384 dimensions. Above EXACT_VECTORS_MAX vectors, an
HNSW graph proposes candidates if hnswlib is installed. Their scores come from the matrix, so the
graph may miss an agent but never changes a score. One thread changes the index, and any thread may
search.
"""

import importlib
import logging
import threading
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from broker_node.registry.embedding import Vectors
from broker_node.registry.vector_graph import VectorGraph
from broker_node.registry.vector_rows import ROWS_MIN, VectorRows, grown
from mq9.common.base.extras import install_command

log = logging.getLogger("mq9.registry")

Docs = npt.NDArray[np.int64]

EXACT_VECTORS_MAX: Final = 50_000  # takes 4 ms on one core; below this number a graph saves no time
# with more removed rows, the index compacts itself, because they make the graph less accurate
REMOVED_FRACTION_MAX: Final = 0.25
# The nearest rows that a search of the graph follows at a time (`ef` of hnswlib). It decides the
# recall, because a narrow search ends in one cluster of similar cards, and misses a better one.
GRAPH_BREADTH: Final = 3072
# Of these rows, so many for each requested agent are scored with all dimensions. The principal
# components rank nearly as well, so more would cost time and change almost no result.
CANDIDATES_PER_AGENT: Final = 24
CLAUSE_CANDIDATES: Final = 192  # both numbers for each clause, which has less weight
GRAPH_DEPTH_MAX: Final = 128  # agents; a search for more compares all vectors
# rows added to the graph in one step, for which a search may wait: about 10 ms
GRAPH_ROWS_PER_STEP: Final = 32
GRAPH_SAMPLE_ROWS: Final = 8192
# A filtered search copies the rows of up to this many blocks plus a quarter of all blocks. For
# more, comparing all rows in place is faster.
COPIED_BLOCKS_MAX: Final = 256
_REMOVED: Final = -1


class Scores(NamedTuple):
    """The similarities of agents: `best[i, j]` is the highest similarity of agent `docs[i]` to
    query j.

    `docs[i]` is -1 if the agent was removed or excluded. `positions` maps the requested documents
    to i. `complete` is False if the search examined only the candidates of the graph.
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
        self._rows = VectorRows(dimensions, floats_max=exact_vectors_max)
        # first row of each block, and of the next one to be added
        self._starts: Docs = np.zeros(ROWS_MIN, np.int64)
        self._docs: Docs = np.empty(ROWS_MIN, np.int64)  # document of each block, or _REMOVED
        self._block_count = 0
        self._block_of: dict[int, int] = {}
        self._removed_rows = 0
        self._graph: VectorGraph | None = None
        self._is_graph_available = True

    def __len__(self) -> int:
        """Return the number of vectors, without removed ones."""
        return self._rows.count - self._removed_rows

    @property
    def agents(self) -> int:
        """Number of agents with at least one vector."""
        return len(self._block_of)

    def add(self, doc: int, vectors: Vectors) -> None:
        """Set the vectors of a document. Each row has length 1."""
        if len(vectors):
            self.add_all([doc], [len(vectors)], vectors)
        else:
            self.remove([doc])

    def add_all(self, docs: Sequence[int], sizes: Sequence[int], vectors: Vectors) -> None:
        """Set the vectors of several different documents.

        `vectors` has the rows of one document after the other, and `sizes` their numbers, each at
        least 1.
        """
        with self._lock:
            for doc in self._block_of.keys() & docs:
                self._remove(doc)
            first, stop = self._block_count, self._block_count + len(docs)
            self._starts = grown(self._starts, first + 1, stop + 1)
            self._starts[first + 1 : stop + 1] = self._rows.count + np.cumsum(sizes)
            self._docs = grown(self._docs, first, stop)
            self._docs[first:stop] = docs
            self._rows.append(vectors)
            self._block_of.update(zip(docs, range(first, stop), strict=True))
            self._block_count = stop

    def remove(self, docs: Iterable[int]) -> None:
        """Remove documents. Unknown documents are ignored."""
        with self._lock:
            for doc in docs:
                self._remove(doc)
            if self._removed_rows > max(ROWS_MIN, REMOVED_FRACTION_MAX * self._rows.count):
                self._compact()

    def scores(
        self,
        queries: Vectors,
        include: Sequence[int] = (),
        only: Docs | None = None,
        limit: int = 0,
    ) -> Scores:
        """Return the highest similarity of each agent to each row of `queries`: a query, and its
        clauses.

        `only` restricts the search to these documents. `limit` is the number of best agents that
        the caller needs; 0 means all. The result always contains the documents of `include` and
        their positions.
        """
        with self._lock:
            blocks = (
                self._proposed(queries, include, limit)
                if only is None
                else np.sort(self._blocks_of(only.tolist()))
            )
            copied_max = COPIED_BLOCKS_MAX + self._block_count // 4
            rows: slice | Docs
            if blocks is None or (only is not None and len(blocks) > copied_max):
                # Compare all rows in place, and mark the blocks that were not chosen as removed.
                chosen = slice(self._block_count) if blocks is None else blocks
                docs = np.full(self._block_count, _REMOVED, np.int64)
                docs[chosen] = self._docs[chosen]
                rows, starts = slice(self._rows.count), self._starts[: self._block_count]
                positions = {doc: self._block_of[doc] for doc in include if doc in self._block_of}
            else:
                # Compare a copy of the chosen rows.
                docs = self._docs[blocks]
                rows, starts = self._rows_of(blocks)
                position_of = (
                    dict(zip(docs.tolist(), range(len(docs)), strict=True)) if include else {}
                )
                positions = {doc: position_of[doc] for doc in include if doc in position_of}
            complete = blocks is None or only is not None
            if not len(docs):
                return Scores(docs, np.empty((0, len(queries)), np.float32), positions, complete)
            best = np.maximum.reduceat(self._rows.products(queries, rows), starts, axis=1).T
        return Scores(docs, best, positions, complete)

    def rows(self, doc: int) -> Vectors:
        """Return the vectors of a document."""
        with self._lock:
            return self._rows.read(self._rows_of(self._blocks_of([doc]))[0])

    def step(self) -> bool:
        """Do one step of building the graph. Return whether there is more to do.

        The indexing thread calls this when it is idle. Only that thread changes the index, so it
        can read without the lock.
        """
        if not self._is_graph_available or len(self) <= self._exact_max:
            return False
        if self._graph is None or self._graph.is_outdated:
            self._graph = self._new_graph()
            return self._graph is not None
        graph, start = self._graph, self._graph.rows
        # A search that waits for the graph holds this lock, so taking it lets the search go first.
        with self._lock:
            stop = min(start + GRAPH_ROWS_PER_STEP, self._rows.count)
        if start < stop:
            graph.append(self._rows.read(slice(start, stop)))
            rows = np.arange(start, stop)
            for row in rows[self._docs[self._blocks_with(rows)] == _REMOVED].tolist():
                graph.delete(row, row + 1)
        return stop < self._rows.count

    def _new_graph(self) -> VectorGraph | None:
        try:
            library = importlib.import_module("hnswlib")
        except ImportError:
            self._is_graph_available = False
            log.info(
                "hnswlib is not installed (%s): each search compares all %d vectors",
                install_command("hnsw"),
                len(self),
            )
            return None
        count = self._rows.count
        sample = np.random.default_rng(0).choice(
            count, min(count, GRAPH_SAMPLE_ROWS), replace=False
        )
        return VectorGraph(library, self._rows.read(sample), population=count)

    def _proposed(self, queries: Vectors, include: Sequence[int], limit: int) -> Docs | None:
        """Return the blocks to compare with the queries. None means all blocks."""
        graph = self._graph
        if graph is None or len(self) <= self._exact_max:
            return None
        if not 0 < limit <= GRAPH_DEPTH_MAX or not graph.can_search(queries[:1]):
            return None
        count = CANDIDATES_PER_AGENT * limit
        near, covered = graph.nearest(queries[:1], count, GRAPH_BREADTH)
        if not covered:
            return None
        near_clauses, _ = graph.nearest(queries[1:], CLAUSE_CANDIDATES, CLAUSE_CANDIDATES)
        rows = np.concatenate((near, near_clauses, self._nearest_from(covered, queries)))
        blocks = _distinct(self._blocks_with(np.sort(rows)))
        blocks = blocks[self._docs[blocks] != _REMOVED]
        if len(blocks) < limit:  # a few agents with many skills have all the places
            return None
        return _distinct(np.concatenate((blocks, self._blocks_of(include))))

    def _nearest_from(self, first: int, queries: Vectors) -> Docs:
        """Return the candidates among the rows that the graph does not have yet."""
        if self._rows.count - first <= GRAPH_BREADTH:
            return np.arange(first, self._rows.count, dtype=np.int64)
        products = self._rows.products(queries, slice(first, self._rows.count))
        best = np.argpartition(products, -GRAPH_BREADTH, axis=1)[:, -GRAPH_BREADTH:]
        return first + best.ravel()

    def _blocks_of(self, docs: Iterable[int]) -> Docs:
        return np.asarray(
            [block for block in map(self._block_of.get, docs) if block is not None], np.int64
        )

    def _blocks_with(self, rows: Docs) -> Docs:
        """Return the block that contains each of these rows."""
        return np.searchsorted(self._starts[: self._block_count], rows, side="right") - 1

    def _rows_of(self, blocks: Docs) -> tuple[Docs, Docs]:
        """Return the rows of some blocks, and the position of each block among them."""
        sizes = self._starts[blocks + 1] - self._starts[blocks]
        starts = np.cumsum(sizes) - sizes
        return np.repeat(self._starts[blocks] - starts, sizes) + np.arange(int(sizes.sum())), starts

    def _remove(self, doc: int) -> None:
        block = self._block_of.pop(doc, None)
        if block is None:
            return
        start, stop = self._starts[block : block + 2].tolist()
        self._docs[block] = _REMOVED
        self._removed_rows += stop - start
        if self._graph is not None:
            self._graph.delete(start, stop)

    def _compact(self) -> None:
        """Drop the removed rows.

        This changes the row numbers, so the index must build a new graph.
        """
        self._graph = None
        blocks = np.flatnonzero(self._docs[: self._block_count] != _REMOVED)
        rows, starts = self._rows_of(blocks)
        self._rows.keep(rows)
        self._starts, self._docs = np.append(starts, len(rows)), self._docs[blocks]
        self._block_count, self._removed_rows = len(blocks), 0
        self._block_of = {doc: block for block, doc in enumerate(self._docs.tolist())}


def _distinct(numbers: Docs) -> Docs:
    """Return some numbers from 0, sorted and without repetitions. `np.unique` is slower."""
    numbers = np.sort(numbers)
    distinct: Docs = numbers[np.diff(numbers, prepend=-1) != 0]
    return distinct
