"""The workloads with messages. Each returns the server's CPU time for one, from SEND to ACK."""

import asyncio
import secrets
from collections.abc import Callable
from typing import Final

from bench.workloads.queues import Headers, Queue
from bench.workloads.servers import PATIENCE_S, Server, run_together

_SINGLE_MESSAGES: Final = 300
_BULK_MESSAGES: Final = 6000
_SETTLE_S: Final = 1.5  # A server writes leases and buffered rows within a second.


async def fetch_by_tag(server: Server, others: int) -> float:
    queue = await Queue.create(server)

    async def pass_one() -> None:
        await queue.send("mine")
        await queue.take(1, "mine")

    await queue.fill(others, "other")
    await pass_one()  # The first FETCH of a filter reads the backlog.
    await asyncio.sleep(_SETTLE_S)
    with server.measure(_SINGLE_MESSAGES) as cost:
        for _ in range(_SINGLE_MESSAGES):
            await pass_one()
    return cost.server_s


async def tagged_readers(server: Server, readers: int) -> float:
    queue = await Queue.create(server)
    await run_together(queue.add_worker(queue.client, str(number)) for number in range(readers))
    return await _pass_singly(server, queue, "0")


async def busy_workers(server: Server, workers: int) -> float:
    queue = await Queue.create(server)
    await queue.fill(workers + 100)
    for _ in range(workers):
        await queue.add_worker(await server.connect_nats())
    return await _pass_singly(server, queue, "")


async def _pass_singly(server: Server, queue: Queue, tag: str) -> float:
    await asyncio.sleep(_SETTLE_S)
    with server.measure(_SINGLE_MESSAGES) as cost:
        for _ in range(_SINGLE_MESSAGES):
            await queue.send(tag)
            finish = await asyncio.wait_for(queue.arrivals.get(), PATIENCE_S)
            await finish()
    return cost.server_s


async def plain_messages(server: Server, size_bytes: int) -> float:
    return await _pass_in_bulk(server, size_bytes, lambda: None)


async def messages_with_options(server: Server, size_bytes: int) -> float:
    """JetStream only stores these headers."""
    options = {"mq9-priority": "urgent", "mq9-tags": "a,b", "mq9-ttl": "3600"}
    return await _pass_in_bulk(
        server, size_bytes, lambda: options | {"mq9-key": secrets.token_hex(8)}
    )


async def _pass_in_bulk(server: Server, size_bytes: int, headers: Callable[[], Headers]) -> float:
    queue, payload = await Queue.create(server), b"x" * size_bytes
    with server.measure(_BULK_MESSAGES) as cost:
        await run_together(queue.send("", payload, headers()) for _ in range(_BULK_MESSAGES))
        await queue.take(_BULK_MESSAGES)
    return cost.server_s
