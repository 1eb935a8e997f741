"""The rows of a running task for the adapters of agent frameworks. docs/design/frameworks.md has
the reasons.

A framework repeats calls that have failed, and can skip finished work. So its steps have explicit
keys, and no replay waits for them.
"""

# ruff: noqa: SLF001  # this class is a second interface of RunningTask

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn

import msgspec

from mq9.client.data.sealing import stored_name
from mq9.client.durable.asking import notify_of_refusal, record_of_answer
from mq9.client.durable.running_task import RunningTask
from mq9.client.durable.steps import Step, StepPlan, call_of
from mq9.client.inspection.answer_use import AnswerUse
from mq9.client.replay.calls import Mismatch
from mq9.client.replay.journal import ANSWER, CHECKPOINT, STEP, Record, Row
from mq9.client.replay.reports import UNDONE
from mq9.client.runs.history import digest
from mq9.client.runs.row_writer import Write
from mq9.client.runs.run import branch_of, current_branch
from mq9.client.runs.step_store import StepStore
from mq9.common.files import exact_json
from mq9.protocol.usage import Usage

# The `ref` of a checkpoint says what it contains.
GRAPH: Final = 0  # The state of a graph.
HISTORY: Final = 1  # A whole conversation.
FAILED_NODE: Final = 2  # A node of a graph whose model calls are void.
QUESTION_NOTE: Final = 3  # What a graph knows of a question.


class UnusedQuestion(NamedTuple):
    """A question of an earlier run that this run has not asked. An open one has no `answer`."""

    record: Record
    answer: Any


class KeyedSteps:
    """The steps and checkpoints of a running task, as the adapter of a framework uses them.

    `repeats_output=False` is for a framework that skips finished work. The replay then ignores the
    order of calls, and emits no stored parts.
    """

    def __init__(self, task: RunningTask, *, repeats_output: bool = True) -> None:
        self.loop: asyncio.AbstractEventLoop = task.link.loop
        self.is_sealed = task.link.is_sealed
        self._task, self._link, self._run = task, task.link, task.open_run()
        self._repeats_output = repeats_output
        # These keep the graphs of one task apart. New checkpoints get the last owner, and the
        # others belong to the failed calls that this one continues.
        self.owners: tuple[str, ...] = ("",)
        self._answers = [
            each
            for each in self._run.replay.journal.records.values()
            if each.began.kind == ANSWER and each.ended
        ]
        if self.can_store:
            current_branch.set(branch_of(task.link)._replace(is_framework=True))
            if not repeats_output:
                self._run.replay.ignore_order()

    @property
    def can_store(self) -> bool:
        """Whether steps get rows. They do not inside another step, or without a task."""
        return bool(self._task.id) and self._run.step is None

    async def step(
        self,
        name: str,
        function: Callable[[], Awaitable[Any]],
        *,
        key: str,
        position: str = "",
        replays_errors: bool = False,
    ) -> Any:
        """Return the stored JSON for `key`, or else for `position`, or else run the function.

        Without `replays_errors`, the next call with this key runs again after an ordinary
        exception, also in a replay.
        """
        run = self._run
        self._link.check_running("step")
        plan = StepPlan(
            name,
            partial(function),
            input=b"",
            is_async=True,
            convert=None,
            repeats_output=self._repeats_output,
        )
        plan.key = position if position and not self.can_store else key
        plan.replays_errors = replays_errors
        step = Step(run, plan, self._task._live_output, self._task._in_thread)
        if not self.can_store:
            return await step.result_without_rows()
        run.become_durable()
        call = call_of(run, STEP, plan)
        call.optional = True
        call.place = run.number_for(position) if position else 0
        return await step.result(run.begin(call, is_repeatable=True))

    def has_step(self, name: str, key: str, position: str = "") -> bool:
        """Whether `step` would return a stored outcome."""
        return self.outcome_position(name, key, position) > 0

    def outcome_position(self, name: str, key: str, position: str = "") -> int:
        """Return where the journal has the outcome that `step` would return, or else 0."""
        call = self._run.describe(STEP, name, key.encode(errors="replace"))
        matcher = self._run.replay.matcher
        record = matcher.keyed(STEP, call.name, call.input)
        if record is None and position:
            call.place = self._run.number_for(position)
            record = matcher.index.at_place(call)
        return record.ended.at if record is not None and record.ended is not None else 0

    @property
    def position(self) -> int:
        """Where the journal has the latest outcome that this run has received."""
        return self._run.replay.position

    def on_agent_begun(self, first_step: str) -> None:
        """Note that an agent begins with this step, perhaps as the backup of a failed one."""
        self._run.failed_agents.on_begun(stored_name(self._run.secret, first_step))

    async def fail_agent(self, name: str, key: str, failure: Exception) -> None:
        """Raise the stored error of an agent. If there is none, store `failure` first."""

        async def fail() -> None:
            raise failure

        try:
            await self.step(name, fail, key=key, replays_errors=True)
        except Exception as raised:  # It is raised again.
            if calls := self._run.calls_behind(raised, with_context=False):
                self._run.failed_agents.on_failed(calls[0], raised)
            raise

    async def settled(self) -> None:
        """Return when concurrent calls have received their stored outcomes."""
        await self._run.dispatcher.settled()

    async def repeat_output(self) -> None:
        """Emit the parts of all stored steps that this run has not used."""
        if self._run.is_collecting:
            return
        records = self._run.replay.journal.records.values()
        rows = [
            row
            for each in records
            if not (each.is_claimed or each.is_saved)
            for row in each.rows
            if row.kind == STEP
        ]
        for row in sorted(rows, key=lambda row: row.number):
            for part in (await self._run.value(row)).get("parts", ()):
                self._task._live_output().add(exact_json.encode(part))

    def make_final(self, failure: Exception) -> None:
        """If the function ends with this exception, its task gets no further attempt."""
        self._link.final_errors += (failure,)

    def retry_after(self, failure: Exception, seconds: float) -> None:
        """If the function ends with this exception, the next attempt begins after this time."""
        self._link.retry_delays_s += ((failure, seconds),)

    def has_answer(self, name: str) -> bool:
        """Return whether the question with this name has an answer that this run has not used."""
        name = stored_name(self._run.secret, name)
        is_new = any(
            each.row.name == name and not (each.is_used or each.is_saved)
            for each in self._task._stored.answered
        )
        return is_new or any(
            each.began.name == name and not (each.is_claimed or each.is_saved)
            for each in self._answers
        )

    def last_question_position(self) -> int:
        """Return where the journal has the latest question of any run, or else 0."""
        replay = self._run.replay
        records = [*replay.journal.records.values(), *(each.record for each in replay.calls)]
        questions = (each.began for each in records if each and each.began.kind == ANSWER)
        return max((each.id for each in questions), default=0)

    async def unused_questions(self, name: str = "", *, after: int = 0) -> list[UnusedQuestion]:
        """Return all such questions behind the position `after`, or those with this name."""
        name = name and stored_name(self._run.secret, name)
        return [
            UnusedQuestion(each, await self._answer_in(each))
            for each in list(self._run.replay.journal.records.values())
            if each.began.kind == ANSWER and name in ("", each.began.name)
            if each.began.id > after and not (each.is_claimed or each.is_saved)
        ]

    async def _answer_in(self, question: Record) -> Any:
        if question.ended is not None:
            return (await self._run.value(question.rows[-1])).get("result")
        unread = (each for each in self._task._stored.answered if each.call == question.began.id)
        return next((each.row.value["result"] for each in unread), None)

    async def recall_answers(self, questions: list[UnusedQuestion]) -> None:
        """Let `last_answer` know the latest of these questions, which the framework skips."""
        answered = [each.record for each in questions if each.record.ended is not None]
        if answered:
            latest = max(answered, key=lambda each: each.began.id)
            self._run.on_answered(None, record_of_answer(await self._run.value(latest.rows[-1])))

    async def pause_as_undone(self, question: UnusedQuestion, detail: str) -> NoReturn:
        """Pause the task, because the present code would drop what this question has proposed."""
        self._run.dispatcher.stop(Mismatch(UNDONE, question.record, detail=detail))
        await self._run.waits.halt()

    def on_answer(self, name: str, answer: Any, use: AnswerUse, remedy: str) -> None:
        """Give a notice with `remedy` if the truth of a converted answer rests on a guess."""
        notify_of_refusal(self._run, name, answer, use, remedy)

    def skip_answers(self) -> None:
        """Mark the answers that earlier runs have read as used: the framework is behind them.

        Unused answers would otherwise look like a change of the code. A new answer is for a
        question that the function asks after the framework has ended.
        """
        self._answers = []
        for each in self._task._stored.answered:
            each.is_used |= not each.is_unread

    # --- Checkpoints: rows that are read as a list ------------------------------------------------

    async def add_checkpoint(self, ref: int, value: Any, *, wait: bool = True) -> None:
        """Store a JSON value, also inside a step. Without `wait`, it travels with the next row."""
        run = self._run
        if not self._task.id:
            return
        run.become_durable()
        await run.begin_new_work()
        row = Row(
            CHECKPOINT,
            stored_name(run.secret, CHECKPOINT),
            digest(run.secret, b""),
            ref=ref,
            value={"result": value} | ({"owner": self.owners[-1]} if self.owners[-1] else {}),
        )
        if wait:
            await run.record(row)
        else:
            run.writer.add(Write(row))

    async def checkpoints(self, ref: int, *, only_own: bool = False) -> list[Any]:
        """Return the values that earlier runs have added, for all `owners` or only the last one.

        The caller continues behind them, so its progress is new.
        """
        run = self._run
        run.has_new_work = True
        rows = [row for row in run.store.rows if (row.kind, row.ref) == (CHECKPOINT, ref)]
        values = [await run.value(row) for row in rows if run.floor < row.number <= run.last_loaded]
        owners = self.owners[-1:] if only_own else self.owners
        return [each["result"] for each in values if each.get("owner", "") in owners]

    async def checkpoints_of(self, earlier_task: str, ref: int) -> list[Any]:
        """Return the checkpoints of another task of this mailbox.

        Raises NotFound if they are gone, and NOT_SEALED if that task had another caller.
        """
        store = StepStore(self._link, earlier_task, is_earlier_task=True)
        return [
            (await store.value(row))["result"]
            for row in await store.load()
            if (row.kind, row.ref) == (CHECKPOINT, ref)
        ]

    # --- Requests ---------------------------------------------------------------------------------

    async def details(self) -> dict[str, Any]:
        """Return the reply to TASK.GET, with the input."""
        return await self._link.read("TASK.GET", self._link.name, {"limit": 0, "details": True})

    async def usage(self) -> Usage:
        """Return what the task and its subtasks have stored so far."""
        reply: dict[str, Any] = {}
        if self._task.id:
            reply = await self._link.read("TASK.GET", self._link.name, {"limit": 0})
        return msgspec.convert(reply.get("usage", {}), Usage)

    async def list_tasks(self, **filters: Any) -> dict[str, Any]:
        """Return the reply to TASK.LIST for this mailbox."""
        return await self._link.repeat(
            lambda lease: self._link.client.command("TASK.LIST", lease.mail_address, fields=filters)
        )
