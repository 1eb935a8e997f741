"""Lets the heartbeats replace the polling for hand-overs, while there is nothing to do or report.

A request costs the meta leader as much CPU time as a heartbeat. So an idle broker says in its
heartbeats that it awaits a plan, and asks for it only when a reply does not say that there is none.
See docs/design/cluster.md#hand-over.
"""

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress


class PlanNotices:
    """Connects the session (broker_session.py) with the hand-overs (hand_overs.py)."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self.is_awaited = False  # The last report and the last plan were both empty.
        self._now_s = now_s
        self._no_plan_s = -math.inf  # when the latest reply arrived, if it has denied a plan
        self._may_have_plan = asyncio.Event()

    def on_reply(self, *, has_no_plan: bool) -> None:
        """A heartbeat has got its reply."""
        had_no_plan = self._no_plan_s > -math.inf
        self._no_plan_s = self._now_s() if has_no_plan else -math.inf
        if had_no_plan and not has_no_plan and self.is_awaited:
            self._may_have_plan.set()

    def has_no_plan(self, *, within_s: float) -> bool:
        """Return whether the latest reply has denied a plan, and is not older than this."""
        return self.is_awaited and self._now_s() - self._no_plan_s <= within_s

    async def wait(self, timeout_s: float) -> None:
        """Sleep for this time, or until the replies stop denying a plan."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._may_have_plan.wait()
        self._may_have_plan.clear()
