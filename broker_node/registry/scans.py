"""Runs the registry's work in steps, so that no search or background job delays a message.

The work is a scan (broker_node/base/scans.py) that yields its cost after each step. The unit of
the cost is about a microsecond, so the rows of one slice are about a millisecond. See
docs/design/registry.md#steps.

One step handles 128 agents of a filter, a sort or a merge, one agent of a page, up to 64 candidates
of a routed request, 16 deadlines, or one result of a thread. A request spends its first 1.5 ms at
once, so a small search or a routed message never queues, and counts as its client's input. Beyond
1,000 unfinished scans of a user, the next one runs without a pause.

Above 256 agents, tantivy searches on a thread, without the interpreter lock. That is not the thread
of the model, which can wait for a service.
"""

import heapq
import math
from collections.abc import Callable, Generator, Iterator, Sequence
from itertools import islice
from typing import Any, Final

from broker_node.base.holdings import holds
from broker_node.base.scans import Fail, ScanQueue
from mq9.common.base.clock import Clock
from mq9.common.config.bounds import internal_bound
from mq9.errors import Mq9Error, error

type Steps[Result] = Generator[int, None, Result]

CHUNK: Final = internal_bound("registry.scans.chunk", 128)  # agents or hits that one step examines
# What a request may spend before it queues: enough for a page of the default size.
AT_ONCE: Final = internal_bound("registry.scans.at_once", 1500)
# A message needs several iterations, so a scan takes only half of each iteration's budget. An old
# one takes three times the budget: on a busy broker, or behind many others, it would miss its
# deadline.
_OLD_S: Final = 0.1
_YOUNG_WEIGHT: Final = 2.0
_OLD_WEIGHT: Final = 1 / 3
_OWNER: Final = 0  # of all scans: they outlast a connection, because each must call its callback


def chunks[Item](items: Sequence[Item], size: int = CHUNK) -> Iterator[Sequence[Item]]:
    """Divide a sequence into the parts for one step each."""
    return (items[start : start + size] for start in range(0, len(items), size))


def in_steps[Item, Result](
    items: Sequence[Item], convert: Callable[[Sequence[Item]], list[Result]], cost: int = 1
) -> Steps[list[Result]]:
    """Call `convert` for each chunk of the items, and join its results. `cost` is for one item."""
    results: list[Result] = []
    for chunk in chunks(items):
        results += convert(chunk)
        yield cost * len(chunk)
    return results


def sorted_in_steps[Item](
    items: Sequence[Item], key: Callable[[Item], Any], limit: int | None = None
) -> Steps[list[Item]]:
    """Return `sorted(items, key=key)[:limit]`."""
    runs = yield from in_steps(items, lambda chunk: [sorted(chunk, key=key)])
    merged = islice(heapq.merge(*runs, key=key), limit)
    result: list[Item] = []
    while chunk := list(islice(merged, CHUNK)):
        result += chunk
        yield len(chunk)
    return result


def finish[Result](steps: Steps[Result]) -> Result:
    """Run all steps without a pause, and return their result."""
    while True:
        try:
            next(steps)
        except StopIteration as end:
            result: Result = end.value
            return result


@holds(for_requests="_unfinished")
class RegistryScans:
    """The unfinished scans of a registry. Users alternate, and the scans of one keep their order.

    Unlike a scan of messages, none is rejected or dropped: it ends, or its `fail` is called. Each
    kind of background work is a user of its own, whose name begins with `#` as no account's does.
    """

    def __init__(self, clock: Clock, call_soon: Callable[[Callable[[], None]], object]) -> None:
        self._now_s = clock.monotonic_s
        self._queue = ScanQueue(clock, call_soon)
        self._unfinished: dict[Steps[None], Fail] = {}
        self._depth = 0  # of the calls of `_ends_at_once`
        self._budget = 0  # that they have left
        self._is_closed = False

    def run(self, user: str, scan: Steps[None], fail: Fail) -> None:
        """Run the scan of a request: a small one at once, and the rest of a large one in slices.

        A user with many unfinished scans waits, because each begun scan holds its candidates.
        """
        if not (self._queue.has_few(_OWNER, user) and self._ends_at_once(scan, fail)):
            self.run_in_slices(user, scan, fail)

    def _ends_at_once(self, scan: Steps[None], fail: Fail) -> bool:
        """Run the first steps. A scan that one of them starts shares their budget."""
        if not self._depth:
            self._budget = AT_ONCE
        self._depth += 1
        try:
            while self._budget > 0:
                cost = next(scan)
                self._budget -= cost
        except StopIteration:
            return True
        except Mq9Error as failure:
            fail(failure)
            return True
        finally:
            self._depth -= 1
        return False

    def run_in_slices(self, user: str, scan: Steps[None], fail: Fail) -> None:
        """Run a scan within the budget of each iteration. `fail` gets the error that it raises."""
        has_begun = False
        old_from_s = self._now_s() + _OLD_S

        def tracked() -> Steps[None]:
            nonlocal has_begun
            has_begun = True
            try:
                for cost in scan:
                    weight = _YOUNG_WEIGHT if self._now_s() < old_from_s else _OLD_WEIGHT
                    yield math.ceil(weight * cost)
            finally:
                self._unfinished.pop(scan, None)

        def on_failure(failure: Mq9Error) -> None:
            if has_begun:
                fail(failure)
            else:
                # The queue is full. Without a pause, the scan makes its client wait instead.
                self._finish(scan)

        self._unfinished[scan] = fail
        if self._is_closed:
            self._finish(scan)
        else:
            self._queue.run(_OWNER, tracked(), on_failure, user)

    def _finish(self, scan: Steps[None]) -> None:
        fail = self._unfinished.pop(scan)
        try:
            finish(scan)
        except Mq9Error as failure:
            fail(failure)

    def close(self) -> None:
        """Fail the unfinished scans. Later ones run without a pause."""
        self._is_closed = True
        unfinished, self._unfinished = self._unfinished, {}
        self._queue.drop(_OWNER)
        for fail in unfinished.values():
            fail(error("UNAVAILABLE", reason="the registry is closing"))
