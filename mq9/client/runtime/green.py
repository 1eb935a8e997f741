"""Supports programs in which gevent or eventlet has replaced threads, locks and sockets.

After such "monkey patching", the background thread stays a thread of the operating system. As a
greenlet, it would renew no lease while the program computes, and all other greenlets would see its
event loop as running, which makes Django reject their queries. So both sides share only what this
module provides: the locks of these libraries do not work between threads, and a wait for an
ordinary lock would stop all greenlets.

A program can patch at any time, so nothing here is decided at the import.
"""

import asyncio
import contextlib
import logging
import math
import os
import socket
import sys
import threading
import time
from _queue import Empty, SimpleQueue  # both libraries replace the class in `queue`
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module
from typing import Any, Final

WAIT_S_MAX: Final = 60.0  # without a timer, gevent takes the wait for another thread for a deadlock


def library() -> str:
    """Return the name of the library that has patched this program, or an empty string."""
    if getattr(sys.modules.get("gevent.monkey"), "saved", None):
        return "gevent"
    if getattr(sys.modules.get("eventlet.patcher"), "already_patched", None):
        return "eventlet"
    return ""


def original(module: str, name: str) -> Any:
    """Return an object of a loaded module of the standard library, as it is without patches."""
    patcher = library()
    if patcher == "gevent":
        return sys.modules["gevent.monkey"].get_original(module, name)
    if patcher == "eventlet":
        return getattr(sys.modules["eventlet.patcher"].original(module), name)
    return getattr(sys.modules[module], name)


# Code that holds such a lock must not wait, or write to a log. Another greenlet could then wait for
# the lock, and stop the whole thread.
thread_lock: Final[Callable[[], threading.Lock]] = original("_thread", "allocate_lock")
thread_rlock: Final[Callable[[], threading.RLock]] = original("_thread", "RLock")
thread_id: Final[Callable[[], int]] = original("_thread", "get_ident")
start_thread: Final[Callable[[Callable[[], object], tuple[()]], int]] = original(
    "_thread", "start_new_thread"
)

_local: Final = original("_thread", "_local")()


def current() -> Any:
    """Return the greenlet of the caller or, without patches, its thread."""
    return sys.modules["greenlet"].getcurrent() if library() else threading.current_thread()


def is_main() -> bool:
    """Return whether the caller is the first greenlet of the main thread."""
    if library() != "eventlet":
        return threading.current_thread() is threading.main_thread()
    # With eventlet, `current_thread` never returns the object of `main_thread`.
    if current().parent is not None:
        return False
    main_thread: threading.Thread = original("threading", "main_thread")()
    return thread_id() == main_thread.ident


class Hub:
    """The scheduler of the greenlets of one thread, with one interface for both libraries.

    Any thread can use `call` to make the hub call a function, which must not wait. gevent provides
    this. For eventlet, a greenlet runs the queued calls when a socket pair wakes it.
    """

    latest: Hub | None = None  # the one that the program has used last

    def __init__(self) -> None:
        self.process = os.getpid()
        package = import_module(library())
        self.spawn = package.spawn
        if library() == "gevent":
            self.greenlet = package.get_hub()
            self.semaphore = import_module("gevent.lock").Semaphore
            self.call = self.greenlet.loop.run_callback_threadsafe
        else:
            self.greenlet = package.hubs.get_hub().greenlet
            self.semaphore = package.Semaphore
            self.call = self._send
            self._calls: deque[Callable[[], object]] = deque()
            self._reader, self._writer = socket.socketpair()
            self._writer.setblocking(False)
            self.spawn(self._receive, package.hubs.trampoline)

    @staticmethod
    def here() -> Hub:
        """Return the hub of the calling thread."""
        hub: Hub | None = getattr(_local, "hub", None)
        if hub is None or hub.process != os.getpid():
            hub = _local.hub = Hub()
        Hub.latest = hub
        return hub

    def _send(self, function: Callable[[], object]) -> None:
        self._calls.append(function)
        with contextlib.suppress(BlockingIOError):  # enough bytes wait
            self._writer.send(b"!")

    def _receive(self, wait: Callable[..., None]) -> None:
        while True:
            wait(self._reader, read=True)
            # Greenlets survive a `fork`, but the bytes in the socket are for the parent.
            if self.process != os.getpid():
                return
            self._reader.recv(4096)
            while self._calls:
                self._calls.popleft()()


def _on_forked() -> None:
    """Give the child of a `fork` its own epoll.

    eventlet lets it share that of the parent, where it would remove the socket of the parent's
    `Hub`.
    """
    if library() == "eventlet" and hasattr(_local, "hub"):
        hub = sys.modules["eventlet.hubs"].get_hub()
        if hasattr(getattr(hub, "poll", None), "fileno"):
            hub.poll = type(hub.poll)()
            for descriptor in {*hub.listeners[hub.READ], *hub.listeners[hub.WRITE]}:
                hub.register(descriptor, new=True)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_on_forked)


class Handover[Item]:
    """A queue between any threads and greenlets. Signal handlers can use it too."""

    __slots__ = ("_items", "_wakes")

    def __init__(self) -> None:
        self._items: SimpleQueue[Item] = SimpleQueue()
        self._wakes: list[Callable[[], object]] = []  # one for each greenlet that waits

    def put(self, item: Item) -> None:
        self._items.put(item)
        self._wake_one()

    def _wake_one(self) -> None:
        if self._wakes and not self._items.empty():
            with contextlib.suppress(IndexError):  # another thread was faster
                self._wakes.pop()()

    def get(self, timeout_s: float | None = None) -> Item:
        """Remove and return the oldest item. Raises `queue.Empty` after the timeout."""
        if not library():
            return self._items.get(timeout=timeout_s)
        hub = Hub.here()
        if hub.greenlet is current():  # The hub itself cannot yield to other greenlets.
            return self._items.get(timeout=timeout_s)
        end_s = math.inf if timeout_s is None else time.monotonic() + timeout_s
        while True:
            woken = hub.semaphore(0)
            wake = partial(hub.call, woken.release)
            self._wakes.append(wake)
            try:
                if self._items.empty():
                    woken.acquire(timeout=max(0, min(end_s - time.monotonic(), WAIT_S_MAX)))
                return self._items.get_nowait()
            except Empty:
                if time.monotonic() >= end_s:
                    raise
            finally:
                with contextlib.suppress(ValueError):  # it was called
                    self._wakes.remove(wake)
                self._wake_one()


def log_in_program(record: logging.LogRecord) -> bool:
    """A log filter that hands the records of other threads to a greenlet of the program.

    The handlers of a patched program have locks and sockets that work only in its own thread.
    """
    hub = Hub.latest
    if hub is None or hub.process != os.getpid() or hasattr(_local, "hub"):
        return True
    hub.call(partial(hub.spawn, logging.getLogger(record.name).callHandlers, record))
    return False


@contextlib.contextmanager
def private_loop() -> Iterator[None]:
    """Give the calling greenlet its own running event loop for the duration of the block.

    asyncio knows only one running loop for each thread, so `_on_switch` exchanges it at each switch
    between greenlets.
    """
    greenlet = sys.modules["greenlet"]
    if not hasattr(_local, "loops"):
        _local.loops = {}
        greenlet.settrace(partial(_on_switch, _local.loops, greenlet.gettrace()))
    loops, own = _local.loops, current()
    loops[own] = _swap_loop(None)
    try:
        yield
    finally:
        _swap_loop(loops.pop(own))


def _on_switch(
    loops: dict[object, Any],
    earlier: Callable[..., None] | None,
    event: str,
    origin_and_target: tuple[object, object],
) -> None:
    """Exchange the thread's running loop when a greenlet in `private_loop` leaves or resumes.

    `loops` holds the loop that is not installed: the greenlet's own while it waits, and the loop of
    all other greenlets while it runs. `earlier` is the previous trace function.
    """
    for each in origin_and_target:
        if each in loops:
            loops[each] = _swap_loop(loops[each])
    if earlier is not None:
        earlier(event, origin_and_target)


def _swap_loop(loop: asyncio.AbstractEventLoop | None) -> asyncio.AbstractEventLoop | None:
    """Make `loop` the running loop of this thread, and return the previous one."""
    earlier = asyncio._get_running_loop()  # noqa: SLF001  # asyncio exports both for event loops
    asyncio._set_running_loop(loop)  # noqa: SLF001  # the same
    return earlier
