"""The programs of test_forms.py in Python. Each other driver has the same ones."""

from collections.abc import Awaitable, Callable
from typing import Any, Final

import mq9

DAY_S: Final = 86_400


class FormPrograms:
    """The payload has `program` and `items`. `try_step` lets the suite decide how a step ends."""

    def __init__(self, try_step: Callable[[str], Awaitable[Any]]) -> None:
        self._try_step = try_step
        self._offer_runs = 0

    async def __call__(self, payload: dict[str, Any], task: mq9.RunningTask) -> Any:
        result = await getattr(self, payload["program"])(task, payload["items"])
        await task.wait_for("end")  # so that a replay has to arrive at the same result
        return result

    def _step(self, task: mq9.RunningTask, name: str, label: str) -> Awaitable[Any]:
        """The label is no input of the step: only the form tells equal calls apart."""

        async def work() -> Any:
            return await self._try_step(label)

        return task.step(name, work)

    async def orders(self, task: mq9.RunningTask, items: list[str]) -> Any:
        """Pay and ship two items at a time, and leave the loop at the item `stop`."""

        async def order(item: str) -> Any:
            receipt = await self._step(task, "pay", item)
            await task.wait_for(item)
            return receipt

        completed = []
        async with task.as_completed("orders", order, items, limit=2) as results:
            async for item, receipt in results:
                completed.append([item, receipt])
                if item == "stop":
                    break
        return completed

    async def payments(self, task: mq9.RunningTask, items: list[str]) -> Any:
        """Pay two items at a time, and catch no error."""
        return await task.map(
            "payments", lambda item: self._step(task, "pay", item), items, limit=2
        )

    async def first_key(self, task: mq9.RunningTask, items: list[str]) -> Any:
        """Pay one item at a time. Later attempts are like a release that adds a `key`."""
        key = str.upper if task.message.attempt > 1 else None
        return await task.map(
            "payments", lambda item: self._step(task, "pay", item), items, limit=1, key=key
        )

    async def deferral(self, task: mq9.RunningTask, _items: list[str]) -> Any:
        """Run a step and then defer the task for a week, both within a timeout of a day."""
        try:
            async with task.timeout("day", DAY_S):
                await self._step(task, "poll", "poll")
                raise mq9.RetryLater(7 * DAY_S, "pending")
        except TimeoutError:
            return "expired"

    async def checkout(self, task: mq9.RunningTask, items: list[str]) -> Any:
        """Run a step for each item, and `fallback` after each error. Defer for the last item's."""
        for item in items:
            try:
                await self._step(task, item, item)
            except Exception as failure:
                await self._step(task, "fallback", "fallback")
                if item == items[-1]:
                    raise mq9.RetryLater(0) from failure

    async def deadline(self, task: mq9.RunningTask, items: list[str]) -> Any:
        """Wait a day for one signal for each item, and return the items that got theirs."""
        arrived = []
        try:
            async with task.timeout("day", DAY_S):
                for item in items:
                    await task.wait_for(item)
                    arrived.append(item)
        except TimeoutError:
            arrived.append("expired")
        return arrived

    async def approvals(self, task: mq9.RunningTask, items: list[str]) -> Any:
        """Ask for one approval after another, each for a day."""
        return [await task.approve(item, name="approval", timeout_s=DAY_S) for item in items]

    async def offer(self, task: mq9.RunningTask, items: list[str]) -> Any:
        """Ask to approve the first item in the worker's first run, and the second in later ones."""
        self._offer_runs += 1
        item = items[0] if self._offer_runs == 1 else items[1]
        return await task.approve(item, name="approval")

    async def values(self, task: mq9.RunningTask, _items: list[str]) -> Any:
        """Show the first run's values to the suite, and return those of the last run."""
        time_ms = round((await task.now()).timestamp() * 1000)
        text = f"{time_ms} {await task.uuid()} {(await task.random()).random()}"
        await self._step(task, "show", text)
        return text
