"""An event loop for asyncio code on a broker of simulation.py. Its callbacks are events of the simulation."""

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any

from tests.cluster.simulated_broker import Broker


class SimulatedLoop(asyncio.AbstractEventLoop):
    """It has timers, futures and tasks, but no sockets and no threads."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._running: dict[asyncio.Task[Any], Coroutine[Any, Any, Any]] = {}

    def time(self) -> float:
        return self._broker.clock.monotonic_s()

    def call_soon(
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        return self.call_later(0, callback, *args, context=context)

    def call_later(
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        self._broker.world.at(
            when,
            lambda: self._broker.run(
                lambda: None if handle.cancelled() else self._enter(handle._run)
            ),
        )
        return handle

    def _enter(self, call: Callable[[], object]) -> None:
        asyncio._set_running_loop(self)
        try:
            call()
        finally:
            asyncio._set_running_loop(None)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, **options: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(coro, loop=self, **options)
        self._running[task] = coro
        task.add_done_callback(self._running.pop)
        return task

    def close(self) -> None:
        """The broker is killed. The garbage collector would end its tasks at a moment that no seed decides."""
        for coroutine in self._running.values():
            self._enter(coroutine.close)
        self._running.clear()

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Without an exception, asyncio reports a task of a killed broker."""
        if "exception" in context:
            raise context["exception"]

    def get_debug(self) -> bool:
        return False

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """The event stays, and does nothing."""
