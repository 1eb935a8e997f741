"""Lets a request wait for the next heartbeat of certain brokers.

A session outlasts its process by seconds, so the view cannot tell whether a broker runs at this
moment. A heartbeat that arrives after the request can.
"""

import asyncio
from collections.abc import Collection

import anyio

from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.limits import META_WITNESS_WAIT_S


class HeartbeatWaiters:
    """The waiting requests of one meta node, on the event loop of its API."""

    def __init__(self) -> None:
        self._waiting: dict[asyncio.Future[meta.HeartbeatRequest], Collection[str]] = {}

    def on_heartbeat(self, heartbeat: meta.HeartbeatRequest) -> None:
        """A broker with a valid session has sent a heartbeat."""
        for future, names in self._waiting.items():
            if heartbeat.node in names and not future.done():
                future.set_result(heartbeat)

    async def next_heartbeat(self, names: Collection[str]) -> meta.HeartbeatRequest | None:
        """Return the next heartbeat of one of these brokers, or None if they stay silent."""
        future: asyncio.Future[meta.HeartbeatRequest] = asyncio.get_running_loop().create_future()
        self._waiting[future] = names
        try:
            with anyio.move_on_after(META_WITNESS_WAIT_S):
                return await future
            return None
        finally:
            del self._waiting[future]
