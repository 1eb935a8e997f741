"""The simulated forms of `threading.Thread`, of the lock in a `Condition`, and of `SimpleQueue`.

Events, semaphores and futures are built on `Condition`, so they need no replacement. Plain locks
stay real: threads are not preempted, so such a lock is always free unless its holder waits.
"""

import queue
import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from tests.cluster.whole import world
from tests.cluster.whole.world import WORLD


class Waiter:
    """A lock that one thread waits for, and another one releases."""

    def __init__(self) -> None:
        self._is_locked = False
        self._waiting: world.Thread | None = None

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._is_locked and blocking:
            self._waiting = WORLD.thread
            self._waiting.wait(None if timeout < 0 else timeout)
            self._waiting = None
        was_free, self._is_locked = not self._is_locked, True
        return was_free

    def release(self) -> None:
        self._is_locked = False
        if self._waiting is not None:
            self._waiting.wake()


class Thread:
    """A thread of the process that starts it."""

    def __init__(
        self,
        *,
        target: Callable[..., object],
        name: str = "",
        args: Iterable[object] = (),
        kwargs: Mapping[str, Any] | None = None,
        daemon: bool = False,
    ) -> None:
        self.name, self.daemon = name, daemon
        self._work = lambda: target(*args, **(kwargs or {}))
        self._is_started = False
        self._ended = threading.Event()

    def start(self) -> None:
        self._is_started = True
        world.Thread(WORLD.thread.process, self._run)

    def _run(self) -> None:
        try:
            self._work()
        finally:
            self._ended.set()

    def is_alive(self) -> bool:
        return self._is_started and not self._ended.is_set()

    def join(self, timeout: float | None = None) -> None:
        self._ended.wait(timeout)


class SimpleQueue[T]:
    """A queue without a limit."""

    def __init__(self) -> None:
        self._items: deque[T] = deque()
        self._readers: deque[world.Thread] = deque()

    def put(self, item: T) -> None:
        self._items.append(item)
        if self._readers:
            self._readers.popleft().wake()

    def get_nowait(self) -> T:
        return self.get(block=False)

    def get(self, block: bool = True) -> T:
        while not self._items:
            if not block:
                raise queue.Empty
            self._readers.append(WORLD.thread)
            WORLD.thread.wait()
        return self._items.popleft()
