"""Connects nats-py to a real cluster, and repeats requests while its brokers fail."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

import nats
from nats.aio.client import Client

from tests.cluster.processes import Cluster
from tests.meta.cluster import until

TIMEOUT_S: Final = 3.0  # after it, the outcome of an update is unknown
FAILURES: Final = (nats.errors.Error, TimeoutError, OSError)


async def _ignore(_: Exception) -> None:
    """The client reports each broken connection."""


async def connect(cluster: Cluster, number: int) -> Client:
    """A connection that reconnects forever. `number` selects its first broker."""
    servers = [broker.url for broker in cluster.brokers.values()]
    servers = servers[number % 3 :] + servers[: number % 3]
    return await nats.connect(
        servers,
        dont_randomize=True,
        max_reconnect_attempts=-1,
        reconnect_time_wait=0.05,
        error_cb=_ignore,
    )


async def repeated[T](request: Callable[[], Awaitable[T]]) -> T:
    """The result of a request that can be repeated. On a busy machine, a slot can be without a leader at any time."""
    results: list[T] = []

    async def has_succeeded() -> bool:
        with suppress(*FAILURES):
            results.append(await request())
        return bool(results)

    await until("a reply", has_succeeded, 60)
    return results[0]
