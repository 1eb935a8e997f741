"""Lets a starting broker wait for something that it needs, such as the meta service.

    view = await wait.until(client.view)  # repeated while it raises UNAVAILABLE or Postponed

A restart would not help such a broker. So it logs the reason, shows it on its monitoring port, and
ends only when it is stopped. See docs/design/deployment.md#readiness.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from mq9.common.base.clock import Clock
from mq9.errors import UnavailableError, error

log = logging.getLogger("mq9.server")

PAUSE_S: Final = 0.5  # between two attempts
LOG_S: Final = 15.0  # between two lines of the log


class Postponed(Exception):
    """Another broker must start before this one.

    The broker has no data that others rely on, so it counts as in sync meanwhile.
    """


class StartWait:
    """The waits of one start. `reason` is empty until the first attempt has failed."""

    def __init__(self, clock: Clock, on_begin: Callable[[], Awaitable[None]] | None = None) -> None:
        """`on_begin` is called once, when there is a reason to show."""
        self.reason = ""
        self.is_in_sync = False
        self.is_stopped = False
        self._now_s = clock.monotonic_s
        self._on_begin = on_begin
        self._log_due_s = float("-inf")
        self._scope: asyncio.Timeout | None = None  # of the running `until`

    async def until[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Repeat `attempt` until it succeeds, and return its result.

        Raises its errors other than UNAVAILABLE and `Postponed`, and UNAVAILABLE after `stop`.
        """
        try:
            # The timeout serves as a cancel scope: it has no deadline until `stop` sets one.
            async with asyncio.timeout(0 if self.is_stopped else None) as self._scope:
                return await self._repeat(attempt)
        except TimeoutError:
            if not self.is_stopped:
                raise
            raise error("UNAVAILABLE", reason="the broker is stopping") from None
        finally:
            self._scope = None

    async def _repeat[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        while True:
            try:
                return await attempt()
            except Postponed as failure:
                await self.show(str(failure), is_in_sync=True)
            except UnavailableError as failure:
                await self.show(failure.text.removeprefix("unavailable: "))
            await asyncio.sleep(PAUSE_S)

    async def show(self, reason: str, *, is_in_sync: bool = False) -> None:
        """Tell operators and probes why the broker does not serve yet.

        Raises OSError if the monitoring port is in use.
        """
        if self._now_s() >= self._log_due_s or is_in_sync != self.is_in_sync:
            self._log_due_s = self._now_s() + LOG_S
            log.warning("the broker does not serve yet, and keeps trying: %s", reason)
        is_first = not self.reason
        self.reason, self.is_in_sync = reason, is_in_sync
        if is_first and self._on_begin is not None:
            await self._on_begin()

    def stop(self) -> None:
        """End the running wait, and all later ones."""
        if self._scope is not None and not self.is_stopped:
            self._scope.reschedule(0)
        self.is_stopped = True
