"""Waits for the state of real processes."""

import asyncio
from collections.abc import Callable
from typing import Final

from tests.cluster.load import pause
from tests.meta.cluster import until

PATIENCE_S: Final = 300


def wait_for(what: str, probe: Callable[[], object], interval_s: float = 0.5) -> None:
    """Call `probe` until its result is true."""

    async def ask() -> bool:
        if await asyncio.to_thread(probe):
            return True
        await pause(interval_s)
        return False

    asyncio.run(until(what, ask, PATIENCE_S))
