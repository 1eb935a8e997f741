"""How relevant the earlier messages of a session are for a new one: by common words, and by meaning.

    own(m)   = standard(cosine) + 0.5 * standard(BM25)        standard(x) = (x - mean) / standard deviation, over the session
    score(m) = own(m) + 0.25 * (own(message before m) + own(message after m)), of which only positive values count

An answer often repeats no word of its question, so it gets a part of the score of its neighbours. A message without a vector has
the average meaning. `python -m bench.context` measures the formula. The functions know a message only by hashes of its words and
by its vector, so callers need not keep its text.
"""

from __future__ import annotations

import logging
from array import array
from collections.abc import Sequence
from typing import Final
from zlib import crc32

import numpy as np

from broker_node.registry.analysis import WORD_FILTERS, make_analyzer, widen
from broker_node.registry.embedder import Embedder
from broker_node.registry.embedding import EmbeddingFailed, Vectors
from broker_node.registry.jobs import TextVectors

log = logging.getLogger("mq9.registry")

WORDS_MAX: Final = 256  # of one message, without stop words: about 2,000 characters of English
# with 1, a single common word outweighs the meaning; the quality is similar from 0.3
WORDS_WEIGHT: Final = 0.5
NEIGHBOUR_WEIGHT: Final = 0.25  # the quality is the same from 0.2 to 0.4
# this and the next one: the parameters of BM25, as in the keyword index of the agents
_K1: Final = 1.2
_B: Final = 0.75
_WORD_BYTES: Final = 4

_analyzer: Final = make_analyzer(WORD_FILTERS)


def words_of(text: str) -> bytes:
    """The hashes of the words of a text. Only one thread may call this."""
    return array(
        "I", [crc32(word.encode()) for word in _analyzer.analyze(widen(text))[:WORDS_MAX]]
    ).tobytes()


def embed(embedder: Embedder, query: str, texts: list[str]) -> TextVectors | None:
    """The vectors of a new message, unless it is empty, and of earlier ones. None if no model works."""
    try:
        asked = embedder.embed([query] if query else [], query=True, is_private=True)
        earlier = embedder.embed(texts, is_private=True)
    except EmbeddingFailed as failure:
        log.debug("only words count for a context: %s", failure)
        return None
    if query and texts and asked.space != earlier.space:
        return None  # the model has failed between the two calls
    rows = [row.tobytes() for row in earlier.vectors.astype("<f2")]
    return TextVectors(asked.space or earlier.space, asked.vectors.astype("<f2").tobytes(), rows)


def scores(
    words: bytes,
    vector: bytes,
    earlier_words: Sequence[bytes],
    earlier_vectors: Sequence[bytes],
    neighbour_weight: float = NEIGHBOUR_WEIGHT,
) -> list[float]:
    """One score for each earlier message, in the order of time; higher is more relevant. Missing vectors are empty."""
    total = np.float32(WORDS_WEIGHT) * _standard(_bm25(words, earlier_words))
    known = [index for index, each in enumerate(earlier_vectors) if each] if vector else []
    if known:
        rows = (
            np.frombuffer(b"".join(earlier_vectors), "<f2")
            .reshape(len(known), -1)
            .astype(np.float32)
        )
        total[known] += _standard(rows @ np.frombuffer(vector, "<f2").astype(np.float32))
    shared = np.float32(neighbour_weight) * np.maximum(total, 0)
    total[1:] += shared[:-1]
    total[:-1] += shared[1:]
    result: list[float] = total.tolist()
    return result


def _bm25(words: bytes, earlier: Sequence[bytes]) -> Vectors:
    count = len(earlier)
    wanted = np.unique(np.frombuffer(words, np.uint32))
    found = np.frombuffer(b"".join(earlier), np.uint32)
    if not (len(wanted) and len(found)):
        return np.zeros(count, np.float32)
    lengths = np.fromiter(map(len, earlier), np.int64, count) // _WORD_BYTES
    columns = np.minimum(np.searchsorted(wanted, found), len(wanted) - 1)
    is_wanted = wanted[columns] == found
    cells = np.repeat(np.arange(count), lengths)[is_wanted] * len(wanted) + columns[is_wanted]
    frequencies = np.bincount(cells, minlength=count * len(wanted)).reshape(count, -1)
    with_word = np.count_nonzero(frequencies, axis=0)
    rarity = np.log1p((count - with_word + 0.5) / (with_word + 0.5))
    saturation = _K1 * (1 - _B + _B * lengths / lengths.mean())
    return np.asarray(
        (frequencies * (_K1 + 1) / (frequencies + saturation[:, np.newaxis])) @ rarity, np.float32
    )


def _standard(values: Vectors) -> Vectors:
    deviation = float(values.std()) if len(values) else 0.0
    return (
        (values - values.mean()) / np.float32(deviation)
        if deviation > 1e-6
        else np.zeros_like(values)
    )
