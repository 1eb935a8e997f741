"""The faults from which a seed chooses. Each is a context manager, which heals it at its end.

A fault of one host leaves a healthy majority, so the cluster must serve while it lasts.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from random import Random
from typing import Final

from tests.cluster.whole.cluster import Cluster
from tests.cluster.whole.servers import Host

Fault = Callable[[Host], AbstractAsyncContextManager[None]]

_STOP_S_MAX: Final = 90.0  # A graceful shutdown ends within this time, whatever else has failed.


class Faults:
    """`of_brokers` and `of_meta_nodes` list the faults of one host; a repeated one is more likely."""

    def __init__(self, cluster: Cluster, random: Random) -> None:
        self._cluster, self._random = cluster, random
        of_both: list[Fault] = [
            *(self.kill, self.power_cut) * 2,
            self.stop,
            self.freeze,
            self.stutter,
            self.hung_disk,
            self.slow_disk,
            self.slow_links,
            self.isolate,
            self.mute,
            self.deafen,
            self.cut_from_meta_nodes,
            self.cut_from_brokers,
            self.clock_jump,
        ]
        self.of_brokers = [*of_both, self.hung_disk, self.cut_from_one_broker, self.isolate]
        self.of_meta_nodes = [*of_both, self.cut_from_meta_nodes]

    # --- Processes --------------------------------------------------------------------------------

    @asynccontextmanager
    async def kill(self, host: Host) -> AsyncIterator[None]:
        host.kill()
        yield
        host.start()

    @asynccontextmanager
    async def power_cut(self, host: Host) -> AsyncIterator[None]:
        host.cut_power()
        yield
        host.start()

    @asynccontextmanager
    async def lost_disk(self, host: Host) -> AsyncIterator[None]:
        """It may lose data unless all other replicas have everything, and keep running."""
        host.cut_power()
        host.replace_disk()
        yield
        host.start()

    @asynccontextmanager
    async def stop(self, host: Host) -> AsyncIterator[None]:
        def has_stopped() -> bool:
            return not host.process.is_alive

        host.stop()
        yield
        await self._cluster.until(has_stopped, _STOP_S_MAX)
        host.start()

    @asynccontextmanager
    async def freeze(self, host: Host) -> AsyncIterator[None]:
        process = host.process
        process.freeze()
        yield
        process.thaw()

    @asynccontextmanager
    async def stutter(self, host: Host) -> AsyncIterator[None]:
        """The process freezes again and again."""
        frozen_s, running_s = self._random.uniform(0.1, 3), self._random.uniform(0.05, 2)

        async def repeat() -> None:
            while True:
                await self._cluster.freeze(host.name, frozen_s)
                await self._cluster.pause(running_s)

        task = asyncio.create_task(repeat())
        yield
        task.cancel()
        host.process.thaw()

    @asynccontextmanager
    async def clock_jump(self, host: Host) -> AsyncIterator[None]:
        size_s = self._random.choice((0.5, 5, 3600, 30 * 86_400))
        host.machine.clock_error_s = self._random.choice((-size_s, size_s))
        yield
        host.machine.clock_error_s = 0

    # --- Disks ------------------------------------------------------------------------------------

    @asynccontextmanager
    async def hung_disk(self, host: Host) -> AsyncIterator[None]:
        usual_s, host.disk.fsync_s = host.disk.fsync_s, math.inf
        yield
        host.disk.fsync_s = usual_s

    @asynccontextmanager
    async def slow_disk(self, host: Host) -> AsyncIterator[None]:
        usual_s, host.disk.fsync_s = host.disk.fsync_s, self._random.choice((0.05, 0.3, 1.5, 5))
        yield
        host.disk.fsync_s = usual_s

    # --- The network ------------------------------------------------------------------------------

    @asynccontextmanager
    async def slow_links(self, host: Host) -> AsyncIterator[None]:
        self._cluster.delay(host.name, self._random.choice((0.02, 0.1, 0.3)))
        yield
        self._cluster.delay(host.name, 0)

    @asynccontextmanager
    async def _cut(
        self, senders: Iterable[str], receivers: Iterable[str], *, both: bool = True
    ) -> AsyncIterator[None]:
        cuts = self._cluster.cut(senders, receivers, both=both)
        yield
        self._cluster.heal(cuts)

    def isolate(self, host: Host) -> AbstractAsyncContextManager[None]:
        return self._cut([host.name], self._cluster.names)

    def mute(self, host: Host) -> AbstractAsyncContextManager[None]:
        return self._cut([host.name], self._cluster.names, both=False)

    def deafen(self, host: Host) -> AbstractAsyncContextManager[None]:
        return self._cut(self._cluster.names, [host.name], both=False)

    def cut_from_meta_nodes(self, host: Host) -> AbstractAsyncContextManager[None]:
        return self._cut([host.name], self._cluster.meta_nodes)

    def cut_from_brokers(self, host: Host) -> AbstractAsyncContextManager[None]:
        return self._cut([host.name], self._cluster.brokers)

    def cut_from_one_broker(self, host: Host) -> AbstractAsyncContextManager[None]:
        others = [name for name in self._cluster.clients.names if name != host.name]
        return self._cut([host.name], [self._random.choice(others)])
