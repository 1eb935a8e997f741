"""A registry without a server, for the discovery benchmarks."""

import time
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any

import msgspec

from broker_node.registry.embedder import Embedder
from broker_node.registry.fit.query import Fit, FitQuery
from broker_node.registry.registry import Registry, RegistryHost
from broker_node.registry.visibility import PUBLIC
from broker_node.storage.commit import GroupCommit
from broker_node.storage.memory_store import MemoryStore
from mq9.common.base.clock import Clock, SystemClock
from mq9.common.config.settings import Settings
from mq9.errors import Mq9Error

MakeEmbedder = Callable[[Settings, Clock], Embedder | None]


class LocalRegistry:
    """A started registry in memory.

    There is no event loop: the thread that waits for a result executes the callbacks.
    """

    def __init__(self, settings: Settings, make_embedder: MakeEmbedder | None = None) -> None:
        self._calls: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self.clock = SystemClock()
        self.store = MemoryStore()
        self.commit = GroupCommit(
            self.store, self.clock, call_soon=self._calls.put, call_soon_threadsafe=self._calls.put
        )
        host = RegistryHost(make_embedder=make_embedder)
        self.registry = Registry(
            self.store, self.commit, self.clock, settings, self._calls.put, host
        )
        self.registry.start()

    def close(self) -> None:
        self.registry.close()
        self.commit.close()
        self.store.close()

    def run_next(self) -> None:
        """Wait for the next callback and execute it."""
        self._calls.get()()

    def register_all(self, bodies: list[dict[str, Any]], outstanding: int) -> None:
        """Register all agents, with up to `outstanding` requests in progress."""
        completed = 0

        def done(failure: Mq9Error | None, _: str) -> None:
            nonlocal completed
            if failure is not None:
                raise failure
            completed += 1

        for sent, body in enumerate(bodies):
            while sent - completed >= outstanding:
                self.run_next()
            self.registry.register(msgspec.json.encode(body), done)
        while completed < len(bodies):
            self.run_next()

    def discover(self, **body: Any) -> dict[str, Any]:
        """Execute one DISCOVER."""
        replies: list[bytes] = []

        def on_reply(failure: Mq9Error | None, reply: bytes) -> None:
            if failure is not None:
                raise failure
            replies.append(reply)

        self.registry.discover(msgspec.json.encode(body), 1, on_reply, "", PUBLIC)
        while not replies:
            self.run_next()
        reply: dict[str, Any] = msgspec.json.decode(replies[0])
        return reply

    def fit(self, query: FitQuery) -> Fit:
        """Find the agents that fit a description."""
        results: list[tuple[Mq9Error | None, Fit]] = []
        self.registry.fit(query, lambda failure, fit: results.append((failure, fit)))
        while not results:
            self.run_next()
        failure, fit = results[0]
        if failure is not None:
            raise failure
        return fit

    def wait_until_idle(self) -> float:
        """Wait until all background work is done. Returns the duration in seconds."""
        started_s = time.perf_counter()
        background = self.registry.background
        rests = background.indexer.rests if background.indexer is not None else 0
        while background.indexer is None or background.indexer.rests < rests + 2:
            background.jobs.wake()
            time.sleep(0.01)
        while not self._calls.empty():
            self.run_next()
        return time.perf_counter() - started_s
