"""Closes a client in one task, for which all callers of `drain` and `close` wait.

The callers can be on any event loop. The task belongs to none of them, because closing cancels the
functions of workers, which can be callers too.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any

from mq9.client.runtime import green
from mq9.client.runtime.background import Signal

Stage = Callable[[], Coroutine[Any, Any, None]]


class Closing:
    """The end of one client, in two stages.

    `finish` lets the running work end. `close` runs after that, or as soon as one caller will wait
    no longer.
    """

    def __init__(self, finish: Stage, close: Stage) -> None:
        self._finish = finish
        self._close = close
        self._lock = green.thread_lock()
        self._task: asyncio.Task[None] | None = None
        self._may_close = Signal()
        self._ended = Signal()

    @property
    def has_begun(self) -> bool:
        return self._task is not None

    def begin(self, timeout_s: float) -> None:
        """Begin to close, unless another caller has, and allow `finish` at most `timeout_s`."""
        if self._ended.is_set():
            return
        if timeout_s > 0:
            asyncio.get_running_loop().call_later(timeout_s, self._may_close.set)
        else:
            self._may_close.set()
        with self._lock:
            # A task on a loop that has stopped would never close the client, so replace it.
            if self._task is None or not self._task.get_loop().is_running():
                self._task = asyncio.create_task(self._run(), context=Context())

    async def wait(self) -> None:
        """Wait until the client is closed. If the caller is cancelled, close it at once."""
        try:
            await self._ended.wait()
        except asyncio.CancelledError:
            self.begin(0)
            await self._ended.wait()
            raise
        if self._task is not None and self._task.done() and not self._task.cancelled():
            self._task.result()

    async def _run(self) -> None:
        try:
            if not self._may_close.is_set():
                await self._finish_in_time()
        finally:  # also when the event loop ends, and cancels all its tasks
            try:
                await self._close()
            finally:
                self._ended.set()

    async def _finish_in_time(self) -> None:
        finishing = asyncio.create_task(self._finish())
        finishing.add_done_callback(lambda _: self._may_close.set())
        try:
            await self._may_close.wait()
        finally:
            finishing.cancel()
            await asyncio.wait([finishing])
        if not finishing.cancelled():
            finishing.result()
