"""A sleep of a task: its row fixes the end, so each run waits for the same time."""

from __future__ import annotations

import time
from typing import Final

from mq9.client.data.times import Duration, Moment, moment_s, seconds
from mq9.client.runs.history import SLEEP
from mq9.client.runs.run import Run
from mq9.client.tasks.task_records import check_name
from mq9.errors import error
from mq9.limits import DELAY_S_MAX
from mq9.protocol.duration import milliseconds

_CLOCK_ERROR_MS: Final = 2000  # between two workers


async def sleep(run: Run, name: str, duration: Duration | None, at: Moment | None) -> None:
    """See `RunningTask.sleep`."""
    check_name(name, "sleep")
    if (duration is None) == (at is None):
        raise error("INVALID_REQUEST", reason="`sleep` needs a name, and then either a duration or `at`")
    now_ms = milliseconds(time.time())
    end_ms = now_ms + milliseconds(seconds("the duration", duration)) if at is None else milliseconds(moment_s("at", at))
    if end_ms - now_ms > DELAY_S_MAX * 1000:
        raise error("INVALID_REQUEST", reason=f"a sleep can last {DELAY_S_MAX // 86_400} days; sleep several times for more")
    run.begin_wait("sleep")
    run.become_durable()
    call, is_sealed = run.history.call(SLEEP, name), run.link.is_sealed
    row = await run.find(SLEEP, call)
    if row is None:
        await run.begin_new_work()
        row = call.row(SLEEP, {"end_ms": end_ms} if is_sealed else None)
        await (run.record(row, delay_ms=end_ms - now_ms) if at is None else run.record(row, at_ms=end_ms))
    due_ms = row.due_ms
    if is_sealed:  # the broker must not be able to shorten it
        remaining_ms = (await run.value(row))["end_ms"] - milliseconds(time.time())
        due_ms = max(due_ms, run.store.now_ms() + remaining_ms - _CLOCK_ERROR_MS)
    await run.sleep_until(call.name, due_ms)
