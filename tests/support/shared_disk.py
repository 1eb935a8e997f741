"""A store in memory whose sizes behave like those of a data file on a disk with other programs."""

from broker_node.storage.interface import StoreStat
from broker_node.storage.memory_store import MemoryStore


class SharedDisk(MemoryStore):
    """The file never shrinks. `other_bytes` belong to another program."""

    def __init__(self, size_bytes: int, reserve_bytes: int, slack_bytes: int) -> None:
        super().__init__()
        self.size_bytes = size_bytes
        self.reserve_bytes = reserve_bytes
        self.slack_bytes = slack_bytes
        self.other_bytes = 0
        self._file_bytes = 0

    @property
    def used_bytes(self) -> int:
        return super().stat().used_bytes

    @property
    def file_bytes(self) -> int:
        self._file_bytes = max(self._file_bytes, self.used_bytes)
        return self._file_bytes

    @property
    def free_bytes(self) -> int:
        return max(self.size_bytes - self.other_bytes - self.file_bytes, 0)

    def leave_free(self, free_bytes: int) -> None:
        """The other program takes all space but this."""
        self.other_bytes = max(self.size_bytes - self.file_bytes - free_bytes, 0)

    def close(self) -> None:
        """The data stays for the next start."""

    def stat(self) -> StoreStat:
        used, file, free = self.used_bytes, self.file_bytes, self.free_bytes
        return StoreStat(
            used,
            file,
            free,
            self.size_bytes,
            writable=free >= self.reserve_bytes or file - used >= self.slack_bytes,
            reserve_bytes=self.reserve_bytes,
            slack_bytes=self.slack_bytes,
        )
