"""Remembers which tasks wait for a guard, so that their status can say so. Nothing is stored."""

from collections import OrderedDict
from dataclasses import dataclass
from math import inf
from typing import Final

from mq9.common.base.clock import Clock
from mq9.common.config.limits import REFEREE_QUEUE_MAX

_RETRY_S_MAX: Final = 60  # A refused task that has not asked again by then has given up.


@dataclass(slots=True)
class GuardWait:
    """The wait of one request. Unlike its ticket, this holds no content."""

    text: str = ""
    until_s: float = -inf

    def begin(self, guard: str) -> None:
        self.text, self.until_s = f"waits for the guard {guard!r}", inf

    def end(self) -> None:
        self.until_s = -inf


class GuardWaits:
    """The latest wait of each task on this broker."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._by_task: OrderedDict[tuple[bytes, bytes], GuardWait] = OrderedDict()

    def add(self, address: bytes, task: bytes, wait: GuardWait) -> None:
        """Attribute a wait to a task, if it has begun."""
        if not wait.text:
            return
        self._by_task[address, task] = wait
        self._by_task.move_to_end((address, task))
        if len(self._by_task) > REFEREE_QUEUE_MAX:
            self._by_task.popitem(last=False)

    def on_refused(self, wait: GuardWait, problem: str) -> None:
        """Keep showing a wait until the retry of its request."""
        wait.text += f": {problem}"
        wait.until_s = self._clock.monotonic_s() + _RETRY_S_MAX

    def text_for(self, address: bytes, task: bytes) -> str:
        """Return why the task waits; empty unless it waits for a guard."""
        wait = self._by_task.get((address, task))
        if wait is None or self._clock.monotonic_s() >= wait.until_s:
            return ""
        return wait.text
