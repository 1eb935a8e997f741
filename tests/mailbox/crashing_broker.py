"""A broker that can end without any last action, like a leader that dies. Its successor has exactly the committed rows."""

from typing import Any

from broker_node.storage.interface import Table
from broker_node.storage.memory_store import MemoryStore
from mq9.testing.broker import InProcessBroker
from mq9.testing.clock import ManualLoop


class CountingStore(MemoryStore):
    """Counts the keys that are read without their values."""

    keys_read = 0

    def keys(self, table: Table, start: bytes, stop: bytes, limit: int) -> list[bytes]:
        keys = super().keys(table, start, stop, limit)
        self.keys_read += len(keys)
        return keys


class CrashingBroker(InProcessBroker):
    """All clients must connect again after `crash`."""

    def __init__(self, **settings: Any) -> None:
        self.store = CountingStore()
        super().__init__(store=self.store, **settings)

    def crash(self) -> None:
        self.loop = ManualLoop(self.clock)  # the old broker never runs again
        self.broker = self._open()

    def rows(self, table: Table) -> int:
        """How many rows the table has."""
        return len(self.store.keys(table, b"", b"\xff" * 9, 1 << 30))
