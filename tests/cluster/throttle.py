"""Gives processes little processor time, as a container platform does: they run for a part of each period, and then stand still.

with Throttle({pid: 0.05}) as throttle:
    throttle.shares[pid] = 0.1
"""

import os
import signal
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Final, Self

PERIOD_S: Final = 0.1


class Throttle:
    """Pauses and continues the processes on a thread. `shares`: the part of each period in which a process runs."""

    def __init__(self, shares: Mapping[int, float], period_s: float = PERIOD_S) -> None:
        self._period_s = period_s
        self.shares = dict(shares)
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, name="throttle", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._thread.join()
        self._signal(self.shares, signal.SIGCONT)

    def _run(self) -> None:
        while not self._ended.is_set():
            self._signal(self.shares, signal.SIGCONT)
            begun_s = time.monotonic()
            for pid, share in sorted(self.shares.items(), key=lambda each: each[1]):
                self._ended.wait(max(0.0, begun_s + share * self._period_s - time.monotonic()))
                self._signal([pid], signal.SIGSTOP)
            self._ended.wait(max(0.0, begun_s + self._period_s - time.monotonic()))

    @staticmethod
    def _signal(pids: Mapping[int, float] | list[int], number: signal.Signals) -> None:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)
