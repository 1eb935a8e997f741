"""Ends a run when only waits remain, so that the task continues in the broker and needs no worker.

A function can have branches that run at the same time. Each one either *works*, for example in a step, or *waits*. What a
branch does between these calls is invisible. So the run ends only after a pause in which no work or wait has begun or ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, TypeVar

if TYPE_CHECKING:
    from mq9.client.runs.snapshots import Asked

SETTLE_S: Final = 0.02  # enough for a branch to get from one step to the next
_PAUSES_MAX: Final = 3000  # a minute for other branches. Their steps could wait for the branch that lets them pass

Result = TypeVar("Result")


class Suspended(BaseException):
    """The task waits in the broker, and this run ends. No `except Exception` of the program must catch this."""


@dataclass(slots=True, eq=False)
class Wait:
    """What one branch waits for."""

    until_ms: int = 0
    name: str = ""  # of the sleep
    child: str = ""  # its node
    signal: str = ""
    signals_after: int = 0  # no signal up to this number is the right one
    question: Asked | None = None
    branch: asyncio.Task[Any] | None = field(default_factory=asyncio.current_task)
    failure: Exception | None = None  # the broker has refused the wait


class Waits:
    """`hand_over` gives the waits to the broker. `must_suspend_now` says whether it cannot wait for `linger_s`."""

    def __init__(
        self, hand_over: Callable[[list[Wait]], Awaitable[None]], must_suspend_now: Callable[[], Awaitable[bool]], linger_s: float
    ) -> None:
        self.linger_s = linger_s
        self.is_suspended = False
        self.function: asyncio.Task[Any] | None = None  # the end of the run cancels it. None: only `at_once` ends the run
        self._hand_over = hand_over
        self._must_suspend_now = must_suspend_now
        self._work_count = 0
        self._patient_count = 0  # the part of this work that is in `yield_to_other_branches`
        self._quiet_count = 0  # how often only such work was left
        self._has_no_work = asyncio.Event()
        self._waits: dict[Wait, asyncio.Future[Any]] = {}  # with their outcomes
        self._watcher: asyncio.Task[None] | None = None  # measures the pause
        self._ending: asyncio.Task[None] | None = None  # the broker is getting the waits
        self._kept: set[asyncio.Task[Any]] = set()
        self._is_closed = False

    @property
    def can_end(self) -> bool:
        """Whether the run ends unless something happens soon."""
        return self.function is not None and bool(self._waits) and not self._work_count

    # --- For the branches -------------------------------------------------------------------------------------

    async def enter(self) -> None:
        """Return if a branch may continue. Otherwise raise what ends it."""
        while self._ending is not None:
            await asyncio.wait([self._ending])
        if self.is_suspended and self.function in (None, asyncio.current_task()):
            raise Suspended
        if self.is_suspended or self._is_closed:
            raise asyncio.CancelledError  # asyncio would log another exception of a branch that the function does not await

    @contextmanager
    def work(self) -> Iterator[None]:
        """The run does not end during this block. Call `enter` directly before it."""
        self._add_work(1)
        try:
            yield
        finally:
            self._add_work(-1)

    async def yield_to_other_branches(self, is_needed: Callable[[], object]) -> None:
        """Wait until the other branches have had no work for a pause. All branches that do this continue together."""
        quiet_count, was_quiet = self._quiet_count, False
        self._patient_count += 1
        try:
            with self.work():
                for _ in range(_PAUSES_MAX):
                    if quiet_count != self._quiet_count or not is_needed():
                        return
                    is_quiet = self._work_count == self._patient_count
                    if is_quiet and was_quiet:
                        self._quiet_count += 1
                        return
                    was_quiet = is_quiet
                    await asyncio.sleep(SETTLE_S)
        finally:
            self._patient_count -= 1

    def complete(self, work: Coroutine[Any, Any, Result]) -> Awaitable[Result]:
        """Do this work to its end, also if the branch is cancelled."""
        task = asyncio.create_task(work)
        self._kept.add(task)
        self._add_work(1)
        task.add_done_callback(self._on_completed)
        return asyncio.shield(task)

    def _on_completed(self, task: asyncio.Task[Any]) -> None:
        self._kept.remove(task)
        self._add_work(-1)
        _retrieve(task)

    async def wait(self, wait: Wait, outcome: Callable[[], Awaitable[Result]] | None = None, *, at_once: bool = False) -> Result:
        """Return the outcome if it arrives while the run lasts. With `at_once`, the run ends without a pause."""
        await self.enter()
        future: asyncio.Future[Result] = asyncio.ensure_future(outcome()) if outcome else asyncio.Future()
        future.add_done_callback(_retrieve)
        self._waits[wait] = future
        if at_once:
            self._begin_end()
        self._on_news()
        try:
            await asyncio.wait([future])
            await self.enter()
            if wait.failure is not None:
                raise wait.failure
            return future.result()
        finally:
            future.cancel()
            del self._waits[wait]
            self._on_news()

    # --- The pause --------------------------------------------------------------------------------------------

    def _add_work(self, count: int) -> None:
        self._work_count += count
        if not self._work_count:
            self._has_no_work.set()
        self._on_news()

    def _on_news(self) -> None:
        if self._watcher is not None:
            self._watcher.cancel()
            self._watcher = None
        is_over = self._ending is not None or self.is_suspended or self._is_closed
        if self.can_end and not is_over:
            self._watcher = asyncio.create_task(self._watch())

    async def _watch(self) -> None:
        await asyncio.sleep(SETTLE_S)
        has_question = any(wait.question is not None for wait in self._waits)
        if not has_question and not await self._must_suspend_now():
            await asyncio.sleep(self.linger_s - SETTLE_S)
        if not any(future.done() for future in self._waits.values()):  # otherwise its branch is about to continue
            self._begin_end()

    def _begin_end(self) -> None:
        self._ending = asyncio.create_task(self._end(list(self._waits)))

    async def _end(self, waits: list[Wait]) -> None:
        try:
            await self._hand_over(waits)
        except Exception as failure:  # noqa: BLE001  # the branches get it
            waits = [wait for wait in waits if wait.question is not None][:1] or waits
            for wait in waits:
                wait.failure = failure
        else:
            self.is_suspended = True
            is_told = any(wait.branch is self.function for wait in self._waits)
            if self.function is not None and not is_told and not self._is_closed:
                self.function.cancel()
        finally:
            self._ending = None
        for wait in waits:
            if wait in self._waits:
                self._waits[wait].cancel()
        self._on_news()

    # --- For the worker ---------------------------------------------------------------------------------------

    async def finish(self, timeout_s: float) -> None:
        """The function has ended. Begin nothing new, and give the steps that still run this time to end."""
        self.close()
        if self._ending is not None:
            await asyncio.wait([self._ending])
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._work_count:
                    self._has_no_work.clear()
                    await self._has_no_work.wait()

    def close(self) -> None:
        """End the branches that wait."""
        self._is_closed = True
        self._on_news()
        for future in self._waits.values():
            future.cancel()


def _retrieve(future: asyncio.Future[Any]) -> None:
    """A cancelled branch does not read the exception, and asyncio would log it."""
    if not future.cancelled():
        future.exception()


def wait_fields(waits: list[Wait], *, is_asking: bool) -> dict[str, Any]:
    """The field `wait` of a TASK.UPDATE. The results of children can wait for an answer, but a time and a signal cannot."""
    first = min((wait for wait in waits if wait.until_ms), key=lambda wait: wait.until_ms, default=Wait())
    for_signals = [wait for wait in waits if wait.signal]
    fields = {
        "until_ms": first.until_ms,
        "name": first.name,
        "children": list({wait.child: None for wait in waits if wait.child and not is_asking}),
        "signals": list({wait.signal: None for wait in for_signals}),
        "signals_after": min((wait.signals_after for wait in for_signals), default=0),
    }
    return {name: value for name, value in fields.items() if value}
