"""What a function can call while it processes a message, and what its worker calls before and after it.

After a crash, a question or a long wait, any worker runs the function again from its first line, with the same input.
Each call then returns what it has returned before. This file has the interface; the others each have one job:

    history.py, step_store.py        the rows of earlier runs
    steps.py, sleeps.py, task_signals.py, asking.py, subtasks.py, sends.py, cleanup.py        one kind of call each
    waits.py                         when a run ends
    snapshots.py, task_link.py       the snapshot, and the requests

**A sealed task** has a sealed first message. Its events, parts and result are sealed for the caller, and its snapshot and
rows for this agent.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar, Unpack, overload

import msgspec

from mq9.client.consumers.leases import Lease
from mq9.client.data.message import Message
from mq9.client.data.sealing import header
from mq9.client.data.times import Duration, Moment
from mq9.client.data.values import encode_json, is_file
from mq9.client.data.wire import Payload, SendOptions
from mq9.client.durable import asking, sleeps
from mq9.client.durable.cleanup import CLEANUP_OF, add_cleanup, clean_up, collect
from mq9.client.durable.questions import AskOptions
from mq9.client.durable.steps import InThread, Step, StepPlan, plan_step
from mq9.client.durable.subtasks import Subtasks
from mq9.client.durable.task_signals import Signals
from mq9.client.requests.commands import CommandClient
from mq9.client.runs.history import ANSWER, CLEANUP, STEP, History, Row
from mq9.client.runs.run import Run, current_step
from mq9.client.runs.run_output import RunOutput
from mq9.client.runs.sends import Send, new_send, send_items, unsent
from mq9.client.runs.snapshots import CONTINUED, Snapshot, load_snapshot
from mq9.client.runs.step_store import StepStore
from mq9.client.runs.task_link import VALUES, TaskLink, too_late
from mq9.client.runs.task_results import close_file, store_result
from mq9.client.runs.waits import Suspended as Suspended  # noqa: PLC0414  # programs import it from here
from mq9.client.runs.waits import Wait, Waits, wait_fields
from mq9.client.runtime import green
from mq9.client.runtime.threads import FunctionThreads
from mq9.client.tasks.relay import Relay
from mq9.client.tasks.task import GENERATION_MAX, WAIT_S, Task, TaskFailed
from mq9.client.transport.retry import Closed
from mq9.errors import DeliveryLost, Forbidden, Mq9Error, TaskEnded, error
from mq9.protocol.address import public_address
from mq9.protocol.labels import with_label
from mq9.protocol.reason import describe, short_reason
from mq9.protocol.task_states import UNFINISHED
from mq9.protocol.usage import checked_usage

if TYPE_CHECKING:
    from mq9.client.consumers.reading import Reading

log = logging.getLogger("mq9.client")

FINISH_S: Final = 60.0  # after an exception in one branch, the steps of the others have this time to end and to be stored
STEP_THREADS_MAX: Final = 64  # steps without `async` that one run has at the same time

Result = TypeVar("Result")


class RunningTask:
    """One run of a function for a message: `async def research(topic: str, task: mq9.RunningTask) -> str: ...`

    `id` names the task, and `message` is its first message.
    If the message belongs to no task, it has no caller and cannot wait, and `step` and `save` store nothing.
    """

    yields_place = False  # a parent calls `make_room` when its subtasks are blocked

    def __init__(
        self, client: CommandClient, message: Message, lease: Callable[[], Lease | None], reading: Reading | None = None,
        make_room: Callable[[RunningTask], None] | None = None,
    ) -> None:  # fmt: skip
        """`lease` returns the lease of the message, or None if it has ended. `reading` sends the live output.
        `make_room` provides another worker, for example for a subtask in the same mailbox."""
        self.id = message.task
        self.message = message
        self._snapshot: Any = None
        self._has_read_snapshot = False
        self.limit_end_s = math.inf  # when the time limit of the attempt ends, by `time.monotonic`
        self.link = TaskLink(client, message, lease)
        self._cleanup_of = header(message.headers, CLEANUP_OF) if message.headers and message.task else None
        self.is_loaded = not self.link.is_sealed and (message.attempt == 1 or not message.task)  # nothing is saved
        self._reading = reading
        self._make_room = make_room
        self._has_updated_state = False  # with `update`
        self._stored = Snapshot()
        self._sends: list[Send] = []
        self._cleanups: list[StepPlan] = []
        self._lock = green.thread_lock()  # any thread can emit the first part
        # Most functions need none of these:
        self._output: RunOutput | None = None
        self._run: Run | None = None
        self._signals: Signals | None = None
        self._subtasks: Subtasks | None = None
        self._threads: FunctionThreads | None = None

    # --- For the function: steps and waits --------------------------------------------------------------------

    @overload
    def step(
        self, name: str, function: Callable[..., Awaitable[Result]], /, *args: Any, **keywords: Any
    ) -> Coroutine[Any, Any, Result]: ...
    @overload
    def step(self, name: str, function: Callable[..., Result], /, *args: Any, **keywords: Any) -> Coroutine[Any, Any, Result]: ...
    def step(self, name: str, function: Callable[..., Any], /, *args: Any, **keywords: Any) -> Coroutine[Any, Any, Any]:
        """Call a function, and store its result for all later runs: `draft = await task.step("draft", write, topic)`

        The result is anything that JSON can represent, or bytes. It arrives in the type that the function declares, or in `type`.
        With `attempts`, the step has its own retries, after the pauses in `retry_delay_s`; then it raises TaskFailed.
        `timeout_s` limits each try. The function gets all other keywords. One without `async` runs in a thread.
        """
        return self._step(name, function, args, keywords, None)

    def _step(
        self, name: str, function: Callable[..., Any], args: tuple[Any, ...], keywords: dict[str, Any], in_thread: InThread | None
    ) -> Coroutine[Any, Any, Any]:
        self.link.check_running("step")
        with self.link.own_call():
            return self._begin_step(plan_step("step", name, function, args, keywords), in_thread)

    def _begin_step(self, plan: StepPlan, in_thread: InThread | None = None) -> Coroutine[Any, Any, Any]:
        """This is no coroutine, so that steps that run at the same time are counted in the order of their calls."""
        run, call = self.open_run(), None
        if self.id and run.step is None:
            run.become_durable()
            call = run.history.call(STEP, plan.name, plan.input, has_place=bool(plan.input) and run.is_in_function)
        return Step(run, plan, call, self._live_output, in_thread or self._in_thread).result()

    @property
    def step_key(self) -> str:
        """Names the running step for other systems, as their idempotency key: the same text in each try and each run."""
        scope = current_step.get()
        if scope is None or scope.link is not self.link:
            with self.link.own_call():
                raise error("INVALID_REQUEST", reason="only the function of a step of a task has a `step_key`")
        return scope.key

    def count_model_call(self, model: str, *, input_tokens: int = 0, output_tokens: int = 0) -> None:
        """Inside a step: store with it that it has called a language model. The task shows the sum, with that of its subtasks."""
        scope = current_step.get()
        with self.link.own_call():
            usage = checked_usage(input_tokens, output_tokens)
            if scope is not None and scope.link is self.link:
                scope.model_calls.append((str(model), usage))
            elif self.id:
                raise error("INVALID_REQUEST", reason="call `count_model_call` inside the step that calls the model")

    async def sleep(self, name: str, duration: Duration | None = None, *, at: Moment | None = None) -> None:
        """Wait for a duration or until a time, up to a year: `await task.sleep("follow-up", timedelta(days=1))`

        The task needs no worker meanwhile. The run ends here, and in the next one this call returns.
        """
        self.link.check_running("sleep")
        with self.link.own_call():
            await sleeps.sleep(self.open_run(), name, duration, at)

    async def wait_for(self, name: str, *, timeout_s: Duration | None = None, default: Any = None, type: Any = None) -> Any:  # noqa: A002
        """The value of the next signal with this name, from `Task.signal`. The task waits for it without a worker.

        After `timeout_s`, this returns `default`; with 0, it only looks. With `type`, it ignores values that do not fit.
        """
        self.link.check_running("wait_for")
        self._signals = self._signals or Signals(self.open_run())
        with self.link.own_call():
            return await self._signals.wait_for(name, timeout_s, default, type)

    async def ask(self, question: Any, *, name: str | None = None, **options: Unpack[AskOptions]) -> Any:
        """Ask the caller, and return the answer: `await task.ask("Refund?", type=bool, timeout_s=3600, default=False)`

        The run ends here. When the answer has arrived, the function starts again, and this call returns the answer.
        Without a `name`, the question must be the same in each run.
        """
        self.link.check_running("ask")
        with self.link.own_call():
            return await asking.ask(self.open_run(), self._stored, question, name, asking.with_inferred_type(options))

    async def on_abort(self, name: str, function: Callable[..., Any], /, *args: Any, **keywords: Any) -> None:
        """Add a step that runs only if the task is canceled or fails, also while it waits. The last one runs first.

        The arguments are those of `step`. Call this before the step that it undoes, because the task can end during that step.
        """
        self.link.check_running("on_abort")
        with self.link.own_call():
            await add_cleanup(self.open_run(), plan_step("on_abort", name, function, args, keywords), self._cleanups)

    # --- For the function: other agents -----------------------------------------------------------------------

    async def submit(
        self, mail_address: str, payload: Payload, *, name: str | None = None, **options: Unpack[SendOptions]
    ) -> Task:
        """Open a subtask, as `Client.submit` opens a task. The end of this task cancels it, so wait for its result.

        In a later run, the same call returns the same subtask. If the payload can differ then, the call needs a `name`.
        """
        self.link.check_running("submit")
        if self._subtasks is None:
            self._subtasks = Subtasks(self.open_run(), self._live_output, self._give_up_place, yields_place=self.yields_place)
        with self.link.own_call():
            return await self._subtasks.submit(mail_address, payload, name, options)

    async def call(self, mail_address: str, payload: Payload, *, name: str | None = None, **options: Unpack[SendOptions]) -> Any:
        """Open a subtask as `submit` does, and return its result. Raises TaskFailed if it has none.

        With a `name`, or after a step, the task waits without a worker.
        """
        child = await self.submit(mail_address, payload, name=name, **options)
        try:
            return await child.result()
        except TaskFailed as failure:
            raise _failure_of_child(mail_address, failure) from None

    async def relay(self, child: Task, *, source: str = "", idle_s: float | None = None) -> Any:
        """Pass on the live output of a subtask, and return its result as `call` does. Failed attempts are withdrawn.

        `source` goes before the source of each part. After `idle_s` without output, this task suspends until the subtask ends.
        """
        try:
            return await Relay(child, self.emit, source).result(idle_s)
        except TaskFailed as failure:
            raise _failure_of_child(child.id.rpartition("/")[0], failure) from None

    def send(self, mail_address: str, payload: Payload, **options: Unpack[SendOptions]) -> None:
        """Send a message together with the running step, or else with the result, the next wait or the next `save`.

        The broker stores both or nothing. So the message arrives exactly once, even if this program crashes.
        """
        if self.link.has_ended:
            raise too_late("send")
        with self.link.own_call():
            send = new_send(self.link, mail_address, payload, options)
        step = self._run and self._run.step
        (step.sends if step else self._sends).append(send)

    # --- For the function: progress and output ----------------------------------------------------------------

    @property
    def snapshot(self) -> Any:
        """What an earlier run has saved, or None. Only a function that reads it can skip the steps and questions before it."""
        self._has_read_snapshot = True
        return self._snapshot

    @snapshot.setter
    def snapshot(self, value: Any) -> None:
        self._snapshot = value

    async def save(self, snapshot: Any) -> None:
        """Store the state of the work, which JSON can represent. After a crash, the next run gets it as `task.snapshot`.

        For a run that has read it, it replaces the steps and answers before it. So the function must continue from there.
        """
        self.link.check_running("save")
        with self.link.own_call():
            value = _json(snapshot, "snapshot")
            self._snapshot = snapshot
            if self.id:
                await self._save(self.open_run(), value)

    async def _save(self, run: Run, value: msgspec.Raw) -> None:
        await run.waits.enter()
        with run.waits.work():
            await run.flush()
            sends, floor = await self._take_sends(), run.history.floor_for_snapshot()
            if not run.is_collecting:
                first = None if self.link.first is self.link.current else self.message
                await self.link.update(snapshot=self._stored.stored(value, first, floor=floor), sends=sends)
                self._stored.on_saved(self._snapshot, value, floor)
            run.on_saved(floor)

    async def progress(self, value: Any) -> None:
        """Tell everyone who watches the task how far it is. `value` is anything that JSON can represent."""
        self.link.check_running("progress")
        with self.link.own_call():
            event, run = _json(value, "progress"), self._run
            if self.id and run is None:
                await self.link.update(event=event)
            elif self.id and run is not None and not run.is_repeating:
                await run.waits.enter()
                with run.waits.work():
                    await self.link.update(event=event)

    def emit(self, value: Any, *, type: str = "text", source: str = "", id: str = "") -> None:  # noqa: A002  # as in `Part`
        """Add a part to the live output that `Task.stream` returns, for example some words of a model.

        This never waits, and any thread can call it. `value` is anything that JSON can represent, up to 64 KiB. The broker stores
        parts only with their step, so the result must be complete without them.

        `type` is text, reasoning, tool_call, tool_result or custom. `source` names the agent, and `id` its response or call.
        """
        if self.link.stopped_by is not None:  # this also ends a function in a thread
            raise self.link.stopped_by.with_traceback(None)
        run = self._run
        if self.link.has_ended:
            raise too_late("emit")
        part = with_label(encode_json(value, "part"), type, source, id)
        if self.id and not (run is not None and run.is_collecting):
            self._live_output().add(part)

    # --- For the worker ---------------------------------------------------------------------------------------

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
        """Get what earlier runs have stored. Raises NOT_SEALED if the message and the snapshot do not belong together."""
        link = self.link
        self._stored = stored = await load_snapshot(link)
        link.first.headers = {name: value for name, value in link.first.headers.items() if name != CONTINUED}
        self.message, self._snapshot, self.is_loaded = link.first, stored.value, True
        if stored.step_count or stored.is_record:
            store = StepStore(link, link.name)
            self._run = self._new_run(store, await store.load() if stored.step_count else [])

    async def execute(self, function: Callable[[RunningTask], Coroutine[Any, Any, Any]]) -> Any:
        """Run the function, or the clean-up of its task."""
        try:
            result = await (function(self) if self._cleanup_of is None else self._clean_up(function, self._cleanup_of))
        except Exception as failure:  # other branches may still run
            if self._run is not None and self._run.is_durable:
                needs_steps = self._cleanups or not isinstance(failure, TaskFailed)
                await self._run.waits.finish(FINISH_S if needs_steps else 0)
            raise
        if (run := self._run) is not None:
            await run.waits.finish(0)
            if run.is_durable and not self.is_suspended and (answers := run.history.unused(ANSWER)):
                log.warning("a task ends without using %d of its answers: its questions have changed", len(answers))
        return result

    async def _clean_up(self, function: Callable[[RunningTask], Coroutine[Any, Any, Any]], name: str) -> None:
        link, own_run, store = self.link, self.open_run(), StepStore(self.link, name)
        history = History(await store.load(), floor=0, secret=self.message.sealed_id, may_skip=lambda: False)

        async def has_all() -> bool:
            return not history.unused(CLEANUP)

        self.id = f"{link.address}/{name}"  # the function must make the same calls as for the first task
        waits = Waits(_hand_over_nothing, has_all, link.client.linger_s)
        self._run = collecting = Run(link, store, history, waits, is_collecting=True)
        try:
            await collect(collecting, function(self))
        finally:
            self._run, self._signals, self._subtasks, self._sends = own_run, None, None, []
        await clean_up(collecting, self._cleanups, self._begin_step)

    def end(self) -> None:
        """The function has ended. Calls that it has left running elsewhere get an error."""
        with self._lock:
            self.link.has_ended = True
        if self._run is not None:
            self._run.waits.close()
        if self._subtasks is not None:
            self._subtasks.close()
        if self._threads is not None:
            self._threads.shutdown()

    async def flush_output(self) -> None:
        """Send the rest of the live output. After the end of the attempt, the broker would reject it.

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

        The work is done, so this waits while the broker has no room. If the broker can never accept the result, another run
        would not help: raises TaskFailed.
        """
        sends = await self._take_sends() if self._sends else None
        try:
            if self.id:
                await store_result(self.link, result, sends)
            elif sends:
                await self.acknowledge(outcome="done", sends=sends)
        except (Closed, DeliveryLost, TaskEnded):
            raise
        except Exception as failure:  # the program's own classes can raise anything while they become JSON
            text = failure.text if isinstance(failure, Mq9Error) else describe(failure)
            hint = "; the setting max_payload of the broker is the limit" if "payload too large" in text and sends else ""
            raise TaskFailed(f"the function has ended, but its result cannot be stored: {text}{hint}") from failure
        finally:
            if is_file(result):
                await close_file(result)
        return bool(self.id or sends)

    async def fail(self, failure: TaskFailed, traceback: str | None = None) -> None:
        """Report that another attempt would fail too."""
        reason = short_reason(failure.reason)
        fields: dict[str, Any] = {"reason": reason, "traceback": traceback}
        if self.link.is_sealed:  # only the caller gets the text
            fields = {"reason": TaskFailed.__name__, "result": _json(reason, "reason")}
        try:
            await self._end(failure.state, fields)
        except Forbidden as refusal:
            if refusal.code != "POLICY_VIOLATION":
                raise
            await self._end(failure.state, {"reason": refusal.text})

    async def _end(self, state: str, fields: dict[str, Any]) -> None:
        if self.id:
            await self.link.update(state=state if state in UNFINISHED else "failed", **fields)
        else:
            await self.acknowledge(outcome="dead", reason=fields["reason"])

    async def acknowledge(self, **options: Any) -> None:
        """Report the outcome of the message; see `Client.ack`."""
        client, msg_ids = self.link.client, [self.link.current.msg_id]
        await self.link.repeat(
            lambda lease: client.ack(lease.mail_address, lease.group_name, msg_ids, fence=lease.fence or None, **options)
        )

    async def wait_for_end(self) -> None:
        """Wait until somebody cancels the task, or its deadline passes."""
        fields = {"after": GENERATION_MAX, "limit": 0, "max_wait_ms": round(WAIT_S * 1000), "objects": True}
        while True:
            try:
                await self.link.command("TASK.GET", fields)
            except (DeliveryLost, TaskEnded):
                return

    async def update(self, *, state: str = "working", **fields: Any) -> None:
        """Send a TASK.UPDATE with these fields. With another state than `working`, the run ends without a further report."""
        values = {name: _json(value, name) if name in VALUES else value for name, value in fields.items()}
        if state != "working":
            await self.flush_output()
        await self.link.update(state=state, **values)
        self._has_updated_state = state != "working"

    # --- The parts of a run -----------------------------------------------------------------------------------

    def open_run(self) -> Run:
        """The history and the waits of this run. Most functions never need them."""
        if self._run is None:
            self._run = self._new_run(StepStore(self.link, self.link.name), [])
        return self._run

    def _new_run(self, store: StepStore, rows: list[Row]) -> Run:
        """The snapshot can have answers that are rows too: the previous run has stored them, and has not written it again."""
        known = {row.ref for row in rows if row.kind == ANSWER}
        self._stored.answered = [each for each in self._stored.answered if each.row.ref not in known]
        history = History(
            rows + [each.row for each in self._stored.answered],
            floor=self._stored.floor,
            secret=self.message.sealed_id,
            may_skip=lambda: self._has_read_snapshot,
        )
        run = Run(self.link, store, history, Waits(self._hand_over, self._has_backlog, self.link.client.linger_s))
        if rows:
            run.become_durable()
        return run

    def _live_output(self) -> RunOutput:
        with self._lock:
            if self._output is None:
                self._output = RunOutput(self.link, self._reading)
                if self.link.has_ended:
                    self._output.sender.close()
            return self._output

    def _in_thread(self, function: Callable[[], Any]) -> Awaitable[Any]:
        self._threads = self._threads or FunctionThreads(STEP_THREADS_MAX, "mq9-step")
        return self.link.loop.run_in_executor(self._threads, function)

    def _give_up_place(self) -> None:
        if self._make_room is not None:
            self._make_room(self)

    async def _take_sends(self) -> list[dict[str, Any]] | None:
        """For a request after which no run calls `send` for these messages again."""
        sends, self._sends = self._sends, []
        if self._run is not None and self._run.is_durable:
            sends = unsent(self._run, sends)
        return await send_items(self.link, sends)

    async def _has_backlog(self) -> bool:
        try:
            return bool((await self.link.read_queue()).get("backlog"))
        except Mq9Error:  # the end of the run reports it
            return False

    async def _hand_over(self, waits: list[Wait]) -> None:
        """Give the task back to the broker, with what it waits for. Of several questions, the next runs ask the others."""
        run, stored = self.open_run(), self._stored
        asked = next((wait.question for wait in waits if wait.question is not None), None)
        await run.flush()
        fields: dict[str, Any] = {}
        if run.is_durable:
            self._sends = unsent(run, self._sends)  # they stay if the broker refuses the request
            fields["wait"] = wait_fields(waits, is_asking=asked is not None) or None
            fields["steps"] = [run.store.item(send.row) for send in self._sends if send.row is not None] or None
        fields["sends"] = await send_items(self.link, self._sends)
        # The next run repeats what a durable one has done to the saved object. Other runs store their changes with a question.
        is_as_saved = run.is_durable and self._snapshot is stored.value
        snapshot = partial(stored.stored, stored.json if is_as_saved else _json(self._snapshot, "snapshot"))
        if asked is not None:
            fields |= {"state": "input-required", "event": _json(asked.question, "question"), "ask": asked.fields or None}
            fields["snapshot"] = snapshot(self.message, new=asked)
        elif stored.is_record:  # the next run gets the first message, and no answer
            fields["snapshot"] = snapshot(None)
        await self.flush_output()
        await self.link.update(**fields)


async def _hand_over_nothing(_: list[Wait]) -> None:
    """A run that collects a clean-up only ends."""


def _failure_of_child(mail_address: str, failure: TaskFailed) -> TaskFailed:
    return TaskFailed(f"subtask of {public_address(mail_address)} is {failure.state}: {failure.text}")


def _json(value: Any, name: str) -> msgspec.Raw:
    """A value of the program for the body of a request. So None is not an absent field."""
    return msgspec.Raw(encode_json(value, name))
