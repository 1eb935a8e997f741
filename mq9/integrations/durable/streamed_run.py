"""A durable run of an agent whose events the task's function reads."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final

from mq9.errors import error

OnEvent = Callable[[Any], None]

_END: Final = object()


class StreamedRun[Result]:
    """Runs when the function reads `stream_events`. Afterwards it has the result's attributes."""

    def __init__(self, run: Callable[[OnEvent], Awaitable[Result]]) -> None:
        self._run = run
        self._running: asyncio.Future[Result] | None = None

    async def stream_events(self) -> AsyncIterator[Any]:
        """Yield the events of the framework, also in a replay. Raises the error of the run.

        The run is canceled if its reader stops early.
        """
        if self._running is not None:
            raise error("INVALID_REQUEST", reason="the events of a run can be read only once")
        events: asyncio.Queue[Any] = asyncio.Queue()
        # Inside this generator, the context variables of the run would reach the reader's code.
        self._running = running = asyncio.ensure_future(self._run(events.put_nowait))
        running.add_done_callback(lambda _: events.put_nowait(_END))
        try:
            while (event := await events.get()) is not _END:
                yield event
        finally:
            running.cancel()
        running.result()

    @property
    def result(self) -> Result:
        """What the run without a stream would return. Raises INVALID_REQUEST before its end."""
        if self._running is None or not self._running.done():
            raise error("INVALID_REQUEST", reason="read all of `stream_events()` before the result")
        return self._running.result()

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self.result, name)
