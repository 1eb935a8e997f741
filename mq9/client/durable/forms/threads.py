"""Connects code in a thread with the forms, which always run on the event loop.

Python cannot interrupt a thread. So a canceled thread continues until it is in a durable call, and
from then on each of its calls raises `Canceled`. That call is the same in each replay: the first
one whose outcome did not precede the cancellation.
"""

import asyncio
import inspect
import threading
from collections.abc import Callable, Coroutine
from contextvars import ContextVar, copy_context
from typing import Any

from mq9.client.durable.forms.fan_out import RunItem
from mq9.client.durable.forms.fan_out_plan import FanOutPlan
from mq9.client.runs.run import Run, branch_scope
from mq9.client.runtime.background import call_on
from mq9.common.config.limits import FAN_OUT_THREADS_MAX
from mq9.errors import error

current_block: ContextVar[ThreadBlock | None] = ContextVar("current_block", default=None)


class Canceled(BaseException):
    """A timeout or a fan-out has canceled this code. No `except Exception` must catch this."""


class ThreadBlock:
    """The code of an item, or the body of a form's `with`, as the event loop sees it.

    A nested form is one open call of this block, so a cancellation reaches it without the thread.
    """

    def __init__(self, run: Run) -> None:
        self.run = run
        self.thread = 0
        self.is_canceled = False
        self._calls: dict[asyncio.Task[Any], bool] = {}  # with whether they can be canceled
        self._has_left = asyncio.Event()
        self._failure: BaseException | None = None

    @property
    def is_between_calls(self) -> bool:
        return not (self._calls or self._has_left.is_set())

    async def call[Result](self, work: Coroutine[Any, Any, Result], *, is_durable: bool) -> Result:
        """Make a call of the thread. One without a recorded outcome is never canceled."""
        if self.is_canceled and is_durable:
            work.close()
            raise asyncio.CancelledError
        task = asyncio.current_task()
        assert task is not None
        self._calls[task] = is_durable
        try:
            return await work
        finally:
            del self._calls[task]

    def leave(self, failure: BaseException | None) -> None:
        """In the thread: its code has ended."""
        self._failure = failure
        call_on(self.run.link.loop, self._has_left.set)

    async def serve(self, thread: int) -> None:
        """Stand for the thread's code: end as it ends, and pass a cancellation on to its calls."""
        self.thread = thread
        try:
            await self.until_left()
        except BaseException:  # a cancellation, or the end of the run
            self.is_canceled = True
            grace_s = self.run.waits.forms.crash_grace_s
            for task, is_durable in self._calls.items():
                if is_durable and grace_s:
                    self.run.link.loop.call_later(grace_s, task.cancel)
                elif is_durable:
                    task.cancel()
            raise
        if self._failure is not None:
            raise self._failure if isinstance(self._failure, Exception) else asyncio.CancelledError

    async def until_left(self) -> None:
        """Wait for `leave`. Meanwhile, the run counts the thread as busy between its calls."""
        waits = self.run.waits
        waits.forms.threads.add(self)
        try:
            await waits.join(self._has_left)
        finally:
            waits.forms.threads.remove(self)


def check_threads(plan: FanOutPlan[Any], function: Callable[..., Any]) -> None:
    """Raise INVALID_REQUEST if the items cannot run in threads."""
    if inspect.iscoroutinefunction(function):
        reason = "a worker function without `async` needs a function without `async` for its items"
        raise error("INVALID_REQUEST", reason=reason)
    if min(plan.limit, len(plan.items)) > FAN_OUT_THREADS_MAX:
        reason = f"each running item needs a thread: pass a `limit` of up to {FAN_OUT_THREADS_MAX}"
        raise error("INVALID_REQUEST", reason=reason)


def in_threads[Item, Result](run: Run, function: Callable[[Item], Result]) -> RunItem[Item, Result]:
    """Return what runs a function without `async` for an item, in a thread of its own."""

    async def run_item(scope: str, item: Item) -> Result:
        block, results = ThreadBlock(run), list[Result]()

        def perform() -> None:
            current_block.set(block)
            try:
                with branch_scope(run.link, scope):
                    results.append(function(item))
            except BaseException as failure:  # noqa: BLE001  # `serve` raises it
                block.leave(failure)
            else:
                block.leave(None)

        thread = threading.Thread(
            target=copy_context().run, args=(perform,), name="mq9-item", daemon=True
        )
        thread.start()
        try:
            await block.serve(thread.ident or 0)
        except asyncio.CancelledError:
            if not run.waits.is_over:
                await block.until_left()
            raise
        return results[0]

    return run_item
