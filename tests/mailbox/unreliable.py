"""One broker that crashes and whose disk becomes full, or a cluster whose leaders change: the same interface for model tests."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from broker_node.storage.interface import Batch, Table
from broker_node.storage.memory_store import MemoryStore
from mq9.errors import error
from mq9.testing.broker import InProcessBroker
from tests.cluster.several_brokers import SeveralBrokers
from tests.support.stored_keys import data_keys


class Disk(MemoryStore):
    """A store that outlives its broker, and can refuse commits."""

    is_full = False

    def commit(self, batch: Batch) -> None:
        if self.is_full:
            raise error("STORAGE_FULL")
        super().commit(batch)

    def close(self) -> None:
        """The next broker needs the rows."""


class OneBroker(InProcessBroker):
    """After a restart, all that was not durable is lost."""

    def __init__(self, **settings: Any) -> None:
        self.store = Disk()
        super().__init__(store=self.store, embedding="none", **settings)

    def restart(self) -> None:
        self.store.is_full = True
        self.broker.close()
        self.store.is_full = False
        super().restart()

    @contextmanager
    def full_disk(self) -> Iterator[None]:
        """All commits in the block fail."""
        self.store.is_full = True
        yield
        self.loop.run()
        self.store.is_full = False
        self.broker.partition.durable.is_writable = True


class Cluster(SeveralBrokers):
    """After a restart, each slot has another leader."""

    @property
    def store(self) -> MemoryStore:
        return self.cluster.store


UnreliableSystem = OneBroker | Cluster


def rows(world: UnreliableSystem, *tables: Table) -> int:
    """How many rows these tables have."""
    return sum(len(data_keys(world.store, table)) for table in tables)
