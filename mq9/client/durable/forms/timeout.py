"""A durable timeout: a sleep that runs beside a block, and cancels it when the sleep ends.

The end of a sleep is an outcome, so each replay cancels the block at the same point of the journal.
If the block ends first, it cancels the sleep, and the journal records that too.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from mq9.client.data.times import Duration, Moment, moment_s, seconds
from mq9.client.durable import sleeps
from mq9.client.durable.forms.decisions import (
    START,
    can_record,
    check_form_name,
    clock_ms,
    decide,
    synchronized_clock_ms,
)
from mq9.client.durable.forms.gates import Gate
from mq9.client.replay.stored_errors import chain_of
from mq9.client.runs.run import OpenCall, Run, branch_scope
from mq9.client.tasks.task import RetryLater
from mq9.common.config.limits import DELAY_S_MAX
from mq9.errors import error
from mq9.protocol.duration import milliseconds


class TimeoutExpired(TimeoutError):
    """The deadline of `task.timeout` has passed."""


class Timeout:
    """One timeout in one run. From the start of its block, `id` is unique in the task."""

    def __init__(self, run: Run, name: str, duration: Duration | None, at: Moment | None) -> None:
        check_form_name(name, "timeout")
        if (duration is None) == (at is None):
            reason = "`timeout` needs a name, and then either a duration or `at`"
            raise error("INVALID_REQUEST", reason=reason)
        self.id = ""
        self._run = run
        self._name = name
        self._at_ms = None if at is None else milliseconds(moment_s("at", at))
        self._duration_ms = 0 if duration is None else milliseconds(seconds("a timeout", duration))
        if max(self._duration_ms, (self._at_ms or 0) - clock_ms(run)) > DELAY_S_MAX * 1000:
            reason = f"a timeout can last up to {DELAY_S_MAX // 86_400} days"
            raise error("INVALID_REQUEST", reason=reason)
        self._remaining_ms: int | None = None  # None: an earlier run has set the deadline
        self._sleep: OpenCall | None = None
        self._is_in_block = False
        self._timer_failure: Exception | None = None

    @asynccontextmanager
    async def block(self) -> AsyncIterator[None]:
        """See `RunningTask.timeout`."""
        run = self._run
        start = await decide(run, self._name + START, self._choose_deadline)
        self.id, deadline_ms = start["id"], start["deadline_ms"]
        gate, limit = Gate(run, deadline_ms), asyncio.timeout(None)
        timer = asyncio.create_task(self._run_timer(deadline_ms, limit, gate))
        run.waits.forms.timers.add(timer)
        try:
            async with limit:
                self._is_in_block = True
                try:
                    await asyncio.sleep(0)  # the timer makes its call before the block makes any
                    with gate.around():
                        yield
                finally:
                    self._is_in_block = False
        except Exception as failure:  # only an expiry replaces the error of the block
            await self._limit_deferrals(failure, deadline_ms, timer)
            has_failed_while_canceled = limit.expired() and not isinstance(failure, TimeoutError)
            if has_failed_while_canceled or not await self._has_expired(timer):
                raise
        else:
            if not await self._has_expired(timer):
                return
        finally:
            run.waits.forms.timers.remove(timer)
            timer.cancel()
            gate.remove()
        raise self._timer_failure or self._expiry() from None

    async def _choose_deadline(self, call_id: str) -> dict[str, Any]:
        now_ms = await synchronized_clock_ms(self._run)
        self._remaining_ms = self._duration_ms if self._at_ms is None else self._at_ms - now_ms
        return {"id": call_id, "deadline_ms": now_ms + self._remaining_ms}

    async def _run_timer(self, deadline_ms: int, limit: asyncio.Timeout, gate: Gate) -> None:
        run = self._run
        if self._remaining_ms is None:
            self._remaining_ms = deadline_ms - clock_ms(run)
        remaining_s = max(self._remaining_ms, 0) / 1000
        try:
            if can_record(run):
                with branch_scope(run.link, f"{self.id}.timer"), run.link.own_call():
                    await sleeps.sleep(run, self._name, remaining_s, None, on_open=self._on_open)
            else:
                await asyncio.sleep(remaining_s)
        except Exception as failure:  # noqa: BLE001  # the block must not continue without a timer
            self._timer_failure = failure
        if self._is_in_block:
            limit.reschedule(0)
        gate.remove()

    def _on_open(self, sleep: OpenCall) -> None:
        self._sleep = sleep

    async def _limit_deferrals(
        self, failure: Exception, deadline_ms: int, timer: asyncio.Task[None]
    ) -> None:
        """Keep a `RetryLater` that leaves the block from postponing the timeout.

        Before the deadline, the worker shortens its delay. After it, this waits for the timer,
        because code that raises at once would outrun the timer in every run.
        """
        run = self._run
        chain = chain_of(failure, with_context=False)
        deferrals = [each for each in chain if isinstance(each, RetryLater)]
        if not deferrals or self._sleep is None:
            return
        record = self._sleep.call.record
        if run.replay.is_behind() or (record is not None and record.dropped):
            return  # An earlier run has left the block in time, and has continued after it.
        remaining_s = (deadline_ms - clock_ms(run)) / 1000
        if remaining_s > 0:
            run.link.deferral_limits_s += tuple((each, remaining_s) for each in deferrals)
        else:
            await timer

    async def _has_expired(self, timer: asyncio.Task[None]) -> bool:
        """The block has ended. Return whether the timer has fired in it, in this run or before."""
        if timer.done():
            timer.result()  # raises if the run is over
            return True
        sleep = self._sleep
        if sleep is None or (record := sleep.call.record) is None:
            return False
        if record.ended is None or record.dropped:
            return False
        if not sleep.is_new:
            # Code outside steps was slower in the run that recorded the expiry.
            await timer
            return True

        # The block has won against an outcome that is already stored, as when a worker gets a
        # timely answer after the deadline. Store this before the function acts on it.
        timer.cancel()
        with self._run.dispatcher.holding():
            await asyncio.wait([timer])
            await self._run.flush()
        return False

    def _expiry(self) -> TimeoutExpired:
        expiry = TimeoutExpired(f"the timeout {self._name!r} has expired")
        if can_record(self._run):  # each further attempt would replay it
            self._run.link.final_errors += (expiry,)
        return expiry
