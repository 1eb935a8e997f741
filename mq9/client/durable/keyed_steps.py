"""The rows of a running task for the adapters of agent frameworks. docs/design/frameworks.md has
the reasons.

A framework repeats calls that have failed, and can skip finished work. So its steps have explicit
keys, and no replay waits for them.
"""

# ruff: noqa: SLF001  # this class is a second interface of RunningTask

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from functools import cached_property, partial
from typing import Any, Final, NamedTuple, NoReturn

import msgspec

from mq9.client.data.sealing import stored_name
from mq9.client.durable.asking import notify_of_refusal, record_of_answer
from mq9.client.durable.forms.timeout import TimeoutExpired
from mq9.client.durable.running_task import RunningTask
from mq9.client.durable.steps import Step, StepPlan, call_of
from mq9.client.durable.supervised_steps import open_step
from mq9.client.inspection.answer_use import AnswerUse
from mq9.client.replay.calls import Call, Mismatch
from mq9.client.replay.journal import ANSWER, CHECKPOINT, STEP, Record, Row
from mq9.client.replay.notices import Notice
from mq9.client.replay.positions import SERIES_CHARS, Positions, wording_of
from mq9.client.replay.reports import UNDONE, UNUSED
from mq9.client.replay.stored_errors import chain_of
from mq9.client.runs.history import digest
from mq9.client.runs.nested_keys import NestedKeys
from mq9.client.runs.row_writer import Write
from mq9.client.runs.run import ObservedCall, branch_of, current_branch, current_step, observed_call
from mq9.client.runs.run_output import outside_sources
from mq9.client.runs.step_store import StepStore
from mq9.client.runs.task_link import running_task
from mq9.client.runs.waits import QUESTION_S_MAX
from mq9.client.runtime.background import call_on, running_loop
from mq9.common.files import exact_json
from mq9.protocol.duration import milliseconds
from mq9.protocol.usage import Usage

# The `ref` of a checkpoint says what it contains.
GRAPH: Final = 0  # The state of a graph.
HISTORY: Final = 1  # A whole conversation.
FAILED_NODE: Final = 2  # A node of a graph whose model calls are void.
QUESTION_NOTE: Final = 3  # What a graph knows of a question.

_HURRIED_QUESTION_S: Final = 0.5
_BY_ORDER: Final = (
    "a model call differs from the recorded one at its position, and has got that response. If its "
    "prompt has the time or a random id, take it from `task.now()` or `task.uuid()`"
)
_UNMATCHED: Final = (
    "a model call differs from the recorded ones, which may be about other items, so it runs "
    "again. If its prompt has the time or a random id, take it from `task.now()` or `task.uuid()`"
)

# The idempotency key of the running step, if the keyed steps inside it get rows of their own.
_has_inner_rows: Final[ContextVar[str]] = ContextVar("has_inner_rows", default="")


class StepKey(NamedTuple):
    """Identifies a step. positions.py explains `position` and `series`."""

    name: str
    key: str
    position: str = ""
    series: str = ""


class UnusedQuestion(NamedTuple):
    """A question of an earlier run that this run has not asked. An open one has no `answer`."""

    record: Record
    answer: Any


def notify_task(task: RunningTask, name: str, code: str, text: str) -> None:
    """Log a notice and add it to the task, once for each name and code.

    The name replaces `{name}` in the text, unless the task is sealed. Any thread can call this.
    """

    def notify() -> None:
        run, shown = task.open_run(), "a call" if task.link.is_sealed else name
        run.notify(Notice(stored_name(run.secret, name), code, text.replace("{name}", shown)))

    _on_loop(task, notify)


def notify_of_unrecorded(call: str, remedy: str) -> None:
    """Give the caller's task a notice, unless a step or a recorded client covers this call.

    Call this when the call has ended, because such a client shows only with its first request.
    Any thread can call this.
    """
    task = running_task.get(None)
    if task is None or not task.id:
        return
    step = open_step(task)
    if step is not None and step.stored_key != _has_inner_rows.get():
        return
    text = f"{call} is neither stored nor counted, so a replay can repeat it: {remedy}"
    _on_loop(task, partial(_notify_unless_supervised, task, Notice(call, "unrecorded", text)))


def _notify_unless_supervised(task: RunningTask, notice: Notice) -> None:
    if task.open_run().supervisor is None:
        task.open_run().notify(notice)


def _on_loop(task: RunningTask, function: Callable[[], None]) -> None:
    """Call a function on the worker's event loop, at once if possible, unless the run has ended."""
    if running_loop() is not task.link.loop:
        call_on(task.link.loop, _on_loop, task, function)
    elif not task.link.has_ended:
        function()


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
        self._questions: list[Call] = []  # Those among the first calls of this run.
        self._seen_call_count = 0
        self._is_of_function = asyncio.current_task() is task.link.function
        self._pending: set[Future[Any]] = set()  # See `store_later`.
        self._results: dict[int, Any] = {}  # By the id of a call; see `loaded_result`.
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

    @property
    def can_record(self) -> bool:
        """Whether keyed steps get rows. Unlike other steps, they do inside `inner_rows`."""
        outer = self._run.step
        return bool(self._task.id) and (outer is None or outer.stored_key == _has_inner_rows.get())

    @contextmanager
    def inner_rows(self) -> Iterator[None]:
        """Inside the function of a step: give the keyed steps in the block rows of their own.

        A replay skips them with the outer step, and gives them their outcomes if it runs again.
        """
        outer = self._run.step
        token = _has_inner_rows.set(outer.stored_key if outer else "")
        try:
            yield
        finally:
            _has_inner_rows.reset(token)

    @contextmanager
    def with_step_key(self, key: str) -> Iterator[None]:
        """Inside the function of a step: use another idempotency key during the block."""
        step = current_step.get()
        assert step is not None
        token = current_step.set(step._replace(key=key, nested=NestedKeys(key, {})))
        try:
            yield
        finally:
            current_step.reset(token)

    async def step(
        self,
        name: str,
        function: Callable[[], Awaitable[Any]],
        *,
        key: str,
        position: str = "",
        series: str = "",
        replays_errors: bool = False,
    ) -> Any:
        """Return the stored JSON for `key`, or else for `position`, or else run the function.

        This is decided at once. Without `replays_errors`, the next call with this key runs again
        after an ordinary exception, also in a replay.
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
        plan.key = position if position and not self.can_record else key
        plan.replays_errors = replays_errors
        if not self.can_record:
            step = Step(run, plan, self._task._live_output, self._task._in_thread)
            return await step.result_without_rows()
        with self._on_its_own():
            step = Step(run, plan, self._task._live_output, self._task._in_thread)
            run.become_durable()
            call = call_of(run, STEP, plan)
            call.optional = True
            if position:
                self._place(call, StepKey(name, key, position, series))
            return await step.result(run.begin(call, is_repeatable=True))

    @contextmanager
    def _on_its_own(self) -> Iterator[None]:
        """Separate a step from the step or the observed call around it."""
        # `repeat_output` would emit the parts twice: from this row, and from the outer one.
        is_emitted_later = self._run.step is not None and not self._repeats_output
        outer_step, outer_call = current_step.get(), observed_call.get()
        current_step.set(None)
        observed_call.set(None)
        try:
            with outside_sources() if is_emitted_later else nullcontext():
                yield
        finally:  # A token would fail: Python closes an abandoned coroutine in another context.
            current_step.set(outer_step)
            observed_call.set(outer_call)

    def _place(self, call: Call, step: StepKey) -> None:
        """Give a call the key of its record, or else a place that no record has."""
        call.work = self._work_of(step)
        call.place = self._positions.free_place(step.position)
        if (record := self._record_for(step, notifies=True)) is not None:
            call.input = record.input

    def _record_for(self, step: StepKey, *, notifies: bool = False) -> Record | None:
        """Return the unclaimed record that a step would get."""
        name, key = self._stored_key(step.name, step.key)
        record = self._run.replay.matcher.keyed(STEP, name, key)
        if record is not None or not step.position:
            return record
        record = self._positions.latest_at(step.position)
        if record is None or record.ended is None or record.is_claimed or record.began.name != name:
            return None
        if self._positions.is_reliable(record, step.position, self._work_of(step)):
            if notifies:
                self.notify_of_position(step.name)
            return record
        if notifies:
            self.notify(step.name, "unmatched", _UNMATCHED)
        return None

    def _stored_key(self, name: str, key: str) -> tuple[str, str]:
        """Return the name and the input that `Run.describe` gives a step, but in any thread."""
        run, scope = self._run, branch_of(self._link).scope
        prefix = f"{scope}\n".encode(errors="replace") if scope else b""
        return stored_name(run.secret, name), run.digests.of(key.encode(errors="replace"), prefix)

    def _work_of(self, step: StepKey) -> str:
        """Return the series and the wording as the field `work`, which only `Positions` reads."""
        texts = (each.encode(errors="replace") for each in (step.series, wording_of(step.key)))
        return "".join(digest(self._run.secret, each)[:SERIES_CHARS] for each in texts)

    @cached_property
    def _positions(self) -> Positions:
        return Positions(self._run.replay.journal, self._run.number_for)

    def has_step(self, name: str, key: str, position: str = "", series: str = "") -> bool:
        """Whether `step` would return a stored outcome."""
        return self.outcome_position(name, key, position, series) > 0

    def outcome_position(self, name: str, key: str, position: str = "", series: str = "") -> int:
        """Return where the journal has the outcome that `step` would return, or else 0."""
        record = self._record_for(StepKey(name, key, position, series))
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
        """Emit the parts of all stored steps that this run has not used, and load their results."""
        rows = [
            (row, each)
            for each in self._run.replay.journal.records.values()
            if not (each.is_claimed or each.is_saved)
            for row in each.rows
            if row.kind == STEP
        ]
        for row, record in sorted(rows, key=lambda pair: pair[0].number):
            value = await self._run.value(row)
            if record.began.optional and record.began.place:
                self._results[record.began.id] = value.get("result")
            for part in () if self._run.is_collecting else value.get("parts", ()):
                self._task._live_output().add(exact_json.encode(part))

    def notify(self, name: str, code: str, text: str) -> None:
        """See `notify_task`."""
        notify_task(self._task, name, code, text)

    def notify_of_position(self, name: str) -> None:
        """Give the notice for a call that has got the response to another prompt."""
        self.notify(name, "by order", _BY_ORDER)

    async def pause_for_unused(self, name: str, key: str, detail: str) -> None:
        """Pause the task if this step has finished, because the present code cannot reach it."""
        record = self._record_for(StepKey(name, key))
        if record is not None and record.has_succeeded:
            self._run.dispatcher.stop(Mismatch(UNUSED, record, detail=detail))
            await self.halt()

    def hurry_questions(self, *, is_hurried: bool) -> None:
        """Let the run end soon after a question, although the framework's own waits look busy.

        This does nothing for an agent that runs beside others, whose work it would cut short.
        """
        is_hurried &= self._is_of_function
        self._run.waits.question_s_max = _HURRIED_QUESTION_S if is_hurried else QUESTION_S_MAX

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

    def has_caused(self, failure: BaseException) -> bool:
        """Return whether the error of a durable call has led to this exception."""
        causes = chain_of(failure, with_context=True)
        has_expired = any(isinstance(each, TimeoutExpired) for each in causes)
        return has_expired or bool(self._run.calls_behind(failure))

    def last_question_position(self) -> int:
        """Return where the journal has the latest question of any run, or else 0."""
        calls = self._run.replay.calls  # A snapshot empties this list.
        unseen = calls[self._seen_call_count :] if len(calls) >= self._seen_call_count else calls
        self._questions += (each for each in unseen if each.kind == ANSWER)
        self._seen_call_count = len(calls)
        asked = (each.record.began.id for each in self._questions if each.record is not None)
        return max(self._positions.last_question, *asked, 0)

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

    # --- Calls that run outside a step: they may wait, or block the event loop --------------------

    def observed(self, key: str = "") -> ObservedCall:
        """Return the value of `observed_call` for the tool call with this key, or for a model."""
        if not key:
            return ObservedCall(self._link, is_model_request=True)
        text = f"{self._task.id}\n{self._run.store.round}\n{self._run.floor}\n{key}"
        return ObservedCall(self._link, hashlib.sha256(text.encode()).hexdigest()[:32])

    def finished(self, step: StepKey) -> Record | None:
        """Return the record of `add_step` with this unique key. Any thread can call this."""
        return self._positions.with_key(*self._stored_key(step.name, step.key))

    def finished_at(self, position: str) -> Record | None:
        """Return the successful step of an earlier run at a position. Any thread can call this."""
        record = self._positions.latest_at(position)
        return record if record is not None and record.has_succeeded else None

    def digest_of(self, step: StepKey) -> str:
        """Return the `input` that the record of a step has."""
        return self._stored_key(step.name, step.key)[1]

    def loaded_result(self, record: Record) -> Any:
        """Return the result of a step with a position. `repeat_output` has loaded it."""
        return self._results.get(record.began.id)

    def take(self, step: StepKey) -> Any:
        """Like `step`, for a caller that blocks the event loop. Returns None for a new call."""
        record = self._record_for(step, notifies=True)
        if record is None or (result := self.loaded_result(record)) is None:
            return None
        self._run.replay.matcher.index.claim(record)
        return result

    @property
    def is_checking(self) -> bool:
        """Whether the run only checks a replay, and must not do new work."""
        return self._run.is_checking

    async def halt(self) -> NoReturn:
        """Wait for the end of the run."""
        await self._run.waits.halt()

    def store_later(self, storing: Coroutine[Any, Any, Any] | Future[Any]) -> Future[Any]:
        """Let a row be stored while its caller goes on. Any thread can call this."""
        if not isinstance(storing, Future):
            storing = asyncio.run_coroutine_threadsafe(storing, self.loop)
        self._pending.add(storing)
        storing.add_done_callback(self._pending.discard)
        return storing

    async def await_stored(self) -> None:
        """Wait for the rows of `store_later`, which the end of the run would lose."""
        pending = map(asyncio.wrap_future, self._pending.copy())
        await asyncio.gather(*pending, return_exceptions=True)

    async def add_step(self, step: StepKey, result: Any, duration_s: float = 0) -> None:
        """Store the JSON result of a call that has finished outside a step."""
        run = self._run
        with self._on_its_own():
            run.become_durable()
            call = run.describe(STEP, step.name, step.key.encode(errors="replace"))
            call.keyed = call.optional = True
            call.work = self._work_of(step)
            call.place = self._positions.free_place(step.position)
            async with run.begin(call, is_repeatable=True) as opened:
                if opened.is_new:
                    await run.begin_new_work()
                    row = opened.row(STEP, {"result": result})
                    opened.end(row, duration_ms=milliseconds(duration_s))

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
