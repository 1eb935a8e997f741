"""What a function can call while it processes a message, and what its worker calls around it.

After a crash, a question or a long wait, any worker runs the function again from its first line,
with the same input. Each call then returns what it has returned before. This file has the
interface, and the others each have one job:

    steps.py, sleeps.py, task_signals.py,       one kind of call each
    asking.py, subtasks.py, cleanup.py,
    runs/sends.py
    forms/                                      fan-outs, timeouts, approvals, recorded values
    runs/run.py, runs/dispatcher.py             the replay of earlier runs
    runs/step_store.py, runs/row_writer.py      the rows
    runs/waits.py, endings.py                   when and how a run ends
    runs/snapshots.py, runs/task_link.py        the snapshot, and the requests

The worker calls `load`, `execute` and `end`, and then `complete` or `fail`, unless the run has
suspended.

**A sealed task** has a sealed first message. Its events, parts and result are sealed for the
caller, and its snapshot and rows for this agent.
"""

import asyncio
import logging
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from datetime import datetime
from functools import partial
from random import Random
from typing import (
    TYPE_CHECKING,
    Any,
    Final,
    Unpack,
    overload,
)
from uuid import UUID

import msgspec

from mq9.client.consumers.leases import Lease
from mq9.client.data.message import Message
from mq9.client.data.sealing import header, stored_name
from mq9.client.data.times import Duration, Moment
from mq9.client.data.values import encode_json, is_file
from mq9.client.data.wire import Payload, SendOptions
from mq9.client.durable import asking, endings, sleeps
from mq9.client.durable.call_checks import awaited, checked
from mq9.client.durable.cleanup import (
    CLEANUP_OF,
    add_cleanup,
    clean_up,
    collect,
    hold_cleanup,
    starting_point,
    unreached,
)
from mq9.client.durable.forms import approval, recorded_values
from mq9.client.durable.forms.fan_out import Completions, FanOut, on_event_loop
from mq9.client.durable.forms.fan_out_plan import plan_fan_out
from mq9.client.durable.forms.native_timeouts import report_native_timeouts
from mq9.client.durable.forms.timeout import Timeout
from mq9.client.durable.questions import AskOptions
from mq9.client.durable.steps import InThread, Step, StepOptions, StepPlan, call_of, plan_step
from mq9.client.durable.subtasks import Subtasks
from mq9.client.durable.task_signals import Signals
from mq9.client.inspection.call_sites import use_in_caller
from mq9.client.replay.journal import ANSWER, CLEANUP, STEP
from mq9.client.replay.matching import Mismatch
from mq9.client.replay.reports import TYPE, UNAWAITED_REASON
from mq9.client.replay.stored_errors import NotStored, chain_of
from mq9.client.requests.commands import CommandClient
from mq9.client.runs.run import (
    Run,
    branch_of,
    branch_scope,
    current_branch,
    current_step,
    observed_call,
)
from mq9.client.runs.run_output import RunOutput
from mq9.client.runs.sends import Send, is_replayed, new_send, send_items, unsent
from mq9.client.runs.snapshots import CONTINUED, Asked, Snapshot, has_other_keys, load_snapshot
from mq9.client.runs.step_store import StepStore
from mq9.client.runs.task_link import VALUES, TaskLink, too_late
from mq9.client.runs.task_results import close_file, store_result
from mq9.client.runs.waits import SETTLE_S, Wait, Waits, wait_fields
from mq9.client.runs.waits import Suspended as Suspended  # noqa: PLC0414  # A public re-export.
from mq9.client.runtime import green
from mq9.client.runtime.threads import FunctionThreads
from mq9.client.tasks.inputs import result_converter
from mq9.client.tasks.refusals import is_refusal
from mq9.client.tasks.relay import Relay
from mq9.client.tasks.status import task_failure
from mq9.client.tasks.task import GENERATION_MAX, WAIT_S, RetryLater, Task, TaskFailed
from mq9.client.tasks.task_records import Answered, check_name
from mq9.client.transport.retry import Closed
from mq9.errors import DeliveryLost, Forbidden, Mq9Error, TaskEnded, error
from mq9.protocol.address import public_address
from mq9.protocol.labels import with_label
from mq9.protocol.reason import describe, short_reason
from mq9.protocol.task_states import ENDED, ENDED_WITHOUT_RESULT
from mq9.protocol.usage import checked_usage

if TYPE_CHECKING:
    from mq9.client.consumers.reading import Reading

log = logging.getLogger("mq9.client")

# After an exception in one branch, the steps of the others have this long to end and be stored.
FINISH_S: Final = 60.0
# One run has at most this many steps without `async` at the same time.
STEP_THREADS_MAX: Final = 64
# A shorter replay is cheap. From this many rows on, the broker prefers the previous worker.
PARK_ROWS_MIN: Final = 50


class RunningTask:
    """One run of a function for a message:
    `async def research(topic: str, task: mq9.RunningTask) -> str: ...`

    `id` names the task, and `message` is its first message. If the message belongs to no task, it
    has no caller and cannot wait, and `step` and `save` store nothing.
    """

    # If this is set, a parent calls `make_room` when its subtasks are blocked.
    yields_place = False
    park: Callable[[RunningTask], asyncio.Future[bool] | None] | None = None  # See `Waits.park`.
    # If this is set, the run is suspended, but the worker must still return its message.
    release: RetryLater | None = None

    def __init__(
        self,
        client: CommandClient,
        message: Message,
        lease: Callable[[], Lease | None],
        reading: "Reading | None" = None,  # noqa: UP037  # for `inspect.signature`
        make_room: Callable[[RunningTask], None] | None = None,
    ) -> None:
        """`lease` returns the lease of the message, or None if it has ended.

        `reading` sends the live output. `make_room` provides another worker, for example for a
        subtask in the same mailbox.
        """
        self.id = message.task
        self.message = message
        self._snapshot: Any = None
        self._has_read_snapshot = False
        self._has_warned_of_keys = False
        self.limit_end_s = math.inf  # When the time limit of the attempt ends, by `time.monotonic`.
        self.link = TaskLink(client, message, lease)
        self._cleanup_of = (
            header(message.headers, CLEANUP_OF) if message.headers and message.task else None
        )
        # A first attempt has nothing to load, but a sealed task must check its message.
        self.is_loaded = not self.link.is_sealed and (message.attempt == 1 or not message.task)
        self._reading = reading
        self._add_worker = make_room
        # An update or a pause has given the task back to the broker.
        self._has_updated_state = False
        self._stored = Snapshot()
        self._sends: list[Send] = []
        self._cleanups: list[StepPlan] = []
        self._lock = green.thread_lock()  # Any thread can emit the first part.
        # Most functions need none of these:
        self._output: RunOutput | None = None
        self._run: Run | None = None
        self._signals: Signals | None = None
        self._subtasks: Subtasks | None = None
        self._threads: FunctionThreads | None = None
        # One item for each step thread that is busy. A thread outlasts a cancelled step.
        self._busy_threads: list[None] = []
        self._lease: Lease | None = None  # This keeps the lease after its end, for `hold_cleanup`.

    # --- For the function: steps and waits --------------------------------------------------------

    @overload
    def step(
        self, name: str, function: Callable[..., Any], /, *args: Any, type: Any, **keywords: Any
    ) -> Coroutine[Any, Any, Any]: ...
    @overload
    def step[Result](
        self,
        name: str,
        function: Callable[..., Awaitable[Result]],
        /,
        *args: Any,
        attempts: int | None,
        **keywords: Any,
    ) -> Coroutine[Any, Any, Result]: ...
    @overload
    def step[Result](
        self,
        name: str,
        function: Callable[..., Result],
        /,
        *args: Any,
        attempts: int | None,
        **keywords: Any,
    ) -> Coroutine[Any, Any, Result]: ...
    @overload
    def step[Result](
        self,
        name: str,
        function: Callable[..., Awaitable[Result]],
        /,
        *args: Any,
        timeout_s: Duration | None,
        **keywords: Any,
    ) -> Coroutine[Any, Any, Result]: ...
    @overload
    def step[Result](
        self,
        name: str,
        function: Callable[..., Result],
        /,
        *args: Any,
        timeout_s: Duration | None,
        **keywords: Any,
    ) -> Coroutine[Any, Any, Result]: ...
    @overload
    def step[**Params, Result](
        self,
        name: str | StepOptions,
        function: Callable[Params, Awaitable[Result]],
        /,
        *args: Params.args,
        **keywords: Params.kwargs,
    ) -> Coroutine[Any, Any, Result]: ...
    @overload
    def step[**Params, Result](
        self,
        name: str | StepOptions,
        function: Callable[Params, Result],
        /,
        *args: Params.args,
        **keywords: Params.kwargs,
    ) -> Coroutine[Any, Any, Result]: ...
    @awaited
    def step(
        self, name: str | StepOptions, function: Callable[..., Any], /, *args: Any, **keywords: Any
    ) -> Coroutine[Any, Any, Any]:
        """Call a function, and store its result for all later runs.

            draft = await task.step("draft", write, topic)

        The result is anything that JSON can represent, or bytes. It arrives in the type that the
        function declares. A function without `async` runs in a thread. `StepOptions` in place of
        the name adds retries, a time limit or a key. Beside a plain name, the keywords `attempts`,
        `retry_delay_s`, `timeout_s` and `type` are such options; the function gets all others.
        """
        return self._step(name, function, args, keywords, None)

    def _step(
        self,
        name: str | StepOptions,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        keywords: dict[str, Any],
        in_thread: InThread | None,
    ) -> Coroutine[Any, Any, Any]:
        self.link.check_running("step")
        with self.link.own_call():
            return self._begin_step(plan_step("step", name, function, args, keywords), in_thread)

    def _begin_step(
        self, plan: StepPlan, in_thread: InThread | None = None
    ) -> Coroutine[Any, Any, Any]:
        """Make the call of a step, and return the coroutine that runs it.

        This itself is no coroutine, so that concurrent steps are counted in the order of their
        calls.
        """
        run = self.open_run()
        step = Step(run, plan, self._live_output, in_thread or self._in_thread)
        if not self.id or run.step is not None:
            self._fail_for_dropped_question()
            return step.result_without_rows()
        run.become_durable()
        return step.result(run.begin(call_of(run, STEP, plan)))

    def _fail_for_dropped_question(self) -> None:
        """Stop code that cannot pause, because it has no task or is inside a step."""
        if self.link.unawaited.dropped_question():
            raise TaskFailed(UNAWAITED_REASON)

    @checked
    def patched(self, name: str) -> bool:
        """Mark a deliberate change of the code: `if task.patched("fraud check"): ...`

        Returns False if the task has passed this point without the change.
        """
        self.link.check_running("patched")
        with self.link.own_call():
            check_name(name, "patched")
        run = self.open_run()
        return run.step is not None or run.replay.patched(stored_name(run.secret, name))

    @checked
    def branch(self, name: str) -> AbstractContextManager[None]:
        """Give the calls in a block their own identity and order: `with task.branch(customer):`"""
        with self.link.own_call():
            check_name(name, "branch")
        return branch_scope(self.link, name)

    @property
    def is_replaying(self) -> bool:
        """Whether an earlier run has passed this point, so that a line of a log would be repeated.

        Use it only for logs and metrics: calls that depend on it differ from the journal.
        """
        run = self._run
        if run is None:
            return False
        if run.is_durable and run.has_new_work:
            return False
        # Without a journal, only the questions in the snapshot show how far the task has come.
        asked = [*self._stored.answered, *filter(None, [self._stored.interrupted])]
        has_later_question = any(not (each.is_used or each.is_saved or each.call) for each in asked)
        return run.is_repeating or has_later_question

    @property
    def step_key(self) -> str:
        """The idempotency key of the running step, which is equal in each try and each run."""
        scope = current_step.get() or observed_call.get()
        if scope is None or scope.link is not self.link or not scope.key:
            with self.link.own_call():
                raise error(
                    "INVALID_REQUEST",
                    reason="only the function of a step of a task has a `step_key`",
                )
        return scope.key

    @checked
    def count_model_call(
        self, model: str, *, input_tokens: int = 0, output_tokens: int = 0
    ) -> None:
        """Inside a step: store with it that it has called a language model.

        The task shows the sum, with that of its subtasks.
        """
        scope = current_step.get()
        with self.link.own_call():
            usage = checked_usage(input_tokens, output_tokens)
            if scope is not None and scope.link is self.link:
                scope.model_calls.append((str(model), usage))
            elif self.id:
                raise error(
                    "INVALID_REQUEST",
                    reason="call `count_model_call` inside the step that calls the model",
                )

    @awaited
    async def sleep(
        self, name: str, duration: Duration | None = None, *, at: Moment | None = None
    ) -> None:
        """Wait for a duration or until a time, up to a year.

            await task.sleep("follow-up", timedelta(days=1))

        The task needs no worker meanwhile. The run ends here, and in the next one this call
        returns.
        """
        self.link.check_running("sleep")
        with self.link.own_call():
            await sleeps.sleep(self.open_run(), name, duration, at)

    @awaited
    async def wait_for(
        self,
        name: str,
        *,
        timeout_s: Duration | None = None,
        default: Any = None,
        type: Any = None,  # noqa: A002
    ) -> Any:
        """Return the value of the next signal with this name, from `Task.signal`.

        The task waits for it without a worker.

        After `timeout_s`, this returns `default`; with 0, it only looks. With `type`, it ignores
        values that do not fit.
        """
        self.link.check_running("wait_for")
        self._signals = self._signals or Signals(self.open_run())
        with self.link.own_call():
            return await self._signals.wait_for(name, timeout_s, default, type)

    @awaited
    async def ask(
        self, question: Any, *, name: str | None = None, **options: Unpack[AskOptions]
    ) -> Any:
        """Ask the caller, and return the answer.

            await task.ask("Refund?", type=bool, timeout_s=3600, default=False)

        The run ends here. When the answer has arrived, the function starts again, and this call
        returns the answer. Without a `name`, the question must be the same in each run.

        With `approvers=["ana", "group:finance"]`, the broker lets only these users answer.
        """
        self.link.check_running("ask")
        with self.link.own_call():
            options = asking.with_inferred_type(options, use_in_caller())
            return await asking.ask(self.open_run(), self._stored, question, name, options)

    @awaited
    async def on_abort(
        self, name: str | StepOptions, function: Callable[..., Any], /, *args: Any, **keywords: Any
    ) -> None:
        """Add a step that runs only if the task is canceled or fails, also while it waits.

        The last one runs first.

        The arguments are those of `step`. Call this before the step that it undoes, because the
        task can end during that step.
        """
        self.link.check_running("on_abort")
        with self.link.own_call():
            await add_cleanup(
                self.open_run(),
                plan_step("on_abort", name, function, args, keywords),
                self._cleanups,
                self._stored,
            )

    # --- For the function: explicit forms ---------------------------------------------------------

    @awaited
    async def map[Item, Result](
        self,
        name: str,
        function: Callable[[Item], Awaitable[Result]],
        items: Iterable[Item],
        *,
        limit: int | None = None,
        key: Callable[[Item], object] | None = None,
    ) -> list[Result]:
        """Call a function for each item, `limit` at a time, and return the results in their order.

        The function is no step: it runs in each replay, and contains steps and waits. `key` returns
        what identifies an item; by default, that is its JSON. If an item raises an exception, the
        running steps finish, the other items are canceled, and this call raises the exception.
        """
        self.link.check_running("map")
        with self.link.own_call(runs_program=True):
            plan = plan_fan_out("map", name, function, items, limit, key)
        run = self.open_run()
        return await FanOut(run, plan, on_event_loop(run, function)).all_results()

    @checked
    def as_completed[Item, Result](
        self,
        name: str,
        function: Callable[[Item], Awaitable[Result]],
        items: Iterable[Item],
        *,
        limit: int | None = None,
        key: Callable[[Item], object] | None = None,
    ) -> AbstractAsyncContextManager[AsyncIterator[tuple[Item, Result]]]:
        """Like `map`, but yield each item with its result, in the recorded order of completion.

        Write `async with task.as_completed(...) as results: async for item, result in results: ...`
        The end of the block cancels the remaining items, after their running steps have finished.
        """
        self.link.check_running("as_completed")
        with self.link.own_call(runs_program=True):
            plan = plan_fan_out("as_completed", name, function, items, limit, key)
        run = self.open_run()
        return Completions(run, plan, on_event_loop(run, function))

    @checked
    def timeout(
        self, name: str, duration: Duration | None = None, *, at: Moment | None = None
    ) -> AbstractAsyncContextManager[None]:
        """Limit any code, across waits and crashes: `async with task.timeout("offer", 3600): ...`

        At the deadline, the block is canceled and raises TimeoutError, which is final if uncaught.
        """
        return self._timeout(name, duration, at).block()

    def _timeout(self, name: str, duration: Duration | None, at: Moment | None) -> Timeout:
        self.link.check_running("timeout")
        with self.link.own_call():
            return Timeout(self.open_run(), name, duration, at)

    @awaited
    async def approve(
        self,
        question: Any,
        *,
        name: str | None = None,
        timeout_s: Duration | None = None,
        approvers: Iterable[str] | None = None,
    ) -> bool:
        """Ask the caller for a yes or no: `if await task.approve("Refund?", timeout_s=3600): ...`

        Returns False for a no, and if `timeout_s` passes without an answer. An answer belongs only
        to the identical question, also with a `name`. `approvers` is as in `ask`.
        """
        self.link.check_running("approve")
        with self.link.own_call():
            return await approval.approve(
                self.open_run(),
                self._stored,
                question,
                name,
                timeout_s=timeout_s,
                approvers=approvers,
            )

    def last_answer(self, name: str | None = None) -> Answered | None:
        """Return who has given the latest answer of `ask` or `approve`, the same in each replay.

        `name` selects a question. Returns None before the first answer, and after `save`.
        """
        return None if self._run is None else self._run.answers.get(name)

    @awaited
    async def now(self) -> datetime:
        """Return the time in UTC at which the task first made this call."""
        self.link.check_running("now")
        return await recorded_values.recorded_time(self.open_run())

    @awaited
    async def uuid(self) -> UUID:
        """Return a random UUID, and the same one in each replay."""
        self.link.check_running("uuid")
        return await recorded_values.recorded_uuid(self.open_run())

    @awaited
    async def random(self) -> Random:
        """Return a random number generator with a recorded seed. Each branch needs its own."""
        self.link.check_running("random")
        return await recorded_values.recorded_generator(self.open_run())

    # --- For the function: other agents -----------------------------------------------------------

    @awaited
    async def submit(
        self,
        mail_address: str,
        payload: Payload,
        *,
        name: str | None = None,
        **options: Unpack[SendOptions],
    ) -> Task:
        """Open a subtask, as `Client.submit` opens a task.

        The end of this task cancels it, so wait for its result.

        In a later run, the same call returns the same subtask. If the payload can differ then, the
        call needs a `name`.
        """
        self.link.check_running("submit")
        self._send_output_now()
        if self._subtasks is None:
            self._subtasks = Subtasks(
                self.open_run(),
                self._live_output,
                self._give_up_place,
                yields_place=self.yields_place,
            )
        with self.link.own_call():
            return await self._subtasks.submit(mail_address, payload, name, options)

    @overload
    async def call[Result](
        self,
        mail_address: str,
        payload: Payload,
        *,
        name: str | None = None,
        type: type[Result],
        **options: Unpack[SendOptions],
    ) -> Result: ...
    @overload
    async def call(
        self,
        mail_address: str,
        payload: Payload,
        *,
        name: str | None = None,
        type: Any = None,
        **options: Unpack[SendOptions],
    ) -> Any: ...
    @awaited
    async def call(
        self,
        mail_address: str,
        payload: Payload,
        *,
        name: str | None = None,
        type: Any = None,  # noqa: A002
        **options: Unpack[SendOptions],
    ) -> Any:
        """Open a subtask as `submit` does, and return its result. Raises TaskFailed if it has none.

        With a `name`, or after a step, the task waits without a worker. `type` converts the result
        as in `Task.result`; one that does not fit fails this task at once.
        """
        with self.link.own_call():
            result_converter(type)  # An unusable type must fail before the child starts.
        child = await self.submit(mail_address, payload, name=name, **options)
        try:
            return await child.result(type=type)
        except TaskFailed as failure:
            raise _failure_of_child(mail_address, failure) from None

    @awaited
    async def relay(self, child: Task, *, source: str = "", idle_s: float | None = None) -> Any:
        """Pass on the live output of a subtask, and return its result as `call` does.

        Failed attempts are withdrawn.

        `source` goes before the source of each part. After `idle_s` without output, this task
        suspends until the subtask ends.
        """
        try:
            return await Relay(child, self._emit_relayed, source).result(idle_s)
        except TaskFailed as failure:
            raise _failure_of_child(child.id.rpartition("/")[0], failure) from None

    @checked
    def send(self, mail_address: str, payload: Payload, **options: Unpack[SendOptions]) -> None:
        """Send a message together with the running step, or else with the result, the next wait or
        the next `save`.

        The broker stores both or nothing. So the message arrives exactly once, even if this program
        crashes.
        """
        if self.link.has_ended:
            raise too_late("send")
        with self.link.own_call():
            send = new_send(self.link, mail_address, payload, options)
        run = self._run
        step = None if run is None else run.step
        if self.link.is_sealed:
            was_sent = run is not None and step is None and is_replayed(run, send)
            if self.link.would_leak(options) and not was_sent:
                raise self.link.plain_refusal(is_in_step=step is not None)
        if step is not None:
            step.sends.append(send)
        else:
            self._sends.append(send)

    # --- For the function: progress and output ----------------------------------------------------

    @property
    def snapshot(self) -> Any:
        """What an earlier run has saved, or None.

        Only a function that reads it can skip the steps and questions before it.
        """
        self._has_read_snapshot = True
        if self._run is not None:
            self._run.replay.matcher.has_read_snapshot = True
        return self._snapshot

    @snapshot.setter
    def snapshot(self, value: Any) -> None:
        self._snapshot = value

    @awaited
    async def save(self, snapshot: Any) -> None:
        """Store the state of the work, which JSON can represent.

        After a crash, the next run gets it as `task.snapshot`.

        For a run that has read it, it replaces the steps and answers before it. So the function
        must continue from there.
        """
        self.link.check_running("save")
        with self.link.own_call():
            self._check_outside_forms()
            value = _json(snapshot, "snapshot")
            self._snapshot = snapshot
            if self.id:
                self._check_keys(snapshot)
                await self._save(self.open_run(), value)

    def _check_outside_forms(self) -> None:
        """Refuse a `save` inside a form, whose first row a run from this snapshot would skip."""
        run = self._run
        if run is not None and (run.waits.forms.fan_outs or run.waits.forms.timers):
            reason = (
                "`save` cannot be inside `map`, `as_completed` or `timeout`: call it after them"
            )
            raise error("INVALID_REQUEST", reason=reason)

    def _check_keys(self, snapshot: Any) -> None:
        if not self._has_warned_of_keys and has_other_keys(snapshot):
            self._has_warned_of_keys = True
            log.warning(
                "task %s saves a dict whose keys are not text, but a replay gets them as text",
                self.id,
            )

    async def _save(self, run: Run, value: msgspec.Raw) -> None:
        """Store a snapshot, unless the run only repeats a `save` of an earlier run."""
        await run.waits.enter()
        run.stop_for_dropped_question()
        if run.dispatcher.mismatch is not None:
            await run.waits.halt()
        if not run.is_repeating:
            with run.dispatcher.holding():
                await self._store_snapshot(run, value)
        elif not run.is_collecting:
            run.floor = endings.recorded_floor(run)
            self._stored.value = self._snapshot  # Then a wait stores the snapshot as it is.
        # Count calls and causes anew, as a run does that starts from the snapshot.
        run.replay.matcher.keys.restart()
        run.answers.clear()
        current_branch.set(branch_of(self.link)._replace(last=None))

    async def _store_snapshot(self, run: Run, value: msgspec.Raw) -> None:
        sends = await self._take_sends()
        floor = await endings.new_floor(run)
        rows = endings.replaced_rows(run, floor)
        free = None
        if rows:
            taken_signals = self._signals.taken if self._signals else ()
            free = await endings.free_fields(run, rows, taken_signals)
        first = None if self.link.first is self.link.current else self.message
        refusals = self._stored.refusals_in(self._snapshot)
        snapshot = self._stored.stored(value, first, floor=floor, refusals=refusals)
        await self.link.update(snapshot=snapshot, sends=sends, free=free)
        self._stored.on_saved(self._snapshot, value, floor)
        run.floor = floor
        run.send_counts.clear()
        run.unreplayed_sends.clear()
        if free is not None:
            run.store.rows = [
                row for row in run.store.rows if not rows[0].number <= row.number <= rows[-1].number
            ]
            if self._signals is not None:
                self._signals.forget(free["signals"])

    @awaited
    async def progress(self, value: Any) -> None:
        """Tell everyone who watches the task how far it is.

        `value` is anything that JSON can represent.
        """
        self.link.check_running("progress")
        with self.link.own_call():
            event = _json(value, "progress")
            if not self.id:
                return
            run = self._run
            if run is None:
                await self.link.update(event=event)
            elif not run.is_repeating:
                await run.waits.enter()
                with run.waits.work() if run.step else run.dispatcher.holding():
                    await self.link.update(event=event)

    @checked
    def emit(
        self,
        value: Any,
        *,
        type: str = "text",  # noqa: A002  # The names are those of `Part`.
        source: str = "",
        id: str = "",  # noqa: A002
    ) -> None:
        """Add a part to the live output that `Task.stream` returns, for example some words of a
        model.

        This never waits, and any thread can call it. `value` is anything that JSON can represent,
        up to 64 KiB. The broker stores parts only with their step, so the result must be complete
        without them.

        `type` is text, reasoning, tool_call, tool_result or custom. `source` names the agent, and
        `id` its response or call.
        """
        if self.link.stopped_by is not None:  # This also ends a function in a thread.
            raise self.link.stopped_by.with_traceback(None)
        run = self._run
        if self.link.has_ended:
            raise too_late("emit")
        part = with_label(encode_json(value, "part"), type, source, id)
        is_collecting = run is not None and run.is_collecting
        if self.id and not is_collecting:
            self._live_output().add(part)

    # --- For the worker ---------------------------------------------------------------------------

    @property
    def stopped_by(self) -> Mq9Error | None:
        """Why the program must stop its work."""
        return self.link.stopped_by

    @stopped_by.setter
    def stopped_by(self, reason: Mq9Error | None) -> None:
        self.link.stopped_by = reason

    @property
    def is_suspended(self) -> bool:
        """Whether the broker has the task back, because it asks or waits."""
        return self._has_updated_state or (self._run is not None and self._run.waits.is_suspended)

    @property
    def is_acknowledged(self) -> bool:
        """Whether the function has acknowledged its message itself."""
        return self.link.lease() is None and self.stopped_by is None

    async def load(self) -> None:
        """Get what earlier runs have stored.

        Raises NOT_SEALED if the message and the snapshot do not belong together.
        """
        link = self.link
        self._stored = stored = await load_snapshot(link)
        _hide_continued_header(link.first)
        self.message = link.first
        self._snapshot = stored.value
        self.is_loaded = True
        if stored.step_count or stored.is_record:
            store = StepStore(link, link.name)
            if stored.step_count:
                await store.load()
            link.started_s = time.monotonic()
            self._run = self._new_run(store)

    async def execute(self, function: Callable[[RunningTask], Coroutine[Any, Any, Any]]) -> Any:
        """Run the function, or the clean-up of its task."""
        try:
            result = None
            if self._cleanup_of is None:
                try:
                    result = await function(self)
                except Exception as failure:  # It is raised again.
                    self._on_function_ended(failure)
                    raise
                self._on_function_ended(None)
            else:
                await self._clean_up(function, self._cleanup_of)
        except Exception as failure:  # Other branches may still run.
            if self._run is not None and self._run.is_durable:
                await self._after_failure(self._run, failure)
            raise
        self._report_dropped_calls()
        if (run := self._run) is not None:
            await run.waits.finish(0)
            if run.is_durable and self._has_task:
                await self._after_return(run)
        return result

    def _on_function_ended(self, failure: Exception | None) -> None:
        if self._run is not None and self._run.supervisor is not None and self._has_task:
            self._run.supervisor.on_function_ended(failure)

    def _report_dropped_calls(self) -> None:
        """The function has returned: pause for a dropped question, and report the other calls."""
        if not self.id:
            self._fail_for_dropped_question()
            return
        unawaited = self.link.unawaited
        question, others = unawaited.dropped_question(), unawaited.take_dropped()
        if (question or others) and self._has_task:
            run = self.open_run()
            run.become_durable()
            run.stop_for_dropped_question()
            run.notify_of_dropped(others)

    @property
    def _has_task(self) -> bool:
        """Whether this run still owns its task: it is not suspended, stopped or without lease."""
        return not self.is_suspended and self.stopped_by is None and self.link.lease() is not None

    async def _after_return(self, run: Run) -> None:
        mismatch = endings.mismatch_at_end(run, None)
        await run.writer.flush()
        if mismatch is not None:
            await self._pause(mismatch)
            return
        unused = [each for each in self._stored.answered if not (each.is_used or each.is_saved)]
        if unused:
            log.warning(
                "a task ends without using %d of its answers: its questions have changed",
                len(unused),
            )

    async def _after_failure(self, run: Run, failure: Exception) -> None:
        end_s = time.monotonic() + FINISH_S
        # The running steps matter only to a next attempt or to a clean-up.
        needs_steps = self._cleanups or not isinstance(failure, TaskFailed)
        await run.waits.finish(FINISH_S if needs_steps else 0)
        # This polls, because other threads change the list.
        while self._cleanups and self._busy_threads and time.monotonic() < end_s:  # noqa: ASYNC110
            await asyncio.sleep(SETTLE_S)
        if not self._has_task:
            return
        if mismatch := endings.mismatch_at_end(run, failure) or _lacks_value(run, failure):
            await self._pause(mismatch)
        else:
            run.notify_of_dropped(self.link.unawaited.take_dropped())
            await endings.record_failure(run, failure)

    async def _pause(self, mismatch: Mismatch) -> None:
        self.release = await endings.pause(self.link, mismatch)
        self._has_updated_state = True

    async def _clean_up(
        self, function: Callable[[RunningTask], Coroutine[Any, Any, Any]], name: str
    ) -> None:
        store = StepStore(self.link, name)
        await store.load()
        # The function must make the same calls as for the first task, so it gets that task's id.
        self.id = f"{self.link.address}/{name}"
        collected, failure = await self.replay_only(function, store, await starting_point(store))
        if isinstance(failure, Mq9Error) and self.stopped_by is not None:
            raise failure
        if unreached(collected):
            if (mismatch := endings.mismatch_at_end(collected, failure)) is not None:
                await self._pause(mismatch)
                return
            if failure is not None and not isinstance(failure, TaskFailed):
                raise failure  # The next attempt may get further.
        await clean_up(collected, self._cleanups, self._begin_step)

    async def replay_only(
        self,
        function: Callable[[RunningTask], Coroutine[Any, Any, Any]],
        store: StepStore,
        snapshot: Snapshot,
    ) -> tuple[Run, Exception | None]:
        """Run the function with these rows, and let it do nothing new.

        Returns that run, and the exception of the function.
        """

        async def has_all() -> bool:
            return not unreached(run)

        own_run, own_snapshot = self._run, self._stored
        waits = Waits(self.link, _hand_over_nothing, has_all)
        self._run = run = Run(self.link, store, waits, snapshot.floor, is_collecting=True)
        run.is_checking = self._cleanup_of is None
        self._stored, self._snapshot = snapshot, snapshot.value
        try:
            failure = await collect(run, function(self))
        finally:
            self._run, self._stored = own_run, own_snapshot
            self._signals, self._subtasks, self._sends = None, None, []
            self.link.unawaited.clear()
        return run, failure if isinstance(failure, Exception) else None

    def hold_cleanup(self) -> Coroutine[Any, Any, None] | None:
        """For a stopped run, return the coroutine that makes its clean-up wait for its steps.

        Returns None if there is no clean-up, and on each later call.
        """
        run = self._run
        lease, self._lease = self._lease, None
        if run is None or lease is None:
            return None
        has_cleanup = self._cleanups or any(row.kind == CLEANUP for row in run.store.rows)
        if not has_cleanup:
            return None
        return hold_cleanup(
            self.link, lease, lambda: bool(run.waits.has_work or self._busy_threads)
        )

    async def can_continue_with(self, delivery: RunningTask) -> bool:
        """Return whether nothing has happened to a parked run's task but the end of its wait.

        This also loads the answer, if `delivery` has one.
        """
        link, store = delivery.link, self.open_run().store
        if link.current.attempt != self.link.current.attempt + 1:
            return False
        is_continued = header(link.current.headers, CONTINUED) is not None
        if self._stored.is_record or link.is_sealed:
            delivery._stored = await load_snapshot(link)
        reply = await link.read("TASK.STEPS", link.name, {"after": store.rows[-1].number - 1})
        store.on_reply(reply)
        return store.is_continued_by(reply) and (is_continued or link.first is not link.current)

    def continue_with(self, delivery: RunningTask) -> None:
        """Give a parked run the next message of its task."""
        link, new = self.link, delivery.link
        _hide_continued_header(new.first)
        link.current, link.first, link.head = new.current, new.first, new.head
        link.lease, link.started_s = new.lease, time.monotonic()
        link.cut_off_by = None  # A parked run has no lease.
        self.message, self._lease = new.first, new.lease()
        self._stored.continue_with(delivery._stored)
        if self._output is not None:
            self._output.reopen(self._reading)

    def end(self) -> None:
        """The function has ended. Calls that it has left running elsewhere get an error."""
        with self._lock:
            self.link.has_ended = True
        self.link.unawaited.clear()
        if self._run is not None:
            self._run.close()
        if self._subtasks is not None:
            self._subtasks.close()
        if self._threads is not None:
            self._threads.shutdown()

    async def flush_output(self) -> None:
        """Send the rest of the live output.

        After the end of the attempt, the broker would reject it.

        With a time limit, half of the remaining time is reserved for the result.
        """
        if self._output is not None:
            await self._output.sender.flush((self.limit_end_s - time.monotonic()) / 2)

    def close_output(self) -> None:
        """The attempt has ended: send no more parts."""
        if self._output is not None:
            self._output.sender.close()

    async def complete(self, result: Any) -> bool:
        """Report the result. Returns False if the message still needs an ordinary acknowledgement.

        The work is done, so this waits while the broker has no capacity. If the broker can never
        accept the result, another run would not help: raises TaskFailed.
        """
        sends = await self._take_sends() if self._sends else None
        if is_refusal(result):
            log.warning(
                'task %s returns the answer "no", which is true in a condition of its caller: '
                "ask with `type=bool` for an approval, or with `type=str` for a text",
                self.id,
            )
        try:
            if self.id:
                await store_result(self.link, result, sends)
            elif sends:
                await self.acknowledge(outcome="done", sends=sends)
        except Closed, DeliveryLost, TaskEnded:
            raise
        except Exception as failure:
            # The program's own classes can raise anything while they become JSON.
            text = failure.text if isinstance(failure, Mq9Error) else describe(failure)
            hint = ""
            if sends and "payload too large" in text:
                hint = "; the setting max_payload of the broker is the limit"
            raise task_failure(
                f"the function has ended, but its result cannot be stored: {text}{hint}",
                is_deliberate=False,
            ) from failure
        finally:
            if is_file(result):
                await close_file(result)
        return bool(self.id or sends)

    async def fail(self, failure: TaskFailed, traceback: str | None = None) -> None:
        """Report that another attempt would fail too."""
        reason = short_reason(failure.reason)
        fields: dict[str, Any] = {"reason": reason, "traceback": traceback}
        if self.link.is_sealed:  # Only the caller gets the text.
            fields = {"reason": TaskFailed.__name__, "result": _json(reason, "reason")}
        fields["raised"] = not failure.is_deliberate
        try:
            await self._end(failure.state, fields)
        except Forbidden as refusal:
            if refusal.code != "POLICY_VIOLATION":
                raise
            await self._end(failure.state, {"reason": refusal.text, "raised": False})

    async def _end(self, state: str, fields: dict[str, Any]) -> None:
        if self.id:
            await self.link.update(
                state=state if state in ENDED_WITHOUT_RESULT else "failed", **fields
            )
        else:
            await self.acknowledge(outcome="dead", reason=fields["reason"])

    async def acknowledge(self, **options: Any) -> None:
        """Report the outcome of the message; see `Client.ack`."""
        client, msg_ids = self.link.client, [self.link.current.msg_id]
        await self.link.repeat(
            lambda lease: client.ack(
                lease.mail_address, lease.group_name, msg_ids, fence=lease.fence or None, **options
            )
        )

    async def wait_for_end(self) -> bool:
        """Wait until the task ends, and return whether its own function has ended it."""
        fields = {
            "after": GENERATION_MAX,
            "limit": 0,
            "max_wait_ms": round(WAIT_S * 1000),
            "objects": True,
        }
        while True:
            try:
                await self.link.command("TASK.GET", fields)
            except DeliveryLost, TaskEnded:
                return self.link.ends_itself

    async def update(self, *, state: str = "working", **fields: Any) -> None:
        """Send a TASK.UPDATE with these fields.

        With another state than `working`, the run ends without a further report.
        """
        values = {
            name: _json(value, name) if name in VALUES else value for name, value in fields.items()
        }
        if state != "working":
            await self.flush_output()
        self.link.ends_itself = state in ENDED  # The notice of the end can overtake the reply.
        try:
            await self.link.update(state=state, **values)
        except BaseException:  # After an error or a cancellation, the end is not confirmed.
            self.link.ends_itself = False
            raise
        self._has_updated_state = state != "working"

    # --- The parts of a run -----------------------------------------------------------------------

    def open_run(self) -> Run:
        """Return the `Run`, and create it on first use. Most functions never need one."""
        if self._run is None:
            self._run = self._new_run(StepStore(self.link, self.link.name))
        return self._run

    def _new_run(self, store: StepStore) -> Run:
        """Create the `Run` for these rows.

        The snapshot can have answers that are rows too, because the previous run has stored them
        and has not written the snapshot again. The rows then count.
        """
        known = {row.ref for row in store.rows if row.kind == ANSWER}
        self._stored.answered = [
            each for each in self._stored.answered if each.row.ref not in known
        ]
        run = Run(
            self.link,
            store,
            Waits(self.link, self._hand_over, self._has_backlog),
            self._stored.floor,
        )
        run.replay.matcher.has_read_snapshot = self._has_read_snapshot
        run.waits.park = self._park
        self._lease = self.link.lease()
        if store.rows:
            run.become_durable()
        return run

    def _park(self) -> asyncio.Future[bool] | None:
        """Offer a suspended run to the worker's cache; see `Waits.park`.

        A run stays in memory only if the program cannot tell: nothing in it goes on, or waits for
        its end.
        """
        run = self.open_run()
        if self.park is None or len(run.store.rows) < PARK_ROWS_MIN:
            return None
        survey = run.waits.survey()
        has_timeout = survey.has_timeout or survey.deadlines()
        if survey.is_busy or has_timeout or survey.holds_resources():
            return None
        return self.park(self)

    def _emit_relayed(self, value: Any, **label: Any) -> None:
        """Emit a part that has already waited in the worker of a subtask."""
        self.emit(value, **label)
        self._send_output_now()

    def _send_output_now(self) -> None:
        """A subtask's question goes straight to the readers, and would overtake waiting parts."""
        if self._output is not None:
            self._output.sender.send_now()

    def _live_output(self) -> RunOutput:
        with self._lock:
            if self._output is None:
                self._output = RunOutput(self.link, self._reading)
                if self.link.has_ended:
                    self._output.sender.close()
            return self._output

    def _in_thread(self, function: Callable[[], Any]) -> Awaitable[Any]:
        self._threads = self._threads or FunctionThreads(STEP_THREADS_MAX, "mq9-step")
        self._busy_threads.append(None)
        return self.link.loop.run_in_executor(self._threads, self._occupy_thread, function)

    def _occupy_thread(self, function: Callable[[], Any]) -> Any:
        try:
            return function()
        finally:
            self._busy_threads.pop()

    def _give_up_place(self) -> None:
        if self._add_worker is not None:
            self._add_worker(self)

    async def _take_sends(self) -> list[dict[str, Any]] | None:
        """Take the pending messages, for a request after which no run sends them again."""
        sends, self._sends = self._sends, []
        if self._run is not None and self._run.is_durable:
            sends = unsent(self._run, sends)
        return await send_items(self.link, sends)

    async def _has_backlog(self) -> bool:
        try:
            return bool((await self.link.read_queue()).get("backlog"))
        except Mq9Error:  # The end of the run reports it.
            return False

    async def _hand_over(self, waits: list[Wait]) -> None:
        """Give the task back to the broker: it is paused, goes to another worker, or waits."""
        run = self.open_run()
        run.stop_for_dropped_question()
        if not run.waits.is_urgent:
            run.notify_of_dropped(self.link.unawaited.take_dropped())
            waits = [*waits, *await report_native_timeouts(run, waits)]
        if run.dispatcher.mismatch is not None:
            await self._pause(run.dispatcher.mismatch)
            return
        if run.is_durable and not run.waits.is_urgent:
            waits = [*waits, *run.timeout_waits()]
        await run.flush()
        if run.waits.is_urgent:
            self.release = RetryLater(0, "its worker shuts down")
        else:
            await self._suspend(run, waits)

    def _needs_question_key(self, *, has_wait: bool) -> bool:
        """A sealed question gets a key only if another wait can resume the task meanwhile.

        A JavaScript caller of release 0.7 cannot answer a sealed question that has a key.
        """
        can_be_interrupted = has_wait or self._stored.interrupted is not None
        return can_be_interrupted or not self.link.is_sealed

    async def _suspend(self, run: Run, waits: list[Wait]) -> None:
        """Store the waits, the next question and the pending messages in one TASK.UPDATE."""
        stored = self._stored
        asked = _next_question(waits, stored.interrupted)
        fields: dict[str, Any] = {}
        if run.is_durable:
            # The messages stay pending, in case the broker refuses the request.
            self._sends = unsent(run, self._sends)
            fields["wait"] = wait_fields(waits) or None
            fields["steps"] = [
                run.store.item(send.row) for send in self._sends if send.row is not None
            ] or None
        fields["sends"] = await send_items(self.link, self._sends)
        # The next run repeats what a durable one has done to the saved object. Other runs store
        # their changes with a question.
        is_as_saved = run.is_durable and self._snapshot is stored.value
        snapshot = partial(
            stored.stored,
            stored.json if is_as_saved else _json(self._snapshot, "snapshot"),
            refusals=stored.refusals if is_as_saved else stored.refusals_in(self._snapshot),
        )
        if asked is not None:
            fields |= {
                "state": "input-required",
                "event": _json(asked.question, "question"),
                "ask": asked.fields or None,
            }
            fields["snapshot"] = snapshot(self.message, new=asked)
            if asked.call and self._needs_question_key(has_wait=bool(fields.get("wait"))):
                fields["question_key"] = asked.key(run.store.round)
        elif stored.is_record:  # The next run gets the first message, and no answer.
            fields["snapshot"] = snapshot(None)
        await self.flush_output()
        reply = await self.link.update(None, "", asked.sealed_id if asked else "", **fields)
        stored.is_record |= asked is not None
        rows = [send.row for send in self._sends if send.row is not None]
        self._sends = []
        first_number = reply.get("last_step", 0) - len(rows) + 1
        for number, row in enumerate(rows, first_number):
            row.number = number
        run.store.rows += rows


def _hide_continued_header(message: Message) -> None:
    """Make the first message look the same in each run."""
    message.headers = {name: value for name, value in message.headers.items() if name != CONTINUED}


def _lacks_value(run: Run, failure: Exception) -> Mismatch | None:
    """Return a mismatch if the function has used a value that the journal lacks.

    Only other code can help then, so the task pauses.
    """
    chain = chain_of(failure, with_context=False)
    lack = next((each for each in chain if isinstance(each, NotStored)), None)
    # The error of a step must not stay in the journal, so it takes the usual way.
    if lack is None or run.calls_behind(lack, with_context=False):
        return None
    return Mismatch(TYPE, detail=str(lack))


def _next_question(waits: list[Wait], interrupted: Asked | None) -> Asked | None:
    """Return the question that is still open, or else the first. Later runs ask the others."""
    questions = [wait.question for wait in waits if wait.question is not None]
    return min(
        questions,
        key=lambda each: (interrupted is None or each.call != interrupted.call, each.call),
        default=None,
    )


async def _hand_over_nothing(_: list[Wait]) -> None:
    """A run that collects a clean-up only ends."""


def _failure_of_child(mail_address: str, failure: TaskFailed) -> TaskFailed:
    return task_failure(
        f"subtask of {public_address(mail_address)} is {failure.state}: {failure.text}",
        is_deliberate=failure.is_deliberate,
    )


def _json(value: Any, name: str) -> msgspec.Raw:
    """Encode a value of the program for a request, so that None does not become an absent field."""
    return msgspec.Raw(encode_json(value, name))
