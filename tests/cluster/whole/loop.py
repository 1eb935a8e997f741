"""The asyncio event loop of a simulated thread. It waits in simulated time, for simulated sockets.

The order of callbacks is asyncio's. Each iteration takes a short random time, in which other threads run.
"""

import asyncio
from asyncio import Handle, TimerHandle
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import Context
from heapq import heappop, heappush
from itertools import count
from typing import Any, Final

from tests.cluster.whole.network import NETWORK, Signal
from tests.cluster.whole.sockets import LISTENERS, Server, Transport
from tests.cluster.whole.world import WORLD, Thread

_ITERATION_S: Final = 0.00004  # at most
_numbers: Final = count()


class _Task(asyncio.Task[Any]):
    """A task whose place in a set does not depend on its address in memory."""

    number: int

    def __hash__(self) -> int:
        return self.number

    def __del__(self) -> None:
        """A killed process leaves tasks pending, which is no error."""


class Loop(asyncio.BaseEventLoop):
    """Create it on the thread that runs it."""

    _ready: deque[Handle]
    _closed: bool

    def __init__(self) -> None:
        self._thread = WORLD.thread
        super().__init__()
        self._uptime_s = WORLD.machine.uptime_s
        self._timers: list[tuple[float, int, TimerHandle]] = []
        self._is_idle = self._must_stop = False
        self.set_debug(False)

    def time(self) -> float:
        return WORLD.now_s + self._uptime_s

    # --- Turns ------------------------------------------------------------------------------------

    def run_forever(self) -> None:
        self._thread.loop, self._must_stop = self, False
        asyncio._set_running_loop(self)
        try:
            while not self._must_stop:
                self._wait()
                self._run_iteration()
        finally:
            self._thread.loop = None
            asyncio._set_running_loop(None)

    def _wait(self) -> None:
        timers, iteration_s = self._timers, _ITERATION_S * WORLD.random.random()
        if self._ready:
            self._thread.wait(iteration_s)
            return
        while timers and timers[0][2].cancelled():
            heappop(timers)
        self._is_idle = True
        self._thread.wait(max(timers[0][0] - self.time(), 0) + iteration_s if timers else None)
        self._is_idle = False

    def _run_iteration(self) -> None:
        ready, timers, now_s = self._ready, self._timers, WORLD.now_s + self._uptime_s
        while timers and timers[0][0] <= now_s:
            ready.append(heappop(timers)[2])
        for _ in range(len(ready)):
            handle = ready.popleft()
            if not handle._cancelled:
                handle._run()

    def stop(self) -> None:
        self._must_stop = True

    def is_running(self) -> bool:
        return self._thread.loop is self

    # --- Callbacks and tasks ----------------------------------------------------------------------

    def call_soon(self, callback: Any, *args: Any, context: Context | None = None) -> Handle:
        handle = Handle(callback, args, self, context)
        self._ready.append(handle)
        if self._is_idle:
            self._is_idle = False
            self._thread.wake()
        return handle

    def call_soon_threadsafe(
        self, callback: Any, *args: Any, context: Context | None = None
    ) -> Handle:
        if self._closed:
            raise RuntimeError("Event loop is closed")
        return self.call_soon(callback, *args, context=context)

    def call_at(
        self, when: float, callback: Any, *args: Any, context: Context | None = None
    ) -> TimerHandle:
        handle = TimerHandle(when, callback, args, self, context)
        heappush(self._timers, (when, next(_numbers), handle))
        return handle

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task = _Task.__new__(_Task)
        task.number = next(_numbers)
        _Task.__init__(task, coro, loop=self, **options)
        return task

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> asyncio.Future[Any]:
        result: Future[Any] = Future()

        def work() -> None:
            if not result.set_running_or_notify_cancel():
                return
            try:
                result.set_result(func(*args))
            except Exception as failure:  # noqa: BLE001  # the caller gets it
                result.set_exception(failure)

        Thread(self._thread.process, work)
        return asyncio.wrap_future(result, loop=self)

    # --- Sockets ----------------------------------------------------------------------------------

    def add_reader(self, fd: Any, callback: Any, *args: Any) -> None:
        """Watch a listening socket."""
        listener = LISTENERS[fd]
        listener.on_input = lambda: self.call_soon(callback, *args)
        if listener.backlog:
            listener.on_input()

    def remove_reader(self, fd: Any) -> bool:
        LISTENERS[fd].on_input = lambda: None
        return True

    async def create_server(
        self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any
    ) -> Any:
        server = Server((WORLD.machine.ip, port), protocol_factory)
        if options.get("start_serving", True):
            await server.start_serving()
        return server

    async def connect_accepted_socket(self, protocol_factory: Any, sock: Any, **_: Any) -> Any:
        protocol = protocol_factory()
        return Transport(sock.endpoint, protocol), protocol

    async def create_connection(
        self, protocol_factory: Callable[[], Any], host: Any = None, port: Any = None, **_: Any
    ) -> Any:
        endpoint, replied = NETWORK.connect(host, port), asyncio.Event()
        endpoint.on_input = lambda: self.call_soon(replied.set)
        try:
            await replied.wait()
        except asyncio.CancelledError:
            endpoint.close()
            raise
        if endpoint.inbox.popleft() is not Signal.ACCEPTED:
            raise ConnectionRefusedError(f"{host}:{port} refuses the connection")
        protocol = protocol_factory()
        return Transport(endpoint, protocol), protocol
