"""The clean-up of a task that was canceled or has failed.

The broker opens another task for it, with the same input.

Its worker first runs the function with the rows of the first task, and lets it do nothing new. So
it learns what the function has passed to `on_abort`. Then it runs these functions as steps of the
second task, the last one first.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, Final

from mq9.client.consumers.leases import Lease
from mq9.client.durable.steps import StepPlan, call_of
from mq9.client.replay.journal import CLEANUP
from mq9.client.runs.run import Run
from mq9.client.runs.snapshots import Snapshot
from mq9.client.runs.step_store import StepStore
from mq9.client.runs.task_link import TaskLink
from mq9.client.tasks.refusals import with_refusals
from mq9.client.tasks.status import task_failure
from mq9.client.tasks.task import TaskFailed
from mq9.errors import Mq9Error

CLEANUP_OF: Final = "mq9-cleanup"  # This header names the first task.
_POLL_S: Final = 0.05


async def add_cleanup(run: Run, plan: StepPlan, plans: list[StepPlan], snapshot: Snapshot) -> None:
    """See `RunningTask.on_abort`. The row tells the broker that the task needs a clean-up."""
    run.begin_wait("on_abort")
    run.become_durable()
    run.link.needs_recipients = True
    plans.append(plan)
    async with run.begin(call_of(run, CLEANUP, plan)) as opened:
        if opened.is_new and run.is_collecting:
            opened.end(None)
        elif opened.is_new:
            await run.begin_new_work()
            # If a snapshot has freed rows, the clean-up cannot replay from the top. It then starts
            # from the snapshot in this row.
            has_freed = run.floor and len(run.store.rows) < run.store.rows[-1].number
            start: dict[str, Any] = {"floor": run.floor, "snapshot": snapshot.json}
            if snapshot.refusals:
                start["refusals"] = snapshot.refusals
            opened.end(opened.row(CLEANUP, start if has_freed else None))
    # Threads make their calls in any order, but the outcomes have the same order in each replay.
    index = next(index for index in reversed(range(len(plans))) if plans[index] is plan)
    plans.append(plans.pop(index))


async def starting_point(store: StepStore) -> Snapshot:
    """Return the snapshot from which a clean-up replays the function.

    It is empty, unless a snapshot has freed rows before an `on_abort`.
    """
    for row in store.rows:
        if row.kind != CLEANUP:
            continue
        value = await store.value(row)
        if "floor" in value:
            state = with_refusals(value["snapshot"], value.get("refusals", ()))
            return Snapshot(value=state, floor=value["floor"])
    return Snapshot()


def unreached(run: Run) -> list[str]:
    """Return the names of the stored clean-ups that the function has not passed to `on_abort`."""
    records = run.replay.journal.records.values()
    return [
        each.began.name
        for each in records
        if each.began.kind == CLEANUP and each.ended and not each.is_claimed
    ]


async def hold_cleanup(link: TaskLink, lease: Lease, is_working: Callable[[], bool]) -> None:
    """Make the broker hold back the clean-up until no step of the ended task is running.

    Otherwise the clean-up could overtake the step that it must undo.
    """
    renewal_s = 0.0
    while True:
        is_stopping = is_working()
        if not is_stopping or link.loop.time() >= renewal_s:
            renewal_s = link.loop.time() + lease.length_s / 3
            fields = {
                "fence": lease.fence,
                "stopping": is_stopping,
                "ack_wait_ms": round(lease.length_s * 1000),
            }
            with suppress(Mq9Error):  # Then the clean-up begins after the lease.
                await link.client.command(
                    "TASK.UPDATE", lease.mail_address, link.name, fields=fields
                )
        if not is_stopping:
            return
        await asyncio.sleep(_POLL_S)


async def collect(run: Run, function: Coroutine[Any, Any, Any]) -> BaseException | None:
    """Run the function until it ends, or needs something that its task has not stored.

    Returns its exception.
    """
    link, worker = run.link, run.link.function
    link.function = collector = asyncio.create_task(function)
    run.become_durable()
    try:
        await asyncio.wait([collector])
    finally:
        link.function = worker
        collector.cancel()
        run.waits.close()
    return None if collector.cancelled() else collector.exception()


async def clean_up(
    collected: Run, plans: list[StepPlan], step: Callable[[StepPlan], Awaitable[Any]]
) -> None:
    """Run the clean-up steps, the last one first. Raises TaskFailed unless all have succeeded.

    A step that has failed for good does not stop the others.
    """
    problems, is_deliberate = [], True
    for plan in reversed(plans):
        try:
            await step(plan)
        except TaskFailed as failure:
            problems.append(f"{plan.name}: {failure.reason}")
            is_deliberate &= failure.is_deliberate
    if missing := unreached(collected):
        problems.append(
            f"the function has not reached `on_abort` for {', '.join(missing)}: its code has "
            "changed"
        )
    if problems:
        reason = f"the clean-up is not complete: {'; '.join(problems)}"
        raise task_failure(reason, is_deliberate=is_deliberate)
