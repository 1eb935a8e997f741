"""A sleep of a task: its row fixes the end, so each run waits for the same time."""

import time
from collections.abc import Callable
from typing import Final

from mq9.client.data.times import Duration, Moment, moment_s, seconds
from mq9.client.inspection.step_functions import Argument
from mq9.client.replay.journal import CALLS, SLEEP, Row
from mq9.client.runs.run import OpenCall, Run
from mq9.client.tasks.task_records import check_name
from mq9.common.config.limits import DELAY_S_MAX
from mq9.errors import error
from mq9.protocol.duration import milliseconds

_CLOCK_ERROR_MS: Final = 2000  # The clocks of two workers may differ by this much.


async def sleep(
    run: Run,
    name: str,
    duration: Duration | None,
    at: Moment | None,
    *,
    on_open: Callable[[OpenCall], None] = lambda _: None,
) -> None:
    """See `RunningTask.sleep`. `on_open` gets the call, so that a timeout can read its record."""
    check_name(name, "sleep")
    if (duration is None) == (at is None):
        raise error(
            "INVALID_REQUEST", reason="`sleep` needs a name, and then either a duration or `at`"
        )
    now_ms = milliseconds(time.time())
    if at is None:
        duration_s = seconds("the duration", duration)
        end_ms = now_ms + milliseconds(duration_s)
    else:
        end_ms = milliseconds(moment_s("at", at))
    if end_ms - now_ms > DELAY_S_MAX * 1000:
        raise error(
            "INVALID_REQUEST",
            reason=f"a sleep can last {DELAY_S_MAX // 86_400} days; sleep several times for more",
        )
    run.begin_wait("sleep")
    run.become_durable()
    call = run.describe(SLEEP, name)
    times = {"delay_ms": end_ms - now_ms} if at is None else {"at_ms": end_ms}
    if not call.in_sequence:  # In a sequence, the order identifies a sleep.
        run.add_arguments(call, (), [Argument(field, 0, ms) for field, ms in times.items()])
    opened = run.begin(call)
    on_open(opened)
    async with opened:
        if opened.is_new:
            if not opened.rows:
                await run.begin_new_work()
                await opened.note(
                    opened.row(SLEEP, {"end_ms": end_ms} if run.link.is_sealed else None), **times
                )
            await _wait_for_end(run, opened)
            opened.trace_wait("sleep", name)


async def _wait_for_end(run: Run, opened: OpenCall) -> None:
    row = opened.rows[0]
    # The recorded run has not seen the end of this sleep. A row of format 1 does not say so.
    if run.is_collecting and row.order:
        await run.waits.halt()
    due_ms = row.due_ms
    await run.sleep_until(row.name, due_ms)
    # The broker must not be able to shorten the sleep of a sealed task.
    while run.link.is_sealed:
        remaining_ms = row.value["end_ms"] - milliseconds(time.time()) - _CLOCK_ERROR_MS
        if remaining_ms <= 0:
            break
        await run.sleep_until(row.name, run.store.now_ms() + remaining_ms)
    await run.dispatcher.in_order_of_time(due_ms)
    # Another branch can be about to make a call, whose outcome would overtake an end that is not
    # stored.
    has_rivals = not (run.dispatcher.is_sequential or run.is_collecting)
    opened.end(Row(CALLS, CALLS) if has_rivals else None)
