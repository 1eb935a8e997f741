"""The event loop of the background thread, and how synchronous code calls it.

Both also work after monkey patching: see green.py.
"""

import asyncio
import contextlib
import select
import selectors
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError
from contextvars import ContextVar
from functools import partial
from queue import Empty
from typing import Any, Final

from mq9.client.runtime import green

# The call that has started the current task. It is set only after monkey patching.
_call: Final[ContextVar[Call[Any] | None]] = ContextVar("call", default=None)


class Call[Result]:
    """Work that runs on the event loop of another thread, with the context of the caller.

    While the caller waits in `result`, it runs the `jobs` that the work hands back to it: see
    `BackgroundLoop.run_in_executor`.
    """

    __slots__ = ("_loop", "_task", "is_awaited", "jobs")

    def __init__(self, loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, Result]) -> None:
        # Functions for the waiting caller to run. None says that the work has ended.
        self.jobs: green.Handover[Callable[[], None] | None] = green.Handover()
        self.is_awaited = True
        self._loop = loop
        self._task: asyncio.Task[Result]
        loop.call_soon_threadsafe(self._start, work)

    def _start(self, work: Coroutine[Any, Any, Result]) -> None:
        if green.library():
            _call.set(self)
        self._task = self._loop.create_task(work)
        self._task.add_done_callback(lambda _: self.jobs.put(None))

    def result(self, timeout_s: float | None = None) -> Result:
        """Wait for the result, and return it.

        Whatever interrupts the wait cancels the work: the timeout, Ctrl+C, or the end of a
        greenlet.
        """
        try:
            while (job := self.jobs.get(timeout_s)) is not None:
                job()
        except Empty:
            self.cancel()
            raise TimeoutError from None
        except BaseException:  # the caller gets it
            self.cancel()
            raise
        finally:
            self.is_awaited = False
        if self._task.cancelled():
            raise CancelledError
        return self._task.result()

    def cancel(self) -> None:
        with contextlib.suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(self._cancel)

    def _cancel(self) -> None:
        """Cancel the task, but only after its first step, so that the work can clean up."""
        self._loop.call_soon(self._task.cancel)
        # Retrieve the exception, so that asyncio does not log it.
        self._task.add_done_callback(lambda task: task.cancelled() or task.exception())


class BackgroundLoop(asyncio.SelectorEventLoop):
    """The event loop of the background thread.

    It ignores the program's policy, such as uvloop, because the client must know what a `fork` does
    to the loop.
    """

    def __init__(self) -> None:
        super().__init__(_original_selector() if green.library() else None)

    async def getaddrinfo(self, host: Any, port: Any, **options: int) -> Any:
        """Resolve a name in a new thread.

        The threads of asyncio's pool stay, and fail at their end if the program has patched
        meanwhile.
        """
        return await self._run_job(
            partial(green.original("socket", "getaddrinfo"), host, port, **options), None
        )

    # The base class types `args` by the parameters of `func`; this method only passes them on.
    def run_in_executor[Result](  # type: ignore[override]
        self, executor: Any, func: Callable[..., Result], *args: Any
    ) -> asyncio.Future[Result]:
        """After monkey patching, let the waiting caller run the function.

        The function may read a file that is a patched socket, which only the greenlets of its own
        thread can do.
        """
        if executor is not None or not green.library():
            return super().run_in_executor(executor, func, *args)
        return self._run_job(partial(func, *args), _call.get())

    def _run_job[Result](
        self, function: Callable[[], Result], call: Call[Any] | None
    ) -> asyncio.Future[Result]:
        """Run a function in the caller of `call` if that still waits, or else in a new thread."""
        future: asyncio.Future[Result] = self.create_future()

        def job() -> None:
            try:
                end = partial(future.set_result, function())
            except Exception as failure:  # noqa: BLE001  # the future gets it
                end = partial(future.set_exception, failure)
            self.call_soon_threadsafe(lambda: future.done() or end())

        if call is not None and call.is_awaited:
            call.jobs.put(job)
        else:
            green.start_thread(job, ())
        return future


def _original_selector() -> selectors.BaseSelector:
    """Return an unpatched selector. The libraries change or remove all public selector classes."""
    # Windows has no `poll`. There, the patched selector works with a hub in the background thread.
    if not hasattr(select, "POLLIN"):
        return selectors.DefaultSelector()

    class Selector(selectors._PollLikeSelector):  # noqa: SLF001  # see above
        _selector_cls = green.original("select", "poll")
        _EVENT_READ, _EVENT_WRITE = select.POLLIN, select.POLLOUT

    return Selector()
