"""The connections and background tasks of the workloads. They end together: with their round, or before a restore."""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from typing import Any, Final

import nats

import mq9
from tests.mixed.cluster import REPLICAS, MixedCluster
from tests.mixed.history import FAILURES, PATIENCE_S, History

TIMEOUT_S: Final = 30
CLOSE_S: Final = 10
# With frequent pings, nats-py leaves a broker that stands still.
NATS_OPTIONS: Final = {
    "max_reconnect_attempts": -1,
    "reconnect_time_wait": 0.25,
    "ping_interval": 2,
    "max_outstanding_pings": 3,
    "connect_timeout": 3,
    "dont_randomize": True,
}


class Clients:
    """`us` are clients of mq9, and `streams` those of nats-py: each begins with another broker. `eu` is at the peer."""

    us: list[mq9.Client]
    streams: list[Any]
    eu: mq9.Client

    def __init__(self, cluster: MixedCluster, history: History) -> None:
        self._cluster = cluster
        self._history = history
        self._connections: list[Any] = []
        self._tasks: set[asyncio.Future[Any]] = set()

    async def open(self) -> None:
        self.us = [await self.connect(self._cluster.urls(number)) for number in range(REPLICAS)]
        self.streams = [await self.nats(self._cluster.urls(number)) for number in range(REPLICAS)]
        self.eu = await self.connect([self._cluster.peer.url], token=self._cluster.token)

    async def connect(self, urls: list[str], **options: Any) -> mq9.Client:
        """A new client of mq9."""
        client = await mq9.connect(
            urls, timeout_s=TIMEOUT_S, connect_timeout_s=PATIENCE_S, **options
        )
        self._connections.append(client)
        return client

    async def nats(self, urls: list[str], **options: Any) -> Any:
        """A new connection of nats-py."""

        async def on_error(failure: Exception) -> None:
            self._history.error("nats-py", failure)

        connection = await nats.connect(urls, error_cb=on_error, **NATS_OPTIONS | options)
        self._connections.append(connection)
        return connection

    def spawn(self, work: Awaitable[Any]) -> asyncio.Future[Any]:
        """Run `work` until it returns or the clients close. An exception is a violation."""
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Future[Any]) -> None:
        if (
            not task.cancelled()
            and (failure := task.exception()) is not None
            and task in self._tasks
        ):
            self._history.failed("clients", "a task has ended with an error", repr(failure))
        self._tasks.discard(task)

    async def close(self) -> None:
        tasks, self._tasks = self._tasks, set()
        # A client library can swallow a cancellation.
        while tasks := {task for task in tasks if task.cancel()}:
            await asyncio.wait(tasks, timeout=CLOSE_S / 2)
        connections, self._connections = self._connections, []
        await asyncio.gather(*map(_close, connections))


async def _close(connection: Any) -> None:
    with suppress(*FAILURES):
        await asyncio.wait_for(connection.close(), CLOSE_S)
