"""The tasks and the clock of a simulation: what a broker would store, and when a task continues.

No IO.

The clock stands still until `skip` moves it. This module knows nothing of what rows mean to a
function, as a broker does not.
"""

import heapq
import itertools
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from mq9.client.durable.cleanup import CLEANUP_OF
from mq9.client.replay.journal import CLEANUP, RESULT, STEP
from mq9.client.runs.snapshots import CONTINUED
from mq9.client.tasks.task import ENDED
from mq9.protocol.usage import Usage

Fields = dict[str, Any]


class Letter(NamedTuple):
    """A message of a task."""

    payload: bytes
    headers: dict[str, str]


@dataclass(eq=False)
class StoredTask:
    """The state of one simulated task.

    `letter` is the message that waits for a worker or that a worker has. Without one, the task
    waits, asks or has ended.
    """

    address: str
    name: str
    function: Callable[..., Any]
    input: Letter
    letter: Letter | None = None
    state: str = "submitted"
    reason: str = ""
    attempt: int = 0
    failures: int = 0  # of the present message
    error: Exception | None = None  # of the latest run
    wait: Fields | None = None
    # with the fields that describe it in a reply; the same for the snapshot
    result: Fields = field(default_factory=dict)
    snapshot: Fields = field(default_factory=dict)
    rows: list[Fields] = field(default_factory=list)
    signals: list[Fields] = field(default_factory=list)
    progress: list[Any] = field(default_factory=list)
    parts: dict[int, Any] = field(default_factory=dict)  # by number
    restarts: int = 0  # how often parts have become void
    children: dict[tuple[str, str], StoredTask] = field(default_factory=dict)  # by address and key
    cleanup: StoredTask | None = None

    @property
    def has_ended(self) -> bool:
        return self.state in ENDED

    @property
    def usage(self) -> Usage:
        """The total model usage of the task's steps and subtasks."""
        own = (Usage(**row["usage"]) for row in self.rows if "usage" in row)
        return sum((*own, *(child.usage for child in self.children.values())), Usage())

    def withdraw_parts(self, first: float) -> None:
        """Make the parts before this number void."""
        kept = {number: part for number, part in self.parts.items() if number >= first}
        self.restarts += len(kept) < len(self.parts)
        self.parts = kept


class _Timer(NamedTuple):
    due_ms: int
    number: int
    action: Callable[[], object]
    is_needed: Callable[[], bool]


class StoredTasks:
    """All tasks, by name."""

    def __init__(self) -> None:
        self.start_ms = self.now_ms = round(time.time() * 1000)
        self.by_name: dict[str, StoredTask] = {}
        self._timers: list[_Timer] = []
        self._numbers = itertools.count()

    # --- Time -------------------------------------------------------------------------------------

    def call_at(
        self, due_ms: int, action: Callable[[], object], is_needed: Callable[[], bool]
    ) -> None:
        """Call `action` at this time, if it is still needed then."""
        if due_ms <= self.now_ms:
            action()
        else:
            heapq.heappush(self._timers, _Timer(due_ms, next(self._numbers), action, is_needed))

    def skip(self) -> bool:
        """Move the clock to the next action, and call it. Returns False if there is none."""
        while self._timers:
            timer = heapq.heappop(self._timers)
            if timer.is_needed():
                self.now_ms = timer.due_ms
                timer.action()
                return True
        return False

    # --- States -----------------------------------------------------------------------------------

    def open(
        self, address: str, function: Callable[..., Any], letter: Letter, delay_ms: int = 0
    ) -> StoredTask:
        """Add a task."""
        name = f"task{len(self.by_name) + 1}"
        task = self.by_name[name] = StoredTask(address, name, function, letter)
        self.offer_later(task, letter, delay_ms)
        return task

    def offer(self, task: StoredTask, letter: Letter) -> None:
        """Mark the task as submitted, so that a worker gets this message."""
        task.state, task.letter, task.wait = "submitted", letter, None

    def offer_later(self, task: StoredTask, letter: Letter, delay_ms: int) -> None:
        """Offer the message to a worker after `delay_ms`, unless the task has ended by then."""
        task.state, task.letter = "submitted", None
        self.call_at(
            self.now_ms + delay_ms, lambda: self.offer(task, letter), lambda: not task.has_ended
        )

    def begin_wait(self, task: StoredTask, state: str, wait: Fields) -> None:
        """Suspend a task that its worker has given back. `wait` is the field of the request."""
        task.state, task.letter, task.wait, task.failures = state, None, wait, 0
        if len(task.signals) > wait.get("signals_after", 0) and wait.get("signals"):
            self._continue(task)
        elif "until_ms" in wait:
            self.call_at(wait["until_ms"], lambda: self._continue(task), lambda: task.wait is wait)
        self._check_children(task)

    def _continue(self, task: StoredTask) -> None:
        self.offer(task, Letter(task.input.payload, {**task.input.headers, CONTINUED: "true"}))

    def _check_children(self, task: StoredTask) -> None:
        """Continue a waiting task as soon as one of the children that it waits for has ended.

        A broker lets the other children run for up to a minute. Here, that would only cost time.
        """
        names = (
            task.wait.get("children", ()) if task.wait is not None and not task.has_ended else ()
        )
        if any(self.by_name[name].has_ended for name in names):
            self._continue(task)

    def signal(self, task: StoredTask, name: str, value: Any) -> None:
        """Store a signal."""
        task.signals.append(
            {"number": len(task.signals) + 1, "name": name, "value": value, "time_ms": self.now_ms}
        )
        if task.wait is not None and name in task.wait.get("signals", ()):
            self._continue(task)

    def add_row(self, task: StoredTask, row: Fields) -> None:
        """Store an element of `steps`."""
        due_ms = self.now_ms + row["delay_ms"] if "delay_ms" in row else row.get("at_ms", 0)
        task.rows.append(
            {**row, "number": len(task.rows) + 1, "attempt": task.attempt, "due_ms": due_ms}
        )
        if row["kind"] in (STEP, RESULT) and "error" not in row:
            task.failures = 0

    def end(self, task: StoredTask, state: str, reason: str = "") -> None:
        """End a task and its open subtasks, open its clean-up, and continue its parent."""
        if task.has_ended:
            return
        task.state, task.reason, task.letter, task.wait = state, reason, None, None
        for child in task.children.values():
            self.end(child, "canceled", "its parent has ended")
        if state != "completed" and any(row["kind"] == CLEANUP for row in task.rows):
            letter = Letter(task.input.payload, {**task.input.headers, CLEANUP_OF: task.name})
            task.cleanup = self.open(task.address, task.function, letter)
        for other in self.by_name.values():
            self._check_children(other)
