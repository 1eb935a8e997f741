"""Threads for the synchronous functions of the program.

`concurrent.futures.ThreadPoolExecutor` has them too, but Python waits for its threads at the end of
the program. A function that hangs would keep the program alive for ever.
"""

import contextlib
import threading
from collections.abc import Callable
from concurrent.futures import CancelledError, Executor, Future, InvalidStateError
from typing import Any, Final

from mq9.client.runtime.green import Handover

_Call = tuple["Future[Any]", Callable[[], Any]]


class FunctionThreads(Executor):
    """Runs up to `count` functions at the same time. It does not keep the program alive."""

    def __init__(self, count: int, name: str) -> None:
        self.count = count
        self._name: Final = name
        self._calls: Handover[_Call | None] = Handover()
        self._unfinished: set[Future[Any]] = set()
        self._threads = 0

    def submit[**Params, Result](
        self, function: Callable[Params, Result], /, *args: Params.args, **kwargs: Params.kwargs
    ) -> Future[Result]:
        """Run a function in a thread."""
        future: Future[Result] = Future()
        future.set_running_or_notify_cancel()  # so that it cannot be canceled
        self._unfinished.add(future)
        self._calls.put((future, lambda: function(*args, **kwargs)))
        if self._threads < min(self.count, len(self._unfinished)):
            threading.Thread(
                target=self._run, name=f"{self._name}_{self._threads}", daemon=True
            ).start()
            self._threads += 1
        return future

    def _run(self) -> None:
        while (call := self._calls.get()) is not None:
            future, function = call
            result, failure = None, None
            try:
                result = function()
            except BaseException as raised:  # noqa: BLE001  # the caller gets it
                failure = raised
            self._unfinished.discard(future)
            with contextlib.suppress(InvalidStateError):  # nobody waits for the function any more
                if failure is None:
                    future.set_result(result)
                else:
                    future.set_exception(failure)
            # Drop the references now, because the next call may come much later.
            del call, future, function, result, failure

    def shutdown(self, wait: bool = False, *, cancel_futures: bool = True) -> None:
        """End the threads when their functions end, and fail all unfinished futures now.

        They get a CancelledError. The arguments are ignored, and exist only to match `Executor`.
        """
        for future in tuple(self._unfinished):
            with contextlib.suppress(InvalidStateError):
                future.set_exception(CancelledError())
        for _ in range(self._threads):
            self._calls.put(None)
