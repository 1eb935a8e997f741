"""The rows of a running task for the adapters of agent frameworks. docs/decisions/0126 has the reasons.

`RunningTask.step` counts equal calls. A framework repeats calls that have failed, and can skip finished work, so the counts
would differ between runs. Here, the caller names each call with a key.
"""

# ruff: noqa: SLF001  # this class is a second interface of RunningTask

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final

import msgspec

from mq9.client.data.sealing import stored_name
from mq9.client.durable.running_task import RunningTask
from mq9.client.durable.steps import Step, StepPlan
from mq9.client.runs.history import ANSWER, CHECKPOINT, STEP, Call
from mq9.client.runs.step_store import StepStore
from mq9.protocol.usage import Usage

GRAPH: Final = 0  # `ref` of a checkpoint with the state of a graph
HISTORY: Final = 1  # of one with a whole conversation
FAILED_NODE: Final = 2  # of one with a node of a graph whose model calls are void
QUESTION_NOTE: Final = 3  # of one with what a graph knows of a question


class KeyedSteps:
    """Without `repeats_output`, a stored step does not emit its parts again: see `repeat_output`."""

    def __init__(self, task: RunningTask, *, repeats_output: bool = True) -> None:
        self.loop: asyncio.AbstractEventLoop = task.link.loop
        self.is_sealed = task.link.is_sealed
        self._task, self._link, self._run = task, task.link, task.open_run()
        self._repeats_output = repeats_output

    @property
    def can_store(self) -> bool:
        """False inside another step, and for a message that is no task."""
        return bool(self._task.id) and self._run.step is None

    async def step(self, name: str, function: Callable[[], Awaitable[Any]], *, key: str, position: str = "") -> Any:
        """The stored JSON for this key, or else that for this `position`, or else the result of the function."""
        self._link.check_running("step")
        call = None
        if self.can_store:
            self._run.become_durable()
            call = self._run.history.keyed_call(name, key, position)
            await self._run.wait_for_turn(STEP, call)
        identity = (position or key).encode(errors="replace")  # for its key inside another step
        plan = StepPlan(name, function, input=identity, is_async=True, convert=None, repeats_output=self._repeats_output)
        return await Step(self._run, plan, call, self._task._live_output, self._task._in_thread).result()

    async def repeat_output(self) -> None:
        """Emit the parts of all stored steps that this run has not used."""
        for row in () if self._run.is_collecting else self._run.history.unused(STEP):
            for part in (await self._run.value(row)).get("parts", ()):
                self._task.emit(part)

    def make_final(self, failure: Exception) -> None:
        """If the function ends with this exception, its task gets no further attempt."""
        self._link.final_errors += (failure,)

    def has_answer(self, name: str) -> bool:
        """Whether the caller has answered the question with this name, and this run has not used the answer."""
        history = self._run.history
        return history.at_place(ANSWER, Call(stored_name(history.secret, name), "", place=1)) is not None

    def skip_answers(self) -> None:
        """The framework has continued behind the questions of earlier runs, so their unused answers are no sign of a change."""
        for row in self._run.history.unused(ANSWER):
            row.is_used = True

    # --- Checkpoints: rows that are read as a list ------------------------------------------------------------

    async def add_checkpoint(self, ref: int, value: Any) -> None:
        """Store a JSON value, also inside a step."""
        if self._task.id:
            self._run.become_durable()
            await self._run.begin_new_work()
            call = self._run.history.keyed_call(CHECKPOINT, "")
            await self._run.record(call.row(CHECKPOINT, {"result": value}, ref=ref))

    async def checkpoints(self, ref: int) -> list[Any]:
        """The values that earlier runs have added. The caller continues behind them, so its progress is new."""
        history = self._run.history
        history.on_new_work()
        return [(await self._run.value(row))["result"] for row in history.unused(CHECKPOINT) if row.ref == ref]

    async def checkpoints_of(self, earlier_task: str, ref: int) -> list[Any]:
        """Those of another task of this mailbox. Raises NotFound if they are gone, and NOT_SEALED if it had another caller."""
        store = StepStore(self._link, earlier_task, is_earlier_task=True)
        return [(await store.value(row))["result"] for row in await store.load() if (row.kind, row.ref) == (CHECKPOINT, ref)]

    # --- Requests ---------------------------------------------------------------------------------------------

    async def details(self) -> dict[str, Any]:
        """The reply to TASK.GET, with the input."""
        return await self._link.read("TASK.GET", self._link.name, {"limit": 0, "details": True})

    async def usage(self) -> Usage:
        """What the task and its subtasks have stored so far."""
        reply = await self._link.read("TASK.GET", self._link.name, {"limit": 0}) if self._task.id else {}
        return msgspec.convert(reply.get("usage", {}), Usage)

    async def list_tasks(self, **filters: Any) -> dict[str, Any]:
        """The reply to TASK.LIST for this mailbox."""
        return await self._link.repeat(lambda lease: self._link.client.command("TASK.LIST", lease.mail_address, fields=filters))
