"""Reports the timeouts of asyncio, anyio and futures that cannot fire because the task suspends.

Each one causes a warning in the run that suspends inside it. One that the source shows around more
code is a limit of each run, and the task continues. Where the client cannot see what a timeout
covers, it may be all that ends a question or a wait for a signal. If such a wait is still open when
its timeout would have fired, the task pauses once, instead of waiting for ever or guessing.

The value of a `calls` row has `unseen`, a call with that time, or `reported`, a call that paused.
"""

from typing import Final

from mq9.client.inspection.native_limits import deadlines_in, future_deadline, unseen_deadlines
from mq9.client.inspection.timers import timer_around
from mq9.client.replay.journal import CALLS, WARNING, Row
from mq9.client.replay.machine import record_of
from mq9.client.replay.matching import Call, Mismatch
from mq9.client.replay.reports import NATIVE_TIMEOUT
from mq9.client.runs.row_writer import Write
from mq9.client.runs.run import TIMEOUT, Run
from mq9.client.runs.waits import Wait
from mq9.protocol.duration import milliseconds

_WARNING: Final = (
    "the task suspends, so its asyncio timeout cannot fire, nor one of anyio or of a future: "
    "use `task.timeout(name, seconds)`"
)


async def report_native_timeouts(run: Run, waits: list[Wait]) -> list[Wait]:
    """The run is about to suspend. Warn or pause, and return the waits for later checks."""
    if _has_timeout_that_cannot_fire(run, waits):
        run.warn(WARNING, TIMEOUT, _WARNING)
    if not run.is_durable:
        return []
    limited = [
        (run.timeouts.calls[wait.branch], deadline_s)
        for wait in waits
        if wait.branch is not None
        and _can_last_for_ever(wait)
        and (deadline_s := _unseen_deadline_s(run, wait)) is not None
    ]
    return await _check_deadlines(run, limited) if limited else []


def _has_timeout_that_cannot_fire(run: Run, waits: list[Wait]) -> bool:
    link = run.link
    if link.function_thread:
        return future_deadline(link.function_thread, link.loop) is not None
    tasks = {*run.waits.branches, *run.waits.forms.items}
    tasks.update([link.function] if link.function else ())
    deadlines = {deadline for task in tasks for deadline in deadlines_in(task)}
    if not deadlines:
        return False
    timers = (timer_around(wait.branch) for wait in waits if wait.branch is not None)
    return bool(deadlines - {timer.when for timer in timers if timer is not None})


def _can_last_for_ever(wait: Wait) -> bool:
    if wait.question is not None:
        return not wait.question.until_ms
    return bool(wait.signal) and not wait.until_ms


def _unseen_deadline_s(run: Run, wait: Wait) -> float | None:
    link = run.link
    if link.function_thread:
        return future_deadline(link.function_thread, link.loop)
    assert wait.branch is not None
    return min(unseen_deadlines(wait.branch, link.function), default=None)


async def _check_deadlines(run: Run, limited: list[tuple[Call, float]]) -> list[Wait]:
    """`limited` has calls with the deadlines of their timeouts, in the time of the event loop."""
    values = [row.value for row in run.store.rows if row.kind == CALLS and row.value]
    stored_ms = dict(value["unseen"] for value in values if "unseen" in value)
    reported = {value["reported"] for value in values if "reported" in value}
    now_ms, checks = run.store.now_ms(), []
    for call, deadline_s in limited:
        call_id = record_of(call).began.id
        if call_id in reported:
            continue
        if call_id not in stored_ms:
            remaining_s = max(deadline_s - run.link.loop.time(), 0)
            stored_ms[call_id] = now_ms + milliseconds(remaining_s)
            run.write(Write(Row(CALLS, CALLS, value={"unseen": [call_id, stored_ms[call_id]]})))
        elif stored_ms[call_id] <= now_ms:
            await run.record(Row(CALLS, CALLS, value={"reported": call_id}))
            run.dispatcher.stop(Mismatch(NATIVE_TIMEOUT, call.record, call))
            return []
        checks.append(Wait(until_ms=stored_ms[call_id], name=TIMEOUT))
    return checks
