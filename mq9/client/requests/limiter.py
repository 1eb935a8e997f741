"""Limits how many requests are in flight when thousands become due at the same moment.

After a reconnect, for example, all agents of a process report, and all its consumers fetch. Each
such request first takes a *permit*. A permit expires, so that the requests for an unavailable shard
do not block the others. It does not expire during an outage, or all requests would be in flight
when the connection returns.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final
from weakref import WeakKeyDictionary

from mq9.client.transport.connection import Connection

AT_ONCE: Final = 32  # enough to share commits and writes
# The clients of an event loop share this many permits. With thousands of requests in flight, one
# iteration of the loop would outlast the timeouts of its dials and heartbeats.
AT_ONCE_PER_LOOP: Final = 256
AT_ONCE_MIN: Final = 2  # of each client, so that none waits for the broker of another
PERMIT_S: Final = 1.0  # A slower request loses its permit, but continues.

# For each event loop, the number of limiters that have a permit in use.
_busy: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, int]] = WeakKeyDictionary()


class RequestLimiter:
    """A semaphore whose permits expire while the connection is up.

    Use it on the event loop of the connection.
    """

    def __init__(self, connection: Connection, permit_s: float = PERMIT_S) -> None:
        self._connection = connection
        self._permit_s = permit_s
        self._waiting: deque[asyncio.Future[None]] = deque()
        # The expiry timer of each permit in use.
        self._timers: dict[asyncio.Future[None], asyncio.TimerHandle] = {}
        self._is_busy = False

    @asynccontextmanager
    async def take(self) -> AsyncIterator[None]:
        """Wait for a permit, and hold it until the block ends or the permit expires."""
        permit: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append(permit)
        self._admit(permit.get_loop())
        try:
            await permit
            yield
        finally:
            self._end(permit)

    def _admit(self, loop: asyncio.AbstractEventLoop) -> None:
        """Give free permits to waiting requests. The busy clients of a loop get equal shares."""
        others = _busy.get(loop, 0) - self._is_busy  # The count includes this object if it is busy.
        permits = min(AT_ONCE, max(AT_ONCE_MIN, AT_ONCE_PER_LOOP // (others + 1)))
        while self._waiting and len(self._timers) < permits:
            permit = self._waiting.popleft()
            if not permit.cancelled():
                permit.set_result(None)
                self._set_timer(permit)
        self._is_busy = bool(self._timers)
        _busy[loop] = others + self._is_busy

    def _set_timer(self, permit: asyncio.Future[None]) -> None:
        self._timers[permit] = permit.get_loop().call_later(self._permit_s, self._on_slow, permit)

    def _on_slow(self, permit: asyncio.Future[None]) -> None:
        if self._connection.is_online:
            self._end(permit)
        else:
            self._set_timer(permit)

    def _end(self, permit: asyncio.Future[None]) -> None:
        if (timer := self._timers.pop(permit, None)) is not None:
            timer.cancel()
            self._admit(permit.get_loop())
