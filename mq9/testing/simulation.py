"""Runs a function in a unit test, without a broker.

    outcome = await simulate(research, "tea", answers={"approval": True})

The function runs with the real code of a worker, and starts again after each wait, as it does in
production. stand_in.py answers its requests. When all tasks wait, the clock moves to the next time
at which something happens.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Final, Unpack

from mq9.client.consumers.consumer import CLEAN_UP_S
from mq9.client.data.wire import Payload
from mq9.client.runtime.background import running_loop
from mq9.errors import Mq9Error, error
from mq9.testing.outcome import Outcome, outcome_of
from mq9.testing.replay_oracle import ReplayOracle
from mq9.testing.script import Script, ScriptError, ScriptOptions
from mq9.testing.stand_in import StandIn
from mq9.testing.stand_in_client import SimulatedRun, StandInClient
from mq9.testing.stored_tasks import StoredTask

ADDRESS: Final = "simulation"
RUNS_MAX: Final = 1000  # of one task; an endless loop around a wait reaches this in seconds
# A run that waits for a subtask suspends within this time if it can, and so within several
# iterations of the event loop. It counts in slices, because one stall of the process would use it
# up at once.
QUIET_S: Final = 0.1
QUIET_SLICES: Final = 10


async def simulate(
    function: Callable[..., Any], payload: Payload = None, **script: Unpack[ScriptOptions]
) -> Outcome:
    """Run a function of a worker for one task, until the task and its clean-up have ended.

    Sleeps pass at once.

    Raises ScriptError if the function needs something that `script` does not have: see
    ScriptOptions.
    """
    return await Simulation(function, script).run(payload)


def simulate_sync(
    function: Callable[..., Any], payload: Payload = None, **script: Unpack[ScriptOptions]
) -> Outcome:
    """Run `simulate` in a test without `async`. The function can have `async` or not."""
    return run_to_end(simulate(function, payload, **script))


def run_to_end[Result](work: Coroutine[Any, Any, Result]) -> Result:
    """`asyncio.run`, also in a thread that has an event loop."""
    if running_loop() is None:
        return asyncio.run(work)
    with ThreadPoolExecutor(1) as threads:
        return threads.submit(asyncio.run, work).result()


class Simulation:
    """One task from its start to its end, with its subtasks."""

    def __init__(self, function: Callable[..., Any], options: ScriptOptions) -> None:
        self.script = Script(options)
        self.stand_in = StandIn(self.script, function)
        self.oracle = ReplayOracle()  # of the task that the test has opened
        self.runs: dict[StoredTask, SimulatedRun] = {}  # that have not ended
        self._performing: set[asyncio.Task[None]] = set()
        self._changed = asyncio.Event()  # each change sets it, and replaces it
        self._waiting_for_child: Counter[SimulatedRun | None] = Counter()
        self._failure: BaseException | None = None

    async def run(self, payload: Payload) -> Outcome:
        """See `simulate`."""
        task = await StandInClient(self).submit(ADDRESS, payload)
        try:
            await self._run_tasks()
        finally:
            await self._stop_runs()
        if self.script.cancel_at is not None and not self.stand_in.is_canceled:
            root = self.stand_in.root
            text = (
                f"the task is {root.state}, and has not reached cancel_at={self.script.cancel_at!r}"
            )
            raise ScriptError(text) from root.error
        return await outcome_of(self.stand_in, task)

    async def _run_tasks(self) -> None:
        tasks = self.stand_in.tasks
        while self._failure is None:
            self._start_runs()
            if not self.runs and all(task.has_ended for task in tasks.by_name.values()):
                return
            if not self.runs or await self._is_quiet():
                if not tasks.skip():
                    raise ScriptError(_why_stuck(list(tasks.by_name.values())))
                self.on_change()
        raise self._failure

    def _start_runs(self) -> None:
        """Start a run for each task that waits for a worker.

        A task has one run at a time, and its clean-up begins after its last run.
        """
        blocked = {*self.runs, *(task.cleanup for task in self.runs)}
        for task in self.stand_in.tasks.by_name.values():
            if task.state != "submitted" or task.letter is None or task in blocked:
                continue
            if task.attempt == RUNS_MAX:
                questions = [asked.value for asked in self.stand_in.questions if asked.task is task]
                hint = (
                    f"; its last question was {questions[-1]!r}"
                    if questions
                    else ": end its loop with a signal or `cancel_at`"
                )
                raise ScriptError(
                    f"the function has started {RUNS_MAX} times, and the task has not ended{hint}"
                ) from task.error
            self.runs[task] = run = SimulatedRun(self, task, task.letter)
            performing = asyncio.create_task(self.perform(run))
            self._performing.add(performing)
            performing.add_done_callback(self._performing.discard)

    async def perform(self, run: SimulatedRun) -> None:
        """Run the function once."""
        try:
            await run.perform()
        except Exception as failure:  # noqa: BLE001  # the test gets it
            self.fail(failure)
        finally:
            del self.runs[run.task]
            self.on_change()

    async def _is_quiet(self) -> bool:
        """Wait briefly for a change, and return whether the clock must move for anything to happen.

        That is so if nothing has changed and all runs wait for subtasks.
        """
        changed = self._changed
        for _ in range(QUIET_SLICES):
            with suppress(TimeoutError):
                async with asyncio.timeout(QUIET_S / QUIET_SLICES):
                    await changed.wait()
            if changed.is_set():
                return False
        return all(self._waiting_for_child[run] for run in self.runs.values())

    async def _stop_runs(self) -> None:
        for run in self.runs.values():
            run.stop()
        self.on_change()
        if self._performing:
            await asyncio.wait(self._performing, timeout=CLEAN_UP_S)
        for run in self.runs.values():  # a thread cannot be stopped
            run.function.close()

    # --- For the runs -----------------------------------------------------------------------------

    def on_change(self) -> None:
        """The state of a task may have changed."""
        for run in self.runs.values():
            if run.task.state == "canceled":
                run.stop()
        self._changed.set()
        self._changed = asyncio.Event()

    async def next_change(self, parent: SimulatedRun | None) -> None:
        """Wait for `on_change`. `parent` is the run, if it waits for a subtask."""
        self._waiting_for_child[parent] += 1
        try:
            await self._changed.wait()
        finally:
            self._waiting_for_child[parent] -= 1

    def on_returned(self, run: SimulatedRun) -> None:
        """A function has returned, and its result is not stored yet."""

    def fail(self, failure: BaseException) -> Mq9Error:
        """End the simulation with this exception, which the function must not catch.

        Returns another one for its request.
        """
        self._failure = self._failure or failure
        for run in self.runs.values():
            run.stop()
        self.on_change()
        return error("DELIVERY_LOST", msg_id=0)


def _why_stuck(tasks: list[StoredTask]) -> str:
    names = [
        name for task in tasks if task.wait is not None for name in task.wait.get("signals", ())
    ]
    if not names:
        return "the task waits for something that never comes"
    return f"the function waits for the signal {names[0]!r} without a deadline: add one to signals={{{names[0]!r}: ...}}"
