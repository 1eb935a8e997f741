"""Indexing: registrations become searchable here, on the indexing thread, in groups.

The model embeds a group together, and the text index stores it with one commit, because a commit takes the
same time for one agent and for many. While no job waits, the thread does background work. It embeds agents
without vectors of the current model (after a change of the model, a failure of the model, or a crash between
two commits) and builds the graph of a large index.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Final, NamedTuple

import msgspec
import numpy as np

from broker_node.registry.embedding import EmbeddingFailed, Vectors
from broker_node.registry.engine import SearchEngine
from broker_node.registry.flatten import SKILL_TEXTS_MAX, CardText, flatten
from broker_node.registry.jobs import IndexJob, LoadTracker
from broker_node.registry.ranking import meaning_texts
from broker_node.registry.rows import read_registration
from broker_node.registry.vector_records import SpaceVectors, VectorRecord, digest, unpack_vectors
from broker_node.storage.interface import Store, Table
from mq9.errors import StorageError

log = logging.getLogger("mq9.registry")

TEXTS_PER_STEP: Final = 64  # texts embedded between two checks for new jobs: about a quarter of a second
TEXTS_AT_ONCE: Final = 32  # of each agent. The further texts of a large card can follow in the background
FURTHER_TEXTS_MAX: Final = 192  # for which a group of registrations waits: about a second
LOAD_PER_STEP: Final = 2000  # agents that a restart adds to the indexes with one commit: about 0.3 s
EMBEDDED_WITH_LOAD_MAX: Final = 128  # if a load leaves at most this many agents without vectors, searches wait for them: 1 s
PROBE_S: Final = 5.0  # time between two checks of a failed model
NOT_READY_S: Final = 0.5  # the same for a model that is not ready yet


class _Texts(NamedTuple):
    """The texts of an agent that need vectors, and its stored vectors."""

    doc: int
    key: bytes
    texts: list[str]
    digests: tuple[bytes, ...]
    stored: VectorRecord


class _Known(NamedTuple):
    """Vectors of an agent by the digests of their texts."""

    space: str
    vectors: dict[bytes, Vectors]

    def first_rows(self, agent: _Texts) -> Vectors:
        """The vectors of the texts in their order, up to the first one that is missing."""
        return np.array([self.vectors[each] for each in takewhile(self.vectors.__contains__, agent.digests)], np.float32)


class Indexer:
    """Only the indexing thread uses this class.

    `store_vectors` receives the vectors that background work creates.
    """

    def __init__(
        self,
        engine: SearchEngine,
        store: Store,
        store_vectors: Callable[[int, bytes, VectorRecord], None],
        loads: LoadTracker,
    ) -> None:
        self.engine = engine
        self._store = store
        self._store_vectors = store_vectors
        self._load_tracker = loads
        self._loads = 0  # loads that have started and not finished
        self._keys: dict[int, bytes] = {}  # all searchable documents
        self._unloaded: dict[int, bytes] = {}  # stored documents that are not searchable yet
        self._lacking: deque[int] = deque()  # documents without vectors of the current model
        self._unfinished: dict[int, _Known] = {}  # those of them that have a part of their vectors
        self._model_id = ""  # the model for which `_lacking` is complete
        self.reused = 0  # number of vectors that came from the store
        self.rests = 0  # how often the thread had no work; tests and benchmarks wait for it

    # --- Jobs -------------------------------------------------------------------------------------------------

    def index(self, jobs: Sequence[IndexJob], removed: Collection[int]) -> dict[int, VectorRecord]:
        """Make registrations searchable and remove documents, with one commit.

        Returns the vectors to store, by document.
        """
        for doc in removed:
            self._keys.pop(doc, None)
            self._unloaded.pop(doc, None)
            self._unfinished.pop(doc, None)
        cards = [(job.doc, flatten(job.name, msgspec.json.decode(job.body), job.tenant_prefix)) for job in jobs]
        records = self._embed_jobs(jobs, cards)
        if cards or removed:
            self.engine.change(cards, removed)
        for job in jobs:
            self._keys[job.doc] = job.key
        return records

    def _embed_jobs(self, jobs: Sequence[IndexJob], cards: list[tuple[int, CardText]]) -> dict[int, VectorRecord]:
        if self.engine.embedder is None:
            return {}
        agents = [self._texts(job.doc, job.key, card, read=job.upsert) for job, (_, card) in zip(jobs, cards, strict=True)]
        try:
            records = self._add_vectors(agents, FURTHER_TEXTS_MAX)
        except EmbeddingFailed:
            # Searches find these agents only by keywords until a model works again.
            for job in jobs:
                self._embed_later(job.doc)
            return {}
        return {agent.doc: records[agent.doc] for agent in agents if records.get(agent.doc, agent.stored) != agent.stored}

    def load(self, stored: Sequence[tuple[int, bytes]]) -> None:
        """Start to make stored agents searchable.

        `load_step` continues, so that other jobs can run in between.
        """
        self._unloaded.update(stored)
        self._loads += 1
        if not self._model_id and self.engine.embedder is not None:
            self._model_id = self.engine.embedder.model_id

    def load_step(self) -> None:
        """Load some of the stored agents, if there are any.

        A few agents may have no vectors, because the broker or the previous leader stopped before it stored
        them. Their vectors belong to the load. If there are many such agents, they wait for the background
        work.
        """
        if self._unloaded:
            part = [self._unloaded.popitem() for _ in range(min(LOAD_PER_STEP, len(self._unloaded)))]
            cards = [(doc, card) for doc, key in part if (card := self._load_one(doc, key)) is not None]
            self.engine.change(cards, ())
        if self._loads and not self._unloaded:
            if 0 < len(self._lacking) <= EMBEDDED_WITH_LOAD_MAX and self._embed_some() and self._lacking:
                return
            self._load_tracker.finish(self._loads)
            self._loads = 0

    def _load_one(self, doc: int, key: bytes) -> CardText | None:
        card = self._read_card(key)
        if card is None:
            return None
        self._keys[doc] = key
        if len(card.skills) + sum(len(skill.examples) for skill in card.skills) >= SKILL_TEXTS_MAX:
            log.warning("searches use at most %d skills and examples of the agent %s", SKILL_TEXTS_MAX, card.name)
        if self._model_id:
            agent = self._texts(doc, key, card, read=True)
            known = self._known(agent, self._model_id)
            rows = known.first_rows(agent)
            self._add(agent, known.space, rows)
            self.reused += len(rows)
        return card

    # --- Background work --------------------------------------------------------------------------------------

    def idle(self) -> float | None:
        """Do one step of background work.

        Returns the time until the next step in seconds, or None if there is no more work.
        """
        wait_s = self._step()
        self.rests += wait_s != 0
        return wait_s

    def _step(self) -> float | None:
        engine = self.engine
        if self._loads:
            self.load_step()
            return 0.0
        if engine.embedder is None:
            return None
        engine.embedder.probe()
        if engine.embedder.model_id != self._model_id:
            self._model_id = engine.embedder.model_id
            self._lacking = deque(self._keys)
        self._follow_queries()
        if self._lacking and not self._embed_some():
            return PROBE_S if engine.embedder.is_failing else NOT_READY_S
        if self._lacking or (engine.vectors is not None and engine.vectors.step()):
            return 0.0
        if engine.embedder.is_service and self._keys:
            with suppress(EmbeddingFailed):  # otherwise the first routed request would wait for this
                engine.judge.calibration()
        return PROBE_S if engine.embedder.is_failing else None

    def _follow_queries(self) -> None:
        """Change to the vector space of the last query if the model now has another number of dimensions."""
        space = self.engine.query_space
        model_id, _, dimensions = space.rpartition("/")
        is_same_model = model_id == self._model_id and self.engine.space.rpartition("/")[0] == model_id
        if is_same_model and self.engine.enter_space(space, int(dimensions), self._keys):
            self._lacking = deque(self._keys)

    def _embed_some(self) -> bool:
        """Embed some of the agents without vectors. Returns False if no model works."""
        agents: list[_Texts] = []
        text_count = 0
        while self._lacking and text_count < TEXTS_PER_STEP:
            doc = self._lacking.popleft()
            key = self._keys.get(doc)
            card = self._read_card(key) if key is not None else None
            if key is None or card is None:
                self.engine.unembedded.discard(doc)
                continue
            agents.append(self._texts(doc, key, card, read=True))
            text_count += len(agents[-1].texts)
        try:
            records = self._add_vectors(agents, TEXTS_PER_STEP - TEXTS_AT_ONCE)
        except EmbeddingFailed:
            self._lacking.extendleft(agent.doc for agent in reversed(agents))  # the cache may soon have their vectors
            return False
        for agent in agents:
            record = records.get(agent.doc)
            if record is not None and record != agent.stored:
                self._store_vectors(agent.doc, agent.key, record)
        return True

    # --- Vectors ----------------------------------------------------------------------------------------------

    def _texts(self, doc: int, key: bytes, card: CardText, *, read: bool) -> _Texts:
        texts = list(meaning_texts(card))
        stored = self._read_vectors(key) if read else VectorRecord(())
        return _Texts(doc, key, texts, tuple(map(digest, texts)), stored)

    def _add_vectors(self, agents: list[_Texts], further: int) -> dict[int, VectorRecord]:
        """Embed texts without vectors: TEXTS_AT_ONCE of each agent, and `further` others. Add the vectors to the index.

        Returns the records to store, by document.
        """
        embedder = self.engine.embedder
        assert embedder is not None
        known = {agent.doc: self._known(agent, embedder.model_id) for agent in agents}
        missing: list[tuple[int, str]] = []
        for agent in agents:
            texts = [text for text, each in zip(agent.texts, agent.digests, strict=True) if each not in known[agent.doc].vectors]
            del texts[TEXTS_AT_ONCE + further :]
            further -= len(texts[TEXTS_AT_ONCE:])
            missing += [(agent.doc, text) for text in texts]
        if missing:
            space, rows = embedder.embed([text for _, text in missing])
            for (doc, text), row in zip(missing, rows, strict=True):
                if known[doc].space != space:
                    known[doc] = _Known(space, {})
                known[doc].vectors[digest(text)] = row
        records = {}
        for agent in agents:
            space, rows = known[agent.doc].space, known[agent.doc].first_rows(agent)
            if self._add(agent, space, rows):
                self._unfinished.pop(agent.doc, None)
                records[agent.doc] = agent.stored.with_space(SpaceVectors.of(space, agent.digests, rows))
            else:
                self._unfinished[agent.doc] = known[agent.doc]
        return records

    def _add(self, agent: _Texts, space: str, vectors: Vectors) -> bool:
        """Add the first vectors of an agent to the index.

        Returns False if background work must follow: some are missing, or they belong to another model than the current one.
        """
        engine, doc = self.engine, agent.doc
        assert engine.embedder is not None
        if not len(vectors) or space.rpartition("/")[0] != engine.embedder.model_id:
            self._embed_later(doc)
            return False
        if engine.enter_space(space, vectors.shape[1], self._keys):
            # These are the first vectors of a new model, or the model returns another number of dimensions
            # than before.
            self._lacking = deque(sorted(engine.unembedded - {doc}))
            self._model_id = engine.embedder.model_id
        assert engine.vectors is not None
        is_whole = len(vectors) == len(agent.texts)
        if is_whole or doc not in self._unfinished:  # each replacement leaves removed rows in the index
            engine.vectors.add(doc, vectors)
        if is_whole:
            engine.unembedded.discard(doc)
        else:
            self._embed_later(doc)
        return is_whole

    def _embed_later(self, doc: int) -> None:
        self._lacking.append(doc)
        self.engine.unembedded.add(doc)

    def _known(self, agent: _Texts, model_id: str) -> _Known:
        """The vectors of a model that an agent has already.

        If the current number of dimensions is known, vectors with another number are outdated.
        """
        known = self._unfinished.get(agent.doc)
        if known is None or known.space.rpartition("/")[0] != model_id:
            stored = agent.stored.in_space(model_id)
            known = None if stored is None else _Known(stored.space, dict(zip(stored.digests, stored.vectors(), strict=True)))
        current = self.engine.space
        if known is None or (current.rpartition("/")[0] == model_id and known.space != current):
            return _Known("", {})
        return known

    # --- The store --------------------------------------------------------------------------------------------

    def _read_card(self, key: bytes) -> CardText | None:
        """The texts of a stored agent, or None if the agent does not exist any more."""
        registration = read_registration(self._store, key)
        if registration is None:
            return None
        return flatten(registration.name, msgspec.json.decode(registration.body), registration.tenant_prefix)

    def _read_vectors(self, key: bytes) -> VectorRecord:
        row = self._store.get(Table.AGENT_VECTOR, key)
        if row is not None:
            try:
                return unpack_vectors(key, row)
            except StorageError as failure:
                log.warning("an agent is embedded again: %s", failure)
        return VectorRecord(())
