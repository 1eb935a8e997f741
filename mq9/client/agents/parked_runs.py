"""The suspended runs that a worker keeps in memory, so that their tasks need no replay.

This is only a cache. The broker has the waits of a parked run, so an evicted run simply ends, and
its task continues with a replay.
"""

import asyncio
from contextlib import suppress
from typing import Any, Final, NamedTuple

from mq9.client.durable.running_task import RunningTask
from mq9.errors import Mq9Error

PARKED_S_MAX: Final = 600.0  # Compared with a longer wait, a replay costs little.


class Parked(NamedTuple):
    """A parked run. `continues` gets True if it has a new message, or False if it must end."""

    task: RunningTask
    worker: asyncio.Task[Any]
    continues: asyncio.Future[bool]
    timer: asyncio.TimerHandle


class ParkedRuns:
    """The parked runs of one consumer, by the id of their task, the oldest first."""

    def __init__(self) -> None:
        self._by_id: dict[str, Parked] = {}
        # The parked runs, and the evicted ones until they have ended.
        self._without_message: set[RunningTask] = set()

    def __contains__(self, task_id: str) -> bool:
        return task_id in self._by_id

    def has(self, task: RunningTask) -> bool:
        """Return whether the run is parked or evicted, and so has no message to report on."""
        return task in self._without_message

    def add(
        self, task: RunningTask, worker: asyncio.Task[Any], count_max: int
    ) -> asyncio.Future[bool]:
        """Park a run, and evict the oldest ones beyond `count_max`. Returns its `continues`."""
        task_id, loop = task.link.current.task, task.link.loop
        self._evict(task_id)
        while len(self._by_id) >= count_max:
            self._evict(next(iter(self._by_id)))
        timer = loop.call_later(PARKED_S_MAX, self._evict, task_id)
        parked = self._by_id[task_id] = Parked(
            task=task, worker=worker, continues=loop.create_future(), timer=timer
        )
        self._without_message.add(task)
        return parked.continues

    async def resume(self, delivery: RunningTask) -> Parked | None:
        """Give a message to the parked run of its task, and return that run.

        If the run cannot continue with this message, evict it and return None.
        """
        parked = self._by_id[delivery.id]
        try:
            with suppress(Mq9Error):  # The new run gets the error again.
                if await parked.task.can_continue_with(delivery) and not parked.continues.done():
                    parked.task.continue_with(delivery)
                    parked.continues.set_result(True)
                    self._without_message.remove(parked.task)
                    return parked
            return None
        finally:
            self._evict(delivery.id)

    def forget(self, task: RunningTask) -> bool:
        """Forget a run that has ended, and return whether it was parked."""
        was_parked = task in self._without_message
        self._without_message.discard(task)
        return was_parked

    def evict_all(self) -> None:
        for task_id in list(self._by_id):
            self._evict(task_id)

    def _evict(self, task_id: str) -> None:
        if (parked := self._by_id.pop(task_id, None)) is not None:
            parked.timer.cancel()
            if not parked.continues.done():
                parked.continues.set_result(False)
