"""Measures the share of the time in which this process stands still: it is stopped, swapped out, or its machine is paused.

A thread that only sleeps notices that, because it wakes late. It is on time if the event loop is busy, and on a loaded machine,
which prefers threads that have slept. replication/slow_brokers.py compares the shares of all brokers.
See docs/design/replication.md#slow-brokers.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Final

SLEEP_S: Final = 0.1
STANDSTILL_S_MIN: Final = 0.15  # clients hardly notice shorter ones
WINDOW_S: Final = 6.0


class Standstills:
    """The standstills of the last WINDOW_S."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        # the end and the length of each; replaced, and never changed
        self._recent: list[tuple[float, float]] = []
        self._closed = threading.Event()

    def start(self) -> None:
        """Begin to measure."""
        threading.Thread(target=self._run, name="mq9-standstills", daemon=True).start()

    def close(self) -> None:
        """The thread ends soon."""
        self._closed.set()

    def _run(self) -> None:
        before_s, used_s = self._now_s(), time.process_time()
        while not self._closed.wait(SLEEP_S):
            now_s, now_used_s = self._now_s(), time.process_time()
            # a thread that works can keep the interpreter lock
            self.add(now_s - before_s - max(SLEEP_S, now_used_s - used_s))
            before_s, used_s = now_s, now_used_s

    def add(self, length_s: float) -> None:
        """The process has stood still for this time, until now."""
        if length_s >= STANDSTILL_S_MIN:
            self._recent = [*self._in_window(), (self._now_s(), length_s)]

    def _in_window(self) -> list[tuple[float, float]]:
        start_s = self._now_s() - WINDOW_S
        return [each for each in self._recent if each[0] > start_s]

    def share(self) -> float:
        """From 0 to 1, in tenths. The longest standstill does not count: a single one says nothing about the future."""
        if not (lengths_s := [length_s for _, length_s in self._in_window()]):
            return 0.0
        longest_s = max(lengths_s)
        return round(
            min(1.0, (sum(lengths_s) - longest_s) / max(WINDOW_S - longest_s, longest_s)), 1
        )
