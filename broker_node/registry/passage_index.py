"""The passages of one session with their words and vectors, and their ranking for a new message.

The index consists of a few arrays, so no operation runs Python code for each passage. It contains
no text. Only the event loop uses it.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from broker_node.registry import relevance
from broker_node.registry.embedding import Vectors
from broker_node.registry.jobs import TextVectors
from broker_node.registry.passage import Passage
from mq9.common.config.limits import CONTEXT_VECTOR_BYTES_MAX

# The fields of `Passage`, in their order.
_PASSAGE: Final = np.dtype(
    [
        ("msg_id", "i8"),
        ("tier", "u1"),
        ("expires_ms", "i8"),
        ("start", "i4"),
        ("end", "i4"),
        ("text_bytes", "i2"),
        ("overhead_bytes", "i2"),
        ("is_by_agent", "?"),
        ("digest", "i8"),
        ("word_count", "i2"),
    ]
)
_NO_VECTOR: Final = -1
_ROWS_PER_PRODUCT: Final = 256  # as floats, so many vectors stay in the processor's cache
_ROWS_FOR_MEAN: Final = 256  # an even sample of this size gives nearly the mean of all vectors

Passages = npt.NDArray[np.void]


class PassageIndex:
    """Passages in the order of their messages.

    Invariants: a message has all of its passages here, or none. `_words` has `word_count` hashes
    for each passage, in the same order. `_vector_rows` has one entry for each passage: a row of
    `_vectors`, or _NO_VECTOR. Duplicates can share a row, and a row that nobody names is free.
    `_passages` is replaced, never changed, so a `PassageRanking` stays valid.
    """

    def __init__(self) -> None:
        self._passages: Passages = np.zeros(0, _PASSAGE)
        self._words: relevance.Words = np.zeros(0, np.uint32)
        self._vector_rows: npt.NDArray[np.int32] = np.zeros(0, np.int32)
        # One byte for each dimension. A row times its scale is the vector.
        self._vectors: npt.NDArray[np.int8] = np.zeros((0, 0), np.int8)
        self._scales: Vectors = np.zeros(0, np.float32)
        self._space = ""  # the model of the vectors

    def __len__(self) -> int:
        return len(self._passages)

    @property
    def first_id(self) -> int:
        """The id of the oldest message, or 0."""
        return int(self._passages["msg_id"][0]) if len(self._passages) else 0

    @property
    def keyword_bytes(self) -> int:
        """The memory without the vectors."""
        return self._passages.nbytes + self._words.nbytes + self._vector_rows.nbytes

    @property
    def size_bytes(self) -> int:
        return self.keyword_bytes + self._vectors.nbytes + self._scales.nbytes

    # --- Adding and removing messages -------------------------------------------------------------

    def add(self, passages: Sequence[Passage], words: bytes) -> None:
        """Add the passages of a range of ids that the index lacks, and their joined words."""
        if not passages:
            return
        at = int(np.searchsorted(self._passages["msg_id"], passages[0].msg_id))
        word_at = int(self._passages["word_count"][:at].sum())
        new_passages = np.array(passages, _PASSAGE)
        new_words = np.frombuffer(words, np.uint32)
        self._passages = _join(self._passages[:at], new_passages, self._passages[at:])
        self._words = np.concatenate((self._words[:word_at], new_words, self._words[word_at:]))
        self._vector_rows = np.insert(self._vector_rows, at, np.full(len(passages), _NO_VECTOR))

    def remove(self, msg_id: int) -> None:
        """Remove one message."""
        self._remove(self._passages["msg_id"] == msg_id)

    def remove_expired(self, now_ms: int) -> None:
        """Remove the messages whose time to live has ended."""
        expires_ms = self._passages["expires_ms"]
        self._remove((expires_ms > 0) & (expires_ms <= now_ms))

    def remove_missing(self, stored_ids: Sequence[int], among: range) -> None:
        """Remove the messages in a range of ids that are not in `stored_ids`."""
        ids = self._passages["msg_id"].copy()
        self._remove((ids >= among.start) & (ids < among.stop) & ~np.isin(ids, stored_ids))

    def remove_oldest(self, keyword_bytes_max: int) -> int:
        """Remove messages until the rest fits. Return the last removed id, or 0 if all fit."""
        excess = self.keyword_bytes - keyword_bytes_max
        if excess <= 0:
            return 0
        word_bytes = self._passages["word_count"].astype(np.int64) * self._words.itemsize
        freed = np.cumsum(word_bytes + _PASSAGE.itemsize + self._vector_rows.itemsize)
        ids = self._passages["msg_id"]
        last_id = int(ids[np.searchsorted(freed, excess)])
        self._remove(ids <= last_id)
        return last_id

    def _remove(self, is_removed: npt.NDArray[np.bool_]) -> None:
        if not is_removed.any():
            return
        is_kept = ~is_removed
        self._words = self._words[np.repeat(is_kept, self._passages["word_count"])]
        self._passages = np.compress(is_kept, self._passages)
        self._vector_rows = self._vector_rows[is_kept]

    # --- Vectors ----------------------------------------------------------------------------------

    def without_vector(self, count: int) -> list[Passage]:
        """Return up to `count` passages that should get a vector, the newest first."""
        first = self._first_with_vector()
        positions = first + np.flatnonzero(self._vector_rows[first:] == _NO_VECTOR)
        return [Passage(*row) for row in self._passages[positions[::-1][:count]].tolist()]

    def set_vectors(self, digests: Sequence[int], vectors: TextVectors) -> None:
        """Give each vector to the passages with its digest, if they are still here."""
        if vectors.space != self._space:  # Vectors of different models are not comparable.
            self._space = vectors.space
            self._vector_rows[:] = _NO_VECTOR
            self._vectors, self._scales = np.zeros((0, 0), np.int8), np.zeros(0, np.float32)
        if not digests:
            return
        new_vectors = [np.frombuffer(each, "<f2").astype(np.float32) for each in vectors.texts]
        if not len(self._vectors):
            self._vectors = np.zeros((0, len(new_vectors[0])), np.int8)

        first = self._first_with_vector()
        self._vector_rows[:first] = _NO_VECTOR
        rows, known_digests = self._vector_rows[first:], self._passages["digest"][first:].copy()
        free_rows = self._free_rows(len(digests))
        for digest, vector in zip(digests, new_vectors, strict=True):
            needs_it = (known_digests == digest) & (rows == _NO_VECTOR)
            if needs_it.any():
                row = free_rows.pop()
                self._scales[row] = scale = max(float(np.abs(vector).max()), 1e-6) / 127
                self._vectors[row] = np.rint(vector / scale)
                rows[needs_it] = row

    def _rows_max(self) -> int:
        return CONTEXT_VECTOR_BYTES_MAX // max(int(self._vectors.shape[1]), 1)

    def _first_with_vector(self) -> int:
        """Return the position before which passages are too old to get a vector."""
        return max(len(self._passages) - self._rows_max(), 0)

    def _free_rows(self, count: int) -> list[int]:
        """Return `count` free rows, or enough for all passages that may have a vector."""
        is_free = np.ones(len(self._vectors), np.bool_)
        is_free[self._vector_rows[self._vector_rows != _NO_VECTOR]] = False
        if np.count_nonzero(is_free) < count:
            # Growing by a share of the size keeps the total cost of the copies linear.
            added = min(count + len(is_free) // 8, self._rows_max() - len(is_free))
            self._vectors = np.pad(self._vectors, ((0, added), (0, 0)))
            self._scales = np.pad(self._scales, (0, added))
            is_free = np.pad(is_free, (0, added), constant_values=True)
        return [int(row) for row in np.flatnonzero(is_free)[:count]]

    def _similarities(self, vectors: TextVectors | None) -> Vectors:
        """Return the similarity of each passage to the query, or NaN if either has no vector."""
        result = np.full(len(self._passages), np.nan, np.float32)
        has_vector = self._vector_rows != _NO_VECTOR
        rows = self._vector_rows[has_vector]
        if vectors is None or vectors.space != self._space or not len(rows):
            return result

        sample = rows[:: 1 + len(rows) // _ROWS_FOR_MEAN]
        mean = self._scales[sample] @ self._vectors[sample].astype(np.float32) / len(sample)
        query = relevance.distinctive(np.frombuffer(vectors.query, "<f2").astype(np.float32), mean)
        products = [
            self._vectors[start : start + _ROWS_PER_PRODUCT].astype(np.float32) @ query
            for start in range(0, len(self._vectors), _ROWS_PER_PRODUCT)
        ]
        result[has_vector] = (np.concatenate(products) * self._scales)[rows]
        return result

    # --- Ranking ----------------------------------------------------------------------------------

    def rank(self, query: str, vectors: TextVectors | None) -> PassageRanking:
        """Score all passages for the text of a new message, whose vector is in `vectors`."""
        word_counts = self._passages["word_count"].astype(np.int64)
        scores = relevance.scores(query, self._words, word_counts, self._similarities(vectors))
        return PassageRanking(self._passages, scores)


def _join(*parts: Passages) -> Passages:
    """Concatenate passages. As bytes, this is many times faster than field by field."""
    return np.concatenate([part.view(np.uint8) for part in parts]).view(_PASSAGE)


class PassageRanking:
    """The candidates for one context. A *position* counts the passages from the oldest one."""

    def __init__(self, passages: Passages, scores: Vectors) -> None:
        self._passages = passages
        self._scores = scores  # minus infinity: the passage is no candidate any more
        self._ids = passages["msg_id"].copy()
        self._digests = passages["digest"].copy()
        self._duplicates: dict[int, npt.NDArray[np.intp]] = {}  # positions, by digest

    def __len__(self) -> int:
        return len(self._passages)

    def __getitem__(self, position: int) -> Passage:
        return Passage(*self._passages[position].item())

    def message_count(self) -> int:
        """Return the number of messages, including those that are no candidates any more."""
        return int(np.count_nonzero(self._passages["start"] == 0))

    def positions_of(self, msg_id: int) -> range:
        """Return the positions of the passages of a message."""
        start, stop = self._ids.searchsorted((msg_id, msg_id + 1)).tolist()
        return range(start, stop)

    def text_bytes(self, positions: range) -> int:
        """Return the size of the text of adjacent passages."""
        return int(self._passages["text_bytes"][positions.start : positions.stop].sum())

    def latest(self, before: int) -> int | None:
        """Return the position of the newest candidate before a position, if there is one."""
        positions = np.flatnonzero(self._scores[:before] > -np.inf)
        return int(positions[-1]) if len(positions) else None

    def best(self) -> int | None:
        """Return the position of the best candidate, if there is one.

        Of duplicates, this is the newest: after "A", "B" and "A" again, "A" must come last.
        """
        if not len(self._scores):
            return None
        position = int(self._scores.argmax())
        if self._scores[position] == -np.inf:
            return None
        duplicates = self._duplicates_of(position)
        return int(duplicates[self._scores[duplicates] > -np.inf][-1])

    def exclude(self, positions: range) -> None:
        """Remove adjacent passages from the candidates."""
        self._scores[positions.start : positions.stop] = -np.inf

    def exclude_duplicates(self, position: int) -> None:
        """Remove a passage and all of its duplicates from the candidates."""
        self._scores[self._duplicates_of(position)] = -np.inf

    def exclude_larger(self, size_bytes: int) -> None:
        """Remove the passages whose excerpt would take more bytes."""
        sizes = self._passages["text_bytes"] + self._passages["overhead_bytes"]
        self._scores[sizes > size_bytes] = -np.inf

    def _duplicates_of(self, position: int) -> npt.NDArray[np.intp]:
        digest = int(self._digests[position])
        if digest not in self._duplicates:
            self._duplicates[digest] = (self._digests == digest).nonzero()[0]
        return self._duplicates[digest]
