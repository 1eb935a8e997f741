"""Steps for a framework that knows nothing of its task.

An adapter sees where an agent begins and ends. A recorded HTTP client or tool sees only single
calls, from a framework that may catch each exception. So the run itself supervises them:

    1. A call is decided at once: by its key, else by its position, else it is new.
    2. No new call begins while finished work of its branch is unused. If the framework has left the
       recorded path, the task pauses, because the new path could repeat that work.
    3. A `Supervisor` has the last word when the function ends.

docs/design/frameworks.md#recorded-calls has the reasons.
"""

# ruff: noqa: SLF001  # this class is a further interface of RunningTask

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count, takewhile
from typing import Any, Final, NamedTuple

from mq9.client.data.sealing import stored_name
from mq9.client.durable.own_class_results import OWN_CLASS
from mq9.client.durable.running_task import RunningTask
from mq9.client.durable.steps import Step, StepPlan
from mq9.client.replay.calls import Call, Mismatch
from mq9.client.replay.journal import ANSWER, STEP, Record
from mq9.client.replay.notices import Notice
from mq9.client.replay.reports import UNUSED
from mq9.client.runs.run import StepScope, branch_of, branch_scope, current_branch, current_step
from mq9.client.runs.task_link import running_tasks
from mq9.client.runs.waits import SETTLE_S
from mq9.client.runtime.background import call_on

# A parallel agent in the same branch gets this long to reach its next recorded call.
_PATIENCE_S: Final = 5.0
# A blocked thread looks busy, so its question would wait much longer for the end of the run.
_THREAD_QUESTION_S_MAX: Final = 1.0


class PlannedStep(NamedTuple):
    """A step that is about to be made, with what the journal has for it."""

    name: str
    call: Call
    has_outcome: bool
    is_by_position: bool = False  # Its record has another key.
    is_interrupted: bool = False  # An earlier run has made this call, but left no outcome.


def open_step(task: RunningTask) -> StepScope | None:
    """Return the step of this task in which the caller runs. Any thread can call this."""
    step = current_step.get()
    return step if step is not None and step.link is task.link else None


def notify_running_tasks(name: str, code: str, text: str) -> None:
    """Give a notice to each task whose function is running. Any thread can call this."""

    def notify(task: RunningTask) -> None:
        if not task.link.has_ended:
            task.open_run().notify(Notice(name, code, text))

    for task in tuple(running_tasks):
        call_on(task.link.loop, notify, task)


class SupervisedSteps:
    """The steps of one run. All methods need the event loop of the worker."""

    def __init__(self, task: RunningTask) -> None:
        self._task = task
        self._run = run = task.open_run()
        self.journal = run.replay.journal  # A snapshot replaces it, and then this object too.
        unread = {each.call for each in task._stored.answered if each.is_unread}
        self._unread = [each for each in self.journal.records.values() if each.began.id in unread]
        # By branch: the work that earlier runs have finished, and this run may not have reached.
        self._finished: defaultdict[int, list[Record]] = defaultdict(list)
        for record in self.journal.records.values():
            is_finished = record.has_succeeded or record.began.id in unread
            # What has followed a void error is not reached if the failed call succeeds now.
            is_on_path = not (record.is_saved or record.is_after_void)
            if is_finished and record.began.optional and is_on_path:
                self._finished[record.scope].append(record)

    @property
    def is_current(self) -> bool:
        """Whether the function has saved no snapshot since this object was made."""
        return self._run.replay.journal is self.journal

    @property
    def branch(self) -> str:
        """The path of the caller's branch."""
        return branch_of(self._run.link).scope

    @contextmanager
    def in_branch(self, name: str) -> Iterator[None]:
        """Give the calls in the block their own rows in this branch, even inside a step."""
        link = self._run.link
        was_framework = branch_of(link).is_framework
        token = current_step.set(None)
        current_branch.set(branch_of(link)._replace(is_framework=True))
        try:
            with branch_scope(link, name):
                yield
        finally:
            current_branch.set(branch_of(link)._replace(is_framework=was_framework))
            current_step.reset(token)

    # --- Steps ------------------------------------------------------------------------------------

    def plan(self, name: str, key: str, position: str = "", *, is_new: bool = False) -> PlannedStep:
        """Find the record with this key, or else the finished one at `position`.

        With `is_new`, the position only marks the call for later runs.
        """
        run = self._run
        run.link.check_running("step")
        call = run.describe(STEP, name, key.encode(errors="replace"))
        call.keyed = call.optional = True
        matcher = run.replay.matcher
        if (record := matcher.keyed(STEP, call.name, call.input)) is not None:
            has_outcome = record.ended is not None
            return PlannedStep(name, call, has_outcome, is_interrupted=not has_outcome)
        if not position:
            return PlannedStep(name, call, has_outcome=False)
        # A call that was cancelled or has failed keeps its place, so its successor has the next.
        for number in count():
            call.place = run.number_for(f"{position} {number}")
            record = matcher.index.at_place(call)
            if record is None:
                break
            if record.ended is not None and not is_new:
                call.input = record.input
                return PlannedStep(name, call, has_outcome=True, is_by_position=True)
        return PlannedStep(name, call, has_outcome=False)

    def has_outcome(self, name: str, key: str) -> bool:
        """Whether the journal has an outcome for this key that the run has not used."""
        has_unused_records = self._run.replay.matcher.index.unclaimed_count > 0
        return has_unused_records and self.plan(name, key).has_outcome

    async def step(self, planned: PlannedStep, function: Callable[[], Awaitable[Any]]) -> Any:
        """Return the stored result or raise the stored error. Otherwise, run the function."""
        run, task = self._run, self._task
        plan = StepPlan(
            planned.name, partial(function), input=b"", is_async=True, convert=OWN_CLASS
        )
        run.become_durable()
        step = Step(run, plan, task._live_output, task._in_thread)
        return await step.result(run.begin(planned.call, is_repeatable=True))

    def is_stored(self, failure: BaseException) -> bool:
        """Whether a step has raised this exception as its outcome."""
        return bool(self._run.calls_behind(failure, with_context=False))

    def latest_errors(self) -> list[Call]:
        """Return the failed calls that no successful call has followed."""

        def has_not_succeeded(call: Call) -> bool:
            return call.record is None or not call.record.has_succeeded

        return list(takewhile(has_not_succeeded, reversed(self._run.replay.calls)))

    def repeat(self, calls: Iterable[Call]) -> None:
        """Let these failed calls run again in the next attempt, if this one fails."""
        self._run.repeated_calls += calls

    def notify(self, name: str, code: str, text: str) -> None:
        """Log a notice and add it to the task, once for each name and code."""
        self._run.notify(Notice(name, code, text))

    # --- Finished work ----------------------------------------------------------------------------

    async def await_finished_work(self, branch: str, detail: str, *, blocks_others: bool) -> None:
        """Return when the replay has reached all finished calls of a branch. Otherwise pause.

        With `blocks_others`, parallel agents cannot reach theirs before the caller's call returns.
        Then only the calls count that began after the latest outcome, as the caller's does.
        """
        number = self._run.number_for(branch)
        after = self._run.replay.position if blocks_others else 0

        def awaited_records() -> list[Record]:
            return [each for each in self._unused_in(number) if each.began.id > after]

        unused, since_s = awaited_records(), time.monotonic()
        while unused:
            late_s = max(each.began.late_ms for each in unused) / 1000
            if time.monotonic() - since_s > _PATIENCE_S + 2 * late_s:
                self._run.dispatcher.stop(Mismatch(UNUSED, unused[0], detail=detail))
                await self._run.waits.halt()
            await asyncio.sleep(SETTLE_S)
            await self._run.waits.enter()
            earlier_count, unused = len(unused), awaited_records()
            if len(unused) < earlier_count:
                since_s = time.monotonic()

    def unused_count(self, branches: Iterable[str], ignored_name: str) -> int:
        """Return how many finished calls of these branches the run has not reached."""
        ignored_name = stored_name(self._run.secret, ignored_name)
        numbers = map(self._run.number_for, branches)
        unused = (each for number in numbers for each in self._unused_in(number))
        return sum(each.began.name != ignored_name for each in unused)

    def _unused_in(self, branch: int) -> list[Record]:
        unused = [each for each in self._finished.pop(branch, ()) if not each.is_claimed]
        if unused:
            self._finished[branch] = unused
        return unused

    def pause_for_unread_answer(self, branches: Iterable[str], detail: str) -> None:
        """At the end of the function: pause if no call has taken a new answer in these branches."""
        numbers = set(map(self._run.number_for, branches))
        for record in self._unread:
            if record.began.kind == ANSWER and record.scope in numbers and not record.is_claimed:
                self._run.dispatcher.stop(Mismatch(UNUSED, record, detail=detail))
                return

    # --- Waits ------------------------------------------------------------------------------------

    def add_work(self, count: int) -> None:
        """Change the number of running steps, which keep the run from suspending."""
        self._run.waits.add_work(count)

    def hurry_question(self) -> None:
        """Let the run end soon after a question, because a thread of the framework waits for it."""
        self._run.waits.question_s_max = _THREAD_QUESTION_S_MAX
