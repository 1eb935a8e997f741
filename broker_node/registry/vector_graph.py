"""An HNSW graph of the principal components of vectors, which proposes the rows that are near a
query.

hnswlib may crash or raise if a program searches an index that is empty or growing, or requests more
rows than the index contains. This module prevents that. See
docs/design/registry.md#large-registries.

hnswlib stores four bytes per dimension, more than the rest of a card, so the graph gets only the
principal components. Its candidates are scored with all dimensions, and rows that it lacks are
scanned. It is rebuilt when a quarter of the vectors have been removed, or when the index has
doubled and the components fit the new vectors poorly.
"""

import logging
import threading
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from broker_node.registry.embedding import Vectors
from broker_node.registry.vector_copies import VectorCopies

log = logging.getLogger("mq9.registry")

LINKS: Final = 16
EF_BUILD: Final = 100
VARIANCE_KEPT: Final = 0.8  # 128 of the 384 dimensions of the default model
# The *loss* of a vector is the part of its squared length that the components omit. The graph is
# outdated if the mean loss of its rows is this many times that of its sample.
LOSS_GROWTH_MAX: Final = 1.5
# the components of the default model lose two thirds of a random vector
QUERY_LOSS_MAX: Final = 0.75
_CAPACITY_MIN: Final = 1024


class VectorGraph:
    """A graph whose labels are row numbers. One thread changes it, and any may search."""

    def __init__(self, library: Any, sample: Vectors, population: int) -> None:
        """`library` is hnswlib. `sample` is drawn from `population` vectors of length 1."""
        self._components = _principal_components(sample)
        self._population = population
        self._expected_loss = _loss(sample @ self._components) / len(sample)
        self._loss = 0.0  # of all rows
        self._index = library.Index(space="ip", dim=self._components.shape[1])
        self._index.init_index(max_elements=_CAPACITY_MIN, M=LINKS, ef_construction=EF_BUILD)
        self._capacity = _CAPACITY_MIN
        self._lock = threading.Lock()
        self._copies = VectorCopies()
        self._nodes = 0  # without deleted ones
        self.rows = 0

    @property
    def is_outdated(self) -> bool:
        """Whether most rows are newer than the sample, and on other subjects."""
        return (
            self.rows > 2 * self._population
            and self._loss / self.rows > LOSS_GROWTH_MAX * self._expected_loss
        )

    def can_search(self, query: Vectors) -> bool:
        """Return whether the components represent a query, which is one row.

        They omit a subject that is rare in the sample.
        """
        return _loss(query @ self._components) <= QUERY_LOSS_MAX

    def append(self, vectors: Vectors) -> None:
        """Add the next rows. Searches wait meanwhile."""
        projected = vectors @ self._components
        with self._lock:
            stop = self.rows + len(vectors)
            if stop > self._capacity:
                self._capacity = stop + stop // 4
                self._index.resize_index(self._capacity)
            new = np.flatnonzero(
                [self._copies.add(row, vector) for row, vector in enumerate(vectors, self.rows)]
            )
            if len(new):
                self._index.add_items(projected[new], self.rows + new, num_threads=1)
            self._nodes += len(new)
            self._loss += _loss(projected)
            self.rows = stop

    def delete(self, start: int, stop: int) -> None:
        """Delete rows, each at most once. It ignores those that the graph does not have yet."""
        with self._lock:
            for row in range(start, min(stop, self.rows)):
                if (node := self._copies.remove(row)) is not None:
                    self._index.mark_deleted(node)
                    self._nodes -= 1

    def nearest(
        self, queries: Vectors, count: int, breadth: int
    ) -> tuple[npt.NDArray[np.int64], int]:
        """Return the rows near each query, and the number of rows that the search has covered.

        The search follows `breadth` nodes at a time, and returns the best `count` of them. The
        number of covered rows is 0 if the graph finds too few.
        """
        with self._lock:
            self._index.set_ef(breadth)
            nodes = min(count, self._nodes)
            try:
                if nodes > 0 and len(queries):
                    labels, _ = self._index.knn_query(
                        queries @ self._components, k=nodes, num_threads=1
                    )
                    return np.concatenate(
                        [self._copies.rows_of(each, count) for each in labels.astype(np.int64)]
                    ), self.rows
            except RuntimeError as failure:  # hnswlib raises if it reaches fewer than `count` rows
                log.debug("exact search, because the graph search failed: %s", failure)
        return np.empty(0, np.int64), 0


def _principal_components(sample: Vectors) -> Vectors:
    """Return the directions that explain VARIANCE_KEPT of the variance, as columns.

    The first direction is always kept, and does not count for the variance, because with some
    models all vectors share it.
    """
    variances, directions = np.linalg.eigh(sample.T @ sample)  # in ascending order
    explained = np.cumsum(variances[-2::-1])
    needed = np.count_nonzero(explained < VARIANCE_KEPT * variances[:-1].sum()) + 1
    count = 1 + needed
    count += -count % 16  # Round up, because hnswlib is fastest with multiples of 16.
    return np.ascontiguousarray(directions[:, ::-1][:, :count], np.float32)


def _loss(projected: Vectors) -> float:
    """Return the squared lengths that some vectors of length 1 have lost, added up."""
    return max(0.0, len(projected) - float(np.square(projected).sum()))
