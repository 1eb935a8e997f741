"""Starts one server, connects clients to it, and measures the CPU time of both. Linux only."""

import asyncio
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import AsyncExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import nats
from nats.aio.client import Client as NatsClient

import mq9
from tests.support.nats_server import NatsServer
from tests.support.server import ServerProcess

PATIENCE_S: Final = 120
_REST_S: Final = 0.5  # The length of one measurement of an idle server.


@dataclass(slots=True)
class Cost:
    """The CPU time for one operation."""

    server_s: float = 0.0
    client_s: float = 0.0


def used_s(pids: Iterable[int]) -> float:
    """Return the CPU time of processes. Unlike /proc, their clocks count nanoseconds."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)  # As in clock_getcpuclockid(3).


def measure_idle_share(pids: list[int]) -> float:
    """Return the part of a core that processes use without requests."""
    shares = []
    for _ in range(2):
        before_s, began_s = used_s(pids), time.monotonic()
        time.sleep(_REST_S)
        shares.append((used_s(pids) - before_s) / (time.monotonic() - began_s))
    return min(shares)


class Server:
    """A new mq9 server or nats-server. `stack` stops it and its clients."""

    def __init__(self, stack: AsyncExitStack, *, is_mq9: bool) -> None:
        self.is_mq9 = is_mq9
        self._stack = stack
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mq9-bench-")))
        process: ServerProcess | NatsServer
        if is_mq9:
            process = ServerProcess(directory, embedding="none", max_mailbox_messages=10**7)
        else:
            config = directory / "nats.conf"
            config.write_text(f'jetstream {{ store_dir: "{directory}", sync_interval: always }}\n')
            process = NatsServer(directory, "-c", str(config))
        process.start()
        stack.callback(process.stop)
        self._url, self._pids = process.url, [process.pid]
        self._idle_share = measure_idle_share(self._pids)

    async def connect(self) -> mq9.Client:
        return await self._stack.enter_async_context(mq9.connect(self._url, timeout_s=PATIENCE_S))

    async def connect_nats(self) -> NatsClient:
        client = await nats.connect(self._url, connect_timeout=PATIENCE_S, allow_reconnect=False)
        self._stack.push_async_callback(client.close)
        return client

    @contextmanager
    def measure(self, operations: int) -> Iterator[Cost]:
        """Yield a cost, which has its values after the block."""
        cost = Cost()
        server_s, client_s = self._busy_s(), time.process_time()
        yield cost
        cost.server_s = (self._busy_s() - server_s) / operations
        cost.client_s = (time.process_time() - client_s) / operations

    def _busy_s(self) -> float:
        """A CPU clock that leaves out what the empty server uses at rest."""
        return used_s(self._pids) - self._idle_share * time.monotonic()


# It gets a server and a size, and returns the CPU seconds for one operation.
Workload = Callable[[Server, int], Awaitable[float]]


def run_on_server(workload: Workload, size: int, *, is_mq9: bool) -> float:
    async def run() -> float:
        async with AsyncExitStack() as stack:
            return await workload(Server(stack, is_mq9=is_mq9), size)

    return asyncio.run(run())


async def run_together(jobs: Iterator[Awaitable[object]], width: int = 16) -> None:
    """Await the jobs, `width` at a time."""

    async def run_lane() -> None:
        for job in jobs:
            await job

    await asyncio.gather(*(run_lane() for _ in range(width)))
