"""Divides the work for many filters or many sessions into turns, and spaces the attempts after a failure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Final, TypeVar

from broker_node.base.loop_hooks import LoopHooks
from mq9.clock import Clock
from mq9.limits import MQTT_RETRY_S, SCANS_S
from mq9.shares import TurnQueue

T = TypeVar("T")

_PORTION_LEVELS: Final = 600  # of the filters of one step: about 3 ms
_FILTER_LEVELS: Final = 3  # what a filter costs besides its levels
_PAUSE_FACTOR_MAX: Final = 8


def longer(pause_s: float, first_s: float = MQTT_RETRY_S) -> float:
    """The pause before the next attempt. `pause_s`: the previous one, or 0."""
    return min(2 * pause_s or first_s, _PAUSE_FACTOR_MAX * first_s)


def portions(items: Iterable[T], pattern_of: Callable[[T], str] = str) -> Iterator[list[T]]:
    """Filters in lists for one step each. No list is empty."""
    portion, levels = [], 0
    for item in items:
        portion.append(item)
        levels += _FILTER_LEVELS + pattern_of(item).count("/") + 1
        if levels >= _PORTION_LEVELS:
            yield portion
            portion, levels = [], 0
    if portion:
        yield portion


class MqttTurns:
    """The steps that wait on one broker. Users alternate. Unlike a scan, a step is never refused or dropped."""

    def __init__(self, clock: Clock, hooks: LoopHooks) -> None:
        self._now_s, self._call_soon = clock.monotonic_s, hooks.call_soon
        self._waiting: TurnQueue[Callable[[], None]] = TurnQueue()
        self._is_scheduled = False

    def add(self, account: str, step: Callable[[], None]) -> None:
        """Call `step` soon, after the earlier steps of this account."""
        self._waiting.add(account, step)
        self._schedule()

    def each(self, account: str, parts: Iterator[list[T]], act: Callable[[T], None], then: Callable[[], None]) -> None:
        """Call `act` for each item of `portions`, and finally `then`. The first portion does not wait."""
        self._act(account, next(parts, []), parts, act, then)

    def _act(
        self, account: str, part: list[T], parts: Iterator[list[T]], act: Callable[[T], None], then: Callable[[], None]
    ) -> None:
        for item in part:
            act(item)
        if following := next(parts, None):
            self.add(account, partial(self._act, account, following, parts, act, then))
        else:
            then()

    def _schedule(self) -> None:
        if self._waiting and not self._is_scheduled:
            self._is_scheduled = True
            self._call_soon(self._run)

    def _run(self) -> None:
        end_s = self._now_s() + SCANS_S
        try:
            while self._waiting and self._now_s() < end_s:
                self._waiting.take()()
        finally:
            self._is_scheduled = False
            self._schedule()
