"""Finds the native timeouts of a suspending function, only to report them. It fires none.

All deadlines are in the time of the event loop.
"""

import asyncio
import gc
import math
import sys
import traceback
from collections.abc import Iterator
from types import MethodType
from typing import Any

from mq9.client.inspection.source_blocks import is_in_long_timeout
from mq9.client.inspection.stacks import awaiters_of, coroutines_of
from mq9.client.inspection.timers import timer_around


def deadlines_in(task: asyncio.Task[Any]) -> Iterator[float]:
    """Yield the deadlines of the timeouts in which this task waits."""
    for coroutine in coroutines_of(task):
        yield from _deadlines_of(coroutine)


def unseen_deadlines(
    task: asyncio.Task[Any], function: asyncio.Task[Any] | None
) -> Iterator[float]:
    """Yield the deadlines around a task's wait that are neither durable nor limits of each run."""
    durable = timer_around(task)
    for each in _with_awaiters(task, function):
        for coroutine in coroutines_of(each):
            for deadline in _deadlines_of(coroutine):
                is_durable = durable is not None and deadline == durable.when
                if not (is_durable or is_in_long_timeout(coroutine.cr_frame)):
                    yield deadline


async def has_unseen_deadline(function: asyncio.Task[Any] | None) -> bool:
    """Whether the current task has one. Its stack can be read only while it waits."""

    async def look(task: asyncio.Task[Any] | None) -> bool:
        return task is not None and next(unseen_deadlines(task, function), None) is not None

    return await asyncio.create_task(look(asyncio.current_task()))


def future_deadline(thread: int, loop: asyncio.AbstractEventLoop) -> float | None:
    """Return the latest possible deadline of a thread that waits for futures with a timeout."""
    top = sys._current_frames().get(thread)  # noqa: SLF001  # documented
    for frame, _ in traceback.walk_stack(top) if top else ():
        is_of_futures = frame.f_globals.get("__name__") == "concurrent.futures._base"
        if is_of_futures and (timeout_s := frame.f_locals.get("timeout")) is not None:
            return loop.time() + float(timeout_s)
    return None


def _with_awaiters(
    task: asyncio.Task[Any], function: asyncio.Task[Any] | None
) -> Iterator[asyncio.Task[Any]]:
    """Yield the task and those that wait for it, up to the function. The rest are the worker's."""
    yield task
    for awaiter in awaiters_of(task):
        if task is function or _is_in_body_of_group(awaiter, member=task):
            return
        yield awaiter
        task = awaiter


def _is_in_body_of_group(parent: asyncio.Task[Any], *, member: asyncio.Task[Any]) -> bool:
    """Whether the parent of a task group still runs its own code, which has its own timeouts."""
    callbacks = getattr(member, "_callbacks", None) or ()
    owners = (getattr(callback, "__self__", None) for callback, _ in callbacks)
    if not any(isinstance(owner, asyncio.TaskGroup) for owner in owners):
        return False
    return not any(each.__qualname__.startswith("TaskGroup.") for each in coroutines_of(parent))


def _deadlines_of(coroutine: Any) -> Iterator[float]:
    frame = coroutine.cr_frame
    if frame is None:  # it has ended
        return
    is_of_asyncio = frame.f_globals.get("__name__") == "asyncio.tasks"
    if is_of_asyncio and (handle := frame.f_locals.get("timeout_handle")):
        yield handle.when()  # of `wait`
    yield from _deadlines_held_by(coroutine)


def _deadlines_held_by(code: object) -> Iterator[float]:
    """Yield the deadlines of the active timeouts around a coroutine or generator.

    A waiting coroutine or generator refers to its context managers, or to their exit methods.
    """
    for referent in gc.get_referents(code):
        manager: Any = referent.__self__ if type(referent) is MethodType else referent
        kind = type(manager)
        package = str(kind.__module__).partition(".")[0]
        if issubclass(kind, asyncio.Timeout):
            if "[active]" in repr(manager) and manager.when() is not None:
                yield manager.when()
        elif (package, kind.__name__) == ("anyio", "CancelScope"):
            if getattr(manager, "_active", True) and manager.deadline < math.inf:
                yield manager.deadline
        elif package == "contextlib" and hasattr(manager, "gen"):  # such as `anyio.fail_after`
            yield from _deadlines_held_by(manager.gen)
