"""Spreads the work of thousands of consumers over the iterations of the event loop.

Long work is a generator of the type `Work`. It yields the cost of what it has just done, as the
number of rows that take as long to read. Other work can run at each `yield`, and change the stream
or its consumers. The deliveries of consumers alternate in `ConsumerScheduler`.
"""

from collections.abc import Generator
from typing import TYPE_CHECKING, Final

from broker_node.core import RUN_MAX
from mq9.common.base.shares import RoundRobinQueue

if TYPE_CHECKING:
    from broker_node.core import Partition
    from broker_node.protocols.jetstream.consumers.consumer import Consumer
    from broker_node.protocols.jetstream.streams.stream import Stream

Work = Generator[int]

# After this time, a consumer sends no further message, and no further consumer begins.
STEP_S: Final = 0.003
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
    """Do small work at once, and the rest of large work in slices."""
    if advance(steps):
        finish_later(stream, steps)


def finish_later(stream: Stream, steps: Work) -> None:
    """Do work interleaved with that of other streams. It continues after the stream has closed."""
    stream.run_in_slices(as_scan(steps))


class ConsumerScheduler:
    """The consumers of a partition that have something to do.

    Their users alternate, and other timers run between them.
    """

    def __init__(self, partition: Partition) -> None:
        self._timers = partition.timers
        self._now_s = partition.clock.monotonic_s
        self._awake: RoundRobinQueue[Consumer] = RoundRobinQueue()
        self._has_timer = False

    def add(self, consumer: Consumer) -> None:
        self._awake.add(consumer.record.account, consumer)
        if not self._has_timer:
            self._has_timer = True
            self._timers.at(self._now_s(), self._run)

    def _run(self) -> int:
        """Give consumers their slices until the step is over, and return the amount of work."""
        work = 0
        end_s = self._now_s() + STEP_S
        try:
            for _ in range(len(self._awake)):
                consumer = self._awake.take()
                work += 1 + consumer.on_slice()
                if work >= RUN_MAX or self._now_s() >= end_s:
                    break
        finally:
            self._has_timer = bool(self._awake)
            if self._has_timer:
                self._timers.at(self._now_s(), self._run)
        return work
