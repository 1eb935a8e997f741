"""The callers, which are the same for all systems. The programs of the peers import only this file and their own libraries."""

import asyncio
import itertools
import json
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final

CALLERS: Final = 50
CASES: Final = {"no steps": 0, "5 steps": 5}
WARM_UP_S: Final = 1.0

# runs a task with this number and so many steps, and returns its result
Run = Callable[[int, int], Awaitable[int]]


def expected(number: int, steps: int) -> int:
    """The result of a task. Each step adds 1 to the number."""
    return number + steps


@contextmanager
def measured(case: str) -> Iterator[dict[str, float]]:
    """The parent process measures the processor time between the two lines. The block adds its own figures."""
    print(json.dumps({"case": case}), flush=True)
    figures: dict[str, float] = {}
    start_s = time.monotonic()
    yield figures
    print(json.dumps({**figures, "s": time.monotonic() - start_s}), flush=True)


async def rates(run: Run) -> None:
    """Each caller opens its next task when it has a result. The last argument of the program is the seconds for each case."""
    numbers, seconds = itertools.count(), float(sys.argv[-1])

    async def caller(steps: int, end_s: float) -> int:
        count = 0
        while not count or time.monotonic() < end_s:
            number = next(numbers)
            if (result := await run(number, steps)) != expected(number, steps):
                raise SystemExit(f"task {number} with {steps} steps has the result {result!r}")
            count += 1
        return count

    async def all_callers(steps: int, duration_s: float) -> int:
        end_s = time.monotonic() + duration_s
        return sum(await asyncio.gather(*(caller(steps, end_s) for _ in range(CALLERS))))

    await all_callers(max(CASES.values()), min(WARM_UP_S, seconds))
    for case, steps in CASES.items():
        with measured(case) as figures:
            figures["tasks"] = await all_callers(steps, seconds)
    await wait_for_parent()


async def wait_for_parent() -> None:
    """The parent ends this process when it has read its processor time."""
    await asyncio.Event().wait()
