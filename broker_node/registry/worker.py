"""A thread with a queue.

It handles items in groups, and does small steps of background work while the queue is empty.
"""

import logging
import threading
from collections.abc import Callable

from mq9.common.base.shares import RoundRobinQueue

log = logging.getLogger("mq9.registry")


class Worker[Item]:
    """A thread that handles queued items.

    The thread calls `handle` with at most `group_max` items. Items of the same user keep their
    order, and users are served round-robin. If `handle` raises, `failed` receives the items.

    While the queue is empty, the thread calls `idle`. Its result is the time in seconds until the
    next call; None means that the next call follows the next item. The thread starts with the first
    item.
    """

    def __init__(
        self,
        name: str,
        handle: Callable[[list[Item]], None],
        failed: Callable[[list[Item]], None],
        *,
        group_max: int,
        idle: Callable[[], float | None] = lambda: None,
    ) -> None:
        self._name = name
        self._handle = handle
        self._failed = failed
        self._idle = idle
        self._group_max = group_max
        self._items: RoundRobinQueue[Item] = RoundRobinQueue()
        self._changed = threading.Condition()
        self._is_woken = False
        self._closed = False
        self._thread: threading.Thread | None = None

    def __len__(self) -> int:
        """Return the number of items in the queue."""
        return len(self._items)

    def waiting(self, user: str) -> int:
        """Return the number of items of this user in the queue."""
        return self._items.waiting(user)

    def submit(self, item: Item, user: str = "") -> None:
        """Add an item to the queue. After `close`, the item fails immediately."""
        if not self._wake(item, user):
            self._failed([item])

    def wake(self) -> None:
        """Make the thread call `idle` soon."""
        self._wake(None, "")

    def _wake(self, item: Item | None, user: str) -> bool:
        """Add an item, if there is one, and wake the thread.

        Returns False if the worker is closed.
        """
        with self._changed:
            if self._closed:
                return False
            if item is not None:
                self._items.add(user, item)
            self._is_woken = True
            if self._thread is None:
                # A daemon thread does not block the end of the process if `close` is never called,
                # for example after a crash.
                self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
                self._thread.start()
            self._changed.notify()
            return True

    def close(self) -> None:
        """Let the thread finish its current group, and then end it. All other items fail."""
        with self._changed:
            self._closed = True
            self._changed.notify()
        if self._thread is not None:
            self._thread.join()
        if self._items:
            self._failed(self._take(len(self._items)))

    def _run(self) -> None:
        wait_s: float | None = 0.0
        while (group := self._next_group(wait_s)) is not None:
            wait_s = 0.0
            try:
                if group:
                    self._handle(group)
                else:
                    wait_s = self._idle()
            except Exception:
                # after a bug the thread must go on: later items need it, and `failed` informs the
                # callers
                log.exception("a bug in the thread %s", self._name)
                if group:
                    self._failed(group)
                else:
                    wait_s = None

    def _next_group(self, wait_s: float | None) -> list[Item] | None:
        """Return the next items.

        The list is empty if it is time to call `idle`. None means that the worker is closed.
        """
        with self._changed:
            if not self._items and not self._closed and not self._is_woken and wait_s != 0:
                self._changed.wait(wait_s)
            self._is_woken = False
            if self._closed:
                return None
            return self._take(min(len(self._items), self._group_max))

    def _take(self, count: int) -> list[Item]:
        """Remove the next items from the queue."""
        return [self._items.take() for _ in range(count)]
