"""Runs an agent in a simulated task, first with its real calls, and then with the stored ones."""

from collections.abc import Awaitable, Callable
from typing import Any

import mq9
from mq9.testing import simulate


async def twice(run_agent: Callable[[], Awaitable[Any]], **script: Any) -> Any:
    """The result, which must be the same in both runs."""
    results = []

    async def work(_: Any) -> None:
        results.append(await run_agent())
        if len(results) == 1:
            raise mq9.RetryLater(0)

    outcome = await simulate(work, "go", **script)
    assert outcome.state == "completed", outcome.reason
    assert results[0] == results[1]
    return results[1]
