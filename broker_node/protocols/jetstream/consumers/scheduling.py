"""Spreads the work of thousands of consumers over the iterations of the event loop."""

from __future__ import annotations

from collections.abc import Generator
from typing import TYPE_CHECKING, Final

from broker_node.core import RUN_MAX
from mq9.shares import TurnQueue

if TYPE_CHECKING:
    from broker_node.core import Partition
    from broker_node.protocols.jetstream.consumers.consumer import Consumer
    from broker_node.protocols.jetstream.streams.stream import Stream

Work = Generator[int, None, None]  # yields its work, as a number of rows that take as long to read

STEP_S: Final = 0.003  # then a consumer sends no further message, and no further consumer begins
_STEP_ROWS: Final = 200


def advance(steps: Work) -> bool:
    """Work for about a millisecond. Returns whether more is left."""
    rows = 0
    for each in steps:
        rows += each
        if rows >= _STEP_ROWS:
            return True
    return False


def as_scan(steps: Work) -> Work:
    """Run the work as a scan, whose steps are larger."""
    while advance(steps):
        yield _STEP_ROWS


def finish(stream: Stream, steps: Work) -> None:
    """Do small work at once, and the rest of large work in turns."""
    if advance(steps):
        finish_later(stream, steps)


def finish_later(stream: Stream, steps: Work) -> None:
    """Do work in turns with that of other streams. It continues after the stream has closed."""
    turns, account = stream.host.steps, stream.account
    turns.run_later(account, lambda: turns.run_all(account, as_scan(steps)))


class ConsumerScheduler:
    """The consumers of a partition that have something to do. Their users alternate, and other timers run between them."""

    def __init__(self, partition: Partition) -> None:
        self._timers, self._now_s = partition.timers, partition.clock.monotonic_s
        self._awake: TurnQueue[Consumer] = TurnQueue()
        self._has_timer = False

    def add(self, consumer: Consumer) -> None:
        self._awake.add(consumer.head.account, consumer)
        if not self._has_timer:
            self._has_timer = True
            self._timers.at(self._now_s(), self._run)

    def _run(self) -> int:
        work, end_s = 0, self._now_s() + STEP_S
        try:
            for _ in range(len(self._awake)):
                work += 1 + self._awake.take().on_turn()
                if work >= RUN_MAX or self._now_s() >= end_s:
                    break
        finally:
            self._has_timer = bool(self._awake)
            if self._has_timer:
                self._timers.at(self._now_s(), self._run)
        return work
