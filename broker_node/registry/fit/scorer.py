"""On the ranking thread: finds the cards that are nearest to a request, and scores them."""

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Final

import numpy as np

from broker_node.registry.embedding import Downloading, EmbeddingFailed, NotReady, Vectors
from broker_node.registry.fit.calibration import Calibration, calibrate
from broker_node.registry.fit.outline import Ability
from broker_node.registry.fit.query import KEYWORD, SEMANTIC, Evidence
from broker_node.registry.fit.scoring import RequestWords, by_meaning, by_words
from broker_node.registry.jobs import FitResult, FitSearch, QueryVectors

if TYPE_CHECKING:
    from broker_node.registry.engine import SearchEngine

KEPT_MAX: Final = 4096  # scores of recent pairs of a request and a card; up to 12 MB
_NOT_EMBEDDED: Final = "the cards of some agents are not embedded yet"


class Scorer:
    """Scores cards on the ranking thread. The indexing thread may call `calibration`."""

    def __init__(self, engine: SearchEngine) -> None:
        self._engine = engine
        self._calibration: Calibration | None = None
        self._kept: dict[tuple[str, str, int], Evidence] = {}

    def score(self, search: FitSearch) -> FitResult:
        """Score the cards that are nearest to a request.

        Words replace a model that is missing, is downloading, has failed or cannot read the
        request, but not one that is only slow.
        """
        wanted, embedder = RequestWords.of(search.text), self._engine.embedder
        is_unreadable = embedder is not None and not embedder.can_read(search.text)
        is_downloading = False
        if embedder is not None and not is_unreadable and search.mode != KEYWORD:
            try:
                return self._by_meaning(search, wanted)
            except Downloading:
                is_downloading = True
            except NotReady as failure:
                return FitResult(obstacle=str(failure))
            except EmbeddingFailed:
                pass  # the embedder has logged it
        docs = self._with_words(search, search.depth)
        result = self._score(search, docs, "", lambda _, abilities: by_words(wanted, abilities))
        result.is_downloading, result.is_unreadable = is_downloading, is_unreadable
        return replace(result, mode=KEYWORD, is_complete=len(docs) < search.depth)

    def calibration(self) -> Calibration:
        """Return the calibration of the agents' vector space. Raises EmbeddingFailed."""
        assert self._engine.embedder is not None
        if self._calibration is None or self._calibration.space != self._engine.space:
            self._calibration = calibrate(self._engine.embedder)
        return self._calibration

    def _by_meaning(self, search: FitSearch, wanted: RequestWords) -> FitResult:
        """Score the nearest cards by their vectors.

        Raises NotReady if a candidate lacks vectors, because it could be the best agent.
        """
        engine = self._engine
        space, vector = self._embed(search)
        index, lacking = engine.vectors, engine.unembedded.copy()
        is_lacking = bool(lacking) and (search.only is None or not lacking.isdisjoint(search.only))
        if index is None or space != engine.space or is_lacking:
            raise NotReady(_NOT_EMBEDDED)
        calibration = self.calibration()
        if calibration.space != space or index is not engine.vectors:
            raise NotReady(_NOT_EMBEDDED)
        corrected = calibration.corrected(vector)
        # Without a limit, the search is exact: the graph could miss the agent that sets the bar.
        similar = index.scores(
            corrected, only=None if search.only is None else np.asarray(search.only, np.int64)
        )
        exists = similar.docs >= 0
        best_first = np.argsort(-similar.best[exists, 0])
        nearest = similar.docs[exists][best_first[: search.depth]].tolist()

        def score(doc: int, abilities: list[Ability]) -> Evidence | None:
            rows = index.rows(doc)
            last_row = max(row for each in abilities for row in each.rows)
            if last_row >= len(rows):
                return None  # The indexing thread is adding or removing the document.
            return by_meaning(wanted, corrected[0], abilities, rows, calibration)

        is_complete = len(nearest) < search.depth
        docs = nearest if is_complete else [*nearest, *self._with_words(search, search.depth // 2)]
        vectors = QueryVectors(space, vector.astype("<f2").tobytes())
        return replace(
            self._score(search, docs, space, score),
            mode=SEMANTIC,
            is_complete=is_complete,
            vectors=vectors,
        )

    def _embed(self, search: FitSearch) -> tuple[str, Vectors]:
        engine, given = self._engine, search.vectors
        assert engine.embedder is not None
        if given is not None and given.space == engine.space:
            return given.space, np.frombuffer(given.data, "<f2").astype(np.float32)[np.newaxis]
        embedded = engine.embedder.embed([search.text], query=True)
        engine.query_space = embedded.space
        return embedded

    def _with_words(self, search: FitSearch, limit: int) -> list[int]:
        """Return the documents with the most words of the request; all, if there are few."""
        text, places = self._engine.text, self._engine.cards.places
        if search.only is None:
            if len(places) < limit:
                return list(places.copy())
            hits, _ = text.search(search.text, limit)
        else:
            if len(search.only) < limit:
                return search.only
            hits, _ = text.search_among(search.only, search.text, limit, None, prefixes=False)
        return [doc for doc, _ in hits]

    def _score(
        self,
        search: FitSearch,
        docs: list[int],
        space: str,
        score: Callable[[int, list[Ability]], Evidence | None],
    ) -> FitResult:
        """Score documents with `score`, or take their evidence from recent searches."""
        if len(self._kept) > KEPT_MAX:
            self._kept.clear()
        cards, found, unread = self._engine.cards, {}, set()
        for doc in docs:
            key = (space, search.text, doc)
            evidence = self._kept.get(key)
            if evidence is None:
                outline = cards.outline(doc)
                if outline is not None:
                    evidence = score(doc, outline.abilities())
                elif doc in cards.places:
                    unread.add(doc)
            if evidence is not None:
                found[doc] = self._kept[key] = evidence
        missing = set(docs).difference(found)
        if search.only is not None:
            missing.update(doc for doc in search.only if doc not in cards.places)
        best_first = dict(sorted(found.items(), key=lambda each: -each[1].score))
        return FitResult(best_first, missing=missing, unread=unread)
