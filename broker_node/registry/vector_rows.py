"""A growing matrix of vectors: float32 while it is small, and quantized when it is large.

A quantized row has one signed byte for each dimension, and a scale. It stands for
`center + scale * bytes`, where `center` is the mean of the rows at the time of the change. What all
vectors share thus uses none of the 8 bits.
"""

from typing import Any, Final

import numpy as np
import numpy.typing as npt

from broker_node.registry.embedding import Vectors

ROWS_MIN: Final = 1024
BLOCK_ROWS: Final = 512  # 0.8 MB for 384 dimensions, which fits the cache of a core
_BYTE_MAX: Final = 127

Selection = slice | npt.NDArray[np.int64]


class VectorRows:
    """The rows of a vector index. Not thread-safe."""

    def __init__(self, dimensions: int, floats_max: int) -> None:
        """With more than `floats_max` rows, all of them become bytes."""
        self.count = 0
        self._floats_max = floats_max
        self._values: npt.NDArray[Any] = np.empty((ROWS_MIN, dimensions), np.float32)
        self._scales: Vectors | None = None  # None until the rows are quantized
        self._center: Vectors = np.zeros(dimensions, np.float32)

    def append(self, vectors: Vectors) -> None:
        if self._scales is None and self.count + len(vectors) > self._floats_max:
            total = self._values[: self.count].sum(axis=0) + vectors.sum(axis=0)
            self._center = total / np.float32(self.count + len(vectors))
            self._values, self._scales = _quantized(self._values[: self.count], self._center)
        start, stop = self.count, self.count + len(vectors)
        self._values = grown(self._values, start, stop)
        if self._scales is None:
            self._values[start:stop] = vectors
        else:
            scales = self._scales = grown(self._scales, start, stop)
            self._values[start:stop], scales[start:stop] = _quantized(vectors, self._center)
        self.count = stop

    def keep(self, rows: npt.NDArray[np.int64]) -> None:
        """Drop all other rows."""
        self._values = self._values[rows]
        self._scales = None if self._scales is None else self._scales[rows]
        self.count = len(rows)

    def read(self, rows: Selection) -> Vectors:
        """Return a copy of these rows."""
        vectors = self._values[rows].astype(np.float32)
        if self._scales is not None:
            vectors *= self._scales[rows, np.newaxis]
            vectors += self._center
        return vectors

    def products(self, queries: Vectors, rows: Selection) -> Vectors:
        """Return the product queries x rows.

        A block of rows stays in the CPU cache for all queries. One large product would read all
        rows from memory for each query and take three times as long for a query with two clauses.
        """
        values = self._values[rows]
        products = np.empty((len(queries), len(values)), np.float32)
        for start in range(0, len(values), BLOCK_ROWS):
            block = values[start : start + BLOCK_ROWS].astype(np.float32, copy=False)
            for index, query in enumerate(queries):
                np.dot(block, query, out=products[index, start : start + BLOCK_ROWS])
        if self._scales is not None:
            products *= self._scales[rows]
            products += (queries @ self._center)[:, np.newaxis]
        return products


def _quantized(vectors: Vectors, center: Vectors) -> tuple[npt.NDArray[np.int8], Vectors]:
    """Return the bytes and the scale of each row. The largest difference becomes ±127."""
    values, scales = np.empty(vectors.shape, np.int8), np.empty(len(vectors), np.float32)
    for start in range(0, len(vectors), BLOCK_ROWS):
        block = slice(start, start + BLOCK_ROWS)
        differences = vectors[block] - center
        largest = np.abs(differences).max(axis=1)
        scales[block] = np.where(largest > 0, largest, 1) / _BYTE_MAX
        differences /= scales[block, np.newaxis]
        values[block] = np.rint(differences, out=differences)
    return values, scales


def grown(array: Any, used: int, needed: int) -> Any:
    """Return `array` if it has `needed` rows, or else a larger copy of its first `used` rows."""
    if needed <= len(array):
        return array
    larger = np.empty((max(needed, 2 * len(array)), *array.shape[1:]), array.dtype)
    larger[:used] = array[:used]
    return larger
