"""Keyword search over agents: a tantivy index in memory.

Each revision of an agent is one document with its own number, which is never used again. Therefore
the caller can recognise and drop hits on old revisions. Only one thread may write, because
documents get lost if two threads use a tantivy writer. Any thread may search. The module builds
queries from analysed terms instead of parsing them, so no user text is a syntax error.
"""

import math
from collections.abc import Callable
from itertools import islice
from typing import Final

import numpy as np
import tantivy

from broker_node.registry.analysis import (
    PLAIN_FILTERS,
    TERMS_MAX,
    WORD_FILTERS,
    make_analyzer,
    widen,
)
from broker_node.registry.jobs import Frequencies
from broker_node.registry.term_lists import Corpus, Occurrences, TermList
from broker_node.registry.vector_records import Terms

# added to the score of the name in `text`; the quality is the same from 0.5 to 1
# (bench/discovery.py)
NAME_BOOST: Final = 0.7
# for the text after the first sentence of a skill, usually arguments; same quality from 0.2 to 0.5
DETAILS_BOOST: Final = 0.3
# low, so that a name that only begins with a query word ranks below every exact match of the word
PREFIX_BOOST: Final = 0.1
PREFIX_CHARS_MIN: Final = 2
QUERY_CHARS_MAX: Final = 8192  # characters of a query that are analysed
QUERY_WORDS_MAX: Final = 256  # words of a query that are compared with the text of a result
# the minimum of tantivy is 15 MB per thread; merges use half of it
WRITER_HEAP_BYTES: Final = 32 * 1024 * 1024
# documents; the index keeps the last corpus of this size, because joining takes most of the time
CORPUS_KEPT_MIN: Final = 500
HALF_STRENGTH_IN_RARE_TERMS: Final = 3.0

_FIELDS: Final = (("text", 1.0), ("name", NAME_BOOST), ("details", DETAILS_BOOST))

Hit = tuple[int, float]  # document number, BM25 score


def strength(bm25: float, population: int) -> float:
    """Convert a BM25 score to a number from 0 to 1.

    The numbers are comparable between queries, and between registries of any size.

    The formula is bm25 / (bm25 + 3 ln(1 + N)). ln(1 + N) is the BM25 weight of a word that only one
    of N agents has, so the result is 0.5 if the agent matches about three such words.
    """
    if bm25 > 0:
        return bm25 / (bm25 + HALF_STRENGTH_IN_RARE_TERMS * math.log1p(max(population, 1)))
    return 0.0


def rarity(with_term: int, documents: int) -> float:
    """Return the BM25 weight of a term that `with_term` documents contain.

    That count may include recently deleted documents.
    """
    with_term = min(with_term, documents)
    return math.log1p((documents - with_term + 0.5) / (with_term + 0.5))


class TextIndex:
    """The names and texts of agent revisions."""

    def __init__(self, term_list_of: Callable[[int], TermList | None]) -> None:
        """`term_list_of` returns the terms of a document, for `search_among`."""
        self._analyzer = make_analyzer(WORD_FILTERS)
        self._plain = make_analyzer(PLAIN_FILTERS)
        builder = tantivy.SchemaBuilder()
        builder.add_unsigned_field("doc", fast=True)
        # `key` is the number as a text. Tantivy cannot delete by the term of an unsigned field: the
        # types do not match.
        builder.add_text_field("key", tokenizer_name="raw", index_option="basic")
        for field, _ in _FIELDS:
            builder.add_text_field(field, tokenizer_name="whitespace", index_option="freq")
        builder.add_text_field("prefix", tokenizer_name="whitespace", index_option="basic")
        self._schema = builder.build()
        self._index = tantivy.Index(self._schema)
        self._index.config_reader(reload_policy="manual")
        self._writer = self._index.writer(heap_size=WRITER_HEAP_BYTES, num_threads=1)
        self._term_list_of = term_list_of
        self._kept = Corpus({})
        self._last_query: tuple[str, list[tuple[str, set[str]]]] = "", []

    def add(self, number: int, terms: Terms) -> None:
        """Add a document with the next `commit`. A thread of tantivy indexes it meanwhile."""
        document = tantivy.Document()
        document.add_unsigned("doc", number)
        document.add_text("key", str(number))
        document.add_text("text", terms.text)
        document.add_text("name", terms.name)
        document.add_text("details", terms.details)
        document.add_text("prefix", terms.prefix)
        self._writer.add_document(document)

    def remove(self, number: int) -> None:
        """Remove a document with the next `commit`."""
        self._writer.delete_documents_by_term("key", str(number))

    def commit(self) -> None:
        """Make all changes searchable. One call takes at least 5 ms."""
        self._writer.commit()
        self._index.reload()

    def snapshot(self) -> tantivy.Searcher:
        """Return the searchable documents, which later commits do not change."""
        return self._index.searcher()

    def search(
        self,
        query: str,
        limit: int,
        frequencies: Frequencies | None = None,
        *,
        prefixes: bool = False,
        snapshot: tantivy.Searcher | None = None,
    ) -> tuple[list[Hit], int]:
        """Return the best `limit` hits (at least 1), best first, and the number of all matching
        documents.

        `frequencies` are the counts over several indexes; with them, the scores of these indexes
        are comparable. With `prefixes`, a query word also matches the beginning of a word in the
        name of an agent.
        """
        searcher = snapshot or self.snapshot()
        parsed = self._build(query, searcher, frequencies, prefixes=prefixes)
        if parsed is None:
            return [], 0
        # Tantivy allocates memory for `limit` hits, even if there are fewer documents.
        result = searcher.search(parsed, limit=max(min(limit, searcher.num_docs), 1), count=True)
        numbers = searcher.fast_field_values("doc", [address for _, address in result.hits])
        hits = [
            (int(number), score)
            for number, (score, _) in zip(numbers, result.hits, strict=True)
            if number is not None
        ]
        return hits, int(getattr(result, "count", None) or len(hits))

    def frequencies(self, query: str) -> Frequencies:
        """Count all documents, and for each field and term of the query the documents that contain
        it.
        """
        searcher = self._index.searcher()
        terms = self._terms(query)
        return Frequencies(
            int(searcher.num_docs),
            tuple(int(searcher.doc_freq(field, term)) for field, _ in _FIELDS for term in terms),
        )

    def search_among(
        self,
        visible: list[int],
        query: str,
        limit: int,
        frequencies: Frequencies | None,
        *,
        prefixes: bool,
    ) -> tuple[list[Hit], int]:
        """Search as if the index had only the visible documents. See term_lists.py."""
        corpus = self._corpus(visible)
        found = Occurrences(corpus, self._terms(query), len(_FIELDS))
        totals = found.frequencies
        if (
            frequencies is not None
            and frequencies.lengths
            and len(frequencies.with_term) == len(totals.with_term)
        ):
            totals = frequencies
        term_count = len(totals.with_term) // len(_FIELDS)
        boosts = [boost for _, boost in _FIELDS for _ in range(term_count)]
        weights = [
            boost * rarity(count, totals.documents)
            for boost, count in zip(boosts, totals.with_term, strict=True)
        ]
        scores = found.scores(weights, totals)
        if prefixes:
            for word in self._prefix_words(query):
                # numpy adds only once to a position that occurs several times.
                scores[corpus.with_prefix(word)] += PREFIX_BOOST
        docs, scores = corpus.numbers[scores > 0], scores[scores > 0]
        best = np.lexsort((docs, -scores))[:limit]
        return list(zip(docs[best].tolist(), scores[best].tolist(), strict=True)), len(docs)

    def frequencies_among(self, visible: list[int], query: str) -> Frequencies:
        """Return the `frequencies` of only the visible documents."""
        return Occurrences(self._corpus(visible), self._terms(query), len(_FIELDS)).frequencies

    def _corpus(self, visible: list[int]) -> Corpus:
        corpus = self._kept
        if corpus.docs != visible:  # a document never changes
            corpus = Corpus({doc: terms for doc in visible if (terms := self._term_list_of(doc))})
            if len(visible) >= CORPUS_KEPT_MIN:
                self._kept = corpus
        return corpus

    def common_words(self, query: str, text: str) -> list[str]:
        """Return the words of the query that the text contains, in any form."""
        stems = set(self._analyzer.analyze(widen(text)))
        return [word for word, own in self._query_words(query[:QUERY_CHARS_MAX]) if stems & own]

    def _query_words(self, query: str) -> list[tuple[str, set[str]]]:
        """Return the words of a query with their stems. All agents of a page need the same."""
        if query != self._last_query[0]:
            words = islice(dict.fromkeys(widen(query).split()), QUERY_WORDS_MAX)
            stems = [(word, set(self._analyzer.analyze(word))) for word in words if len(word) > 1]
            self._last_query = query, stems
        return self._last_query[1]

    @property
    def documents(self) -> int:
        """Number of searchable documents."""
        return self._index.searcher().num_docs

    def _terms(self, query: str) -> list[str]:
        """Return the distinct terms of a query, in their order."""
        terms = self._analyzer.analyze(widen(query[:QUERY_CHARS_MAX]))
        return list(dict.fromkeys(terms))[:TERMS_MAX]

    def _prefix_words(self, query: str) -> list[str]:
        words = dict.fromkeys(
            word
            for word in self._plain.analyze(query[:QUERY_CHARS_MAX])
            if len(word) >= PREFIX_CHARS_MIN
        )
        return list(words)[:TERMS_MAX]

    def _build(
        self,
        query: str,
        searcher: tantivy.Searcher,
        frequencies: Frequencies | None,
        *,
        prefixes: bool,
    ) -> tantivy.Query | None:
        terms = self._terms(query)
        weighted = [(field, term, boost) for field, boost in _FIELDS for term in terms]
        if frequencies is not None and len(frequencies.with_term) == len(weighted):
            # Tantivy multiplies by the weight of the term in this index. Replace it by the weight
            # over all indexes.
            for index, (field, term, boost) in enumerate(weighted):
                weight = rarity(frequencies.with_term[index], frequencies.documents)
                local_weight = rarity(searcher.doc_freq(field, term), searcher.num_docs)
                weighted[index] = (field, term, boost * weight / local_weight)
        parts = [self._term(*each) for each in weighted]
        if prefixes:
            parts += [self._prefix(word) for word in self._prefix_words(query)]
        if not parts:
            return None
        return tantivy.Query.boolean_query([(tantivy.Occur.Should, part) for part in parts])

    def _term(self, field: str, term: str, boost: float) -> tantivy.Query:
        return tantivy.Query.boost_query(
            tantivy.Query.term_query(self._schema, field, term, index_option="freq"), boost
        )

    def _prefix(self, word: str) -> tantivy.Query:
        query = tantivy.Query.fuzzy_term_query(
            self._schema, "prefix", word, distance=0, prefix=True
        )
        return tantivy.Query.const_score_query(query, PREFIX_BOOST)
