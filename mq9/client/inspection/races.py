"""Notices when the function, or the owner of a scope, acts on a race that no row decides.

That is so if it makes a call after one of its branches has ended, while others still run. If I/O
has chosen the winner, a changed argument may then name another winner, and not merely a new token.
A release that delays a branch has the same effect, also after all branches have ended.

A branch can act on a race of its own branches too. Its changed argument must not count as a new
item.
"""

import asyncio
from collections import defaultdict
from concurrent.futures import Future
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from mq9.client.inspection.stacks import Waiters, can_win, current_job
from mq9.client.replay.calls import Call
from mq9.client.replay.journal import STEP
from mq9.client.replay.machine import Replay


@dataclass(slots=True)
class _Branches:
    """The branches of one sequence that have made a call, and have not ended."""

    tasks: set[asyncio.Task[Any]] = field(default_factory=set)
    jobs: set[Future[Any]] = field(default_factory=set)  # The jobs of thread pools.
    has_winner: bool = False  # A branch has ended since the last outcome of the sequence.
    has_race: bool = False  # Such a branch has ended in a native race.
    has_late_winner: bool = False  # A branch has ended after I/O, in `wait` or `as_completed`.
    records_races: bool = False  # The sequence uses `task.first` or another explicit form.

    def poll_jobs(self) -> None:
        """Notice the jobs that have ended.

        A callback of a job would be too late: it would run after the function has continued.
        """
        ended = {each for each in self.jobs if each.done()}
        self.jobs -= ended
        self.has_winner |= bool(ended)


class Races:
    """The branches of each sequence, by the path of its scope."""

    def __init__(self) -> None:
        self._branches: defaultdict[str, _Branches] = defaultdict(_Branches)
        # For each branch, the sequences around it, and whether it owns a scope.
        self._parents: dict[asyncio.Task[Any], tuple[list[_Branches], bool]] = {}
        self._waiters = Waiters()
        # The tasks that can learn the winner of a race which the first run has already begun.
        self._readers: set[asyncio.Task[Any]] = set()
        self._has_added_call = False  # A branch has made a new call before a recorded one.

    def on_recorded_branch_call(self) -> None:
        """Note that a call of the current task has a record: the first run has come this far."""
        if (task := asyncio.current_task()) is None:
            return
        is_behind_race = False
        for awaited, waiter in pairwise([task, *self._waiters.of(task)]):
            is_behind_race |= can_win(awaited)
            if is_behind_race:
                self._readers.add(waiter)

    def may_name_winner(self, call: Call) -> bool:
        """Whether an argument of this call of the current task can be the winner of such a race."""
        return bool(call.args) and asyncio.current_task() in self._readers

    def on_branch_call(self, call: Call, scope: str) -> None:
        """The current task, or the thread that it stands for, makes this call."""
        parents = self._sequences_around(call, scope)
        job, task = current_job()[0], asyncio.current_task()
        if job is not None:
            for parent in parents:
                parent.poll_jobs()
                parent.jobs.add(job.future)
        elif task is not None and parents and task not in self._parents:
            for parent in parents:
                parent.tasks.add(task)
            self._parents[task] = parents, call.ordered

    def _sequences_around(self, call: Call, scope: str) -> list[_Branches]:
        """Return the sequences that the end of this branch can wake, from the innermost one on.

        The branches between them may make no call of their own, and only wait for this one.
        """
        names = scope.split("/") if scope else []
        innermost = len(names) - 1 if call.ordered else len(names)
        sequences = []
        for length in range(innermost, -1, -1):
            sequence = self._branches["/".join(names[:length])]
            if sequence.records_races and length < len(names):
                break  # The journal decides when this scope ends.
            sequences.append(sequence)
        return sequences

    def on_branch_ended(
        self, task: asyncio.Task[Any], *, is_in_race: bool, is_late_winner: bool
    ) -> None:
        parents, has_scope = self._parents.pop(task, ([], False))
        for parent in parents:
            parent.tasks.remove(task)
            parent.has_winner = True
            parent.has_race |= is_in_race
            parent.has_late_winner |= is_late_winner and not has_scope

    def on_outcome(self, call: Call, scope: str) -> None:
        """A call has received its outcome. If it is in a sequence, no branch has woken that."""
        self._has_added_call |= _follows_newer_call(call)
        if call.in_sequence and (branches := self._branches.get(scope)) is not None:
            branches.poll_jobs()
            branches.has_winner = branches.has_race = branches.has_late_winner = False

    def follows_race(self, call: Call, scope: str, replay: Replay) -> bool:
        """Whether a call of a sequence acts on a race of its branches."""
        branches = self._branches[scope]
        if call.kind == STEP and not call.work:  # Only an explicit form has no function.
            self._branches[scope] = _Branches(records_races=True)
            return False
        branches.poll_jobs()
        has_changed_code = self._has_added_call or replay.matcher.has_abandoned_records
        if branches.has_race and has_changed_code:
            return True
        missing = replay.missing()
        is_of_branch = missing is not None and not (
            missing.in_sequence and missing.scope == call.scope
        )
        has_losers = bool(branches.tasks or branches.jobs) or is_of_branch
        return branches.has_late_winner or (branches.has_winner and has_losers)


def _follows_newer_call(call: Call) -> bool:
    """Whether the previous call of this branch was recorded later than this one."""
    previous = call.follows.record if call.follows else None
    if call.record is None or previous is None:
        return False
    return previous.began.id > call.record.began.id
