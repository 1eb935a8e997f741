"""Broker processes that a test starts one by one, around a meta service of one process."""

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.monitor_pages import cluster
from tests.meta.cluster import MetaCluster, until
from tests.support.server import ServerProcess

SLOTS = 8
SETTINGS: dict[str, Any] = {
    "slots": SLOTS,
    "replication_factor": 3,
    "min_in_sync": 2,
    "barrier_s": 0.05,
}


class BrokerProcesses:
    """The brokers of one cluster. Its meta service is one process."""

    def __init__(self, meta: MetaCluster, directory: Path) -> None:
        self.meta = meta
        self._directory = directory
        self.brokers: dict[str, ServerProcess] = {}

    def make(self, name: str, **settings: Any) -> ServerProcess:
        whole: dict[str, Any] = {
            "node_id": name,
            "meta": ",".join(self.meta.addresses),
            "peer_port": 0,
            "monitor_port": 0,
            "embedding": "none",
        }
        self.brokers[name] = ServerProcess(self._directory / name, **whole | settings)
        return self.brokers[name]

    async def start(self, *names: str, **settings: Any) -> list[ServerProcess]:
        """Start these brokers, and wait until they are ready."""
        started = [self.make(name, **settings) for name in names]
        await asyncio.gather(*(asyncio.to_thread(broker.start) for broker in started))
        return started

    def served(self) -> int:
        """The number of slots that the running brokers serve."""
        return sum(
            cluster(broker)["slots_served"] for broker in self.brokers.values() if broker.running
        )

    async def wait_until_served(self) -> None:
        await until("every slot to be served", in_thread(lambda: self.served() == SLOTS))


@pytest.fixture
async def nodes(tmp_path: Path) -> AsyncIterator[BrokerProcesses]:
    """A running meta service, to which the test adds brokers."""
    async with MetaCluster(tmp_path / "meta", size=1, **SETTINGS) as meta:
        processes = BrokerProcesses(meta, tmp_path)
        yield processes
        for broker in processes.brokers.values():
            broker.close_clients()
        running = [broker for broker in processes.brokers.values() if broker.running]
        codes = await asyncio.gather(*(asyncio.to_thread(broker.stop) for broker in running))
        assert not any(codes)
        for broker in processes.brokers.values():
            broker.check_log()


def in_thread(condition: Callable[[], bool]) -> Callable[[], Any]:
    """A condition for `until` that is checked in another thread."""

    async def check() -> bool:
        return await asyncio.to_thread(condition)

    return check
