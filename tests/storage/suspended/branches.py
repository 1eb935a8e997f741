"""Programs that are suspended in concurrent branches. programs.py describes how they are used.

Stored tasks replay these programs: add new ones, and change none.
"""

import asyncio
from typing import Any, Final

import anyio

import mq9
from tests.storage.suspended.programs import HOUR_S, MONTH_S, Shop

# One branch for each kind of wait. The names are programs of `Shop`.
WAITS: Final = ("sleep", "signal", "question", "subtask", "backoff")
ITEMS: Final = 6
PLACES: Final = 2

# The signals that each program gets from the release that suspends it, in this order.
OLD_SIGNALS: Final[dict[str, tuple[str, ...]]] = {
    "gather": (),
    "task_group": (),
    "anyio_group": (),
    "nested": ("left 2", "right 1"),
    "fan_out": ("go 1", "go 2"),
    "fan_out_of_subtasks": (),
    "open_race": (),
    "decided_race": ("paid",),
    "equal_steps": ("right",),
}
# After this step, a program or its helper can only wait for the next release.
LAST_OLD_STEPS: Final = {
    **dict.fromkeys(("gather", "task_group", "anyio_group"), "pack sleep"),
    "nested": "load right 1",
    "fan_out": "fetch 3",
    "fan_out_of_subtasks": "pack question",
    "open_race": "reserve tea",
    "decided_race": "won signal",
    "equal_steps": "count stock",
}


class BranchingShop(Shop):
    """The agent of one program with branches."""

    async def _branch(self, task: mq9.RunningTask, wait: str) -> list[Any]:
        """A step, a wait, and a step that only the new release reaches."""
        opened = await self._step(task, f"open {wait}")
        outcome = await getattr(self, wait)(task)
        return [opened, outcome, await self._step(task, f"close {wait}")]

    async def _race(self, task: mq9.RunningTask) -> list[Any]:
        """The name and the outcome of the wait that ends first. The other waits are canceled."""
        runners = {
            "signal": asyncio.create_task(self.signal(task)),
            "question": asyncio.create_task(self.question(task)),
            "sleep": asyncio.create_task(task.sleep("deadline", MONTH_S)),
        }
        await asyncio.wait(runners.values(), return_when=asyncio.FIRST_COMPLETED)
        winner = next(name for name, runner in runners.items() if runner.done())
        for runner in runners.values():
            runner.cancel()
        return [runners[winner].result(), await self._step(task, f"won {winner}")]

    # --- Programs ---------------------------------------------------------------------------------

    async def gather(self, task: mq9.RunningTask) -> Any:
        return await asyncio.gather(*(self._branch(task, wait) for wait in WAITS))

    async def task_group(self, task: mq9.RunningTask) -> Any:
        async with asyncio.TaskGroup() as group:
            branches = [group.create_task(self._branch(task, wait)) for wait in WAITS]
        return [branch.result() for branch in branches]

    async def anyio_group(self, task: mq9.RunningTask) -> Any:
        outcomes = {}

        async def run(wait: str) -> None:
            outcomes[wait] = await self._branch(task, wait)

        async with anyio.create_task_group() as group:
            for wait in WAITS:
                group.start_soon(run, wait)
        return [outcomes[wait] for wait in WAITS]

    async def nested(self, task: mq9.RunningTask) -> Any:
        """Each half has one finished branch, and one that waits."""

        async def leaf(name: str) -> str:
            await task.wait_for(name)
            return await self._step(task, f"load {name}")

        async def half(side: str) -> list[str]:
            loaded = await asyncio.gather(leaf(f"{side} 1"), leaf(f"{side} 2"))
            return [*loaded, await self._step(task, f"join {side}")]

        return await asyncio.gather(half("left"), half("right"))

    async def fan_out(self, task: mq9.RunningTask) -> Any:
        """Items 1 and 2 have finished, 0 and 3 hold the places, and 4 and 5 have not begun."""
        places = asyncio.Semaphore(PLACES)

        async def process(item: int) -> list[str]:
            async with places:
                fetched = await self._step(task, f"fetch {item}")
                await task.wait_for(f"go {item}")
                return [fetched, await self._step(task, f"store {item}")]

        return await asyncio.gather(*map(process, range(ITEMS)))

    async def fan_out_of_subtasks(self, task: mq9.RunningTask) -> Any:
        """The first child has finished, two others hold the places, and the last has not begun."""
        places = asyncio.Semaphore(PLACES)

        async def call(name: str, kind: str) -> Any:
            async with places:
                return await task.call(self.helper, kind, name=name)

        kinds = {"first": "quick", "second": "sleep", "third": "question", "last": "quick"}
        return await asyncio.gather(*(call(name, kind) for name, kind in kinds.items()))

    async def open_race(self, task: mq9.RunningTask) -> Any:
        return await self._race(task)

    async def decided_race(self, task: mq9.RunningTask) -> Any:
        outcome = await self._race(task)
        await task.sleep("pause", HOUR_S)
        return outcome

    async def equal_steps(self, task: mq9.RunningTask) -> Any:
        """Both branches make the same call. The stored result belongs to the second branch."""

        async def branch(side: str) -> str:
            await task.wait_for(side)
            return await self._step(task, "count stock")

        return await asyncio.gather(branch("left"), branch("right"))
