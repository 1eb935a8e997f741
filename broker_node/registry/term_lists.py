"""BM25 for a part of the documents, with the scores of an index that has only this part.

Tantivy takes the average length of a field from all its documents, so its scores would reveal
hidden agents. Here each document has a list of its terms, and a search reads the lists of the
visible ones. One thread writes, and any thread may search.
"""

from array import array
from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Final

import numpy as np
import numpy.typing as npt

from broker_node.registry.jobs import Frequencies
from broker_node.registry.vector_records import Terms

K1: Final = 1.2  # both as in tantivy
B: Final = 0.75
_LOW_BITS: Final = (1 << 16) - 1
# Tantivy stores the length of a field in one byte, and so rounds it down to one of these.
_LENGTHS: Final = np.asarray(
    [*range(40), *(24 + (digits << shift) for shift in range(1, 28) for digits in range(8, 16))]
)

# The length of each field, the hashes of the terms of all fields (both as int64), and the words
# of the name, each after a NUL.
TermList = tuple[bytes, bytes, str]


def term_list(terms: Terms) -> TermList:
    """Return the compact form of a document's terms that `Corpus` joins."""
    fields = terms.text.split(), terms.name.split(), terms.details.split()
    hashes = array("q", map(hash, chain(*fields)))
    return (
        array("q", map(len, fields)).tobytes(),
        hashes.tobytes(),
        "\0".join(("", *terms.prefix.split())),
    )


class Corpus:
    """The joined lists of some documents."""

    def __init__(self, lists: Mapping[int, TermList]) -> None:
        self.docs = list(lists)
        self.numbers = np.asarray(self.docs, np.int64)
        self.lengths = np.frombuffer(b"".join([each[0] for each in lists.values()]), np.int64)
        self.hashes = np.frombuffer(b"".join([each[1] for each in lists.values()]), np.int64)
        self.low_bits = self.hashes.astype(np.uint16)
        self._names = "".join([each[2] for each in lists.values()])
        self._name_ends = np.cumsum([len(each[2]) for each in lists.values()])

    def with_prefix(self, word: str) -> npt.NDArray[np.intp]:
        """Return the positions of the documents in whose name a word begins with this one."""
        places, place = [], -1
        while (place := self._names.find(f"\0{word}", place + 1)) >= 0:
            places.append(place)
        return np.searchsorted(self._name_ends, places, side="right")


class Occurrences:
    """The occurrences of a query's terms in a corpus.

    A *column* is one term in one field, in the order of `Frequencies`. The arrays of this class
    have one element for each pair of a document and a column that occurs.
    """

    def __init__(self, corpus: Corpus, terms: Sequence[str], field_count: int) -> None:
        lengths, hashes = corpus.lengths, corpus.hashes
        wanted = np.asarray([hash(term) for term in terms], np.int64)
        # A table of the hashes' low bits excludes most places in one pass. Only the rest are
        # compared with each term.
        is_possible = np.zeros(_LOW_BITS + 1, np.bool_)
        is_possible[wanted & _LOW_BITS] = True
        places = np.flatnonzero(is_possible[corpus.low_bits])
        found, term = np.nonzero(hashes[places, None] == wanted)
        # a text is one field of one document
        text = np.searchsorted(lengths.cumsum(), places[found], side="right")
        # Combine text and term into one number, so that `unique` can count each pair.
        pairs, self._counts = np.unique(text * len(terms) + term, return_counts=True)
        text, term = np.divmod(pairs, max(len(terms), 1))
        self._documents, self._fields = np.divmod(text, field_count)
        self._columns = self._fields * len(terms) + term
        self._lengths = _LENGTHS[np.searchsorted(_LENGTHS, lengths[text], side="right") - 1]
        with_term = np.bincount(self._columns, minlength=field_count * len(terms))
        sums = lengths.reshape(-1, field_count).sum(axis=0)
        self.frequencies = Frequencies(
            len(corpus.docs), tuple(with_term.tolist()), tuple(sums.tolist())
        )

    def scores(self, weights: Sequence[float], totals: Frequencies) -> npt.NDArray[np.float64]:
        """Return the score of each document, with a weight for each column."""
        average = np.maximum(totals.lengths, 1)[self._fields] / max(totals.documents, 1)
        saturated = (
            self._counts * (K1 + 1) / (self._counts + K1 * (1 - B + B * self._lengths / average))
        )
        parts = np.asarray(weights)[self._columns] * saturated
        return np.bincount(self._documents, parts, self.frequencies.documents).astype(np.float64)
