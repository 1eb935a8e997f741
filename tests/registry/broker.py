"""The registry of one broker for tests, with a real store.

The test runs the event loop and controls the embedding model.

"""

import math
import threading
import time
from collections.abc import Callable
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

import msgspec
import numpy as np

from broker_node.registry.background import SMALL_CARDS_MAX
from broker_node.registry.embedder import Embedder
from broker_node.registry.embedding import EmbeddingFailed, EmbeddingProvider, Vectors, unit
from broker_node.registry.registry import Registry, RegistryHost
from broker_node.storage.commit import GroupCommit
from broker_node.storage.interface import Store
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.memory_store import MemoryStore
from mq9.common.base.clock import Clock
from mq9.common.config.settings import Settings
from mq9.errors import Mq9Error
from mq9.testing.clock import ManualClock

TIMEOUT_S = 20.0  # if the loop receives no callback for this long, a completion is lost


class CallbackLoop:
    """Callbacks from any thread. The thread that waits for a result executes them."""

    def __init__(self) -> None:
        self._calls: SimpleQueue[Callable[[], None]] = SimpleQueue()

    def call_soon(self, call: Callable[[], None]) -> None:
        self._calls.put(call)

    def run_until(self, is_done: Callable[[], bool]) -> None:
        """Execute callbacks until `is_done()` is True. Fails if no callback arrives within TIMEOUT_S."""
        while not is_done():
            try:
                self._calls.get(timeout=TIMEOUT_S)()
            except Empty:
                raise AssertionError("the loop waits for a completion that does not come") from None

    def run_waiting(self) -> None:
        """Execute the callbacks that are in the queue now."""
        while not self._calls.empty():
            self._calls.get()()


class WordModel:
    """An embedding model that gives each word a direction, so that texts with common words are similar.

    `texts` contains all embedded texts. A test can make the model fail (`broken`) or block (`hold`).
    """

    def __init__(self, dimensions: int = 64, name: str = "words") -> None:
        self.dimensions = dimensions
        self.model_id = name
        self.texts: list[str] = []
        self.broken = False
        self.reads_only_ascii = False
        self.hold: threading.Event | None = None

    def embed(self, texts: list[str], *, query: bool = False) -> Vectors:
        if self.hold is not None:
            self.hold.wait(TIMEOUT_S)
        if self.broken:
            raise EmbeddingFailed("broken by a test")
        self.texts += texts
        return unit(np.stack([self._vector(text) for text in texts]))

    def can_read(self, text: str) -> bool:
        return text.isascii() or not self.reads_only_ascii

    def close(self) -> None:
        self.hold = None

    def _vector(self, text: str) -> Vectors:
        total = np.zeros(self.dimensions, np.float32)
        for word in text.lower().replace(":", " ").replace(",", " ").split():
            total += np.random.default_rng(sum(word.encode()) * 7919 + len(word)).standard_normal(
                self.dimensions
            )
        return total


OpenStore = Callable[[], Store]  # opens the same store at every call


def lmdb_opener(path: Path) -> OpenStore:
    return lambda: LmdbStore(path / "data", sync=False, reserve_bytes=0, ballast_bytes=0)


def memory_opener() -> OpenStore:
    store = MemoryStore()
    return lambda: store


class RegistryBroker:
    """A registry with its store, commit, clock and loop."""

    small_cards_max = SMALL_CARDS_MAX  # applies from the next start

    def __init__(
        self, open_store: OpenStore, provider: EmbeddingProvider | None, **settings: Any
    ) -> None:
        self.open_store = open_store
        self.provider = provider
        self.fallback: EmbeddingProvider | None = None
        self.clock = ManualClock()
        self.settings = Settings(**settings)
        self.start()

    def start(self) -> None:
        self.loop = CallbackLoop()
        self.store = self.open_store()
        self.commit = GroupCommit(
            self.store,
            self.clock,
            call_soon=self.loop.call_soon,
            call_soon_threadsafe=self.loop.call_soon,
            mode="inline",
        )
        self.registry = Registry(
            self.store,
            self.commit,
            self.clock,
            self.settings,
            self.loop.call_soon,
            RegistryHost(make_embedder=self._make_embedder),
        )
        # real time, so a busy machine would give partial results
        self.registry.background.loading_wait_s = TIMEOUT_S
        self.registry.background.small_cards_max = self.small_cards_max
        self.registry.pauses.gap_ms_max = math.inf  # the time passes without ticks
        self.registry.start()

    def _make_embedder(self, settings: Settings, clock: Clock) -> Embedder | None:
        return Embedder(self.provider, self.fallback, clock) if self.provider is not None else None

    def stop(self) -> None:
        self.registry.close()
        self.commit.close()
        if isinstance(self.store, LmdbStore):
            self.store.close()

    def restart(self) -> None:
        self.stop()
        self.start()

    # --- Commands ---------------------------------------------------------------------------------------------

    def send(self, verb: str, body: object) -> list[Mq9Error | None]:
        """Start a REGISTER, REPORT or UNREGISTER. The list receives the result."""
        results: list[Mq9Error | None] = []
        getattr(self.registry, verb)(_payload(body), lambda failure, *_: results.append(failure))
        return results

    def call(self, verb: str, body: object) -> None:
        """Execute a REGISTER, REPORT or UNREGISTER. Raises its error."""
        results = self.send(verb, body)
        self.loop.run_until(lambda: bool(results))
        if results[0] is not None:
            raise results[0]

    def register(self, name: str, **fields: Any) -> None:
        self.call("register", {"name": name, **fields})

    def send_discover(self, body: object, connection_id: int = 1) -> list[dict[str, Any]]:
        """Start a DISCOVER. The list receives the reply."""
        replies: list[dict[str, Any]] = []

        def on_reply(failure: Mq9Error | None, reply: bytes) -> None:
            replies.append(
                {"failure": failure} if failure is not None else msgspec.json.decode(reply)
            )

        self.registry.discover(_payload(body), connection_id, on_reply)
        return replies

    def discover(self, connection_id: int = 1, /, **body: Any) -> dict[str, Any]:
        # The scores of the small test model mean little, so a test that needs a minimum sets it.
        replies = self.send_discover({"min_score": 0, **body}, connection_id)
        self.loop.run_until(lambda: bool(replies))
        if "failure" in replies[0]:
            raise replies[0]["failure"]
        return replies[0]

    def names(self, connection_id: int = 1, /, **body: Any) -> list[str]:
        """The names of the agents in the reply to a DISCOVER."""
        return [agent["name"] for agent in self.discover(connection_id, **body)["agents"]]

    # --- Background work --------------------------------------------------------------------------------------

    def run_until_indexed(self) -> None:
        """Wait until the indexing thread has no more work.

        It must become idle twice, because the first time may belong to earlier work.
        """
        background = self.registry.background
        rests = background.indexer.rests if background.indexer is not None else 0
        deadline_s = time.monotonic() + TIMEOUT_S
        while background.indexer is None or background.indexer.rests < rests + 2:
            assert time.monotonic() < deadline_s, "the indexing thread does not become idle"
            background.jobs.wake()
            self.loop.run_waiting()
        self.loop.run_waiting()


def _payload(body: object) -> bytes:
    return body if isinstance(body, bytes) else msgspec.json.encode(body)
