"""The search engine: the keyword index, the vector index, the embedding model and the ranking
formula.

The engine knows agents only as document numbers. The caller (`discovery.py`) knows which agent a
number belongs to, whether it still exists, and which filters apply. Therefore the engine may still
contain agents that do not exist any more.
"""

import logging
from collections.abc import Collection
from typing import Any, Final

import numpy as np

from broker_node.registry.cards import Card, Cards
from broker_node.registry.embedder import Embedder
from broker_node.registry.embedding import EmbeddingFailed, Vectors
from broker_node.registry.fit.scorer import Scorer
from broker_node.registry.flatten import CardText
from broker_node.registry.jobs import QueryVectors, SearchQuery, SearchResult
from broker_node.registry.ranking import (
    MEANING_SHARE,
    QUERY_CHARS_MAX,
    meaning,
    meaning_texts,
    query_texts,
)
from broker_node.registry.text_index import Hit, TextIndex, strength
from broker_node.registry.vector_index import Docs, Scores, VectorIndex

log = logging.getLogger("mq9.registry")

# agents whose keyword score counts in a hybrid ranking; the scores of the others are much lower
KEYWORD_HITS: Final = 1000
# default; higher values remove relevant agents from the labelled results (docs/design/registry.md)
MIN_SCORE: Final = 0.1
# recent queries whose results can be explained by meaning; up to 5 MB
EXPLAINED_QUERIES_MAX: Final = 256
EXPLAINED_CHARS_MAX: Final = 4096  # of an agent; limits the time on the event loop
# scores with the same rounded value are equal, and equal scores keep the order of registration
SCORE_DIGITS: Final = 6


class SearchEngine:
    """The indexing thread changes the engine; any thread may search."""

    def __init__(self, embedder: Embedder | None, cards: Cards) -> None:
        """Without an embedder, the engine ranks only by keywords."""
        self.embedder = embedder
        self.cards = cards
        self.text = TextIndex(cards.term_list)
        self.vectors: VectorIndex | None = None
        self.scorer = Scorer(self)
        self.unembedded: set[int] = set()  # documents that lack some or all vectors of `space`
        self.space = ""  # vector space of the agents
        # vector space of the last query; if it differs from `space`, the engine ranks by keywords
        self.query_space = ""
        # the vectors of recent queries; only the ranking thread changes it
        self._explained: dict[str, Vectors] = {}

    def add(self, card: Card) -> None:
        """Add a document without its vectors. `text.commit` must follow."""
        self.cards.add(card)
        self.text.add(card.doc, card.terms)

    def remove(self, removed: Collection[int]) -> None:
        """Remove documents completely. `text.commit` must follow."""
        for doc in self.cards.places.keys() & removed:
            self.text.remove(doc)
        self.cards.remove(removed)
        self.unembedded.difference_update(removed)
        if self.vectors is not None:
            self.vectors.remove(removed)

    def enter_space(self, space: str, dimensions: int, docs: Collection[int]) -> bool:
        """Change the vector space.

        Returns True if it is a new one; the caller must then embed all its `docs` again.
        """
        if space == self.space:
            return False
        self.unembedded.update(docs)
        self.vectors = VectorIndex(dimensions)
        self.space = space
        return True

    def search(self, queries: list[SearchQuery]) -> list[SearchResult]:
        """Execute several queries. The model embeds their texts together."""
        vectors = self._embed([query for query in queries if query.mode != "keyword"])
        return [self._rank(query, vectors.get(id(query))) for query in queries]

    def search_keywords(self, query: SearchQuery) -> SearchResult:
        """Rank by keywords only."""
        limit = query.depth if query.only is None else max(query.depth, 10 * KEYWORD_HITS)
        hits, matches = self._keyword_hits(query, limit, prefixes=True)
        population = self._population(query)
        only = set(query.only) if query.only is not None else None
        # The negated number makes the older document come first among equal scores.
        ranked = [
            (round(strength(bm25, population), SCORE_DIGITS), -doc)
            for doc, bm25 in hits
            if only is None or doc in only
        ]
        ranked = [hit for hit in ranked if hit[0] >= (query.min_score or 0)]
        ranked.sort(reverse=True)
        complete = matches <= limit
        # Tantivy's count knows neither the minimum score nor the filters.
        if complete or query.min_score or only is not None:
            matches = len(ranked)
        return SearchResult(
            docs=[-doc for _, doc in ranked],
            scores=[score for score, _ in ranked],
            complete=complete,
            mode="keyword",
            matches=matches,
        )

    def embed_query(self, text: str) -> QueryVectors | None:
        """Embed a query and its clauses for other brokers.

        Returns None if no model works at the moment.
        """
        if self.embedder is None:
            return None
        try:
            space, rows = self.embedder.embed(query_texts(text), query=True)
        except EmbeddingFailed as failure:
            log.debug("other brokers receive a query without vectors: %s", failure)
            return None
        self.query_space = space
        return QueryVectors(space, rows.astype("<f2").tobytes())

    def explain(self, query: str, doc: int, card: CardText) -> dict[str, Any]:
        """Return why an agent matches a query.

        The result has its most similar sentence, the skill with this sentence, and the common
        words.
        """
        sources = list(meaning_texts(card).values())
        vectors, index = self._explained.get(query[:QUERY_CHARS_MAX]), self.vectors
        match: dict[str, Any] = {}
        if vectors is not None and index is not None and index.dimensions == vectors.shape[1]:
            rows = index.rows(doc)
            # otherwise the agent has just changed, or is not embedded yet
            if len(rows) == len(sources):
                source = sources[int(np.argmax(meaning(rows @ vectors.T)))]
                match = {"skill": source.skill, "sentence": source.sentence[:EXPLAINED_CHARS_MAX]}
        texts = (
            card.name,
            card.title,
            *card.tags,
            *(text for source in sources for text in source),
        )
        match["words"] = self.text.common_words(query, " ".join(texts)[:EXPLAINED_CHARS_MAX])
        return match

    def _population(self, query: SearchQuery) -> int:
        """Return the number of agents among which the rarity of a word is judged."""
        if query.frequencies is not None:
            return query.frequencies.documents
        if query.visible is not None:
            return len(query.visible)
        return self.text.documents if query.snapshot is None else query.snapshot.num_docs

    def _keyword_hits(
        self, query: SearchQuery, limit: int, *, prefixes: bool
    ) -> tuple[list[Hit], int]:
        if query.visible is None:
            return self.text.search(
                query.text, limit, query.frequencies, prefixes=prefixes, snapshot=query.snapshot
            )
        return self.text.search_among(
            query.visible, query.text, limit, query.frequencies, prefixes=prefixes
        )

    def _embed(self, queries: list[SearchQuery]) -> dict[int, Vectors]:
        """Return the vectors of the queries and their clauses, by id of the query.

        Queries without usable vectors are missing.
        """
        vectors = {
            id(query): _decode(query.vectors)
            for query in queries
            if query.vectors and query.vectors.space == self.space
        }
        queries = [query for query in queries if id(query) not in vectors]
        if not queries or self.embedder is None:
            return vectors
        texts = [query_texts(query.text) for query in queries]
        try:
            space, rows = self.embedder.embed(
                [text for group in texts for text in group], query=True
            )
        except EmbeddingFailed as failure:
            log.debug("ranking by keywords: %s", failure)
            return vectors
        self.query_space = space
        if space != self.space:
            return vectors  # the indexer is still embedding the agents in the new space
        start = 0
        for query, group in zip(queries, texts, strict=True):
            vectors[id(query)] = rows[start : start + len(group)]
            start += len(group)
        return vectors

    def _rank(self, query: SearchQuery, vectors: Vectors | None) -> SearchResult:
        """Rank by meaning or by both scores; without usable vectors, rank by keywords."""
        index = self.vectors
        if (
            query.mode == "keyword"
            or vectors is None
            or index is None
            or index.dimensions != vectors.shape[1]
        ):
            return self.search_keywords(query)
        if query.explain:
            self._keep_for_explanation(query.text, vectors)
        by_keyword = {}
        if query.mode == "hybrid":
            hits, _ = self._keyword_hits(query, KEYWORD_HITS, prefixes=False)
            population = self._population(query)
            by_keyword = {doc: strength(bm25, population) for doc, bm25 in hits}
        candidates = query.visible if query.only is None else query.only
        only = np.asarray(candidates, np.int64) if candidates is not None else None
        similar = index.scores(vectors, tuple(by_keyword), only, query.depth)
        docs, scores = similar.docs, meaning(similar.best)
        if query.mode == "hybrid":
            docs, scores = _add_keyword_scores(similar, scores, by_keyword, query.only)
        return _best(docs, scores, query, complete=similar.complete)

    def _keep_for_explanation(self, text: str, vectors: Vectors) -> None:
        key = text[:QUERY_CHARS_MAX]
        self._explained.pop(key, None)  # The dict is in the order of last use.
        self._explained[key] = vectors
        if len(self._explained) > EXPLAINED_QUERIES_MAX:
            del self._explained[next(iter(self._explained))]


def _add_keyword_scores(
    similar: Scores, by_meaning: Vectors, by_keyword: dict[int, float], only: list[int] | None
) -> tuple[Docs, Vectors]:
    """Return the documents and their hybrid scores: the weighted sum of both kinds of scores.

    A keyword hit that is not embedded yet is appended, with only its keyword score.
    """

    def keyword_part(docs: Collection[int]) -> Vectors:
        return (1 - MEANING_SHARE) * np.asarray([by_keyword[doc] for doc in docs], np.float32)

    scores = MEANING_SHARE * by_meaning
    positions = np.asarray(list(similar.positions.values()), np.int64)
    scores[positions] += keyword_part(similar.positions)

    without_vectors = [doc for doc in by_keyword if doc not in similar.positions]
    if only is not None:
        allowed = set(only)
        without_vectors = [doc for doc in without_vectors if doc in allowed]
    docs = np.append(similar.docs, np.asarray(without_vectors, np.int64))
    return docs, np.append(scores, keyword_part(without_vectors))


def _decode(vectors: QueryVectors) -> Vectors:
    """Return the vectors that another broker sent with a query.

    The name of the space contains their length.
    """
    dimensions = int(vectors.space.rpartition("/")[2])
    return np.frombuffer(vectors.data, "<f2").astype(np.float32).reshape(-1, dimensions)


def _best(docs: Docs, scores: Vectors, query: SearchQuery, *, complete: bool) -> SearchResult:
    """Return the best `depth` documents; equal scores keep the order of registration.

    Negative numbers are removed documents.
    """
    exists = docs >= 0
    docs = docs[exists]
    values = np.round(np.clip(scores[exists].astype(np.float64), 0, 1), SCORE_DIGITS)
    is_good = values >= (MIN_SCORE if query.min_score is None else query.min_score)
    # The graph has proposed the best documents. If one of them is too weak, so are all others.
    complete = complete or not is_good.all()
    docs, values = docs[is_good], values[is_good]
    total = len(docs)
    if total > query.depth:
        # `partition` chooses at random among equal scores. Therefore keep all documents that have
        # the score of the last place.
        is_candidate = values >= np.partition(values, total - query.depth)[total - query.depth]
        docs, values = docs[is_candidate], values[is_candidate]
    order = np.lexsort((docs, -values))[: query.depth]
    return SearchResult(
        docs=docs[order].tolist(),
        scores=values[order].tolist(),
        complete=complete and total <= query.depth,
        mode=query.mode,
        matches=total,
    )
