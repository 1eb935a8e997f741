"""Ends a run when only waits remain, so that the task waits in the broker and needs no worker.

A function can have branches that run at the same time. Each one either *works*, for example in a
step, or *waits*. A run ends in three stages:

    1. Only waits remain. `_watch` measures a pause, which starts again whenever work or a wait
       begins or ends. It waits longer if the stacks show that the function is busy outside steps.
    2. `_end` hands the waits over to the broker. Meanwhile `enter` holds back every branch, so
       nothing happens that the broker would not know.
    3. The run is suspended: the function gets `Suspended` or is cancelled. Alternatively, the
       worker *parks* the run in memory, and its waits look again when the task continues.

If the broker refuses the waits, their branches get the error, and the run continues.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NoReturn, Protocol

import msgspec

from mq9.client.inspection.stacks import Survey, may_have_callbacks
from mq9.client.runs.task_link import TaskLink, running_task

if TYPE_CHECKING:
    from mq9.client.runs.snapshots import Asked

log = logging.getLogger("mq9.client")

SETTLE_S: Final = 0.02  # This is enough for a branch to get from one step to the next.
# Code outside steps can be an endless loop, such as a heartbeat. So it delays the end of the run
# only for these times:
BUSY_S_MAX: Final = 900.0  # The function waits for that code.
BACKGROUND_S_MAX: Final = 60.0  # The code is in a branch that the function does not wait for.
QUESTION_S_MAX: Final = 10.0  # The caller gets a question only at the end of the run.


class Suspended(BaseException):
    """The task waits in the broker, and this run ends.

    It is no `Exception`, because an `except Exception` of the program must not catch it.
    """


@dataclass(slots=True, eq=False)
class Wait:
    """What one branch waits for."""

    until_ms: int = 0
    name: str = ""  # The name of the sleep.
    child: str = ""  # The node of a subtask.
    signal: str = ""
    signals_after: int = 0  # No signal up to this number is the right one.
    question: Asked | None = None
    branch: asyncio.Task[Any] | None = field(default_factory=asyncio.current_task)
    failure: Exception | None = None  # The error with which the broker has refused the wait.
    # The wait has no outcome, but its branch must look again, as after parking.
    is_resumed: bool = False


class FormThread(Protocol):
    """The code of a form in a thread; see `ThreadBlock`."""

    thread: int

    @property
    def is_between_calls(self) -> bool: ...


@dataclass(slots=True)
class OpenForms:
    """The fan-outs and durable timeouts that the function is in. They register their branches."""

    fan_outs: int = 0
    items: set[asyncio.Task[Any]] = field(default_factory=set)
    timers: set[asyncio.Task[Any]] = field(default_factory=set)
    threads: set[FormThread] = field(default_factory=set)
    # A simulated crash gives the running steps of the forms this time to end. If the forms canceled
    # them at once, the crash report would blame the function for their repeats.
    crash_grace_s: float = 0.0

    def is_timer(self, wait: Wait) -> bool:
        """Whether this is the sleep of a timeout. It alone is no reason to suspend the task."""
        return bool(wait.until_ms) and wait.branch in self.timers


class Waits:
    """Tracks the work and the waits of one run, and ends the run when only waits remain.

    `hand_over` gives the waits to the broker. `must_suspend_now` says whether the run must end
    without lingering for `linger_s`. That setting of the client has two uses: it is the length of
    the pause in `_watch`, and `Run.sleep_until` keeps a sleep of up to this length in the worker.
    """

    def __init__(
        self,
        link: TaskLink,
        hand_over: Callable[[list[Wait]], Awaitable[None]],
        must_suspend_now: Callable[[], Awaitable[bool]],
    ) -> None:
        self.linger_s = link.client.linger_s
        self.question_s_max = QUESTION_S_MAX
        self.is_suspended = False
        self.is_over = False  # The run is suspended or closed, so no call proceeds any more.
        self.is_urgent = False  # The run ends as soon as its work has ended.
        # The asyncio task that the end of the run cancels. It is None until the run is durable, and
        # only a wait with `at_once` ends such a run.
        self.function: asyncio.Task[Any] | None = None
        self.branches: set[asyncio.Task[Any]] = set()  # The branches that have made a call.
        self.forms = OpenForms()
        self.on_over: Callable[[], None] = lambda: None
        # This is called when only waits remain, and returns True if it has woken the function.
        self.on_idle: Callable[[], bool] = lambda: False
        # This offers the run for parking. The future gets True if the run continues.
        self.park: Callable[[], asyncio.Future[bool] | None] = lambda: None
        self._link = link
        self._hand_over = hand_over
        self._must_suspend_now = must_suspend_now
        self._work_count = 0
        self._is_replaying = False
        self._has_no_work: asyncio.Event | None = None  # This exists once `finish` waits.
        self._waits: dict[Wait, asyncio.Future[Any]] = {}  # Each wait with its outcome.
        self._questions: dict[Wait, float] = {}  # The waits for answers, with their start times.
        self._watcher: asyncio.Task[None] | None = None  # This task measures the pause.
        # This task exists while the broker is getting the waits, or has those of a parked run.
        self._ending: asyncio.Task[None] | None = None
        self._parked: asyncio.Future[bool] | None = None
        self._is_closed = False
        self._joins: dict[object, asyncio.Event] = {}  # The end of the run sets these events.

    @property
    def can_end(self) -> bool:
        """Whether the run ends unless something happens soon."""
        return (
            self.function is not None
            and not self._work_count
            and not self._is_replaying
            and not all(map(self.forms.is_timer, self._waits))
        )

    @property
    def has_work(self) -> bool:
        return self._work_count > 0

    def known_tasks(self) -> list[asyncio.Task[Any]]:
        """Return the function, the branches that have made a call, and the items of fan-outs."""
        function = [self._link.function] if self._link.function is not None else []
        return [*function, *self.branches, *self.forms.items]

    def survey(self, *, with_background: bool = True) -> Survey:
        """Read from the stacks what the function waits for."""
        survey, link = Survey(), self._link
        if link.function_thread:
            survey.add_thread(link.function_thread)
        elif link.function is not None:
            survey.add_tasks([link.function, *(self.branches if with_background else ())])
        survey.add_tasks(self.forms.items)
        for each in self.forms.threads:
            survey.add_thread(each.thread)
            survey.is_busy |= each.is_between_calls
        return survey

    def overdue_question_s(self) -> float:
        """Return how long the oldest question has waited in this run, or 0 if not too long."""
        if not self._questions:
            return 0.0
        age_s = self._link.loop.time() - min(self._questions.values())
        limit_s = min(10 * self.linger_s, QUESTION_S_MAX) if self.linger_s else QUESTION_S_MAX
        return age_s if age_s > limit_s else 0.0

    def is_waking(self) -> bool:
        """Whether a branch may be about to continue, which no stack shows."""
        task = running_task.get(None)
        return task is not None and may_have_callbacks(
            self._link.loop, running_task, task, if_unknown=False
        )

    # --- For the branches -------------------------------------------------------------------------

    async def enter(self) -> None:
        """Return if a branch may continue. Otherwise raise what ends it."""
        while self._ending is not None:
            await asyncio.wait([self._ending])
        if self.is_suspended and self.function in (None, asyncio.current_task()):
            raise Suspended
        if self.is_over:
            # asyncio would log any other exception of a branch that the function does not await.
            raise asyncio.CancelledError

    def work(self) -> _Work:
        """Return a block during which the run does not end. Call `enter` directly before it."""
        return _Work(self)

    async def wait[Result](
        self,
        wait: Wait,
        outcome: Callable[[], Awaitable[Result]] | None = None,
        *,
        at_once: bool = False,
    ) -> Result | None:
        """Wait for `outcome`, and return its result, or None if the wait `is_resumed`.

        The run can end meanwhile, and then this raises as `enter` does. With `at_once`, the run
        ends without a pause.
        """
        await self.enter()
        future: asyncio.Future[Result] = (
            asyncio.ensure_future(outcome()) if outcome else asyncio.Future()
        )
        future.add_done_callback(_retrieve)
        self._waits[wait] = future
        if wait.question is not None:
            self._questions[wait] = self._link.loop.time()
        if at_once:
            self._begin_end()
        self._on_news()
        try:
            await asyncio.wait([future])
            await self.enter()
            if wait.failure is not None:
                raise wait.failure
            return None if wait.is_resumed else future.result()
        finally:
            future.cancel()
            del self._waits[wait]
            self._questions.pop(wait, None)
            self._on_news()

    async def join(self, event: asyncio.Event) -> None:
        """Wait for an event that other branches set. That is neither work nor a wait of its own."""
        await self.enter()
        token = object()  # Several branches can wait for the same event.
        self._joins[token] = event
        try:
            await event.wait()
        finally:
            del self._joins[token]
        await self.enter()

    def wake(self, signal: str) -> None:
        """Make the waits for this signal look again."""
        for wait, future in self._waits.items():
            if wait.signal == signal:
                wait.is_resumed = True
                future.cancel()

    async def halt(self) -> NoReturn:
        """Wait for the end of the run."""
        while True:
            await self.wait(Wait(), at_once=self.function is None)

    # --- The pause --------------------------------------------------------------------------------

    def add_work(self, count: int) -> None:
        self._work_count += count
        if self._has_no_work is not None and not self._work_count:
            self._has_no_work.set()
        if self._waits:  # Without a wait, there is no pause to cancel or to start.
            self._on_news()

    def set_replaying(self, *, is_replaying: bool) -> None:
        """The run does not end while outcomes are on their way to the function."""
        if is_replaying != self._is_replaying:
            self._is_replaying = is_replaying
            if self._waits:
                self._on_news()

    def _on_news(self) -> None:
        """Cancel the pause, and start a new one if only waits remain."""
        if self._watcher is not None:
            self._watcher.cancel()
            self._watcher = None
        if self._waits and self.can_end and self._ending is None and not self.is_over:
            self._watcher = asyncio.create_task(self._watch())

    async def _watch(self) -> None:
        """Let the pause pass, and then end the run. Any news cancels this task."""
        await asyncio.sleep(SETTLE_S)
        if not self.is_urgent and self.on_idle():
            self._on_news()
            return
        has_question = bool(self._questions)
        may_linger = not (has_question or self.is_urgent)
        if may_linger and (self.survey().is_queued or not await self._must_suspend_now()):
            await asyncio.sleep(self.linger_s - SETTLE_S)
        await self._wait_while_busy(self.question_s_max if has_question else BUSY_S_MAX)
        # If a wait has its outcome, its branch is about to continue.
        if not any(future.done() for future in self._waits.values()):
            self._begin_end()

    async def _wait_while_busy(self, limit_s: float) -> None:
        waited_s = 0.0
        while not self.is_urgent and (self.is_waking() or self._is_busy(waited_s)):
            if waited_s >= limit_s:
                log.log(
                    logging.WARNING if limit_s >= QUESTION_S_MAX else logging.DEBUG,
                    "a task suspends, although its function has been busy outside steps for %d s",
                    limit_s,
                )
                return
            pause_s = max(SETTLE_S, waited_s / 8)
            await asyncio.sleep(pause_s)
            waited_s += pause_s

    def _is_busy(self, waited_s: float) -> bool:
        """Return whether the function is busy outside steps.

        An asyncio timeout around a signal counts too, if it fires soon: nothing else would end that
        wait.
        """
        survey = self.survey(with_background=waited_s < BACKGROUND_S_MAX)
        awaits_only_signals = all(wait.signal and not wait.until_ms for wait in self._waits)
        if survey.is_busy:
            return True
        if not (awaits_only_signals and self.linger_s):
            return False
        latest_s = self._link.loop.time() + BACKGROUND_S_MAX - waited_s
        return any(each <= latest_s for each in survey.deadlines())

    def _begin_end(self) -> None:
        self._ending = asyncio.create_task(self._end(list(self._waits)))

    async def _end(self, waits: list[Wait]) -> None:
        try:
            await self._hand_over(waits)
        except Exception as failure:  # noqa: BLE001  # The branches get it.
            # If the run has asked a question, only the first question gets the error.
            questions = [wait for wait in waits if wait.question is not None]
            if questions:
                waits = questions[:1]
            for wait in waits:
                wait.failure = failure
        else:
            if not await self._is_resumed():
                self._suspend()
        finally:
            self._ending = None
        for wait in waits:
            if wait in self._waits:
                self._waits[wait].cancel()
        self._on_news()

    async def _is_resumed(self) -> bool:
        """Park the run if the worker agrees, and return whether it continues later."""
        self._parked = None if self._is_closed or self.is_urgent else self.park()
        if self._parked is None:
            return False
        for wait, future in self._waits.items():
            wait.is_resumed = True
            future.cancel()
        return await self._parked

    def _suspend(self) -> None:
        self.is_suspended = self.is_over = True
        # If the function itself waits, `enter` raises `Suspended` in it.
        is_in_wait = any(wait.branch is self.function for wait in self._waits)
        if self.function is not None and not is_in_wait and not self._is_closed:
            self.function.cancel()
        self._on_over()

    def _on_over(self) -> None:
        self.on_over()
        for event in self._joins.values():
            event.set()

    # --- For the worker ---------------------------------------------------------------------------

    async def finish(self, timeout_s: float) -> None:
        """After the end of the function, begin nothing new, and wait for the running steps."""
        self.close()
        if self._ending is not None:
            await asyncio.wait([self._ending])
        if not self._work_count:
            return
        has_no_work = self._has_no_work = self._has_no_work or asyncio.Event()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._work_count:
                    has_no_work.clear()
                    await has_no_work.wait()

    def close(self) -> None:
        """End the branches that wait."""
        self._is_closed = self.is_over = True
        if self._parked is not None and not self._parked.done():
            self._parked.set_result(False)
        self._on_over()
        self._on_news()
        for future in self._waits.values():
            future.cancel()

    @property
    def is_idle(self) -> bool:
        """Whether no branch works, and no request hands the waits over."""
        return not self._work_count and self._ending is None

    def drop_callbacks(self) -> None:
        """Forget the callbacks of a run that is closed and idle; see `Run.close`."""
        del self._hand_over, self._must_suspend_now, self.on_idle, self.park
        self.on_over = lambda: None  # A late call of the program can close the run again.


class _Work(msgspec.Struct):
    """The block of `Waits.work`.

    It is a class because each step enters one, and a generator would take twice as long.
    """

    waits: Waits

    def __enter__(self) -> None:
        self.waits.add_work(1)

    def __exit__(self, *_: object) -> None:
        self.waits.add_work(-1)


def _retrieve(future: asyncio.Future[Any]) -> None:
    """Mark an exception as read. A cancelled branch does not read it, so asyncio would log it."""
    if not future.cancelled():
        future.exception()


def wait_fields(waits: list[Wait]) -> dict[str, Any]:
    """Return the field `wait` of a TASK.UPDATE.

    It lists all waits, also beside a question, because each of them can resume the task.
    """
    for_times = [wait for wait in waits if wait.until_ms]
    first = min(for_times, key=lambda wait: wait.until_ms, default=Wait())
    for_signals = [wait for wait in waits if wait.signal]
    for_children = [wait for wait in waits if wait.child]
    fields = {
        "until_ms": first.until_ms,
        "name": first.name,
        "children": list({wait.child: None for wait in for_children}),
        "signals": list({wait.signal: None for wait in for_signals}),
        "signals_after": min((wait.signals_after for wait in for_signals), default=0),
    }
    return {name: value for name, value in fields.items() if value}
