"""How relevant the passages of a session are for a new message: by common words, and by meaning.

    own(p)   = standard(similarity) + 0.8 * standard(BM25 squared)
    score(p) = own(p) + a share of the positive own scores around p + a bonus for substance

`standard` gives values the mean 0 and the standard deviation 1, over the session. The square
prefers a passage with several of the words to many passages with one. An answer often repeats no
word of its question, and a topic lasts for some turns, so neighbours count. The bonus keeps
"Thanks!" from taking the space of a statement. `python -m bench.context` measures the formula.

The functions know a passage only by hashes of its words and by its vector.
"""

import logging
from array import array
from typing import Final
from zlib import crc32

import numpy as np
import numpy.typing as npt

from broker_node.registry.analysis import WORD_FILTERS, make_analyzer, widen
from broker_node.registry.embedder import Embedder
from broker_node.registry.embedding import EmbeddingFailed, Vectors
from broker_node.registry.jobs import TextVectors

log = logging.getLogger("mq9.registry")

Words = npt.NDArray[np.uint32]
Counts = npt.NDArray[np.int64]

_WORDS_WEIGHT: Final = 0.8
# What a passage passes on to each of the four before it, to itself, and to the four after it.
_NEIGHBOUR_SHARES: Final = np.array([0.14, 0.14, 0.14, 0.45, 0, 0.5, 0.14, 0.14, 0.14], np.float32)
_SUBSTANCE_WEIGHT: Final = 2.0
_SUBSTANCE_WORDS_MAX: Final = 20  # more give no higher bonus, or tool output would always win
_COMMON_MEANING_SHARE: Final = 0.5  # see `distinctive`
# This constant and the next: the parameters of BM25. A word counts once in each passage.
_K1: Final = 1.2
_B: Final = 0.5

_analyzer: Final = make_analyzer(WORD_FILTERS)


def words_of(text: str) -> array[int]:
    """Return the hashes of the different words of a text. Only one thread may call this."""
    # In JSON, the letter of an escaped line end would join the next word.
    words = _analyzer.analyze(widen(text.replace("\\n", " ")))
    return array("I", {crc32(word.encode()) for word in words})


def embed(embedder: Embedder, query: str, texts: list[str]) -> TextVectors | None:
    """Return the vectors of a new message, unless it is empty, and of earlier ones.

    None if no model works.
    """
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


def distinctive(query: Vectors, session_mean: Vectors) -> Vectors:
    """Reduce in a query what the whole session is about. Small talk is similar to any query."""
    return np.asarray(query - _COMMON_MEANING_SHARE * session_mean, np.float32)


def scores(query: str, words: Words, word_counts: Counts, similarities: Vectors) -> Vectors:
    """Return a score for each passage, in the order of time. A higher one is more relevant.

    `words` has the words of all passages, one passage after the other. A passage whose similarity
    is NaN gets the average. If nothing distinguishes the passages, later ones score higher.
    """
    own = _WORDS_WEIGHT * _standard(_bm25(query, words, word_counts) ** 2)
    has_similarity = ~np.isnan(similarities)
    own[has_similarity] += _standard(similarities[has_similarity])
    if not own.any():
        return np.arange(len(own), dtype=np.float32)

    reach = len(_NEIGHBOUR_SHARES) // 2
    from_neighbours = np.convolve(np.maximum(own, 0), _NEIGHBOUR_SHARES)[reach:-reach]
    substance = np.log(np.minimum(word_counts, _SUBSTANCE_WORDS_MAX) + 2, dtype=np.float32)
    recency = np.linspace(0, 0.01, len(own))  # decides only between equal scores
    return np.asarray(own + from_neighbours + _SUBSTANCE_WEIGHT * substance + recency, np.float32)


def _bm25(query: str, words: Words, word_counts: Counts) -> Vectors:
    count = len(word_counts)
    wanted = np.sort(np.array(words_of(query), np.uint32))
    if not (len(wanted) and len(words)):
        return np.zeros(count, np.float32)

    # A table of the low 16 bits rules out nearly all words, much faster than a search for each.
    may_be_wanted = np.zeros(1 << 16, np.bool_)
    may_be_wanted[wanted.astype(np.uint16)] = True
    places = np.flatnonzero(may_be_wanted.take(words.astype(np.uint16)))
    terms = np.minimum(np.searchsorted(wanted, words[places]), len(wanted) - 1)
    is_match = wanted[terms] == words[places]
    places, terms = places[is_match], terms[is_match]

    passages_with_term = np.bincount(terms, minlength=len(wanted))
    rarity = np.log1p((count - passages_with_term + 0.5) / (passages_with_term + 0.5))
    passages = np.searchsorted(np.cumsum(word_counts), places, side="right")
    sums = np.bincount(passages, rarity[terms], minlength=count)
    return np.asarray(
        sums / (1 + _K1 * (1 - _B + _B * word_counts / word_counts.mean())), np.float32
    )


def _standard(values: Vectors) -> Vectors:
    if not len(values) or np.ptp(values) <= 1e-4 * np.abs(values).max():
        return np.zeros_like(values)  # The differences are only rounding errors.
    return np.asarray((values - values.mean()) / values.std(), np.float32)
