"""Notices that a branch waits for I/O outside steps beside other branches, which ends lockstep.

The time of a call cannot show this. The function itself may have waited, and then started its
branches, whose order is the same in each run. And on a busy event loop, I/O often ends while the
function still reacts to an outcome, so the call that follows looks prompt.

So this looks at the branches in each iteration of the event loop, until the function has settled. A
wait for I/O lasts at least one iteration.

No stack leads to a branch that has made no call yet, if `as_completed` or nobody waits for it. Such
a branch shows when its I/O ends, because the event loop then queues it. That alone does not end
lockstep, since it can be a background task. But its next call is not prompt.
"""

import asyncio
from typing import Any, Final, Protocol

from mq9.client.inspection.stacks import awaiters_of, survey_outside_calls
from mq9.client.replay.machine import Replay

# Iterations in which all branches are visited, which covers branches nested as deeply. A function
# that starts one branch in each iteration would otherwise need quadratic time.
_FULL_LOOKS_MAX: Final = 8


class RunTasks(Protocol):
    """The asyncio tasks of one run. `Waits` implements this."""

    function: asyncio.Task[Any] | None
    branches: set[asyncio.Task[Any]]

    def known_tasks(self) -> list[asyncio.Task[Any]]: ...


class IoWatch:
    """The branches of one run that can begin to wait for I/O before the function settles."""

    def __init__(self, replay: Replay, run: RunTasks) -> None:
        self._replay = replay
        self._run = run
        self._watches_all = False
        self._full_looks = 0  # since the function has last settled
        self._tasks: set[asyncio.Task[Any]] = set()
        self._woken: set[asyncio.Task[Any]] = set()  # by I/O, since the function has last settled

    def watch_all(self) -> None:
        """Watch all branches, because new ones have started, and any of them can wait for I/O."""
        if not self._watches_all:
            self._watches_all = True
            self.look()

    def watch_receiver(self) -> None:
        """The current task has received an outcome. It continues, and then those that await it."""
        task = asyncio.current_task()
        has_siblings = len(self._run.branches) > 1
        if task is not None and has_siblings and not self._replay.matcher.lockstep.is_timed:
            tasks = (task, *awaiters_of(task))
            self._tasks.update(each for each in tasks if each is not self._run.function)

    def look(self, *, is_last: bool = False) -> None:
        """End lockstep if a watched branch waits for I/O."""
        if not (self._watches_all or self._tasks) or self._replay.matcher.lockstep.is_timed:
            return
        survey = survey_outside_calls()
        if self._watches_all and (is_last or self._full_looks < _FULL_LOOKS_MAX):
            self._full_looks += 1
            survey.add_tasks(self._run.known_tasks())
        for task in self._tasks:
            survey.add_task_alone(task)
        if survey.tasks_in_io - {self._run.function}:
            self._replay.on_timing()

    def on_due(self, tasks: list[asyncio.Task[Any]]) -> None:
        """These tasks of the run are about to continue."""
        survey = survey_outside_calls()
        for task in tasks:
            survey.add_task_alone(task)
        self._woken |= survey.tasks_in_io - {self._run.function}

    def has_woken_caller(self) -> bool:
        """Whether I/O has just woken the current task, or one that has started and awaits it."""
        task = asyncio.current_task() if self._woken else None
        return task is not None and not self._woken.isdisjoint((task, *awaiters_of(task)))

    def on_settled(self) -> None:
        """No branch runs any more without a further event."""
        if self._full_looks >= _FULL_LOOKS_MAX:
            self.look(is_last=True)
        self._watches_all, self._full_looks = False, 0
        self._tasks.clear()
        self._woken.clear()
