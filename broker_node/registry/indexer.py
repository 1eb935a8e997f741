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
from typing import Final, NamedTuple

import msgspec
import numpy as np

from broker_node.registry.embedding import EmbeddingFailed, Vectors
from broker_node.registry.engine import SearchEngine
from broker_node.registry.flatten import CardText, flatten
from broker_node.registry.jobs import IndexJob, LoadTracker
from broker_node.registry.ranking import meaning_texts
from broker_node.registry.rows import read_registration
from broker_node.registry.vector_records import SpaceVectors, VectorRecord, digest, unpack_vectors
from broker_node.storage.interface import Store, Table
from mq9.errors import StorageError

log = logging.getLogger("mq9.registry")

TEXTS_PER_STEP: Final = 64  # texts embedded between two checks for new jobs: about a quarter of a second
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
        cards = [(job.doc, flatten(job.name, msgspec.json.decode(job.body))) for job in jobs]
        records = self._embed_jobs(jobs, cards)
        if cards or removed:
            self.engine.text.change(cards, removed)
        if self.engine.vectors is not None:
            self.engine.vectors.remove(removed)
        for job in jobs:
            self._keys[job.doc] = job.key
        return records

    def _embed_jobs(self, jobs: Sequence[IndexJob], cards: list[tuple[int, CardText]]) -> dict[int, VectorRecord]:
        if self.engine.embedder is None:
            return {}
        agents = [self._texts(job.doc, job.key, card, read=job.upsert) for job, (_, card) in zip(jobs, cards, strict=True)]
        try:
            return self._add_vectors(agents)
        except EmbeddingFailed:
            # Searches find these agents only by keywords until a model works again.
            self._lacking.extend(job.doc for job in jobs)
            return {}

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
            self.engine.text.change(cards, ())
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
        if self._model_id:
            agent = self._texts(doc, key, card, read=True)
            vectors = self._stored_vectors(agent, self._model_id)
            if vectors is None:
                self._lacking.append(doc)
            else:
                self._add(doc, *vectors)
                self.reused += len(agent.texts)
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
        return PROBE_S if engine.embedder.is_failing else None

    def _follow_queries(self) -> None:
        """Change to the vector space of the last query if the model now has another number of dimensions."""
        space = self.engine.query_space
        model_id, _, dimensions = space.rpartition("/")
        is_same_model = model_id == self._model_id and self.engine.space.rpartition("/")[0] == model_id
        if is_same_model and self.engine.enter_space(space, int(dimensions)):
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
                continue
            agents.append(self._texts(doc, key, card, read=True))
            text_count += len(agents[-1].texts)
        try:
            records = self._add_vectors(agents)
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

    def _add_vectors(self, agents: list[_Texts]) -> dict[int, VectorRecord]:
        """Embed the agents without stored vectors, and add all vectors to the index.

        Returns the records to store, by document.
        """
        embedder = self.engine.embedder
        assert embedder is not None
        model_id = embedder.model_id
        vectors_of = {agent.doc: stored for agent in agents if (stored := self._stored_vectors(agent, model_id)) is not None}
        missing = [agent for agent in agents if agent.doc not in vectors_of]
        texts = [text for agent in missing for text in agent.texts]
        space, rows = embedder.embed(texts) if texts else ("", np.zeros((0, 0), np.float32))
        start = 0
        for agent in missing:
            vectors_of[agent.doc] = (space, rows[start : start + len(agent.texts)])
            start += len(agent.texts)
        records = {}
        for agent in agents:
            space, vectors = vectors_of[agent.doc]
            if not self._add(agent.doc, space, vectors):
                self._lacking.append(agent.doc)  # these are stored vectors, and the model has changed meanwhile
                continue
            records[agent.doc] = agent.stored.with_space(SpaceVectors.of(space, agent.digests, vectors))
        return records

    def _add(self, doc: int, space: str, vectors: Vectors) -> bool:
        """Add the vectors of an agent to the index.

        Returns False if they belong to another model than the current one.
        """
        embedder = self.engine.embedder
        assert embedder is not None
        if space.rpartition("/")[0] != embedder.model_id:
            return False
        if self.engine.enter_space(space, vectors.shape[1]):
            # These are the first vectors of a new model, or the model returns another number of dimensions
            # than before.
            self._lacking = deque(known for known in self._keys if known != doc)
            self._model_id = embedder.model_id
        assert self.engine.vectors is not None
        self.engine.vectors.add(doc, vectors)
        return True

    def _stored_vectors(self, agent: _Texts, model_id: str) -> tuple[str, Vectors] | None:
        """The stored vectors of a model, one for each text of an agent. None if one is missing.

        If the current number of dimensions is known, stored vectors with another number are outdated.
        """
        stored = agent.stored.in_space(model_id)
        current = self.engine.space
        if stored is None or (current.rpartition("/")[0] == model_id and stored.space != current):
            return None
        if stored.digests == agent.digests:
            return stored.space, stored.vectors()
        row_of = {each: row for row, each in enumerate(stored.digests)}
        rows = [row for each in agent.digests if (row := row_of.get(each)) is not None]
        if len(rows) < len(agent.digests):
            return None
        return stored.space, stored.vectors()[np.asarray(rows, np.int64)]

    # --- The store --------------------------------------------------------------------------------------------

    def _read_card(self, key: bytes) -> CardText | None:
        """The texts of a stored agent, or None if the agent does not exist any more."""
        registration = read_registration(self._store, key)
        return flatten(registration.name, msgspec.json.decode(registration.body)) if registration is not None else None

    def _read_vectors(self, key: bytes) -> VectorRecord:
        row = self._store.get(Table.AGENT_VECTOR, key)
        if row is not None:
            try:
                return unpack_vectors(key, row)
            except StorageError as failure:
                log.warning("an agent is embedded again: %s", failure)
        return VectorRecord(())
