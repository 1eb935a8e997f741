"""Limits the concurrency of requests that become due together, such as those of all agents after a reconnect."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from mq9.client.transport.connection import Connection

AT_ONCE: Final = 32  # enough to share commits and writes
TURN_S: Final = 1.0  # a slower request gives up its place, so that an unavailable shard does not block the others


class Turns:
    """A semaphore whose places expire while the connection is up. Use it on the event loop of the connection."""

    def __init__(self, connection: Connection, turn_s: float = TURN_S) -> None:
        self._connection = connection
        self._turn_s = turn_s
        self._places = asyncio.Semaphore(AT_ONCE)
        self._timers: dict[object, asyncio.TimerHandle] = {}  # by turn

    @asynccontextmanager
    async def take(self) -> AsyncIterator[None]:
        await self._places.acquire()
        self._set_timer(turn := object())
        try:
            yield
        finally:
            self._end(turn)

    def _set_timer(self, turn: object) -> None:
        self._timers[turn] = asyncio.get_running_loop().call_later(self._turn_s, self._on_slow, turn)

    def _on_slow(self, turn: object) -> None:
        if self._connection.is_online:
            self._end(turn)
        else:
            self._set_timer(turn)

    def _end(self, turn: object) -> None:
        if (timer := self._timers.pop(turn, None)) is not None:
            timer.cancel()
            self._places.release()
