"""Finds the task to which a call belongs, and brings the call to the event loop of its worker.

A framework can call from that loop, from another loop, or from a plain thread. Steps need the
worker's loop. But the work itself goes back to the caller's thread or loop, because connections of
HTTP clients and databases are bound to it.
"""

import asyncio
import concurrent.futures
import contextvars
import queue
from collections.abc import Awaitable, Callable, Coroutine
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
    """Knows the place in a worker's function where a client or a tool was wrapped, if any.

    Some frameworks call from threads that lack the caller's context. Such a call belongs to the
    task, branch and step of that place, unless the wrapper has outlived the task or served another.

    If there is no such place, all running tasks get a notice. Choosing the only running task would
    be a guess, because a web handler can share the client.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._context = contextvars.copy_context() if running_task.get(None) else None

    def on_used(self) -> None:
        """Forget the place if the caller is in another task."""
        task, context = running_task.get(None), self._context
        if task is not None and context is not None and context[running_task] is not task:
            self._context = None

    def call(self, function: Callable[[], Any]) -> Any:
        """Call a function in the context of its task, if it has one."""
        context = self._restored_context()
        return function() if context is None else context.run(function)

    def call_async(self, function: Callable[[], Coroutine[Any, Any, Any]]) -> Awaitable[Any]:
        """The same with `async`. The caller's own context stays, since it can serve other tasks."""
        context = self._restored_context()
        return function() if context is None else asyncio.create_task(function(), context=context)

    def _restored_context(self) -> contextvars.Context | None:
        """Return the caller's context with what it has lost, or None if it needs or gets none."""
        if running_task.get(None) is not None:
            self.on_used()
            return None
        kept = self._context
        if kept is None or _has_finished(kept[running_task]):
            self._context = None
            notify_running_tasks(self._name, "lost", _LOST.format(name=self._name))
            return None
        context = kept.copy()
        for variable, value in contextvars.copy_context().items():
            context.run(variable.set, value)
        return context


def _has_finished(task: RunningTask) -> bool:
    """A run that was cut short can leave threads behind, whose calls must not run unrecorded."""
    return task.link.has_ended and not task.is_suspended and task.stopped_by is None


async def record_async(task: RunningTask, recording: Recording, work: Work) -> Any:
    """Record a call with `async`."""
    home = asyncio.get_running_loop()
    if home is task.link.loop:
        return await _on_worker(task, recording, work)

    async def do_work() -> Any:
        if task.is_suspended:  # The loop was blocked until now, and no row could store the result.
            raise asyncio.CancelledError
        return await work()

    async def work_at_home() -> Any:
        with Recorder.of(task).stalls.working(task.step_key, home):
            return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(do_work(), home))

    recorded = _on_worker(task, recording, work_at_home, is_from_thread=True)
    try:
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(recorded, task.link.loop))
    except asyncio.CancelledError:
        caller = asyncio.current_task()
        if task.is_suspended and caller is not None and not caller.cancelling():
            # A framework can take a cancellation for its own, ignore it, and then wait for ever.
            raise Suspended from None
        raise


class _Job(NamedTuple):
    """A request of the worker's loop that the calling thread does the work now."""

    context: contextvars.Context
    outcome: concurrent.futures.Future[Any]


def record_blocking(
    task: RunningTask, recording: Recording, work: Callable[[], Any], name: str
) -> Any:
    """Record a call without `async`. This blocks the calling thread."""
    blocked = running_loop()
    if blocked is task.link.loop:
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
        _on_worker(task, recording, work_at_home, is_from_thread=True, blocked=blocked),
        task.link.loop,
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
    task: RunningTask,
    recording: Recording,
    work: Work,
    *,
    is_from_thread: bool = False,
    blocked: asyncio.AbstractEventLoop | None = None,
) -> Any:
    """`blocked` is the framework's event loop, if it stands still until the call returns."""
    recorder = Recorder.of(task)
    recorder.has_threads |= is_from_thread
    with recorder.watching():
        if blocked is None:
            return await recording(recorder, work)
        with recorder.blocking(blocked):
            return await recording(recorder, work)
