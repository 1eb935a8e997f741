"""The registry's threads: for indexing, for ranking, and for embedding messages of sessions.

Before the first agent, this module imports and loads nothing large, so a broker that only
transports messages does not pay for the search. Callbacks run on the event loop.
"""

import logging
import os
import threading
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from broker_node.registry.jobs import (
    EmbedJob,
    FitJob,
    FitResult,
    IndexJob,
    Job,
    LoadJob,
    LoadTracker,
    RankJob,
    RemoveJob,
    SearchJob,
    SearchQuery,
    SearchResult,
    TextsJob,
    TextVectors,
    WeighJob,
)
from broker_node.registry.records import checksum_of
from broker_node.registry.scans import RegistryScans, Steps
from broker_node.registry.worker import Worker
from broker_node.storage.interface import Store
from mq9.common.base.clock import Clock
from mq9.common.config.settings import Settings
from mq9.protocol.model_status import ModelStatus

if TYPE_CHECKING:
    from broker_node.registry.embedder import Embedder
    from broker_node.registry.engine import SearchEngine
    from broker_node.registry.indexer import Indexer
    from broker_node.registry.vector_records import VectorRecord

log = logging.getLogger("mq9.registry")

JOBS_PER_GROUP: Final = 32  # registrations that share one commit of the text index
# the same if they need no embedding, which would delay the first of them
JOBS_WITHOUT_MODEL: Final = 512
SEARCHES_PER_GROUP: Final = 16  # searches that share one run of the model
SMALL_CARDS_MAX: Final = 5000  # a load analyses so many cards in about a second; see cards.py
# after a restart, searches wait this long for the indexes and then use what is loaded
LOADING_WAIT_S: Final = 2.0
# Before a load, numpy and tantivy are imported, which takes seconds on a busy machine. Searches
# wait longer for this, because without an engine they can only fail.
IMPORT_WAIT_S: Final = 10.0
ENGINE_RETRY_S: Final = 1.0  # between attempts to create the engine
_CALLBACK_COST: Final = 20  # see scans.py; the time limit of a slice covers the slower ones

MakeEmbedder = Callable[[Settings, Clock], "Embedder | None"]


def limit_numpy_threads() -> None:
    """Limit the linear algebra library of numpy to one thread.

    Call this before numpy is imported, because the library reads the variable then.

    By default the library starts one thread per processor. On a busy machine these threads wait for
    each other a hundred times longer than our products take.
    """
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")


class RegistryThreads:
    """Indexing and ranking outside of the event loop."""

    def __init__(
        self,
        store: Store,
        settings: Settings,
        clock: Clock,
        call_soon_threadsafe: Callable[[Callable[[], None]], object],
        store_vectors: Callable[[int, bytes, VectorRecord], None],
        make_embedder: MakeEmbedder | None = None,
    ) -> None:
        """`store_vectors(doc, key, record)` runs on the event loop.

        `make_embedder` replaces the model of the settings.
        """
        self._store = store
        self._settings = settings
        self._clock = clock
        self._call_soon = call_soon_threadsafe
        self.scans = RegistryScans(clock, call_soon_threadsafe)
        self._callbacks: deque[Callable[[], None]] = deque()  # of finished jobs, in their order
        self._store_vectors = store_vectors
        self._make_embedder = make_embedder
        # the indexing thread creates both when it first has work
        self.engine: SearchEngine | None = None
        self.indexer: Indexer | None = None
        # the documents that wait for another attempt to create the engine
        self._deferred_load: LoadJob | None = None
        self._logged_failures: set[type[Exception]] = set()  # so that retries do not fill the log
        self.loading_wait_s = LOADING_WAIT_S
        self.small_cards_max = SMALL_CARDS_MAX
        # False: the first context imports its libraries itself, for a loop that is run by hand
        self.imports_on_thread = True
        # by document: the registrations that the store may not have yet
        self.in_progress: dict[int, IndexJob] = {}
        self._has_engine = threading.Event()
        self.loads = LoadTracker()
        self._closed = False
        self._embedder: Embedder | None = None
        self._embedder_lock = threading.Lock()
        self.texts: Worker[TextsJob] = Worker(
            "mq9-context", self._embed_texts, self._texts_failed, group_max=1
        )
        group_max = JOBS_WITHOUT_MODEL if settings.embedding == "none" else JOBS_PER_GROUP
        self.jobs: Worker[Job] = Worker(
            "mq9-index", self._index, self._index_failed, group_max=group_max, idle=self._idle
        )
        self.searches: Worker[RankJob] = Worker(
            "mq9-rank", self._search, self._search_failed, group_max=SEARCHES_PER_GROUP
        )
        # Keyword searches have their own thread, so that they never wait for a model.
        self.words: Worker[SearchJob] = Worker(
            "mq9-words", self._search_words, self._search_failed, group_max=1
        )

    @property
    def is_ready(self) -> bool:
        """Whether all stored agents are searchable. Keyword searches then need not wait."""
        return self.engine is not None and self.loads.is_complete

    @property
    def service_status(self) -> ModelStatus | None:
        """The status of the embedding service, if one is in use."""
        return None if self._embedder is None else self._embedder.service_status

    def submit(self, job: Job) -> None:
        """Give a job to the indexing thread, which executes jobs in order."""
        if isinstance(job, LoadJob):
            self.loads.start()
        self.jobs.submit(job)

    def search_keywords(self, query: SearchQuery) -> SearchResult:
        """Rank by keywords on the calling thread. Only allowed if `is_ready`."""
        assert self.engine is not None
        return self.engine.search_keywords(query)

    def submit_keywords(self, job: SearchJob, user: str) -> None:
        """Like `search_keywords`, on another thread. Later changes do not affect the result."""
        assert self.engine is not None
        job.query.snapshot = self.engine.text.snapshot()
        self.words.submit(job, user)

    def close(self) -> None:
        """End the threads. Jobs that are still in the queues fail, so every callback is called."""
        self._closed = True
        self.jobs.close()
        self._has_engine.set()  # No engine can come any more, so a search must stop waiting.
        self.searches.close()
        self.words.close()
        self.texts.close()
        self.scans.close()
        if self._embedder is not None:
            self._embedder.close()

    def _shared_embedder(self) -> Embedder | None:
        """Return the model for all threads; None if the settings name none."""
        limit_numpy_threads()
        # The import is late, because numpy and tantivy take 0.1 s and 40 MB.
        from broker_node.registry.embedder import make_embedder  # noqa: PLC0415

        with self._embedder_lock:
            self._embedder = self._embedder or (self._make_embedder or make_embedder)(
                self._settings, self._clock
            )
            return self._embedder

    def _complete[Result](
        self, results: Sequence[tuple[Callable[[Result | None], None], Result | None]]
    ) -> None:
        """Call each callback with its result on the event loop, in order and in steps."""
        self._callbacks.extend([partial(done, result) for done, result in results])
        self._call_soon(self._run_callbacks)

    def _run_callbacks(self) -> None:
        # If a callback raises, or the registry closes, the others must still run.
        self.scans.run_in_slices(
            "#callbacks", self._callback_steps(), lambda _: self._run_callbacks()
        )

    def _callback_steps(self) -> Steps[None]:
        while self._callbacks:
            self._callbacks.popleft()()
            yield _CALLBACK_COST

    def _fail(self, callbacks: Sequence[Callable[[None], None]]) -> None:
        """Call the callbacks without a result.

        `close` runs on the event loop, which may not run later: then call them now.
        """
        if not self._closed:
            self._complete([(done, None) for done in callbacks])
            return
        for done in callbacks:
            done(None)

    # --- The indexing thread ----------------------------------------------------------------------

    def _index(self, jobs: list[Job]) -> None:
        try:
            indexer = self.indexer or self._make_indexer()
        except Exception:  # the worker logs it, and calls `_index_failed`
            self._defer(jobs)
            raise
        for job in jobs:
            if isinstance(job, LoadJob):
                indexer.load(job.stored)
        registered = [job for job in jobs if isinstance(job, IndexJob)]
        removed = {doc for job in jobs if isinstance(job, RemoveJob) for doc in job.docs}
        if registered or removed:
            records = indexer.index([job for job in registered if job.doc not in removed], removed)
            self._complete([(job.done, records.get(job.doc)) for job in registered])
            # searches wait for the load, so it must continue even if registrations never pause
            indexer.load_step()

    def _defer(self, jobs: list[Job]) -> None:
        """Merge jobs into one load, which starts when an engine can be created.

        The obstacle can pass, like a lack of file descriptors, and nobody submits these jobs again:
        a registration succeeds once it is stored. Unlike a list of jobs, the load keeps no cards
        in memory, and does not grow with each revision.

        If the import of numpy itself has failed halfway, only a restart may help.
        """
        if self._deferred_load is None:
            self.loads.start()
            self._deferred_load = LoadJob({})
        stored = self._deferred_load.stored
        for job in jobs:
            if isinstance(job, IndexJob):
                stored[job.doc] = job.key, checksum_of(job.body, job.tenant_prefix)
            elif isinstance(job, LoadJob):
                stored.update(job.stored)
                self.loads.finish(1)  # The deferred load replaces this one.
            elif isinstance(job, RemoveJob):
                for doc in job.docs:
                    stored.pop(doc, None)

    def _idle(self) -> float | None:
        if self._deferred_load is not None:
            try:
                self._make_indexer()
            except Exception as failure:  # any obstacle may pass
                if type(failure) not in self._logged_failures:
                    self._logged_failures.add(type(failure))
                    log.exception("cannot start the search engine; retrying")
                return ENGINE_RETRY_S
        return self.indexer.idle() if self.indexer is not None else None

    def _make_indexer(self) -> Indexer:
        embedder = self._shared_embedder()
        from broker_node.registry.cards import Cards  # noqa: PLC0415  see `_shared_embedder`
        from broker_node.registry.engine import SearchEngine  # noqa: PLC0415  see above
        from broker_node.registry.indexer import Indexer  # noqa: PLC0415  see above

        engine = SearchEngine(embedder, Cards(self._store, self.small_cards_max))

        def store_vectors(doc: int, key: bytes, record: VectorRecord) -> None:
            self._call_soon(partial(self._store_vectors, doc, key, record))

        self.indexer = Indexer(engine, self._store, store_vectors, self.loads, self.in_progress)
        if self._deferred_load is not None:
            self.indexer.load(self._deferred_load.stored)
            self._deferred_load = None
        self.engine = engine
        self._has_engine.set()
        return self.indexer

    def _index_failed(self, jobs: list[Job]) -> None:
        self._fail([job.done for job in jobs if isinstance(job, IndexJob)])

    # --- The ranking thread -----------------------------------------------------------------------

    def _search(self, jobs: list[RankJob]) -> None:
        self._has_engine.wait(LOADING_WAIT_S if self.loads.is_complete else IMPORT_WAIT_S)
        engine = self.engine
        if engine is None:
            self._search_failed(jobs)
            return
        for job in jobs:
            if isinstance(job, EmbedJob):
                self._complete([(job.done, engine.embed_query(job.text))])
            elif isinstance(job, WeighJob):
                self._complete([(job.done, engine.text.frequencies_among(job.visible, job.text))])
        searches = [job for job in jobs if isinstance(job, SearchJob)]
        fits = [job for job in jobs if isinstance(job, FitJob)]
        if not (searches or fits):
            return
        is_loading = not self.loads.wait(self.loading_wait_s)
        scored = [(job.done, self._score(engine, job, is_loading=is_loading)) for job in fits]
        results = engine.search([job.query for job in searches])
        for result in results:
            result.loading = is_loading
        has_fallen_back = any(
            result.mode != job.query.mode for result, job in zip(results, searches, strict=True)
        )
        if has_fallen_back:
            # The agents may have no vectors of the current model, so the indexer must embed them.
            self.jobs.wake()
        self._complete([(job.done, result) for job, result in zip(searches, results, strict=True)])
        if scored:
            self._complete(scored)

    def _score(self, engine: SearchEngine, job: FitJob, *, is_loading: bool) -> FitResult:
        result = FitResult(obstacle="the registry is loading its agents")
        if not is_loading:
            result = engine.scorer.score(job.search)
        if result.vectors is None:
            self.jobs.wake()  # see `_search`
        return result

    def _search_words(self, jobs: list[SearchJob]) -> None:
        self._complete([(job.done, self.search_keywords(job.query)) for job in jobs])

    def _search_failed(self, jobs: Sequence[RankJob]) -> None:
        self._fail([job.done for job in jobs])

    # --- The thread for the messages of sessions --------------------------------------------------

    def _embed_texts(self, jobs: list[TextsJob]) -> None:
        embedder = self._shared_embedder()
        from broker_node.registry.relevance import embed  # noqa: PLC0415  see `_shared_embedder`

        for job in jobs:
            vectors: TextVectors | None = None
            if embedder is not None and (job.query or job.texts):
                vectors = embed(embedder, job.query, job.texts)
            self._complete([(job.done, vectors)])
        if embedder is not None and self.indexer is None:
            embedder.probe()  # with agents, the indexing thread does this

    def _texts_failed(self, jobs: list[TextsJob]) -> None:
        self._fail([job.done for job in jobs])
