"""The CPU time, memory and disk writes of processes, from /proc."""

import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from bench.broker import cpu_s


class Usage(NamedTuple):
    """Sums over some processes and their children."""

    time_s: float
    cpu_s: float
    memory_mb: float  # without mapped files, which the system can free
    written_mb: float

    @classmethod
    def of(cls, pids: Iterable[int]) -> Usage:
        """What they have used so far."""
        family = {each for pid in pids for each in _with_children(pid)}
        return cls(
            time_s=time.monotonic(),
            cpu_s=sum(map(cpu_s, family)),
            memory_mb=sum(_field(pid, "status", "RssAnon") for pid in family) * 1024 / 1e6,
            written_mb=sum(_field(pid, "io", "write_bytes") for pid in family) / 1e6,
        )

    def since(self, before: Usage) -> Usage:
        """The differences, with the present memory."""
        return self._replace(
            time_s=self.time_s - before.time_s,
            cpu_s=self.cpu_s - before.cpu_s,
            written_mb=self.written_mb - before.written_mb,
        )

    @property
    def cores(self) -> float:
        """The mean share of one core, for a result of `since`."""
        return self.cpu_s / self.time_s

    def at_rest(self) -> str:
        return f"{self.cores:.1%} of a core, {self.memory_mb:,.0f} MB, writes {60 * self.written_mb / self.time_s:,.1f} MB/min"


def _with_children(pid: int) -> Iterator[int]:
    yield pid
    for file in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(OSError):  # the thread has ended
            for child in file.read_text().split():
                yield from _with_children(int(child))


def _field(pid: int, file: str, name: str) -> int:
    lines = Path(f"/proc/{pid}/{file}").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith(f"{name}:"))
