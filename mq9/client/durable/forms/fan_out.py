"""Runs a function for each item, up to a limit at a time, and records the order of completion.

The row `NAME:start` fixes the limit and the order in which the items start. An item's *position* is
its place in this order. A *coordinator* then makes one call `NAME:done` after another. The outcome
of each is the positions that have completed since the previous one, or the decision to stop.

Items start, results are handed out, and items are canceled only in reaction to such an outcome.
So a replay does the same at the same point of the journal, however its threads are scheduled.
The coordinator makes each call as soon as the previous one has ended, and not when an item ends.
Otherwise the call would follow the error of an item, count as a reaction, and make the error final.
"""

import asyncio
import inspect
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from contextvars import copy_context
from functools import partial
from itertools import count
from types import TracebackType
from typing import Any

from mq9.client.durable.forms.decisions import DONE, START, FanOutFailed, decide
from mq9.client.durable.forms.fan_out_plan import FanOutPlan
from mq9.client.durable.forms.gates import Gate
from mq9.client.replay.matching import Mismatch
from mq9.client.replay.reports import ITEMS
from mq9.client.runs.run import Run, branch_scope
from mq9.errors import error

# It gets the item's branch scope, and the item.
type RunItem[Item, Result] = Callable[[str, Item], Awaitable[Result]]


class FanOut[Item, Result]:
    """One fan-out in one run. Its *consumer* is the code that calls `next_result`."""

    def __init__(self, run: Run, plan: FanOutPlan[Item], run_item: RunItem[Item, Result]) -> None:
        self._run = run
        self._plan = plan
        self._run_item = run_item
        self._gate = Gate(run)
        self._changed = asyncio.Event()  # `_notify` sets and replaces it
        self._coordinator: asyncio.Task[BaseException | None]

        # From the first row.
        self._id = ""
        self._limit = 0
        self._indexes: list[int] = []  # in `plan.items`, by position

        # The items, by position. An open item has started, and no outcome has named it yet.
        self._unstarted: deque[int] = deque()
        self._open: set[int] = set()
        self._ended: dict[int, None] = {}  # the open ones whose function has ended, in this order
        self._completed: deque[int] = deque()  # named by an outcome, and not consumed yet
        self._tasks: dict[int, asyncio.Task[None]] = {}  # until they end
        self._results: dict[int, Result] = {}
        self._failures: dict[int, BaseException] = {}

        # The consumer.
        self._is_waiting = False
        self._has_left = False
        self._loop_failure: Exception | None = None

    # --- For the consumer -------------------------------------------------------------------------

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """The items run during this block, and none outlasts it."""
        await self._record_start()
        forms = self._run.waits.forms
        self._coordinator = asyncio.create_task(self._coordinate())
        self._coordinator.add_done_callback(self._on_coordinator_ended)
        forms.fan_outs += 1
        try:
            yield
        except Exception as failure:  # the journal records why the items stop
            await self._leave(failure)
            raise
        else:
            await self._leave(None)
        finally:
            forms.fan_outs -= 1
            self._coordinator.cancel()
            try:
                if forms.crash_grace_s:
                    await self._gate.close(forms.crash_grace_s)
            finally:  # an outer fan-out can cancel that wait
                self._cancel_items()
            await self._until(lambda: not self._tasks)

    async def next_result(self) -> tuple[int, Result] | None:
        """Return the index and the result of the next completed item, or None after the last.

        Results that are recorded as completed come first, also after an error or a cancellation.
        """
        self._is_waiting = True
        self._notify()
        try:
            await self._until(lambda: bool(self._completed) or self._coordinator.done())
        finally:
            self._is_waiting = False
        if not self._completed:
            if (failure := self._coordinator.result()) is not None:
                raise failure
            return None

        # In a replay, the outcome can arrive before the item's thread has returned.
        position = self._completed[0]
        await self._until(lambda: position not in self._tasks)
        self._completed.popleft()
        if position in self._failures:  # its code has changed since it completed
            raise self._failures[position]
        return self._indexes[position], self._results.pop(position)

    async def all_results(self) -> list[Result]:
        """Run all items, and return their results in the order of the items."""
        by_index: dict[int, Result] = {}
        async with self.running():
            while (completed := await self.next_result()) is not None:
                index, result = completed
                by_index[index] = result
        return [by_index[index] for index in range(len(by_index))]

    async def _record_start(self) -> None:
        run, plan = self._run, self._plan

        async def choose(call_id: str) -> dict[str, Any]:
            return {"id": call_id, "limit": plan.limit, "keys": plan.keys}

        start = await decide(run, plan.name + START, choose)
        indexes = plan.indexes_for(start["keys"])
        if indexes is None:
            run.dispatcher.stop(Mismatch(ITEMS, detail=f"other items for {plan.name!r}"))
            await run.waits.halt()
        self._id, self._limit, self._indexes = start["id"], start["limit"], indexes
        self._unstarted.extend(range(len(indexes)))

    async def _leave(self, failure: Exception | None) -> None:
        """Let the coordinator stop the remaining items at a recorded point."""
        self._has_left, self._loop_failure = True, failure
        self._notify()
        await self._until(self._coordinator.done)
        self._coordinator.result()  # raises if the decision could not be stored

    # --- The coordinator --------------------------------------------------------------------------

    async def _coordinate(self) -> BaseException | None:
        """Run the items until all have completed, or the fan-out stops. Returns an item's error."""
        with self._gate.around():
            item_context = copy_context()
        numbers = count(1)
        with branch_scope(self._run.link, self._id):
            while self._unstarted or self._open:
                while self._unstarted and len(self._open) < self._limit:
                    item_context.copy().run(self._start_item, self._unstarted.popleft())
                try:
                    positions = await decide(
                        self._run, self._plan.name + DONE, self._choose, key=str(next(numbers))
                    )
                except FanOutFailed as recorded:
                    if await self._stop_if_confirmed(recorded.item):
                        return self._link_cause(recorded)
                    continue
                if not positions and await self._stop_if_confirmed(None):
                    break
                self._on_completed(positions)
        return None

    async def _choose(self, _: str) -> list[int]:
        """Wait for the next decision: the completed positions, or none if the consumer has left."""
        await self._until(lambda: bool(self._ended) or self._has_left)
        failed = next((each for each in self._ended if each in self._failures), None)
        if failed is None and not self._has_left:
            return list(self._ended)

        # The results of running steps must precede the stop in the journal, or they would be lost.
        await self._gate.close()
        if self._has_left and self._loop_failure is None:
            return []
        raise FanOutFailed(None if self._has_left else failed)

    async def _stop_if_confirmed(self, position: int | None) -> bool:
        """Stop once the recorded cause has occurred: this item fails, or the consumer leaves.

        In a replay, a thread can lag behind the journal. The cause can also stay away, because it
        was a passing error outside steps. That shows when the item succeeds, or when the consumer
        needs a further result. The fan-out then continues, and this returns False.
        """

        def is_settled() -> bool:
            if position is None:
                return self._is_waiting and not self._completed
            return position in self._ended

        await self._until(lambda: self._has_left or is_settled())
        if not self._has_left and position not in self._failures:
            return False
        await self._gate.close()
        self._cancel_items()
        return True

    def _link_cause(self, recorded: FanOutFailed) -> BaseException | None:
        """Return the error that has stopped the fan-out, with the recorded one in its chain.

        If the error ends the attempt, both are then void together, and the items continue.
        """
        cause = self._loop_failure if recorded.item is None else self._failures.get(recorded.item)
        if cause is not None:
            recorded.__context__, cause.__context__ = cause.__context__, recorded
        return cause

    def _on_completed(self, positions: list[int]) -> None:
        for position in positions:
            self._open.remove(position)
            self._ended.pop(position, None)
        self._completed.extend(positions)
        self._notify()

    def _on_coordinator_ended(self, coordinator: asyncio.Task[BaseException | None]) -> None:
        if not coordinator.cancelled():
            coordinator.exception()  # asyncio would log it if the consumer is canceled
        self._notify()

    # --- The items --------------------------------------------------------------------------------

    def _start_item(self, position: int) -> None:
        task = asyncio.create_task(self._perform(position))
        task.add_done_callback(partial(self._on_item_ended, position))
        self._tasks[position] = task
        self._open.add(position)
        self._run.waits.forms.items.add(task)

    async def _perform(self, position: int) -> None:
        item = self._plan.items[self._indexes[position]]
        try:
            self._results[position] = await self._run_item(f"{self._id}.{position}", item)
        except BaseException as failure:  # noqa: BLE001  # the consumer raises it
            self._failures[position] = failure

    def _on_item_ended(self, position: int, task: asyncio.Task[None]) -> None:
        del self._tasks[position]
        self._run.waits.forms.items.remove(task)
        if position in self._open:
            self._ended[position] = None
        self._notify()

    def _cancel_items(self) -> None:
        """Cancel each open item once. A second cancellation would interrupt its `finally` block."""
        for position in self._open & self._tasks.keys():
            self._tasks[position].cancel()
        self._open.clear()
        self._gate.remove()

    # --- Waiting ----------------------------------------------------------------------------------

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self._run.waits.join(self._changed)


def on_event_loop[Item, Result](
    run: Run, function: Callable[[Item], Awaitable[Result]]
) -> RunItem[Item, Result]:
    """Return what runs an `async` function for an item."""

    async def run_item(scope: str, item: Item) -> Result:
        with branch_scope(run.link, scope):
            awaitable: Any = function(item)  # a program without types can pass any function
            if not inspect.isawaitable(awaitable):
                reason = (
                    "the function of a fan-out must be `async`, and do its work in steps: "
                    'task.map("pages", lambda url: task.step("read", read, url), urls)'
                )
                with run.link.own_call():
                    raise error("INVALID_REQUEST", reason=reason)
            result: Result = await awaitable
            return result

    return run_item


class Completions[Item, Result](AbstractAsyncContextManager[AsyncIterator[tuple[Item, Result]]]):
    """What `RunningTask.as_completed` returns. Its block can loop over the items and results."""

    def __init__(self, run: Run, plan: FanOutPlan[Item], run_item: RunItem[Item, Result]) -> None:
        self._link = run.link
        self._items = plan.items
        self._fan_out = FanOut(run, plan, run_item)
        self._running: AbstractAsyncContextManager[None] | None = None

    async def __aenter__(self) -> AsyncIterator[tuple[Item, Result]]:
        self._running = self._fan_out.running()
        await self._running.__aenter__()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        exception: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        assert self._running is not None
        await self._running.__aexit__(kind, exception, traceback)

    def __aiter__(self) -> AsyncIterator[tuple[Item, Result]]:
        if self._running is None:
            reason = (
                "write `async with task.as_completed(...) as results:`, and loop over `results`"
            )
            with self._link.own_call():
                raise error("INVALID_REQUEST", reason=reason)
        return self

    async def __anext__(self) -> tuple[Item, Result]:
        completed = await self._fan_out.next_result()
        if completed is None:
            raise StopAsyncIteration
        index, result = completed
        return self._items[index], result
