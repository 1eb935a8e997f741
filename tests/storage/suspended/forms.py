"""Programs that are suspended in explicit forms. programs.py describes how they are used.

Stored tasks replay these programs: add new ones, and change none.
"""

from typing import Any, Final

import mq9
from tests.storage.suspended.programs import HOUR_S, MONTH_S, Shop

FORMS: Final = ("timeout_in_time", "timeout_expired", "sleeping_items", "approval_expired")


class FormShop(Shop):
    """The agent of one program with an explicit form."""

    async def _offer(self, task: mq9.RunningTask, *, limit_s: int, sleep_s: int) -> str:
        try:
            async with task.timeout("offer", limit_s):
                await self._step(task, "open offer")
                await task.sleep("pause", sleep_s)
                return await self._step(task, "accept offer")
        except TimeoutError:
            return await self._step(task, "withdraw offer")

    async def timeout_in_time(self, task: mq9.RunningTask) -> Any:
        return await self._offer(task, limit_s=MONTH_S, sleep_s=HOUR_S)

    async def timeout_expired(self, task: mq9.RunningTask) -> Any:
        return await self._offer(task, limit_s=HOUR_S, sleep_s=MONTH_S)

    async def sleeping_items(self, task: mq9.RunningTask) -> Any:
        async def process(item: int) -> str:
            await self._step(task, f"fetch {item}")
            await task.sleep("pause", HOUR_S)
            return await self._step(task, f"store {item}")

        return await task.map("items", process, [1, 2])

    async def approval_expired(self, task: mq9.RunningTask) -> Any:
        return await task.approve("Refund?", timeout_s=HOUR_S)
