"""Dials several servers with staggered starts, so that a dead address delays no other one.

Each server has a task that dials it in a loop. A task starts when the previous one has failed once,
or has had a head start of HEAD_START_S. Greetings run concurrently, but a lock admits one login at
a time. The first link that has logged in wins, and all other tasks are cancelled. See
docs/design/clients.md#reconnects.
"""

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterable

from mq9.client.transport.link import Link
from mq9.client.transport.servers import Server
from mq9.client.transport.sockets import HEAD_START_S

# One attempt at one server. It returns a link that is ready, or None after a failure, and holds the
# lock during its login. An exception ends the race.
Attempt = Callable[[Server, asyncio.Lock], Awaitable[Link | None]]


class Race:
    """One search for a link, with up to `rounds` attempts for each server."""

    def __init__(
        self, attempt: Attempt, rounds: float, pause_s: float, *, hedge_s: float | None = None
    ) -> None:
        """Prepare a race.

        If an attempt takes longer than `hedge_s`, a further one begins beside it.
        """
        self._hedge_s = hedge_s
        self._attempt = attempt
        self._rounds = rounds
        self._pause_s = pause_s
        self._login = asyncio.Lock()
        self._dial_tasks: list[asyncio.Task[None]] = []
        self._winner: Link | None = None
        self._is_over = False

    async def run(self, servers: Iterable[Server]) -> Link | None:
        """Return the first link that becomes ready, or None if all attempts have failed."""
        if not self._rounds:
            return None
        start = None
        for server in servers:
            next_start = asyncio.Event()
            self._dial_tasks.append(asyncio.create_task(self._dial(server, start, next_start)))
            start = next_start
        try:
            # A hedge can add a task while `gather` waits for the earlier ones.
            while not all(task.done() for task in self._dial_tasks):
                await asyncio.gather(*self._dial_tasks, return_exceptions=True)
        except asyncio.CancelledError:
            self._cancel_others()
            if self._winner is not None:
                self._winner.abort()
            raise
        if self._winner is None:
            for task in self._dial_tasks:
                if not task.cancelled():
                    task.result()  # Raises the exception that has ended the race, if any.
        return self._winner

    async def _dial(
        self, server: Server, start: asyncio.Event | None, next_start: asyncio.Event
    ) -> None:
        """Wait for `start`, and dial until a link is ready. `next_start` starts the next task."""
        if start is not None:
            await start.wait()
        timer = asyncio.get_running_loop().call_later(HEAD_START_S, next_start.set)
        failures = 0
        try:
            while (link := await self._attempt_between_logins(server)) is None:
                next_start.set()
                failures += 1
                if failures >= self._rounds:
                    return
                # The jitter keeps the clients of a restarted broker from reconnecting all at once.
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
        timer = None
        if self._hedge_s:
            timer = asyncio.get_running_loop().call_later(self._hedge_s, self._hedge, server)
        try:
            return await self._attempt(server, self._login)
        finally:
            if timer is not None:
                timer.cancel()

    def _hedge(self, server: Server) -> None:
        if not self._is_over:
            self._dial_tasks.append(asyncio.create_task(self._dial(server, None, asyncio.Event())))

    def _cancel_others(self) -> None:
        self._is_over = True
        for task in self._dial_tasks:
            if task is not asyncio.current_task():
                task.cancel()
