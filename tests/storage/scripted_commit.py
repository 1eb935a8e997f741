"""A group commit on a store whose writes the test delays, or lets fail."""

import queue
import threading
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

from broker_node.storage.commit import GroupCommit
from broker_node.storage.interface import Batch, Row, StoreStat, Table
from broker_node.storage.memory_store import MemoryStore
from mq9.common.base.clock import Clock, SystemClock
from mq9.errors import Mq9Error

END = b"\xff" * 32


class Loop:
    """A loop with two queues: calls of its own thread, and calls from other threads."""

    def __init__(self) -> None:
        self.ready: deque[Callable[[], None]] = deque()
        self.from_threads: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()

    def turn(self) -> None:
        """Run all calls that are ready now. The calls that they schedule wait for the next iteration."""
        for _ in range(len(self.ready)):
            self.ready.popleft()()

    def run_until(self, condition: Callable[[], bool]) -> None:
        """Run calls until `condition` is true. Wait for other threads when no call is ready."""
        while not condition():
            if self.ready:
                self.turn()
            else:
                self.from_threads.get(timeout=30)()


class ScriptedStore:
    """A MemoryStore that can fail, block, and report slow syncs. It records its commits."""

    def __init__(self) -> None:
        self.memory = MemoryStore()
        self.sync_s = 0.0
        self.may_lack_commits = False
        self.failures: deque[Exception | None] = deque()
        self.gate = threading.Event()  # each commit waits for it
        self.gate.set()
        self.entered = threading.Event()  # set when a commit begins
        self.commits: list[int] = []  # changes in each
        self.threads: list[str] = []

    def commit(self, batch: Batch) -> None:
        self.entered.set()
        assert self.gate.wait(30)
        self.threads.append(threading.current_thread().name)
        failure = self.failures.popleft() if self.failures else None
        if failure is not None:
            raise failure
        self.memory.commit(batch)
        self.commits.append(len(batch))

    def get(self, table: Table, key: bytes) -> bytes | None:
        return self.memory.get(table, key)

    def get_many(self, keys: Iterable[tuple[Table, bytes]]) -> list[bytes | None]:
        return self.memory.get_many(keys)

    def scan(
        self, table: Table, start: bytes, stop: bytes, limit: int, bytes_max: int = 1 << 62
    ) -> list[Row]:
        return self.memory.scan(table, start, stop, limit, bytes_max)

    def keys(self, table: Table, start: bytes, stop: bytes, limit: int) -> list[bytes]:
        return self.memory.keys(table, start, stop, limit)

    def last(self, table: Table, start: bytes, stop: bytes) -> Row | None:
        return self.memory.last(table, start, stop)

    def stat(self) -> StoreStat:
        return self.memory.stat()

    def close(self) -> None:
        self.memory.close()


class ScriptedCommit:
    """A group commit on a ScriptedStore, and the results of its completions."""

    def __init__(
        self, mode: str, clock: Clock | None = None, *, is_replicated: bool = False
    ) -> None:
        self.loop = Loop()
        self.store = ScriptedStore()
        self.commit = GroupCommit(
            self.store,
            clock or SystemClock(),
            call_soon=self.loop.ready.append,
            call_soon_threadsafe=self.loop.from_threads.put,
            mode=mode,
            is_replicated=is_replicated,
        )
        self.completed: list[tuple[str | None, Any]] = []

    def send(self, name: Any, size: int = 1) -> None:
        """Stage one row, and record its completion under `name`."""
        self.commit.batch.put(Table.MESSAGE, str(name).encode(), b"v" * size)
        self.commit.then(self.record, name)

    def record(self, failure: Mq9Error | None, name: Any) -> None:
        self.completed.append((failure.code if failure else None, name))

    def wait_for(self, count: int) -> None:
        self.loop.run_until(lambda: len(self.completed) >= count)

    def stored(self) -> list[str]:
        return [key.decode() for key, _ in self.store.scan(Table.MESSAGE, b"", END, 1 << 30)]
