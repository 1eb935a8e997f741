"""One program for each kind of suspension. A release runs their first half, and every later release the second one.

Stored tasks replay these programs: add new ones, and change none.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

import mq9

HOUR_S: Final = 3600
MONTH_S: Final = 30 * 86_400
LIMITS: Final = {
    "failed_attempt": {"retry_delay_s": [HOUR_S]},
    "dead_retried": {"max_deliver": 1},
    "dead_redriven": {"max_deliver": 1},
}


class Shop:
    """The agent of one program. The result of each step says whether the `old` or the `new` release has run it."""

    def __init__(self, program: str, *, is_old: bool) -> None:
        self.program = program
        self.helper = f"{program}-helper"
        self.is_old = is_old
        self.calls: list[str] = []
        self.keys: dict[str, str] = {}  # the latest `step_key` of each call
        self.is_hanging = False

    @asynccontextmanager
    async def working(self, client: mq9.Client) -> AsyncIterator[None]:
        async with (
            client.agent(self.program, **LIMITS.get(self.program, {})) as agent,
            client.agent(self.helper) as helper,
            agent.work(self._order),
            helper.work(self._help),
        ):
            yield

    async def _order(self, item: str, task: mq9.RunningTask) -> list[Any]:
        saved = task.snapshot if self.program == "saved" else None
        reserved = saved or await self._step(task, f"reserve {item}")
        outcome = None if item == "quick" else await getattr(self, self.program)(task)
        return [reserved, outcome, await self._step(task, f"ship {item}")]

    async def _help(self, kind: str, task: mq9.RunningTask) -> list[Any]:
        packed = await self._step(task, f"pack {kind}")
        return [packed, None if kind == "quick" else await getattr(self, kind)(task)]

    # --- Functions of steps ---------------------------------------------------------------------------------------

    async def _step(self, task: mq9.RunningTask, name: str) -> str:
        return await task.step(name.split(maxsplit=1)[0], self._effect, name)

    async def _effect(self, name: str) -> str:
        self.calls.append(name)
        self.keys[name] = mq9.current_task().step_key
        return f"{'old' if self.is_old else 'new'} {name}"

    async def _failing(self) -> str:
        result = await self._effect("charge")
        if self.is_old:
            raise ConnectionError("the bank is away")
        return result

    async def _postponing(self) -> str:
        result = await self._effect("charge")
        if self.is_old:
            raise mq9.RetryLater(HOUR_S)
        return result

    async def _hanging(self) -> str:
        result = await self._effect("charge")
        if self.is_old:
            self.is_hanging = True
            await asyncio.Event().wait()
        return result

    async def _declining(self) -> str:
        await self._effect("card")
        raise mq9.TaskFailed("the card is declined")

    # --- Programs -------------------------------------------------------------------------------------------------

    async def sleep(self, task: mq9.RunningTask) -> None:
        await task.sleep("pause", HOUR_S)

    async def signal(self, task: mq9.RunningTask) -> Any:
        return await task.wait_for("paid")

    async def signal_in_time(self, task: mq9.RunningTask) -> Any:
        return await task.wait_for("paid", timeout_s=MONTH_S, default="unpaid")

    async def signal_too_late(self, task: mq9.RunningTask) -> Any:
        return await task.wait_for("paid", timeout_s=HOUR_S, default="unpaid")

    async def early_signal(self, task: mq9.RunningTask) -> Any:
        await task.sleep("pause", HOUR_S)
        return await self.signal(task)

    async def question(self, task: mq9.RunningTask) -> Any:
        return await task.ask("How many?", type=int)

    async def second_question(self, task: mq9.RunningTask) -> Any:
        return [await task.ask("Which colour?", name="colour"), await self.question(task)]

    async def unanswered(self, task: mq9.RunningTask) -> Any:
        return await task.ask("Refund?", type=bool, timeout_s=HOUR_S, default=False)

    async def subtask(self, task: mq9.RunningTask) -> Any:
        return await task.call(self.helper, "sleep", name="help")

    async def subtasks(self, task: mq9.RunningTask) -> Any:
        return await asyncio.gather(
            *(task.call(self.helper, kind) for kind in ("quick", "sleep", "question"))
        )

    async def branches(self, task: mq9.RunningTask) -> Any:
        async def branch(kind: str) -> list[Any]:
            return [await self._step(task, f"open {kind}"), await getattr(self, kind)(task)]

        return await asyncio.gather(branch("sleep"), branch("signal"))

    async def backoff(self, task: mq9.RunningTask) -> Any:
        return await task.step("charge", self._failing, attempts=2, retry_delay_s=HOUR_S)

    async def backoff_nested(self, task: mq9.RunningTask) -> Any:
        async def pay() -> Any:
            return await self.failed_attempt(task)

        return await task.step("pay", pay, attempts=2, retry_delay_s=HOUR_S)

    async def failed_attempt(self, task: mq9.RunningTask) -> Any:
        return await task.step("charge", self._failing)

    async def handled_failure(self, task: mq9.RunningTask) -> None:
        with suppress(mq9.TaskFailed):
            await task.step("card", self._declining)
        await task.sleep("pause", HOUR_S)

    async def retry_later(self, task: mq9.RunningTask) -> Any:
        return await task.step("charge", self._postponing)

    async def saved(self, task: mq9.RunningTask) -> Any:
        if task.snapshot is None:
            await task.save(await self._step(task, "count"))
        counted = await self._step(task, "count again")
        await task.sleep("pause", HOUR_S)
        return counted

    async def compensation(self, task: mq9.RunningTask) -> Any:
        await task.on_abort("release", self._effect, "release")
        await task.on_abort("refund", self._effect, "refund")
        return await self.signal(task)

    async def interrupted(self, task: mq9.RunningTask) -> Any:
        return await task.step("charge", self._hanging)

    async def interrupted_nested(self, task: mq9.RunningTask) -> Any:
        async def pay() -> Any:
            return await self.interrupted(task)

        return await task.step("pay", pay)

    async def interrupted_restart(self, task: mq9.RunningTask) -> Any:
        """The old release retries it from the start. 0.6 changes its keys after the first run of such a retry, so it has two."""
        if self.is_old and len(self.calls) == 1:
            raise mq9.TaskFailed("out of stock")
        await self.question(task)
        return await self.interrupted(task)

    batch = sleep
    canceled = compensation
    dead_retried = dead_redriven = failed_attempt
