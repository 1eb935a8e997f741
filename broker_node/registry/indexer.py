"""Makes registrations searchable, on the indexing thread.

Registrations arrive in groups. The model embeds a group together, and the text index stores it with
one commit, because a commit takes the same time for one agent and for many.

While no job waits, the thread does background work in short steps (`_step`), in this order:

1. It loads stored agents, for which searches wait.
2. It embeds agents without vectors of the current model. They remain after a change or a failure
   of the model, and after a crash between the commits of a registration and of its vectors.
3. In a large registry, it stores the terms that a load had to compute, and builds the graph.

A *space* is a model with a number of dimensions, named "MODEL/DIMENSIONS". Only vectors of one
space can be compared, so the index has one space. When the engine enters another, it starts with an
empty index, and every agent is embedded again, unless the store has its vectors of that space.
"""

from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Final, NamedTuple

import numpy as np

from broker_node.registry.cards import Card, valid_terms
from broker_node.registry.embedding import EmbeddingFailed, Vectors
from broker_node.registry.engine import SearchEngine
from broker_node.registry.jobs import IndexJob, LoadTracker
from broker_node.registry.ranking import meaning_texts
from broker_node.registry.rows import read_registration
from broker_node.registry.vector_records import (
    SpaceVectors,
    StoredTerms,
    VectorRecord,
    digest,
    read_vectors,
    vectors_of,
)
from broker_node.storage.interface import Store
from mq9.common.config.bounds import internal_bound

# texts embedded between two checks for new jobs: about a quarter of a second
TEXTS_PER_STEP: Final = 64
# texts of each agent that are always embedded at once; the rest can follow in the background
TEXTS_AT_ONCE: Final = 32
# texts beyond those, for which a whole group of registrations waits: about a second
FURTHER_TEXTS_MAX: Final = 192
# agents that a load adds between two checks for new jobs: 50 ms, or 0.4 s without stored terms
LOAD_PER_STEP: Final = internal_bound("registry.indexer.load_per_step", 2000)
# cards whose terms are stored between two checks for new jobs: about 20 ms
TERMS_PER_STEP: Final = 64
# if a load leaves at most this many agents without vectors, searches wait for them: 1 s
EMBEDDED_WITH_LOAD_MAX: Final = 128
PROBE_S: Final = 5.0  # time between two checks of a failed model
NOT_READY_S: Final = 0.5  # the same for a model that is not ready yet


class _AgentTexts(NamedTuple):
    """The texts of an agent that need vectors, and its stored vectors."""

    doc: int
    card: Card
    texts: list[str]
    digests: tuple[bytes, ...]
    stored: VectorRecord


class _KnownVectors(NamedTuple):
    """Vectors of an agent by the digests of their texts."""

    space: str
    vectors: dict[bytes, Vectors]

    def first_rows(self, agent: _AgentTexts) -> Vectors:
        """Return the vectors of the texts in their order, up to the first one that is missing."""
        return np.array(
            [self.vectors[each] for each in takewhile(self.vectors.__contains__, agent.digests)],
            np.float32,
        )


class Indexer:
    """Adds documents to the engine, and removes them. Only the indexing thread uses it.

    `store_vectors` receives the vectors that background work creates. The event loop changes
    `in_progress`.
    """

    def __init__(
        self,
        engine: SearchEngine,
        store: Store,
        store_vectors: Callable[[int, bytes, VectorRecord], None],
        loads: LoadTracker,
        in_progress: Mapping[int, IndexJob],
    ) -> None:
        self.engine = engine
        self._store = store
        self._store_vectors = store_vectors
        self._load_tracker = loads
        self._in_progress = in_progress
        self._open_loads = 0  # loads that have started and not finished
        self._docs = engine.cards.places  # all searchable documents
        # stored documents that are not searchable yet
        self._unloaded: dict[int, tuple[bytes, int]] = {}
        self._to_embed: deque[int] = deque()  # documents without vectors of the current model
        # the vectors so far of the documents in `_to_embed` that have some
        self._partly_embedded: dict[int, _KnownVectors] = {}
        # loaded documents of a large registry whose terms are not stored
        self._without_terms: deque[int] = deque()
        self._model_id = ""  # the model for which `_to_embed` is complete
        self.reused = 0  # number of vectors that came from the store
        self.rests = 0  # how often the thread had no work; tests and benchmarks wait for it

    # --- Jobs -------------------------------------------------------------------------------------

    def index(self, jobs: Sequence[IndexJob], removed: Collection[int]) -> dict[int, VectorRecord]:
        """Make registrations searchable and remove documents, with one commit.

        Returns the vectors to store, by document.
        """
        for doc in removed:
            self._unloaded.pop(doc, None)
            self._partly_embedded.pop(doc, None)
        agents = [self._texts(Card.of(job.doc, job.key, job), read=job.upsert) for job in jobs]
        embedded = self._embed_new(agents)
        self.engine.remove(removed)
        for agent in agents:
            self.engine.add(agent.card)
        self.engine.text.commit()
        return self._changed_records(agents, embedded)

    def _embed_new(self, agents: list[_AgentTexts]) -> dict[int, VectorRecord]:
        if self.engine.embedder is None:
            return {}
        try:
            return self._add_vectors(agents, FURTHER_TEXTS_MAX)
        except EmbeddingFailed:
            # Searches find these agents only by keywords until a model works again.
            for agent in agents:
                self._embed_later(agent.doc)
            return {}

    def _changed_records(
        self, agents: list[_AgentTexts], embedded: dict[int, VectorRecord]
    ) -> dict[int, VectorRecord]:
        """Return the records to store, by document. `embedded` is the result of `_add_vectors`."""
        records = {}
        for agent in agents:
            record = embedded.get(agent.doc)
            if record is None and self.engine.embedder is not None:
                continue  # The record is stored when background work has completed its vectors.
            has_all_vectors = record is not None and record.spaces[0].digests == agent.digests
            record = self.engine.cards.with_terms(
                record or agent.stored, agent.card, has_all_vectors=has_all_vectors
            )
            if record != agent.stored:
                records[agent.doc] = record
        return records

    def load(self, stored: Mapping[int, tuple[bytes, int]]) -> None:
        """Start to make stored agents searchable.

        `load_step` continues, so that other jobs can run in between. Parked documents are
        searchable already.
        """
        self._unloaded.update(
            {doc: place for doc, place in stored.items() if doc not in self._docs}
        )
        self._open_loads += 1
        if not self._model_id and self.engine.embedder is not None:
            self._model_id = self.engine.embedder.model_id

    def load_step(self) -> None:
        """Load some of the stored agents, if there are any.

        A few agents may have no vectors, because the broker or the previous leader stopped before
        it stored them. Their vectors belong to the load. If there are many such agents, they wait
        for the background work.
        """
        if self._unloaded:
            self._load_some()
        if self._unloaded or not self._open_loads:
            return
        # A load commits only at its end, because each commit makes a segment for tantivy to merge.
        self.engine.text.commit()
        if 0 < len(self._to_embed) <= EMBEDDED_WITH_LOAD_MAX:
            model_works = self._embed_some()
            if model_works and self._to_embed:
                return
        self._load_tracker.finish(self._open_loads)
        self._open_loads = 0

    def _load_some(self) -> None:
        """Add some stored agents to the indexes.

        If the record of an agent has valid terms and vectors, they are only copied. Otherwise its
        card is read and analysed, which takes several times as long.
        """
        engine = self.engine
        copied: dict[int, SpaceVectors] = {}
        for _ in range(min(LOAD_PER_STEP, len(self._unloaded))):
            doc, place = self._unloaded.popitem()
            key, checksum = place
            record = read_vectors(self._store, key)
            stored = valid_terms(record, checksum)
            if stored is not None and (
                engine.embedder is None or self._has_current_vectors(record, stored)
            ):
                engine.cards.places[doc] = place
                engine.text.add(doc, stored.terms)
                if engine.embedder is not None:
                    copied[doc] = record.spaces[0]
            else:
                self._load_card(doc, key, record)
        if copied and engine.vectors is not None:
            rows = vectors_of(list(copied.values()))
            engine.vectors.add_all(
                list(copied), [len(each.digests) for each in copied.values()], rows
            )
            self.reused += len(rows)

    def _has_current_vectors(self, record: VectorRecord, stored: StoredTerms) -> bool:
        """Return whether a record has all vectors of its card in the engine's space.

        This is False until the engine has entered a space of the current model, which it does with
        the first card of a load.
        """
        space = self.engine.space
        return (
            stored.has_all_vectors
            and record.spaces[0].space == space
            and space.rpartition("/")[0] == self._model_id
        )

    def _load_card(self, doc: int, key: bytes, record: VectorRecord) -> None:
        """Analyse a stored card, and add it with those of its stored vectors that are valid."""
        card = self._read_card(doc, key)
        if card is None:
            return
        self.engine.add(card)
        is_whole = True
        if self._model_id:
            agent = self._texts(card, read=False)._replace(stored=record)
            known = self._known(agent, self._model_id)
            rows = known.first_rows(agent)
            is_whole = self._add(agent, known.space, rows)
            self.reused += len(rows)
        if is_whole and self.engine.cards.is_large:  # the others get their terms with their vectors
            self._without_terms.append(doc)

    # --- Background work --------------------------------------------------------------------------

    def idle(self) -> float | None:
        """Do one step of background work.

        Returns the time until the next step in seconds, or None if there is no more work.
        """
        wait_s = self._step()
        self.rests += wait_s != 0
        return wait_s

    def _step(self) -> float | None:
        engine = self.engine
        if self._open_loads:
            self.load_step()
            return 0.0
        if self._without_terms and not self._to_embed:
            self._store_some_terms()
            return 0.0
        if engine.embedder is None:
            return None
        engine.embedder.probe()
        if engine.embedder.model_id != self._model_id:
            self._model_id = engine.embedder.model_id
            self._to_embed = deque(self._docs)
        self._follow_queries()
        if self._to_embed and not self._embed_some():
            return PROBE_S if engine.embedder.is_failing else NOT_READY_S
        if self._to_embed:
            return 0.0
        if engine.vectors is not None and engine.vectors.step():
            return 0.0
        if engine.embedder.is_service and self._docs:
            # Calibrate now, so that the first routed request does not wait for the service.
            with suppress(EmbeddingFailed):
                engine.scorer.calibration()
        return PROBE_S if engine.embedder.is_failing else None

    def _follow_queries(self) -> None:
        """Enter the space of the last query, if the model has changed its dimensions."""
        space = self.engine.query_space
        model_id, _, dimensions = space.rpartition("/")
        is_same_model = (
            model_id == self._model_id and self.engine.space.rpartition("/")[0] == model_id
        )
        if is_same_model and self.engine.enter_space(space, int(dimensions), self._docs):
            self._to_embed = deque(self._docs)

    def _store_some_terms(self) -> None:
        """Store the terms of some cards that a load has analysed, for the next load."""
        docs = [
            self._without_terms.popleft()
            for _ in range(min(TERMS_PER_STEP, len(self._without_terms)))
        ]
        agents = [agent for doc in docs if (agent := self._read_texts(doc)) is not None]
        embedded = {}
        for agent in agents:
            vectors = agent.stored.in_space(self._model_id)
            if vectors is not None:
                embedded[agent.doc] = agent.stored.with_space(vectors)
        self._store_changed(agents, embedded)

    def _store_changed(self, agents: list[_AgentTexts], embedded: dict[int, VectorRecord]) -> None:
        records = self._changed_records(agents, embedded)
        for agent in agents:
            if agent.doc in records:
                self._store_vectors(agent.doc, agent.card.key, records[agent.doc])

    def _embed_some(self) -> bool:
        """Embed some of the agents without vectors. Returns False if no model works."""
        agents: list[_AgentTexts] = []
        text_count = 0
        while self._to_embed and text_count < TEXTS_PER_STEP:
            doc = self._to_embed.popleft()
            agent = self._read_texts(doc)
            if agent is None:
                self.engine.unembedded.discard(doc)
                continue
            agents.append(agent)
            text_count += len(agent.texts)
        try:
            records = self._add_vectors(agents, TEXTS_PER_STEP - TEXTS_AT_ONCE)
        except EmbeddingFailed:
            # the cache may soon have their vectors
            self._to_embed.extendleft(agent.doc for agent in reversed(agents))
            return False
        self._store_changed(agents, records)
        return True

    # --- Vectors ----------------------------------------------------------------------------------

    def _texts(self, card: Card, *, read: bool) -> _AgentTexts:
        texts = [] if self.engine.embedder is None else list(meaning_texts(card.text))
        stored = read_vectors(self._store, card.key) if read else VectorRecord(())
        return _AgentTexts(card.doc, card, texts, tuple(map(digest, texts)), stored)

    def _add_vectors(self, agents: list[_AgentTexts], further: int) -> dict[int, VectorRecord]:
        """Embed the texts that have no vectors, and add all vectors to the index.

        Each agent gets up to TEXTS_AT_ONCE new vectors, and all agents together `further` more. So
        one large card cannot delay its group for long. Returns the records of the agents whose
        vectors are complete, by document.
        """
        embedder = self.engine.embedder
        assert embedder is not None
        known = {agent.doc: self._known(agent, embedder.model_id) for agent in agents}
        missing: list[tuple[int, str]] = []
        for agent in agents:
            texts = [
                text
                for text, each in zip(agent.texts, agent.digests, strict=True)
                if each not in known[agent.doc].vectors
            ]
            del texts[TEXTS_AT_ONCE + further :]
            further -= len(texts[TEXTS_AT_ONCE:])
            missing += [(agent.doc, text) for text in texts]
        if missing:
            space, rows = embedder.embed([text for _, text in missing])
            for (doc, text), row in zip(missing, rows, strict=True):
                if known[doc].space != space:
                    known[doc] = _KnownVectors(space, {})
                known[doc].vectors[digest(text)] = row
        records = {}
        for agent in agents:
            space, rows = known[agent.doc].space, known[agent.doc].first_rows(agent)
            if self._add(agent, space, rows):
                self._partly_embedded.pop(agent.doc, None)
                records[agent.doc] = agent.stored.with_space(
                    SpaceVectors.of(space, agent.digests, rows)
                )
            else:
                self._partly_embedded[agent.doc] = known[agent.doc]
        return records

    def _add(self, agent: _AgentTexts, space: str, vectors: Vectors) -> bool:
        """Add the first vectors of an agent to the index. Return whether they are complete.

        If some are missing, or belong to another model, the agent is queued for background work.
        """
        engine, doc = self.engine, agent.doc
        assert engine.embedder is not None
        if not len(vectors) or space.rpartition("/")[0] != engine.embedder.model_id:
            self._embed_later(doc)
            return False
        if engine.enter_space(space, vectors.shape[1], self._docs):
            # These are the first vectors of a new model, or the model returns another number of
            # dimensions than before.
            self._to_embed = deque(sorted(engine.unembedded - {doc}))
            self._model_id = engine.embedder.model_id
        assert engine.vectors is not None
        is_whole = len(vectors) == len(agent.texts)
        # Each replacement leaves removed rows in the index. So a large card is added only twice:
        # with its first vectors, and with all of them.
        if is_whole or doc not in self._partly_embedded:
            engine.vectors.add(doc, vectors)
        if is_whole:
            engine.unembedded.discard(doc)
        else:
            self._embed_later(doc)
        return is_whole

    def _embed_later(self, doc: int) -> None:
        self._to_embed.append(doc)
        self.engine.unembedded.add(doc)

    def _known(self, agent: _AgentTexts, model_id: str) -> _KnownVectors:
        """Return the vectors of a model that an agent already has, in memory or in the store."""
        known = self._partly_embedded.get(agent.doc)
        if known is None or known.space.rpartition("/")[0] != model_id:
            stored = agent.stored.in_space(model_id)
            if stored is None:
                return _KnownVectors("", {})
            by_digest = dict(zip(stored.digests, stored.vectors(), strict=True))
            known = _KnownVectors(stored.space, by_digest)
        current = self.engine.space
        has_other_dimensions = current.rpartition("/")[0] == model_id and known.space != current
        return _KnownVectors("", {}) if has_other_dimensions else known

    # --- The store --------------------------------------------------------------------------------

    def _read_card(self, doc: int, key: bytes) -> Card | None:
        """Return the analysed card of a document, or None if the agent no longer exists."""
        source = self._in_progress.get(doc) or read_registration(self._store, key)
        return None if source is None else Card.of(doc, key, source)

    def _read_texts(self, doc: int) -> _AgentTexts | None:
        place = self._docs.get(doc)
        card = None if place is None else self._read_card(doc, key=place[0])
        return None if card is None else self._texts(card, read=True)
