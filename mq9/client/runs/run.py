"""What the steps, sleeps, signals, questions and subtasks of one run share: its rows and its waits.

A run is *durable* if its task has rows, or from its first step, sleep, signal, clean-up or name on. Only then it stores rows, and
ends when it only waits. docs/decisions/0094 has the reasons.
"""

from __future__ import annotations

import asyncio
import hashlib
from contextvars import ContextVar
from functools import partial
from typing import Any, NamedTuple, NoReturn

from mq9.client.runs.history import Call, History, Row
from mq9.client.runs.nested_keys import NestedKeys
from mq9.client.runs.step_store import StepStore
from mq9.client.runs.task_link import TaskLink
from mq9.client.runs.waits import Wait, Waits
from mq9.client.tasks.task import TaskFailed
from mq9.limits import KEY_BYTES_MAX
from mq9.protocol.usage import Usage


class WaitInsideStep(TaskFailed):
    """The function of a step has called something that can suspend the task."""


class StepScope(NamedTuple):
    """The try of a step in which code runs."""

    link: TaskLink
    key: str
    sends: list[Any]  # see sends.py
    subtasks: set[tuple[str, str]]  # the addresses and keys that it has used
    model_calls: list[tuple[str, Usage]]  # with the names of their models
    stored_key: str = ""  # that of the outermost step, which has the row
    nested: NestedKeys | None = None  # None: steps inside it share its key

    def usage_fields(self) -> dict[str, Any]:
        """For the row of this try. The broker gets no name of a sealed task."""
        if not self.model_calls:
            return {}
        names = "" if self.link.is_sealed else ", ".join({name: None for name, _ in self.model_calls if name})
        model = {"model": names.encode(errors="replace")[:KEY_BYTES_MAX].decode(errors="ignore")} if names else {}
        return {"usage": sum((usage for _, usage in self.model_calls), Usage()), **model}


current_step: ContextVar[StepScope | None] = ContextVar("current_step", default=None)


class Run:
    """With `is_collecting`, the run does nothing new: it only finds the clean-up of a task that has ended."""

    def __init__(self, link: TaskLink, store: StepStore, history: History, waits: Waits, *, is_collecting: bool = False) -> None:
        self.link = link
        self.store = store
        self.history = history
        self.waits = waits
        self.is_collecting = is_collecting
        self.is_durable = False
        self._unstored = [row for row in history.rows if not row.number and not row.is_saved]

    @property
    def step(self) -> StepScope | None:
        """The step in which the caller runs."""
        scope = current_step.get()
        return scope if scope is not None and scope.link is self.link else None

    @property
    def is_in_function(self) -> bool:
        """Whether the function itself makes a call, and not one of its branches. Such calls have the same order in each run."""
        return asyncio.current_task() in (self.link.function, self.link.function_call)

    @property
    def is_repeating(self) -> bool:
        """Whether the function passes code that an earlier run has passed, and whose progress is known."""
        return self.is_collecting or (self.is_durable and self.history.is_replaying)

    def become_durable(self) -> None:
        self.is_durable = True
        self.waits.function = self.link.function

    def begin_wait(self, call: str) -> None:
        """Raise an error if the function cannot wait here."""
        if not self.link.current.task:
            raise TaskFailed(f"`{call}` needs a task, but the message was not sent with `submit`")
        if self.step is not None:
            raise WaitInsideStep(
                f"`{call}` cannot be inside a step, because the step would begin again: call it between two steps"
            )

    def stable_key(self, call: Call) -> str:
        """Names a call for other systems: the same text in each run, and another one for each call."""
        names = (self.link.current.task, self.store.round, self.history.floor, call.name, call.place or call.key)
        return hashlib.sha256("\n".join(map(str, names)).encode()).hexdigest()[:32]

    # --- Rows -------------------------------------------------------------------------------------------------

    async def find(self, kind: str, call: Call) -> Row | None:
        """`History.take` for a call that any branch can make. A branch with the same input as the row goes first."""
        await self.wait_for_turn(kind, call)
        return self.history.take(kind, call)

    async def wait_for_turn(self, kind: str, call: Call) -> None:
        """Return when the call may take a row."""
        await self.waits.enter()
        at_place = partial(self.history.at_place, kind, call)
        if self.history.equal(kind, call) is None and not self.is_in_function and at_place() is not None:
            await self.waits.yield_to_other_branches(at_place)

    async def value(self, row: Row) -> dict[str, Any]:
        """The value of a row."""
        if not row.object:
            return await self.store.value(row)
        with self.waits.work():
            return await self.store.value(row)

    async def begin_new_work(self) -> None:
        """The caller has no row. This does not return if the run may do nothing new."""
        if self.is_collecting:
            await self.halt()
        await self.waits.enter()
        self.history.on_new_work()

    async def halt(self) -> NoReturn:
        """Wait for the end of the run."""
        await self.waits.wait(Wait())
        raise AssertionError("a wait without an outcome has returned")

    async def record(self, row: Row, sends: list[dict[str, Any]] | None = None, **more: Any) -> None:
        """Store a row, or keep it until the run becomes durable."""
        self.history.rows.append(row)
        if self.is_durable:
            await self.waits.complete(self._store(row, sends, more))
        else:
            self._unstored.append(row)

    async def _store(self, row: Row, sends: list[dict[str, Any]] | None, more: dict[str, Any]) -> None:
        await self._store_earlier()
        with self.link.own_call():
            await self.store.add(row, sends, **more)

    async def flush(self) -> None:
        """A durable run stores the answers and results that only its snapshot or its memory has."""
        if self.is_durable and self._unstored:
            await self.waits.complete(self._store_earlier())

    async def _store_earlier(self) -> None:
        while self._unstored:
            await self.store.add(self._unstored.pop(0))

    def on_saved(self, floor: int) -> None:
        """The snapshot has replaced what the run has used."""
        self._unstored = [row for row in self._unstored if not row.is_used]
        self.history.on_saved(floor)

    # --- Time -------------------------------------------------------------------------------------------------

    async def sleep_until(self, name: str, due_ms: int) -> None:
        """Return when the clock of the broker has reached this time."""
        remaining_s = (due_ms - self.store.now_ms()) / 1000
        if remaining_s <= 0:
            return
        await self.begin_new_work()
        if remaining_s > self.waits.linger_s:
            await self.waits.wait(Wait(until_ms=due_ms, name=name), partial(asyncio.sleep, remaining_s))
        else:
            with self.waits.work():
                await asyncio.sleep(remaining_s)
