"""Waits for the parts of the broker that use callbacks."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from mq9.errors import Mq9Error


async def finish(start: Callable[[Callable[[Mq9Error | None], None]], object]) -> None:
    """Call `start(done)`, and wait until it calls `done` with an error or None. Raises this error."""
    finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def done(failure: Mq9Error | None) -> None:
        if finished.done():
            return  # the connection has closed
        if failure is None:
            finished.set_result(None)
        else:
            finished.set_exception(failure)

    start(done)
    await finished
