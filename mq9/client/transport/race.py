"""Dials several servers with staggered starts, so that a dead address delays no other one (docs/design/clients.md#reconnects)."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable

from mq9.client.transport.link import Link
from mq9.client.transport.servers import Server
from mq9.client.transport.sockets import HEAD_START_S

# Returns a link that is ready, or None after a failure. It holds the lock during its login. An exception ends the race.
Attempt = Callable[[Server, asyncio.Lock], Awaitable[Link | None]]


class Race:
    """One search for a link, with up to `rounds` attempts for each server."""

    def __init__(
        self, attempt: Attempt, rounds: float, pause_s: float, *, hedge_s: float | None = None
    ) -> None:
        """An attempt that has taken `hedge_s` continues, and a further one begins beside it."""
        self._hedge_s = hedge_s
        self._attempt = attempt
        self._rounds = rounds
        self._pause_s = pause_s
        self._login = asyncio.Lock()
        self._loops: list[asyncio.Task[None]] = []
        self._winner: Link | None = None
        self._is_over = False

    async def run(self, servers: Iterable[Server]) -> Link | None:
        """The first link that becomes ready, or None if all attempts have failed."""
        start = None
        for server in servers if self._rounds else ():
            next_start = asyncio.Event()
            self._loops.append(asyncio.create_task(self._dial(server, start, next_start)))
            start = next_start
        try:
            while not all(loop.done() for loop in self._loops):
                await asyncio.gather(*self._loops, return_exceptions=True)
        except asyncio.CancelledError:
            self._cancel_others()
            if self._winner is not None:
                self._winner.abort()
            raise
        for loop in self._loops:
            if self._winner is None and not loop.cancelled():
                loop.result()
        return self._winner

    async def _dial(
        self, server: Server, start: asyncio.Event | None, next_start: asyncio.Event
    ) -> None:
        if start is not None:
            await start.wait()
        timer = asyncio.get_running_loop().call_later(HEAD_START_S, next_start.set)
        count = 0
        try:
            while (link := await self._attempt_between_logins(server)) is None:
                next_start.set()
                count += 1
                if count >= self._rounds:
                    return
                # Random by 10 %, so that the clients of a restarted broker do not all reconnect at the same time.
                await asyncio.sleep(self._pause_s * random.uniform(0.9, 1.1))
        except Exception:  # `run` raises it
            self._cancel_others()
            raise
        finally:
            timer.cancel()
        self._winner = link
        self._cancel_others()

    async def _attempt_between_logins(self, server: Server) -> Link | None:
        async with self._login:
            pass  # a running login will probably succeed, and then no further socket is needed
        timer = (
            asyncio.get_running_loop().call_later(self._hedge_s, self._hedge, server)
            if self._hedge_s
            else None
        )
        try:
            return await self._attempt(server, self._login)
        finally:
            if timer is not None:
                timer.cancel()

    def _hedge(self, server: Server) -> None:
        if not self._is_over:
            self._loops.append(asyncio.create_task(self._dial(server, None, asyncio.Event())))

    def _cancel_others(self) -> None:
        self._is_over = True
        for loop in self._loops:
            if loop is not asyncio.current_task():
                loop.cancel()
