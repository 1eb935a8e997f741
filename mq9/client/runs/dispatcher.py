"""Connects the state machine of a replay with the event loop.

`Replay` decides, without I/O, which calls may begin their work and which outcome is next. The
dispatcher asks it at the right moments, and wakes the calls.

Outcomes are delivered one at a time, in journal order, because their order can decide what the
function does next. Between two outcomes, the function must *settle*: it must have reacted to the
first one, also through `gather` and other intermediate tasks. So after each piece of *news*, such
as a call, an outcome or a cancellation, the dispatcher lets the event loop run until no callback
of this run is ready, for at most SETTLE_ITERATIONS iterations. A *sequential* function has no
branches, so its outcomes are delivered without counting iterations.

If the journal expects a call that does not come, the replay *stalls*; see `_on_silence`.
docs/design/replay.md#order has the rules.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from mq9.client.inspection.io_watch import IoWatch
from mq9.client.inspection.stacks import Waiters, due_tasks, iterates_set, may_have_callbacks
from mq9.client.inspection.timeouts import Timeouts
from mq9.client.replay.journal import ANSWER
from mq9.client.replay.machine import Replay
from mq9.client.replay.matching import Call, Mismatch
from mq9.client.runs.task_link import running_task
from mq9.client.runs.waits import SETTLE_S, Waits

# In this many iterations of the event loop, an outcome passes twenty levels of `gather`.
SETTLE_ITERATIONS: Final = 64
# Sequential code counts no iterations. There, a call within this time has not waited for I/O.
PROMPT_S: Final = 0.002
BUSY_S_MAX: Final = 60.0  # A stall waits this long for branches that work.


class Dispatcher:
    """Wakes each call when it may work or take its outcome. After a `mismatch`, none proceeds."""

    def __init__(
        self,
        replay: Replay,
        waits: Waits,
        timeouts: Timeouts,
        started_s: float,
        on_warnings: Callable[[], None],
    ) -> None:
        self.mismatch: Mismatch | None = None
        self.is_sequential = True  # The function itself has made all calls, one after another.
        self.latest: Call | None = None  # The last call that was delivered or dropped.
        self.stalled_s = 0.0  # When the latest stall ended.
        self.has_got_set = False  # `asyncio.wait` has returned several branches at once.
        self._io_watch = IoWatch(replay, waits)
        # The asyncio task that has made each call in `Replay.unplaced`; see `_is_shuffled`.
        self._makers: dict[Call, asyncio.Task[Any] | None] = {}
        self._waiters = Waiters()
        self._replay = replay
        self._waits = waits
        self._timeouts = timeouts
        self._on_warnings = on_warnings
        self._loop = asyncio.get_running_loop()
        self._task: object = None  # The `RunningTask`, whose context marks this run's callbacks.
        self._waiting: dict[Call, asyncio.Future[None]] = {}
        # The calls that have no record yet.
        self._unmatched: set[Call] = set()
        self._released: set[Call] = set()  # The calls whose work may begin.
        # The calls that have entered `admit`. Only these can take an outcome.
        self._awaited: set[Call] = set()
        self._receiver: Call | None = None  # This call has not yet taken its delivered outcome.
        self._position_before = 0  # The position of the replay before that outcome.
        self._iterations_left = 0  # until the function counts as settled
        # The number of open `holding` blocks.
        self._holds = 0
        self._last_news_s = started_s
        self._timer: asyncio.TimerHandle | None = None
        # The number of open `looking` blocks.
        self._looking = 0
        # The waits in `in_order_of_time`, each with the time at which it ended.
        self._ready: list[tuple[int, asyncio.Future[None]]] = []
        waits.on_over = self._wake_all

    @property
    def is_prompt(self) -> bool:
        """Whether the function still reacts to the latest outcome."""
        if self._iterations_left:
            return not self._io_watch.has_woken_caller()
        return self.is_sequential and time.monotonic() - self._last_news_s < PROMPT_S

    def drop_callbacks(self) -> None:
        """Forget the task and the callback of a run that is closed; see `Run.close`."""
        self._on_warnings = lambda: None  # A late call of the program can still cause a warning.
        self._task = object()  # No callback has this mark, so the counting of iterations ends.

    # --- For the calls ----------------------------------------------------------------------------

    def add(self, call: Call) -> None:
        """Give the replay a new call, or reopen one that `withdraw` has removed."""
        self._task = self._task or running_task.get(None)
        self.is_sequential &= call.main and not self._replay.open
        if call.record is not None:
            self._replay.open[call] = None
            self._released.add(call)
            return
        try:
            self._replay.call(call)
        except Mismatch as mismatch:
            self.stop(mismatch)
        if call.record is None:
            self._unmatched.add(call)
        if call in self._replay.unplaced:
            self._makers[call] = asyncio.current_task()
        self._on_news()

    def check_timing(self) -> None:
        """End lockstep if a branch waits for I/O, now or before the function has settled."""
        self._io_watch.watch_all()

    async def admit(self, call: Call) -> bool:
        """Wait until the call may work (True), or the journal has its outcome (False)."""
        self._awaited.add(call)
        await self._check()
        while call not in self._released and not self._has_outcome(call):
            await self._wait(call)
        return call in self._released

    async def receive(self, call: Call) -> None:
        """Return when this outcome is next in the order of delivery."""
        await self._check()
        while call in self._replay.open:
            await self._wait(call)
        self.latest = call
        if not self.is_sequential:
            self._io_watch.watch_receiver()
        self._remove(call)

    def on_stored(self, call: Call) -> None:
        """The broker has the outcome of this call, so it can be delivered."""
        self._replay.stored(call)
        self._advance()

    def drop(self, call: Call, late_ms: int) -> None:
        """Record that the function has cancelled a call."""
        if call is self._receiver:
            # The outcome was delivered, but the function has never seen it.
            self._replay.position = self._position_before
        self._replay.open[call] = None
        try:
            self._replay.drop(call, late_ms)
        except Mismatch as mismatch:
            self.stop(mismatch)
        self.latest = call
        self._remove(call)

    def withdraw(self, call: Call) -> None:
        """Remove a call whose work has ended without an outcome. A replay does it again."""
        self._replay.open.pop(call, None)
        self._remove(call)

    def stop(self, mismatch: Mismatch) -> None:
        """Stop all calls. The task pauses when the running steps are stored."""
        self.mismatch = self.mismatch or mismatch
        self._waits.is_urgent = True
        self._waits.set_replaying(is_replaying=False)
        self._wake_all()

    @contextmanager
    def holding(self) -> Iterator[None]:
        """Deliver no outcome during a request that a replay does not repeat.

        Otherwise another branch could overtake the requesting one in this run, but not in a replay.
        """
        self._holds += 1
        try:
            with self._waits.work():
                yield
        finally:
            self._holds -= 1
            self._on_news()

    async def settled(self) -> None:
        """Return when the function has reacted to all outcomes that need no request."""
        while True:
            await asyncio.sleep(0)
            is_waking_receiver = self._receiver in self._waiting and not self._waits.is_over
            if not (self._iterations_left or is_waking_receiver):
                return

    # --- Waits that have ended while no run was active --------------------------------------------

    @contextmanager
    def looking(self) -> Iterator[None]:
        """Enclose the request with which a wait finds out whether it is over.

        `in_order_of_time` releases no wait during such a request, because the reply can show an
        earlier end.
        """
        self._looking += 1
        try:
            with self._waits.work():
                yield
        finally:
            self._looking -= 1
            self._on_news()

    async def in_order_of_time(self, time_ms: int) -> None:
        """Return after all waits that ended before `time_ms`, on the broker's clock."""
        if len(self._replay.open) <= 1:
            return
        released = self._loop.create_future()
        self._ready.append((time_ms, released))
        self._on_news()
        with self._waits.work():
            await released
        await self._check()

    def _release_ready(self) -> None:
        ready, self._ready = self._ready, []
        for _, future in sorted(ready, key=lambda pair: pair[0]):
            _resolve(future)

    # --- The loop ---------------------------------------------------------------------------------

    def _has_outcome(self, call: Call) -> bool:
        return call.record is not None and call.record.ended is not None

    def _check(self) -> Awaitable[None]:
        """Await this before a call proceeds. After a mismatch, it waits for the end of the run."""
        return self._waits.enter() if self.mismatch is None else self._waits.halt()

    async def _wait(self, call: Call) -> None:
        self._waiting[call] = future = self._loop.create_future()
        try:
            await future
        finally:
            del self._waiting[call]
        await self._check()

    def _wake_all(self) -> None:
        self._release_ready()
        for future in self._waiting.values():
            _resolve(future)

    def _remove(self, call: Call) -> None:
        self._released.discard(call)
        self._awaited.discard(call)
        self._unmatched.discard(call)
        self._makers.pop(call, None)
        if call is self._receiver:
            self._receiver = None
        self._on_news()

    def _on_news(self) -> None:
        self._last_news_s = time.monotonic()
        if self.is_sequential:
            self._advance()
        else:
            self._settle()

    def _settle(self) -> None:
        """Start counting iterations, or start again. `_advance` follows the last iteration."""
        if not self._iterations_left:
            self._note_due_tasks()
            self._loop.call_soon(self._on_iteration)
            self._waits.set_replaying(is_replaying=True)
        self._iterations_left = SETTLE_ITERATIONS

    def _note_due_tasks(self) -> None:
        if not (self.is_sequential or self._replay.matcher.lockstep.is_timed):
            self._io_watch.on_due(due_tasks(self._loop, running_task, self._task))

    def _on_iteration(self) -> None:
        self._note_due_tasks()
        self._io_watch.look()
        if may_have_callbacks(self._loop, running_task, self._task):
            self._iterations_left -= 1
        else:
            # Nothing of this run is ready, so more iterations would change nothing.
            self._iterations_left = 0
        if self._iterations_left:
            self._loop.call_soon(self._on_iteration)
            return
        self._io_watch.on_settled()
        self._advance(has_settled=True)

    def _advance(self, *, has_settled: bool = False) -> None:
        """Take the next decision, unless the function is still settling."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._iterations_left:
            return
        if self.mismatch is None and not self._waits.is_over:
            try:
                self._decide(has_settled=has_settled)
            except Mismatch as mismatch:
                self.stop(mismatch)
        self._waits.set_replaying(is_replaying=self._is_active())

    def _is_active(self) -> bool:
        return (
            bool(self._iterations_left or self._timer or self._receiver) and self.mismatch is None
        )

    def _decide(self, *, has_settled: bool) -> None:
        """Fire a recorded timeout, or release new work and deliver the next outcome."""
        replay = self._replay
        if self._ready and not self._looking:
            self._release_ready()
        if self._receiver is not None or self._holds:
            return
        if not (replay.open or replay.warnings):
            return
        if (expired := self._timeouts.next_expired()) is not None:
            if has_settled:
                self._timeouts.repeat(*expired)
            self._settle()
            return
        for call in replay.to_execute():
            self._released.add(call)
            self._unmatched.discard(call)
            _resolve(self._waiting.get(call))
        if self._unmatched and not has_settled:  # A sibling may have the exact input.
            self._settle()
            return
        if has_settled and self._released:
            self._timeouts.watch()
        if self._awaited or has_settled:
            self._deliver()
        elif replay.open and not self._released:  # The call is not awaited yet.
            self._settle()
        if replay.warnings:
            self._on_warnings()

    def _deliver(self) -> None:
        """Wake the call whose outcome is next. If there is none, look again later."""
        self._position_before = self._replay.position
        unplaced = list(self._replay.unplaced)
        for each in unplaced:
            each.shuffled = self._is_shuffled(each)
        call = self._replay.to_deliver()
        for each in unplaced:
            if each.record is not None:
                self._unmatched.discard(each)
        if call is not None and call in self._awaited:
            self._receiver = call
            _resolve(self._waiting.get(call))
        elif call is not None or unplaced:
            self._settle()
        elif self._replay.patience_ms() is not None:
            self._timer = self._loop.call_later(SETTLE_S, self._on_silence, SETTLE_S)

    def _is_blocked(self) -> bool:
        """Return whether the expected call must come from the only branch, which waits."""
        missing = self._replay.missing()
        if not self.is_sequential or missing is None:
            return False
        if not missing.began.main or self._expects_drop():
            return False
        survey = self._waits.survey()
        timeout_can_wake_it = survey.has_join or survey.is_shuffled
        return not timeout_can_wake_it

    def _is_shuffled(self, call: Call) -> bool:
        """Whether a set can have given the call another item than in the first run."""
        if call.kind == ANSWER and call.main and self.has_got_set:
            return True
        maker = self._makers.pop(call, None)
        if maker is None:
            return False
        # A loop also chooses the items of the branches that it starts, unless these have scopes.
        outer = () if call.in_sequence else (*self._waiters.of(maker), self._waits.function)
        return any(iterates_set(each) for each in (maker, *outer) if each is not None)

    def _on_silence(self, silence_s: float) -> None:
        """Stall, if the expected call cannot come any more.

        `silence_s` is the sum of the timers so far, and not the time on the clock. While an
        overloaded machine delays a timer, it delays the function too.
        """
        if self._waits.is_over or self.mismatch is not None:
            return
        replay = self._replay
        survey = self._waits.survey()

        # Waiting cannot help if the only branch is blocked, or if the call came at once in the
        # recorded run and no branch is queued now.
        cannot_come = self._is_blocked() or not (replay.late_ms() or survey.is_queued)
        is_overdue = cannot_come or silence_s * 1000 >= (replay.patience_ms() or 0)
        is_working = survey.is_busy or self._waits.has_work or self._waits.is_waking()
        if not is_overdue or (is_working and silence_s < BUSY_S_MAX):
            pause_s = max(SETTLE_S, silence_s / 8)
            self._timer = self._loop.call_later(pause_s, self._on_silence, silence_s + pause_s)
            return
        try:
            # `as_completed` hides the tasks that it has started, and so their semaphore.
            replay.stall(queued=survey.is_limited or survey.is_shuffled)
        except Mismatch as mismatch:
            self.stop(mismatch)
        self._unmatched = {each for each in self._unmatched if each.record is None}
        self._last_news_s = self.stalled_s = time.monotonic()
        self._advance(has_settled=True)

    def _expects_drop(self) -> bool:
        """Return whether the recorded run has cancelled a call that is open now."""
        return any(
            call.record is not None and call.record.dropped is not None
            for call in self._replay.open
        )


def _resolve(future: asyncio.Future[None] | None) -> None:
    if future is not None and not future.done():
        future.set_result(None)
