"""Measures whether the machine has kept a process from running."""

import asyncio
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

STALL_S: Final = 1.0  # A replay waits at least this long for a call before it gives up its order.


class Starvation:
    """Samples a process until `close`, in periods of STALL_S."""

    def __init__(self, pid: int) -> None:
        self._threads = Path(f"/proc/{pid}/task")
        self._longest_s = 0.0
        self._begin_period(self._read_waits_s())

    def close(self) -> None:
        self._sample()
        self._timer.cancel()

    @property
    def explains_stall(self) -> bool:
        return self._longest_s >= STALL_S / 2  # A stall can span two periods.

    def _begin_period(self, waits_s: dict[Path, float]) -> None:
        self._waits_s, self._due_s = waits_s, time.monotonic() + STALL_S
        self._timer = asyncio.get_running_loop().call_later(STALL_S, self._sample)

    def _sample(self) -> None:
        self._timer.cancel()
        waits_s = self._read_waits_s()
        queued_s = sum(each - self._waits_s.get(path, 0) for path, each in waits_s.items())
        late_s = time.monotonic() - self._due_s  # This shows a pause of the whole machine.
        self._longest_s = max(self._longest_s, queued_s, late_s)
        self._begin_period(waits_s)

    def _read_waits_s(self) -> dict[Path, float]:
        """Return how long each thread has waited for a core. Only Linux reports this."""
        waits_s = {}
        for path in self._threads.glob("*"):
            with suppress(OSError):  # The thread has ended.
                waits_s[path] = int((path / "schedstat").read_text().split()[1]) / 1e9
        return waits_s
