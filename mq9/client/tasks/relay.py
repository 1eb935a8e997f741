"""Passes the live output of a subtask on to the readers of its parent."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from mq9.client.tasks.status import TaskFailed
from mq9.client.tasks.task import Task
from mq9.protocol.labels import pieces, source_path


class Relay:
    """Emits the parts of a subtask with the parent's `emit`, and prefixes their `source`."""

    def __init__(self, child: Task, emit: Callable[..., None], source: str) -> None:
        self._child = child
        self._emit = emit
        self._source = source
        self._cursor = ""

    async def result(self, idle_s: float | None) -> Any:
        """Relay the output of the subtask, and return its result.

        A stream occupies the worker. So after `idle_s` without output, the parent only waits for
        the end, which lets it suspend, and then relays the rest.
        """
        timeout = asyncio.timeout(idle_s)
        try:
            async with timeout:
                return await self._pass_on(lambda: _renew(timeout, idle_s))
        except TimeoutError:
            if not timeout.expired():
                raise
        with suppress(TaskFailed):  # The stream raises it again, and withdraws the output.
            await self._child.result()
        return await self._pass_on(lambda: None)

    async def _pass_on(self, on_part: Callable[[], None]) -> Any:
        """Relay the stream from the last cursor on. Returns its last item, the result."""
        result = None
        async for part in self._child.stream(after=self._cursor, typed=True):
            on_part()
            if part.kind in ("part", "summary"):
                values = pieces(part.value) if part.kind == "summary" else [part.value]
                for value in values:
                    self._emit(
                        value,
                        type=part.type,
                        source=source_path(self._source, part.source),
                        id=part.id,
                    )
            result, self._cursor = part.value, part.cursor
        return result


def _renew(timeout: asyncio.Timeout, idle_s: float | None) -> None:
    if idle_s is not None:
        timeout.reschedule(asyncio.get_running_loop().time() + idle_s)
