"""Finds in the stacks of tasks the timeout of asyncio that limits a call."""

import asyncio
import gc
from typing import Any, Final, NamedTuple

from mq9.client.inspection.source_blocks import is_in_short_timeout
from mq9.client.inspection.stacks import active_timeouts, awaiters_of, coroutines_of, is_raced

_WAITS: Final = (
    "RunningTask.sleep",
    "RunningTask.wait_for",
    "RunningTask.ask",
    "RunningTask.approve",
    "RunningTask.call",
    "Subtask.result",
)


class Timer(NamedTuple):
    """A timeout of asyncio.

    `source` is an `asyncio.timeout`, or the future on which `wait` or `wait_for` blocks.

    `when` is in loop time.
    """

    source: asyncio.Timeout | asyncio.Future[Any]
    when: float

    def is_active(self) -> bool:
        if isinstance(self.source, asyncio.Timeout):
            return bool(active_timeouts([self.source]))
        return not self.source.done()

    def fire(self) -> None:
        if isinstance(self.source, asyncio.Timeout):
            self.source.reschedule(0)
        elif not self.source.done():
            self.source.set_result(None)


def timer_around(task: asyncio.Task[Any]) -> Timer | None:
    """Return the timeout that limits nothing but the durable wait of this task.

    A wider one may be meant for each run.
    """
    coroutines = list(coroutines_of(task))
    index = next(
        (index for index, each in enumerate(coroutines) if each.__qualname__ in _WAITS), None
    )
    if index is None:
        return None
    return _timer_in(coroutines[index - 1]) if index else timer_of_awaiter(task)


async def has_timer() -> bool:
    """Return whether `timer_around` finds a timeout for the current task.

    Another task looks, because the stack of a task can be read only while it waits.
    """

    async def look(task: asyncio.Task[Any] | None) -> bool:
        return task is not None and timer_around(task) is not None

    return await asyncio.create_task(look(asyncio.current_task()))


def timer_of_awaiter(task: asyncio.Task[Any]) -> Timer | None:
    """Return the timeout with which another task waits for this one."""
    awaiter = next(awaiters_of(task), None)
    coroutines = list(coroutines_of(awaiter)) if awaiter else []
    return _timer_in(coroutines[-1]) if coroutines else None


def outlives_timeouts(task: asyncio.Task[Any]) -> bool:
    """Return whether `wait` or `shield` waits for the task, so a timeout does not cancel it."""
    callbacks = getattr(task, "_callbacks", None) or ()
    return is_raced(task) or any(
        getattr(each, "__qualname__", "").startswith("shield.") for each, _ in callbacks
    )


def _timer_in(coroutine: Any) -> Timer | None:
    frame = coroutine.cr_frame
    is_asyncio = frame.f_globals.get("__name__") == "asyncio.tasks"
    if is_asyncio and (handle := frame.f_locals.get("timeout_handle")):
        waiter = frame.f_locals["waiter"]
        return None if waiter.done() else Timer(waiter, handle.when())
    timers = [
        Timer(each, when)
        for each in active_timeouts(gc.get_referents(coroutine))
        if (when := each.when()) is not None
    ]
    return timers[-1] if timers and (is_asyncio or is_in_short_timeout(frame)) else None
