"""Tasks that must continue after a false cancellation."""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any

log = logging.getLogger("mq9.cluster")


async def uncancelled(name: str, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run `work`, and run it again if it is cancelled although this task is not.

    A false cancellation has two causes. A gRPC call that ends at a certain moment raises
    CancelledError, and so does a timeout that expires in the same iteration of the event loop in
    which the awaited result arrives.
    """
    while True:
        try:
            await work()
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            log.warning("%s stopped with a false cancellation, and starts again", name)
        else:
            return
