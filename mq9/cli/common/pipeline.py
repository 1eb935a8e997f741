"""Runs many requests at the same time, up to a limit."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import Final

from mq9.common.config.bounds import internal_bound

WINDOW: Final = internal_bound("cli.pipeline.window", 256)  # lines that are sent at the same time


async def pipelined[Item](
    items: AsyncIterator[Item], work: Callable[[Item], Awaitable[None]], window: int
) -> None:
    """Call `work` for every item, for up to `window` items at a time.

    The first failure cancels the rest, and is raised. No item may be None.
    """
    import asyncio  # noqa: PLC0415  # takes 15 ms, which --help does not need

    lock = asyncio.Lock()  # an async generator allows one caller at a time

    async def worker() -> None:
        while True:
            async with lock:
                item = await anext(items, None)
            if item is None:
                return
            await work(item)

    workers = [asyncio.create_task(worker()) for _ in range(window)]
    try:
        await asyncio.gather(*workers)
    finally:
        for each in workers:
            each.cancel()
        await asyncio.gather(*workers, return_exceptions=True)


async def async_iterator[Item](items: Iterable[Item]) -> AsyncIterator[Item]:
    """Yield the items of a collection, for `pipelined`."""
    for item in items:
        yield item
