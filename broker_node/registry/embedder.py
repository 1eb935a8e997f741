"""The current embedding model: the configured provider or its fallback, and a cache of recent
texts.

Each model has its own vector space. After a change of the model, the indexer embeds every agent
again in the background, and meanwhile searches rank by keywords. The return to the previous model
is fast, because the store contains the vectors of both.
"""

import logging
import threading
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import numpy as np

from broker_node.registry.embedding import (
    Blend,
    EmbeddingFailed,
    EmbeddingProvider,
    NotReady,
    Vectors,
    WordLlama,
)
from broker_node.registry.embedding_http import HttpEmbedding
from broker_node.registry.multilingual import LocalModel
from mq9.common.base.backoff import next_pause
from mq9.common.base.clock import Clock
from mq9.common.config.settings import Settings
from mq9.protocol.model_status import ModelState, ModelStatus

log = logging.getLogger("mq9.registry")

# a change of the model embeds all agents again, so it must not follow every short failure
RETRY_S_MIN: Final = 30.0
RETRY_S_MAX: Final = 600.0
# 3 MB; agents often register the same texts again, and clients often repeat queries
CACHED_TEXTS: Final = 2048
SERVICE_WAIT_S: Final = 2.0  # a request can be behind one other call, and clients give up after 5 s
_OVERDUE_CALLS_MAX: Final = 8  # each has a thread


class Embedded(NamedTuple):
    """Vectors, and the name of their space: model and number of dimensions.

    Vectors of different spaces are not comparable.
    """

    space: str
    vectors: Vectors


class _OverdueCall(NamedTuple):
    """A call of the provider that continues without its caller."""

    texts: frozenset[str]
    started_s: float
    has_ended: Callable[[], bool]


class Embedder:
    """Embeds texts with the provider, or with the fallback while the provider fails.

    Without a fallback, there are no vectors meanwhile. Thread-safe.
    """

    def __init__(
        self,
        provider: EmbeddingProvider,
        fallback: EmbeddingProvider | None,
        clock: Clock,
        wait_s: float = 0,
    ) -> None:
        """A call that takes longer than `wait_s` continues, but only fills the cache.

        With a `wait_s` of 0, callers wait as long as the provider needs.
        """
        self._wait_s = wait_s
        self._overdue: list[_OverdueCall] = []
        self._health = provider.health if isinstance(provider, HttpEmbedding) else None
        self._provider = provider
        self._fallback = fallback
        self._clock = clock
        self._lock = threading.Lock()
        self._retry_at_s = 0.0
        self._retry_s = RETRY_S_MIN
        self._cache: OrderedDict[tuple[str, bool, str], Vectors] = OrderedDict()
        self.is_failing = False  # True while the configured provider does not work
        self.texts_embedded = 0  # without texts from the cache

    @property
    def model_id(self) -> str:
        """The model that embeds the next text."""
        return self._current().model_id

    @property
    def is_service(self) -> bool:
        """Whether the current model is behind a network."""
        return isinstance(self._current(), HttpEmbedding)

    @property
    def service_status(self) -> ModelStatus | None:
        """The status of the configured provider, if it is a service."""
        if self._health is None:
            return None
        state = ModelState.DOWN if self.is_failing else self._health.state
        return ModelStatus(state, self._health.last_error)

    def can_read(self, text: str) -> bool:
        """Return whether the current model has learned the language of a text."""
        return self._current().can_read(text)

    def embed(self, texts: list[str], *, query: bool = False, is_private: bool = False) -> Embedded:
        """Embed texts with the current model. Raises EmbeddingFailed if no model works.

        Private texts are not cached.
        """
        call = partial(self._embed_with_any, texts, query=query, is_private=is_private)
        if is_private or self._current() is not self._provider:
            return call()
        return self._in_time(call, texts)

    def _in_time[T](self, call: Callable[[], T], texts: list[str]) -> T:
        """Return the result of a call of the provider.

        Raises NotReady if the call is slow, or if it must wait for an earlier slow call.
        """
        if not self._wait_s:
            return call()
        future: Future[T] = Future()

        def run() -> None:
            try:
                future.set_result(call())
            except Exception as failure:  # noqa: BLE001  the waiting thread raises it
                future.set_exception(failure)

        if not self._must_wait(texts):
            started_s = self._clock.monotonic_s()
            threading.Thread(target=run, name="mq9-embed", daemon=True).start()
            if wait([future], self._wait_s).done:
                return future.result()
            with self._lock:
                self._overdue.append(_OverdueCall(frozenset(texts), started_s, future.done))
            if self._health is not None:
                self._health.probe_silence(self._wait_s)
        raise NotReady("the service is slow")

    def _must_wait(self, texts: list[str]) -> bool:
        """Return whether a slow call has one of these texts, or shows that all calls are slow."""
        with self._lock:
            calls = self._overdue = [each for each in self._overdue if not each.has_ended()]
            if self._health is None or len(calls) >= _OVERDUE_CALLS_MAX:
                return bool(calls)
            is_silent = any(self._health.served_s < each.started_s for each in calls)
            return is_silent or any(not each.texts.isdisjoint(texts) for each in calls)

    def _embed_with_any(self, texts: list[str], *, query: bool, is_private: bool) -> Embedded:
        provider = self._current()
        is_configured = provider is self._provider
        if is_configured and self.is_failing and self._clock.monotonic_s() < self._retry_at_s:
            raise EmbeddingFailed("the model has just failed")
        try:
            return self._embed(provider, texts, query=query, is_private=is_private)
        except NotReady:
            raise
        except EmbeddingFailed as failure:
            if not is_configured:
                raise
            self._on_failure(failure)
            if self._fallback is None:
                raise
        return self._embed(self._fallback, texts, query=query, is_private=is_private)

    def probe(self) -> None:
        """Test the configured provider if it has failed and its retry time has come.

        This may block, so queries must not call it.
        """
        if not self.is_failing or self._clock.monotonic_s() < self._retry_at_s:
            return
        with suppress(NotReady):
            self._in_time(self._probe, [])

    def _probe(self) -> None:
        try:
            self._provider.embed(["ready"])
        except EmbeddingFailed as failure:
            self._on_failure(failure)
            return
        with self._lock:
            self.is_failing = False
            self._retry_s = RETRY_S_MIN
        log.info("embedding by %s works again", self._provider.model_id)

    def close(self) -> None:
        """Release the models. Do not embed afterwards."""
        self._provider.close()
        if self._fallback is not None:
            self._fallback.close()

    def _current(self) -> EmbeddingProvider:
        return self._fallback if self.is_failing and self._fallback is not None else self._provider

    def _on_failure(self, failure: EmbeddingFailed) -> None:
        """Record a failure of the configured provider, and set the time of the next attempt."""
        with self._lock:
            now_s = self._clock.monotonic_s()
            if not self.is_failing:
                self.is_failing = True
                fallback = self._fallback.model_id if self._fallback else "only keywords"
                log.warning(
                    "embedding by %s failed: %s; using %s",
                    self._provider.model_id,
                    failure,
                    fallback,
                )
            elif now_s >= self._retry_at_s:
                self._retry_s = next_pause(self._retry_s, RETRY_S_MIN, RETRY_S_MAX)
            self._retry_at_s = now_s + self._retry_s

    def _embed(
        self, provider: EmbeddingProvider, texts: list[str], *, query: bool, is_private: bool
    ) -> Embedded:
        if not texts:
            return Embedded("", np.zeros((0, 0), np.float32))
        model_id = provider.model_id
        vectors = {} if is_private else self._cached(model_id, texts, query=query)
        missing = list(dict.fromkeys(text for text in texts if text not in vectors))
        if missing:
            # The store contains half precision. Rounding at once keeps the scores the same before
            # and after a restart.
            rows = provider.embed(missing, query=query).astype(np.float16).astype(np.float32)
            embedded = dict(zip(missing, rows, strict=True))
            if not is_private:
                self._cache_vectors(model_id, embedded, query=query)
            vectors |= embedded
        rows = np.stack([vectors[text] for text in texts])
        return Embedded(f"{model_id}/{rows.shape[1]}", rows)

    def _cached(self, model_id: str, texts: list[str], *, query: bool) -> dict[str, Vectors]:
        vectors = {}
        with self._lock:
            for text in texts:
                vector = self._cache.get((model_id, query, text))
                if vector is not None:
                    self._cache.move_to_end((model_id, query, text))
                    vectors[text] = vector
        return vectors

    def _cache_vectors(self, model_id: str, vectors: dict[str, Vectors], *, query: bool) -> None:
        with self._lock:
            self.texts_embedded += len(vectors)
            for text, vector in vectors.items():
                self._cache[model_id, query, text] = vector
            while len(self._cache) > CACHED_TEXTS:
                self._cache.popitem(last=False)


def make_embedder(settings: Settings, clock: Clock) -> Embedder | None:
    """Return the embedder of the settings.

    None if agents are only ranked by keywords. This loads no model yet.
    """
    choice = settings.embedding
    if choice == "none":
        return None
    local = LocalModel()
    provider: EmbeddingProvider = local
    if choice == "wordllama":
        provider = WordLlama()
    elif choice == "blend":
        provider = Blend(LocalModel(), WordLlama())
    elif choice == "http" and settings.embedding_url:
        provider = HttpEmbedding(
            settings.embedding_url,
            settings.embedding_model,
            settings.embedding_key,
            settings.embedding_timeout_s,
            clock,
        )
    elif choice == "http":
        log.error("--embedding http needs --embedding-url; using the local model")
    wait_s = SERVICE_WAIT_S if isinstance(provider, HttpEmbedding) else 0
    return Embedder(provider, local if provider is not local else None, clock, wait_s)
