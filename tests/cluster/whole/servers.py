"""The programs that simulated machines run: the production servers of a broker and a meta node."""

import asyncio
import logging
import shutil
from abc import ABC, abstractmethod
from functools import partial
from pathlib import Path
from typing import Any, Final

from broker_node.base.loop_hooks import LoopHooks
from broker_node.cluster.node import ClusterNode
from broker_node.cluster.pubsub.router import ClusterRouter
from broker_node.dispatch.broker import Broker
from broker_node.dispatch.cluster_interface import Cluster
from broker_node.installed import FullBroker
from broker_node.process.server import Server
from broker_node.storage.interface import Batch
from broker_node.storage.memory_store import MemoryStore
from meta_service import server as meta_server
from meta_service.settings import MetaSettings
from mq9.common.base.clock import SystemClock
from mq9.common.config.settings import Settings
from mq9.errors import Mq9Error
from tests.cluster.whole.disks import DISKS, Disk
from tests.cluster.whole.network import NETWORK
from tests.cluster.whole.world import WORLD, Machine, Process, Thread

log = logging.getLogger("simulation")

_RESTART_S: Final = 1.0  # the pause of the supervisor, after a server has exited by itself


class Host(ABC):
    """A machine with a disk, and a supervisor that runs one server on it."""

    def __init__(self, name: str, ip: str, directory: Path) -> None:
        self.name = name
        self.directory = directory
        self.machine = NETWORK.machines[ip] = Machine(name, ip, WORLD.random.uniform(100, 10_000))
        self.disk = DISKS[self.machine] = Disk()
        self.process = Process(self.machine)
        self.process.kill()
        self.is_ready = False  # whether the server has printed its ready line
        self.server: Any = None
        self.is_wanted = False  # whether the supervisor keeps it running

    def start(self) -> None:
        """Start the server, unless it runs."""
        self.machine.is_on = self.is_wanted = True
        if not self.process.is_alive:
            self.directory.mkdir(exist_ok=True)
            self.process, self.server = Process(self.machine), None
            Thread(self.process, self._main)

    def stop(self) -> None:
        """Send SIGTERM."""
        self.is_wanted = False
        if self.server is not None and self.process.is_alive:
            self._loop.call_soon(self.server.stop)
        else:
            self.kill()

    def kill(self) -> None:
        """Send SIGKILL. The other ends of its connections notice that at once."""
        self.is_wanted = self.is_ready = False
        self.process.kill()

    def cut_power(self) -> None:
        """Switch the machine off, so that it is just silent."""
        self.machine.is_on = False
        self.kill()

    def replace_disk(self) -> None:
        """Lose all data. The server must not run."""
        shutil.rmtree(self.directory)

    def _main(self) -> None:
        try:
            asyncio.run(self._serve())
        except (OSError, Mq9Error) as failure:
            # A start can be refused, for example while the old session lasts, and is repeated.
            level = logging.CRITICAL if self.is_ready else logging.WARNING
            log.log(level, "the server exits: %s", failure)
        finally:
            self.is_ready = False
            self.process.kill()
            WORLD.after(_RESTART_S, self._restart)

    def _restart(self) -> None:
        if self.is_wanted:
            self.start()

    async def _serve(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.server = self._new_server()
        await self.server.run(self._on_ready)

    def _on_ready(self) -> None:
        self.is_ready = True

    def _new_clock(self) -> SystemClock:
        """Return a clock that shows the time of this machine also when the test reads it."""
        machine = self.machine
        return SystemClock(machine.calendar_s, machine.monotonic_s, machine.monotonic_s)

    @abstractmethod
    def _new_server(self) -> Any:
        """Return the broker or the meta node that runs on this machine."""


class MetaHost(Host):
    """The host of a meta node."""

    settings: MetaSettings

    def _new_server(self) -> meta_server.Server:
        return meta_server.Server(self.settings, self._new_clock())


class _Store:
    """The `Store` of one broker process: rows in memory that outlive it, behind a `Disk`."""

    may_lack_commits = False

    def __init__(self, rows: MemoryStore, disk: Disk) -> None:
        self.sync_s = 0.0
        self.get, self.get_many, self.scan = rows.get, rows.get_many, rows.scan
        self.keys, self.last, self.stat = rows.keys, rows.last, rows.stat
        self._rows, self._disk = rows, disk

    def commit(self, batch: Batch) -> None:
        if batch:
            self.sync_s = self._disk.commit(partial(self._rows.commit, batch), lambda: None)

    def close(self) -> None:
        """The rows stay."""


class _BrokerServer(Server):
    """A server that gets its store, instead of opening one in its directory."""

    def __init__(self, settings: Settings, clock: SystemClock, store: Any) -> None:
        super().__init__(settings, clock)
        self._store = store

    async def _new_broker(self, hooks: LoopHooks) -> Broker:
        if not self.settings.weight:
            return await super()._new_broker(hooks)

        def make_cluster(broker: Broker) -> Cluster:
            self.node = ClusterNode(broker, self)
            return self.node.router

        router = ClusterRouter(hooks)
        return FullBroker(self.settings, self.clock, hooks, self._store, make_cluster, router)


class BrokerHost(Host):
    """The host of a broker."""

    settings: Settings

    def __init__(self, name: str, ip: str, directory: Path) -> None:
        super().__init__(name, ip, directory)
        self._rows = MemoryStore()

    @property
    def node(self) -> ClusterNode:
        """The cluster parts of the broker that runs, or ran last."""
        node: ClusterNode = self.server.node
        return node

    def replace_disk(self) -> None:
        super().replace_disk()
        self._rows = MemoryStore()

    def _new_server(self) -> Server:
        return _BrokerServer(self.settings, self._new_clock(), _Store(self._rows, self.disk))
