"""The clean-up of a task that was canceled or has failed. The broker opens another task for it, with the same input.

Its worker first runs the function with the rows of the first task, and lets it do nothing new. So it learns what the function has
passed to `on_abort`. Then it runs these functions as steps of the second task, the last one first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

from mq9.client.durable.steps import StepPlan
from mq9.client.runs.history import CLEANUP
from mq9.client.runs.run import Run
from mq9.client.tasks.task import TaskFailed
from mq9.errors import Mq9Error

CLEANUP_OF: Final = "mq9-cleanup"  # the header that names the first task


async def add_cleanup(run: Run, plan: StepPlan, plans: list[StepPlan]) -> None:
    """See `RunningTask.on_abort`. The row tells the broker that the task needs a clean-up."""
    run.begin_wait("on_abort")
    run.become_durable()
    call = run.history.call(CLEANUP, plan.name, plan.input, has_place=True)
    plans.append(plan)
    if await run.find(CLEANUP, call) is None and not run.is_collecting:
        await run.begin_new_work()
        await run.record(call.row(CLEANUP))


async def collect(run: Run, function: Coroutine[Any, Any, Any]) -> None:
    """Run the function until it ends, or needs something that its task has not stored."""
    link, worker = run.link, run.link.function
    link.function = collector = asyncio.create_task(function)
    run.become_durable()
    try:
        await asyncio.wait([collector])
    finally:
        link.function = worker
        collector.cancel()
        run.waits.close()
    failure = None if collector.cancelled() else collector.exception()
    if isinstance(failure, Exception) and run.history.unused(CLEANUP) and not isinstance(failure, TaskFailed):
        raise failure  # the next attempt may get further
    if isinstance(failure, Mq9Error) and link.stopped_by is not None:
        raise failure


async def clean_up(collected: Run, plans: list[StepPlan], step: Callable[[StepPlan], Awaitable[Any]]) -> None:
    """Run the steps. One that has failed for good does not stop the others. Raises TaskFailed unless all have ended well."""
    problems = []
    for plan in reversed(plans):
        try:
            await step(plan)
        except TaskFailed as failure:
            problems.append(f"{plan.name}: {failure.reason}")
    if missing := [row.name for row in collected.history.unused(CLEANUP)]:
        problems.append(f"the function has not reached `on_abort` for {', '.join(missing)}: its code has changed")
    if problems:
        raise TaskFailed(f"the clean-up is not complete: {'; '.join(problems)}")
