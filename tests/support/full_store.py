"""A store whose commits fail as if the disk were full."""

from typing import Any

from broker_node.storage.memory_store import MemoryStore
from mq9.errors import error


class FullStore(MemoryStore):
    """A store that fails as if the disk were full."""

    full = False

    def commit(self, batch: Any) -> None:
        if self.full:
            raise error("STORAGE_FULL")
        super().commit(batch)
