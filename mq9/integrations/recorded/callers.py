"""Finds the task to which a call belongs, and brings the call to the event loop of its worker.

A framework can call from that loop, from another loop, or from a plain thread. Steps need the
worker's loop. But the work itself goes back to the caller's thread or loop, because connections of
HTTP clients and databases are bound to it.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import queue
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from mq9 import RunningTask, TaskFailed
from mq9.adapters import Suspended, notify_running_tasks, running_loop, running_task
from mq9.integrations.recorded.recorder import Recorder, Work

# It gets the recorder of the run, and the work as a coroutine function for the worker's loop.
Recording = Callable[[Recorder, Work], Awaitable[Any]]

_LOST: Final = (
    "{name} was called without the context of a task, as from a framework's own thread, so it is "
    "not recorded. If the call belongs to a task, wrap it inside the worker's function"
)
_BLOCKS: Final = (
    "{name} has no `async`, and would block the worker's event loop: use its async form, or remove "
    "`async` from the worker's function"
)


class Origin:
    """Knows the task in whose function a client or a tool was wrapped, if any.

    Some frameworks call from threads that lack the caller's context. Such a call belongs to that
    task, unless the wrapper has outlived it or has served another one.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._task: RunningTask | None = running_task.get(None)

    def task(self) -> RunningTask | None:
        """Return the task of the present call, or None if the call is not recorded."""
        task: RunningTask | None = running_task.get(None)
        if task is not None:
            if task is not self._task:
                self._task = None
            return task
        if self._task is not None and _has_finished(self._task):
            self._task = None
        if self._task is None:
            notify_running_tasks(self._name, "lost", _LOST.format(name=self._name))
        return self._task


def _has_finished(task: RunningTask) -> bool:
    """A run that was cut short can leave threads behind, whose calls must not run unrecorded."""
    return task.link.has_ended and not task.is_suspended and task.stopped_by is None


async def record_async(task: RunningTask, recording: Recording, work: Work) -> Any:
    """Record a call with `async`."""
    home = asyncio.get_running_loop()
    if home is task.link.loop:
        return await _on_worker(task, recording, work)

    async def do_work() -> Any:
        return await work()

    async def work_at_home() -> Any:
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(do_work(), home))

    recorded = _on_worker(task, recording, work_at_home, is_from_thread=True)
    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(recorded, task.link.loop))


class _Job(NamedTuple):
    """A request of the worker's loop that the calling thread does the work now."""

    context: contextvars.Context
    outcome: concurrent.futures.Future[Any]


def record_blocking(
    task: RunningTask, recording: Recording, work: Callable[[], Any], name: str
) -> Any:
    """Record a call without `async`. This blocks the calling thread."""
    if running_loop() is task.link.loop:
        raise Recorder.of(task).decide(TaskFailed(_BLOCKS.format(name=name)))
    jobs: queue.SimpleQueue[_Job | None] = queue.SimpleQueue()

    async def work_at_home() -> Any:
        job = _Job(contextvars.copy_context(), concurrent.futures.Future())
        jobs.put(job)
        result, failure = await asyncio.wrap_future(job.outcome)
        if isinstance(failure, Suspended):  # A call inside the tool has asked a question.
            raise asyncio.CancelledError
        if failure is not None:
            raise failure
        return result

    recorded = asyncio.run_coroutine_threadsafe(
        _on_worker(task, recording, work_at_home, is_from_thread=True), task.link.loop
    )
    recorded.add_done_callback(lambda _: jobs.put(None))
    for job in iter(jobs.get, None):
        outcome = job.context.run(partial(_outcome_of, work))
        with suppress(concurrent.futures.InvalidStateError):  # The worker has stopped the run.
            job.outcome.set_result(outcome)
    try:
        return recorded.result()
    except concurrent.futures.CancelledError:
        raise Suspended from None


def _outcome_of(work: Callable[[], Any]) -> tuple[Any, BaseException | None]:
    """Return the exception too, because a future cannot carry every one."""
    try:
        return work(), None
    except StopIteration as failure:
        return None, RuntimeError(f"the call has raised {failure!r}")
    except (Exception, Suspended) as failure:  # noqa: BLE001  # The step raises it.
        return None, failure


async def _on_worker(
    task: RunningTask, recording: Recording, work: Work, *, is_from_thread: bool = False
) -> Any:
    running_task.set(task)  # The caller may have lost its context.
    recorder = Recorder.of(task)
    recorder.has_threads |= is_from_thread
    with recorder.watching():
        return await recording(recorder, work)
