"""Finds the calls that react to the error of another branch.

An example is the refunds after a `gather` that has returned the error.
"""

import asyncio
from collections.abc import Container
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from mq9.client.inspection.stacks import (
    awaiters_of,
    awaits_jobs,
    current_job,
    is_raced,
    running_jobs,
)
from mq9.client.replay.matching import Call


class Joins:
    """Tracks which branches have seen the errors of which calls.

    A task that has waited for a failed branch reacts to its error, and so do the tasks that it
    starts afterwards. If a job of a pool fails while the function waits for jobs, the jobs that it
    submits afterwards react to the error.
    """

    def __init__(self) -> None:
        # The failed calls that each waiting task has seen. Most runs have no error, so the weak
        # collections are only built at the first one.
        self._errors: WeakKeyDictionary[asyncio.Task[Any], set[Call]] | None = None
        # The tasks that existed at the latest error.
        self._older: Container[asyncio.Task[Any]] = ()
        self._job_errors: set[Call] = set()
        self._older_jobs: set[Any] = set()
        self._queued: dict[Any, int] = {}  # How many older jobs each pool has not started.
        self._names: set[str] = set()  # The names of the calls that have not reacted.

    def on_error(self, call: Call, function: asyncio.Task[Any] | None, thread: int | None) -> None:
        """Note that the current task has received the error of this call.

        `function` is the task that runs the run's function, and `thread` its thread, if it has one.
        """
        if (queue := current_job()[1]) is not None and awaits_jobs(thread):
            self._job_errors.add(call)
            # The queue is counted first, so that a job that starts meanwhile is not missed.
            self._queued[queue] = queue.qsize()
            self._older_jobs = running_jobs()
        if (task := asyncio.current_task()) is None:
            return
        awaiters = list(awaiters_of(task))
        # `as_completed` does not show who reads it, so assume the function.
        if not awaiters and function is not None and is_raced(task):
            awaiters = [function]
        if not awaiters:
            return
        if self._errors is None:
            self._errors = WeakKeyDictionary()
        for each in awaiters:
            self._errors.setdefault(each, set()).add(call)
        self._older = WeakSet(asyncio.all_tasks())

    def on_call(self, call: Call) -> None:
        """Set `joined` of a new call of the current task to the errors that it reacts to."""
        if self._errors and (task := asyncio.current_task()) is not None:
            origin = next(
                (each for each in (task, *awaiters_of(task)) if each in self._older), task
            )
            is_next_item = origin is not task and call.name in self._names
            call.joined = frozenset(() if is_next_item else self._errors.get(origin, ()))
        if self._job_errors and self._is_new_job() and call.name not in self._names:
            call.joined = frozenset(self._job_errors)
        if not call.joined:
            self._names.add(call.name)

    def _is_new_job(self) -> bool:
        job, queue = current_job()
        if job not in self._older_jobs and self._queued.get(queue):
            self._queued[queue] -= 1
            self._older_jobs.add(job)
        return job is not None and job not in self._older_jobs
