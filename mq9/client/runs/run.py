"""The state that the steps, sleeps, signals, questions and subtasks of one run share.

A *run* is one execution of the task's function, from its first line. Each durable operation is a
*call*, which passes three stages:

    1. `Run.describe` builds the `Call`: its name, a digest of its input, and its cause.
    2. `Run.begin` gives it to the `Dispatcher`, which has the replay match it with a record.
    3. `OpenCall` waits until the call may work or has a recorded outcome. It stores a new
       outcome through the `RowWriter`, and returns when this outcome is next.

A *branch* is an asyncio task or a thread that makes calls. Its `Branch` is in a context variable,
so a new asyncio task inherits the last outcome of the code that started it. That outcome is the
*cause* of its next call.

A run is *durable* if its task has rows, or from its first step, sleep, signal, clean-up or named
call on. Only a durable run stores rows, or ends when it only waits: any other run would repeat its
work when the task continues. waits.py decides when a run ends. See docs/design/replay.md#runs.
"""

import asyncio
import hashlib
import logging
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, Final, NamedTuple, NoReturn, Protocol, Self

from mq9.client.data.missing_keys import public_reason
from mq9.client.data.sealing import stored_name
from mq9.client.data.spans import is_tracing
from mq9.client.inspection.joins import Joins
from mq9.client.inspection.races import Races
from mq9.client.inspection.source_blocks import is_in_except_clause
from mq9.client.inspection.stacks import calling_line, can_win, has_finished_rival, is_raced
from mq9.client.inspection.step_functions import Argument
from mq9.client.inspection.timeouts import Timeouts
from mq9.client.replay.journal import (
    ANSWER,
    CALLS,
    RESULT,
    SEND,
    SIGNAL,
    SLEEP,
    STEP,
    SUBTASK,
    WARNING,
    Began,
    Journal,
    Row,
)
from mq9.client.replay.machine import Replay, record_of
from mq9.client.replay.matching import Call, Mismatch
from mq9.client.replay.notices import Notice, UsedKeys, dropped_call_notice
from mq9.client.replay.reports import TYPE, UNAWAITED, summary
from mq9.client.replay.stored_errors import chain_of
from mq9.client.runs.dispatcher import Dispatcher
from mq9.client.runs.failed_agents import FailedAgents
from mq9.client.runs.history import Encoded, argument_digests, digest, input_json
from mq9.client.runs.input_digests import InputDigests
from mq9.client.runs.nested_keys import NestedKeys, calling_thread
from mq9.client.runs.row_writer import RowWriter, Write
from mq9.client.runs.step_store import StepStore
from mq9.client.runs.task_link import TaskLink
from mq9.client.runs.waits import Wait, Waits
from mq9.client.runtime.background import running_loop
from mq9.client.tasks.task import RetryLater, TaskFailed
from mq9.client.tasks.task_records import Answered
from mq9.common.config.limits import KEY_BYTES_MAX
from mq9.errors import Mq9Error
from mq9.protocol.reason import short_reason
from mq9.protocol.usage import Usage

log = logging.getLogger("mq9.client")

WARNINGS_MAX: Final = 20  # The limit of warning rows for one task.
TIMEOUT: Final = "timeout"
# A phase checks only this many forks for I/O, because each check visits all branches.
_FORKS_MAX: Final = 8
# JSON keeps a number with this many hexadecimal digits exactly in every language.
_NUMBER_DIGITS: Final = 12
_SUSPEND_S: Final = 10.0  # After lingering, a run that only waits suspends within this time.


class WaitInsideStep(TaskFailed):
    """The function of a step has called something that can suspend the task."""


class Supervisor(Protocol):
    """Follows the calls of a framework that can hide exceptions; see supervised_steps.py."""

    def on_function_ended(self, failure: Exception | None) -> None:
        """This can raise an exception in place of the function's outcome."""


class StepScope(NamedTuple):
    """The try of a step in which code runs, and what this try has collected so far."""

    link: TaskLink
    key: str
    sends: list[Any]  # The messages that leave with the row of the step; see sends.py.
    subtasks: set[tuple[str, str]]  # The address and key of each subtask of this try.
    model_calls: list[tuple[str, Usage]]  # The name and usage of each model call.
    stored_key: str = ""  # The key of the outermost step, which has the row.
    nested: NestedKeys | None = None  # If this is None, nested steps share this step's key.

    def usage_fields(self) -> dict[str, Any]:
        """Return the fields `usage` and `model` for the row of this try."""
        if not self.model_calls:
            return {}
        fields: dict[str, Any] = {"usage": sum((usage for _, usage in self.model_calls), Usage())}
        if self.link.is_sealed:
            return fields  # The broker gets no name from a sealed task.

        names = ", ".join(dict.fromkeys(name for name, _ in self.model_calls if name))
        if names:
            truncated = names.encode(errors="replace")[:KEY_BYTES_MAX]
            fields["model"] = truncated.decode(errors="ignore")
        return fields


current_step: ContextVar[StepScope | None] = ContextVar("current_step", default=None)


@dataclass(slots=True)
class ObservedCall:
    """A framework's call that runs outside a step. An adapter stores its result afterwards."""

    link: TaskLink
    key: str = ""  # The idempotency key of a tool call.
    is_model_request: bool = False
    has_own_calls: bool = False  # Its code has made a durable call, which a replay must reach.


observed_call: ContextVar[ObservedCall | None] = ContextVar("observed_call", default=None)


class Branch(NamedTuple):
    """The last outcome that an asyncio task or a thread has received. A new task inherits it."""

    link: TaskLink | None = None
    last: Call | None = None
    since_s: float = 0.0  # When the branch received `last`, on the monotonic clock.
    scope: str = ""  # The path of the enclosing `task.branch` blocks.
    # The paths around `scope`, from the inside. A name can contain "/", so `scope` hides them.
    outer_scopes: tuple[str, ...] = ()
    is_framework: bool = False  # An adapter makes the calls, and gives each its own name.
    handles: BaseException | None = None  # The thread is in `except` or `finally` for this error.
    receiver: int = 0  # The id of the asyncio task or thread that has received `last`.


# The default is immutable, so all contexts can share it.
current_branch: ContextVar[Branch] = ContextVar("current_branch", default=Branch())  # noqa: B039


def branch_of(link: TaskLink) -> Branch:
    """Return the caller's branch, and ignore one that an earlier run has left in its context."""
    branch = current_branch.get()
    return branch if branch.link is link else Branch(link)


def _caller(link: TaskLink) -> int:
    """Identify the thread or the asyncio task of the program that is running."""
    if running_loop() is not link.loop:
        return threading.get_ident()
    return calling_thread.get() or id(asyncio.current_task(link.loop))


@contextmanager
def branch_scope(link: TaskLink, name: str) -> Iterator[None]:
    """Implement `RunningTask.branch`. The calls of the code that enters it form a sequence."""
    outer = branch_of(link)
    scope = f"{outer.scope}/{name}" if outer.scope else name
    around = (outer.scope, *outer.outer_scopes) if outer.scope else ()
    current_branch.set(outer._replace(scope=scope, outer_scopes=around))
    link.scope_owners[scope] = _caller(link)
    try:
        yield
    finally:
        link.scope_owners.pop(scope, None)
        branch = branch_of(link)
        current_branch.set(branch._replace(scope=outer.scope, outer_scopes=outer.outer_scopes))


class Run:
    """One execution of a task's function, with its replay, its rows and its waits.

    The snapshot replaces the rows up to the number `floor`. With `is_collecting`, the run only
    replays: it writes no row and executes no step.
    """

    def __init__(
        self,
        link: TaskLink,
        store: StepStore,
        waits: Waits,
        floor: int,
        *,
        is_collecting: bool = False,
    ) -> None:
        self.link = link
        self.store = store
        self.waits = waits
        self.floor = floor
        self.last_loaded = store.rows[-1].number if store.rows else 0
        self.is_collecting = is_collecting
        self.is_checking = False  # The run collects without a lease, for `check_replay`.
        self.is_durable = False
        self.has_new_work = False
        self.secret = link.first.sealed_id  # This hides a sealed task's names and inputs.
        self.digests = InputDigests(self.secret)
        journal = Journal(store.rows, floor, store.retried_at, store.corrected_at)
        if store.name != link.name:  # Only a clean-up replays the rows of another task.
            journal.restore_errors_before_cleanup()
        self.replay = Replay(journal, is_strict=link.worker.is_strict, version=link.worker.version)
        if store.has_corrected_input:  # A yes to "Pay 5?" must not approve "Pay 5000?".
            self.replay.matcher.lockstep.on_diverged()
        self.timeouts = Timeouts(self.replay, store, self._write_timeouts)
        self.dispatcher = Dispatcher(
            self.replay, waits, self.timeouts, link.started_s, self.report_warnings
        )
        self.writer = RowWriter(link, store, waits)
        self.warnings: list[str] = []
        # Who has given the latest answer for each name of a question, and under None for any name.
        self.answers: dict[str | None, Answered] = {}
        # The calls that the function has made before it read its snapshot.
        self.before_snapshot: list[Call] = []
        # The messages that earlier runs have sent; see sends.py.
        self.sent = [row for row in store.rows if row.kind == SEND]
        self.unreplayed_sends = Counter(row.name for row in self.sent if row.number > floor)
        self.send_counts: Counter[tuple[str, ...]] = Counter()
        # Repeatable calls whose work ended without an outcome, by kind, name and input. The next
        # equal call continues such a call.
        self.withdrawn: dict[tuple[str, str, str], Call] = {}
        # The errors that calls have raised, by their `id`.
        self._errors: dict[int, tuple[BaseException, Call]] = {}
        self.deferrals_of_steps: list[RetryLater] = []
        self.failed_agents = FailedAgents()
        self.supervisor: Supervisor | None = None
        self.repeated_calls: list[Call] = []  # If the attempt fails, their errors are void.
        self._joins = Joins()
        self._races = Races()
        self._used_keys = UsedKeys()
        # The next two sets describe the current phase, which begins at the latest call of the
        # function itself.
        self._branch_callers: set[int] = set()
        self._forks: set[int] = set()  # The causes of the branches that have just started.
        self._warned = {(row.name, row.key) for row in store.rows if row.kind == WARNING}
        self._has_callbacks = True  # See `close`.
        if not is_collecting:
            waits.on_idle = self.timeouts.expire_overdue

    @property
    def step(self) -> StepScope | None:
        """The step in which the caller runs."""
        scope = current_step.get()
        return scope if scope is not None and scope.link is self.link else None

    @cached_property
    def call_times_ms(self) -> dict[int, int]:
        """When the broker learned of each call of earlier runs, by the id of the call."""
        rows = (row for row in self.store.rows if row.time_ms)
        return {each.id: row.time_ms for row in rows for each in row.order if type(each) is Began}

    @property
    def is_repeating(self) -> bool:
        """Whether the function is in code that an earlier run has already passed."""
        return self.is_collecting or (not self.has_new_work and self.replay.is_behind())

    async def stop_for_key(self, failure: Mq9Error) -> NoReturn:
        """Leave the task to another worker, because this one lacks a key."""
        self.link.missing_key = failure
        self.become_durable()
        await self.defer(RetryLater(reason=public_reason(failure)))

    async def defer(self, deferral: RetryLater) -> NoReturn:
        """End the run as a pause does: the function could take an error for a call's outcome."""
        self.link.deferral = deferral
        self.dispatcher.stop(Mismatch(TYPE, detail=deferral.reason))
        await self.waits.halt()

    def on_answered(self, name: str | None, answered: Answered) -> None:
        """The function gets the answer to a question."""
        self.answers[None] = self.answers[name] = answered

    def stop_for_dropped_question(self) -> None:
        """Pause the task if the function may have taken a question without `await` for a yes.

        A clean-up goes on, because it must reach the compensations of the recorded steps.
        """
        is_for_cleanup = self.is_collecting and not self.is_checking
        if not is_for_cleanup and (method := self.link.unawaited.dropped_question()):
            self.dispatcher.stop(Mismatch(UNAWAITED, detail=f"`{method}` without `await`"))

    def become_durable(self) -> None:
        """Store the rows so far, and let the run suspend when only waits remain."""
        if not self.is_durable:
            self.is_durable = True
            self.waits.function = self.link.function
            self.writer.start()

    def close(self) -> None:
        """The function has ended: end the branches that wait, and let the run be freed.

        The parts of a run call back their owners, which forms reference cycles. Only the garbage
        collector could free these 150 objects, at about a tenth of the CPU time of a short task. A
        closed run starts no work, so once it is idle and has no open call, nothing uses the
        callbacks again, and they are dropped. Any other run is left to the collector.
        """
        self.waits.close()
        self.writer.stop_idle_timer()
        self.supervisor = None
        if self._has_callbacks and self.waits.is_idle and not self.replay.open:
            self._has_callbacks = False
            self.waits.drop_callbacks()
            self.timeouts.drop_callbacks()
            self.dispatcher.drop_callbacks()

    def begin_wait(self, call: str) -> None:
        """Raise an error if the function cannot wait here."""
        _note_own_call()
        if not self.link.current.task:
            raise TaskFailed(f"`{call}` needs a task, but the message was not sent with `submit`")
        if self.step is not None:
            raise WaitInsideStep(
                f"`{call}` cannot be inside a step, because the step would begin again: call it "
                "between two steps"
            )

    def stable_key(self, call: Call) -> str:
        """Return a key for other systems that is unique to the call, and equal in each run."""
        began = record_of(call).began
        run_text = f"{self.link.current.task}\n{self.store.round}\n{self.floor}"
        call_text = f"{began.name!s}\n{began.place or began.key}"
        return hashlib.sha256(f"{run_text}\n{call_text}".encode()).hexdigest()[:32]

    # --- Calls ------------------------------------------------------------------------------------

    def describe(self, kind: str, name: str, json: bytes = b"") -> Call:
        """Build the `Call` that the current branch is about to make. `json` is its input."""
        link, branch = self.link, branch_of(self.link)
        input_digest = self._input_digest(branch.scope, json)
        call = Call(kind, stored_name(self.secret, name), input_digest, follows=branch.last)
        caller = _caller(link)
        is_function = asyncio.current_task(link.loop) in (link.function, link.function_call)
        call.main = is_function and not branch.scope
        call.forked = branch.last is None or branch.receiver != caller
        if branch.scope:
            # If the block has only started a task, that task takes over the scope.
            call.ordered = link.scope_owners.setdefault(branch.scope, caller) == caller
            call.scope, call.plain = self.number_for(branch.scope), self.digests.of(json)
            call.outer_scopes = [self.number_for(path) for path in branch.outer_scopes]
        # The loop over a fan-out has not seen the error of an item before the fan-out raises it.
        may_have_joined = is_function and not self.waits.forms.fan_outs
        call.joins = may_have_joined and branch.last is not self.dispatcher.latest
        if branch.is_framework and kind in (ANSWER, SUBTASK):
            call.optional = True
        elif branch.scope:
            call.cause = call.scope
        elif branch.last is not None:
            call.cause = record_of(branch.last).began.id
        if self._errors:
            # A call in an exception handler follows the call that has caused the exception.
            handled = branch.handles or sys.exception()
            if handled and (failed_calls := self.calls_behind(handled)):
                call.follows = failed_calls[0]
                call.handles = self._is_caught(handled)
        self._joins.on_call(call)
        if link.function_thread or not self.dispatcher.is_prompt:
            # A replay waits for a call according to its recorded delay. The delay excludes the
            # latest stall, or each stall would make the next one longer.
            call.late_ms = self.age_ms(max(branch.since_s, self.dispatcher.stalled_s))
        return call

    def _is_caught(self, error: BaseException) -> bool:
        """Whether `except` clauses handle this error, and the error of the call behind it.

        The `except` clause of an unrelated error can be inside the `finally` of a failed call.
        """
        for each in chain_of(error, with_context=True):
            if not is_in_except_clause(each):
                return False
            if id(each) in self._errors or isinstance(each, BaseExceptionGroup):
                break
        return True

    def _input_digest(self, scope: str, json: bytes) -> str:
        return self.digests.of(json, f"{scope}\n".encode(errors="replace") if scope else b"")

    def take_earlier_input(self, call: Call, inputs: Iterable[bytes]) -> bytes | None:
        """Give the call the first of `inputs` that the journal has, and return that input.

        Returns None, and leaves the call unchanged, if the journal has its own input or none of
        these.
        """
        index = self.replay.matcher.index
        if not (index.unclaimed_count and index.has_name(call)):
            return None
        return self._take_input(call, inputs, partial(index.has_input, call.kind, call.name))

    def take_recorded_spelling(self, call: Call, spellings: Iterable[bytes]) -> None:
        """Give a call the spelling of its input that the journal has, unless it has the own one.

        Claimed records count too. Otherwise equal calls from before and after a release would get
        two inputs, and a replay could swap their outcomes.
        """
        recorded = self.replay.matcher.index.recorded_inputs.get((call.kind, call.name))
        if recorded:
            self._take_input(call, spellings, lambda each: each in recorded)

    def _take_input(
        self, call: Call, inputs: Iterable[bytes], is_recorded: Callable[[str], bool]
    ) -> bytes | None:
        """Give a call the first input whose digest is recorded, unless its own digest is."""
        if is_recorded(call.input):
            return None
        scope = branch_of(self.link).scope
        for each in inputs:
            if is_recorded(input_digest := self._input_digest(scope, each)):
                call.input = input_digest
                return each
        return None

    def add_arguments(
        self,
        call: Call,
        given: Sequence[Argument],
        captured: Sequence[Argument] = (),
        encoded: Encoded | None = None,
    ) -> None:
        """Add the digests of the given and the captured arguments to a call."""
        unseen: list[object] = []
        encoded = encoded or Encoded()
        call.args = argument_digests(self.digests, given, unseen, encoded)
        if captured:
            call.args |= argument_digests(self.digests, captured, [], encoded)
            call.captured = digest(self.secret, input_json(each.value for each in captured))[:8]
        if unseen:
            call.unseen += tuple(unseen)

    def number_for(self, text: str) -> int:
        """Return a positive number that stands for a text, such as a scope, in the journal."""
        return int(digest(self.secret, text.encode(errors="replace"))[:_NUMBER_DIGITS], 16) + 1

    def age_ms(self, since_s: float = 0.0) -> int:
        """Return the time since `since_s` or the run's start, whichever is later; at least 1."""
        return int((time.monotonic() - max(since_s, self.link.started_s)) * 1000) + 1

    def begin(self, call: Call, *, is_repeatable: bool = False) -> OpenCall:
        """Make a call, and return the context manager that carries it out.

        If the work of a call with `is_repeatable` is cancelled or raises, the next equal call takes
        its place.
        """
        _note_own_call()
        if is_repeatable:
            call = self.withdrawn.pop((call.kind, call.name, call.input), call)
        if not self.replay.matcher.has_read_snapshot:
            self.before_snapshot.append(call)
        if not self.has_stopped():
            self.stop_for_dropped_question()
            self._observe_order(call)
            self.dispatcher.add(call)
            mismatch = self.dispatcher.mismatch
            if call in self.replay.unplaced or (mismatch and mismatch.actual is call):
                # A pause reports the line of this call.
                self.locate(call)
            elif call.record is not None and not call.main:
                self._races.on_recorded_branch_call()
        return OpenCall(self, call, is_repeatable=is_repeatable)

    def _observe_order(self, call: Call) -> None:
        """Tell the replay what, apart from its outcomes, can have decided the order of calls."""
        link, replay = self.link, self.replay
        if call.main and not replay.matcher.index.unclaimed_count:
            self._begin_phase()
            return
        caller, thread = _caller(link), calling_thread.get()
        is_function = caller in (id(link.function), link.function_thread)
        if replay.matcher.index.unclaimed_count:
            scope = branch_of(link).scope
            if not is_function:
                self._races.on_branch_call(call, scope)
            if call.in_sequence:
                call.raced = self._races.follows_race(call, scope, replay)
            elif self._races.may_name_winner(call):
                call.forked = False  # Its race has received outcomes, so it has not just started.

        is_timer = call.ordered and call.kind == SLEEP
        if call.main:
            self._begin_phase()
        elif not (is_function or is_timer):
            self._branch_callers.add(caller)
            if thread or (call.late_ms and len(self._branch_callers) > 1):
                replay.on_timing()
            elif call.late_ms or self._is_new_fork(call):
                self.dispatcher.check_timing()

    def _begin_phase(self) -> None:
        """The function itself makes a call, so earlier branches say nothing about the order."""
        self._branch_callers.clear()
        self._forks.clear()

    def _is_new_fork(self, call: Call) -> bool:
        """Whether this is the first call of the branches that one outcome has started."""
        if not self.waits.branches:  # the function can start several fan-outs without a call
            self._forks.clear()
        if not call.forked or call.cause in self._forks or len(self._forks) == _FORKS_MAX:
            return False
        self._forks.add(call.cause)
        return True

    def add_branch(self, call: Call) -> None:
        """Register the current asyncio task as a branch that awaits this call."""
        if (task := asyncio.current_task()) is None:
            return
        self.timeouts.calls[task] = call
        if task is not self.link.function and task not in self.waits.branches:
            self.waits.branches.add(task)
            task.add_done_callback(
                partial(self._on_branch_ended, has_rivals=is_raced(task), is_in_race=can_win(task))
            )

    def _on_branch_ended(
        self, task: asyncio.Task[Any], *, has_rivals: bool, is_in_race: bool
    ) -> None:
        self.waits.branches.remove(task)
        del self.timeouts.calls[task]
        # A branch that ends long after the latest outcome has waited for something else. Beside
        # other branches, timing has then influenced the order.
        is_late = not (self.dispatcher.is_prompt or task.cancelled() or self.link.function_thread)
        if is_late and (has_rivals or self.waits.branches):
            self.replay.on_timing()
        self._races.on_branch_ended(
            task, is_in_race=is_in_race, is_late_winner=is_late and has_rivals
        )
        if self.dispatcher.has_got_set or self.has_new_work:
            return
        if self.link.function is not None:
            self.dispatcher.has_got_set = has_finished_rival(task, self.link.function)

    def on_received(self, call: Call, branch: Branch) -> None:
        self._races.on_outcome(call, branch.scope)
        if call.keyed and (notice := self._used_keys.on_outcome(call, self.stable_key(call))):
            self.notify(notice)
        is_replayed = record_of(call).began.id <= self.replay.journal.last
        if is_replayed and not call.main:
            # The call can have got its record after `begin`: by position, or at a stall.
            self._races.on_recorded_branch_call()

    def locate(self, call: Call) -> None:
        """Note the line of the program that is making this call. A sealed task shows none."""
        if not self.link.is_sealed:
            call.site = calling_line(calling_thread.get(), self.link.function)

    def has_stopped(self) -> bool:
        """Return whether the run is over, and close its waits if the worker is stopping.

        What the function does while its worker cancels it, for example in `finally`, must not reach
        the journal.
        """
        if self.link.worker.is_stopping():
            self.waits.close()
        return self.waits.is_over

    def on_raised(self, call: Call, failure: BaseException) -> None:
        self._errors[id(failure)] = failure, call
        self._joins.on_error(call, self.link.function, self.link.function_thread)

    def calls_behind(self, failure: BaseException, *, with_context: bool = True) -> list[Call]:
        """Return the calls whose errors are in the chain of this exception."""
        return [
            self._errors[id(each)][1]
            for each in chain_of(failure, with_context=with_context)
            if id(each) in self._errors
        ]

    def on_saved(self) -> None:
        """Forget the calls before a new snapshot, as the replay has done."""
        self._errors.clear()
        self._races = Races()
        self._joins = Joins()
        self._used_keys = UsedKeys()
        self.failed_agents = FailedAgents()
        self.withdrawn.clear()

    async def begin_new_work(self) -> None:
        """Wait until new work may begin. This never returns if the run may do nothing new."""
        await (self.waits.halt() if self.is_collecting else self.waits.enter())
        if self.link.cut_off_by is not None:
            raise self.link.cut_off_by.with_traceback(None)
        self.has_new_work = True

    # --- Rows -------------------------------------------------------------------------------------

    async def value(self, row: Row) -> dict[str, Any]:
        """Return the value of a row. A download counts as work, so the run cannot end in it."""
        if not row.object:
            return await self.store.value(row)
        with self.waits.work():
            return await self.store.value(row)

    def write(self, write: Write) -> None:
        """Store a row with the events so far, or keep it until the run becomes durable."""
        write.row.order, write.row.is_own = self.replay.take_events(), True
        self.writer.add(write)
        if self.is_durable:
            self.writer.start()

    def _write_timeouts(self, row: Row) -> None:
        if not (self.is_collecting or self.waits.is_over):
            self.write(Write(row))

    def record(self, row: Row, **more: Any) -> asyncio.Future[None]:
        """Write a row of a durable run. The returned future is done when the broker has the row."""
        stored = self.link.loop.create_future()
        self.write(Write(row, more=more, on_done=partial(_settle, stored)))
        return stored

    async def flush(self) -> None:
        """Wait until the broker has all rows and events of a durable run."""
        if not self.is_durable or self.is_collecting:
            return
        if self.replay.has_events:
            await self.record(Row(CALLS, CALLS))
        else:
            await self.writer.flush()

    def report_warnings(self) -> None:
        """Store and log the mismatches that the replay has tolerated since the last report."""
        mismatches, self.replay.warnings = self.replay.warnings, []
        for mismatch in mismatches:
            about = mismatch.expected.began if mismatch.expected else mismatch.actual
            self.warn(
                about.name if about else WARNING, mismatch.code, summary(mismatch, is_sealed=True)
            )

    def notify(self, notice: Notice) -> None:
        """Store and log a notice. A replay check omits it, because it is no difference."""
        if not self.is_collecting:
            self.warn(notice.name, notice.code, short_reason(notice.text))

    def notify_of_dropped(self, methods: Iterable[str]) -> None:
        for method in methods:
            self.notify(dropped_call_notice(method))

    def warn(self, name: str, code: str, text: str) -> None:
        """Log a warning, and add it to the task's timeline, once for each name and code."""
        if (name, code) in self._warned or len(self._warned) >= WARNINGS_MAX:
            return
        self._warned.add((name, code))
        self.warnings.append(text)
        if not self.is_collecting:
            log.warning("replay of task %s: %s", self.link.current.task, text)
            self.write(Write(Row(WARNING, name, code, error=text)))

    # --- Time -------------------------------------------------------------------------------------

    def timeout_waits(self) -> list[Wait]:
        """Return the wait that resumes a suspending task when its first asyncio timeout is due."""
        deadlines = self.timeouts.store_deadlines()
        survey = self.waits.survey()
        unstored_deadlines = set(survey.deadlines()).difference(deadlines)
        if unstored_deadlines or (survey.has_timeout and not deadlines):
            self.warn(
                WARNING,
                TIMEOUT,
                "the task suspends, so its asyncio timeout cannot fire: use `task.timeout`",
            )
        return [Wait(until_ms=min(deadlines.values()), name=TIMEOUT)] if deadlines else []

    async def yield_to_question(self, name: str) -> None:
        """Before new work, let the run end if another branch has an overdue question.

        A question and its answer pass only between runs, so a busy branch would hold them up for
        ever. The wait is due at once, so the task resumes at once. If the run does not end, this
        returns after as long as the question has waited.
        """
        age_s = self.waits.overdue_question_s()
        if not age_s or self.link.is_sealed:
            return
        due_now = Wait(until_ms=self.store.now_ms(), name=name)
        await self.waits.wait(due_now, partial(_has_slept, age_s))

    async def yield_to_delivery_pause(self, name: str, due_ms: int) -> None:
        """Prolong a wait until the run suspends, so that the paused mailbox holds the task back.

        A loop with short sleeps or frequent signals would never end its run. If another branch
        keeps working, the wait ends after a few seconds, because that branch may depend on it.
        """
        wait = Wait(until_ms=due_ms, name=name)
        if self.waits.forms.is_timer(wait):
            return
        length_s = max(due_ms - self.store.now_ms(), 0) / 1000 + self.waits.linger_s + _SUSPEND_S
        await self.waits.wait(wait, partial(_has_slept, length_s))

    async def sleep_until(self, name: str, due_ms: int) -> None:
        """Return when the clock of the broker has reached this time."""
        if self.link.is_delivery_paused and due_ms:
            await self.yield_to_delivery_pause(name, due_ms)
        if due_ms > self.store.now_ms():
            await self.yield_to_question(name)
        while (remaining_s := (due_ms - self.store.now_ms()) / 1000) > 0:
            await self.begin_new_work()
            # A short sleep counts as work, so that it does not suspend the task.
            if remaining_s <= self.waits.linger_s:
                with self.waits.work():
                    await asyncio.sleep(remaining_s)
                return
            wait = Wait(until_ms=due_ms, name=name)
            has_slept = await self.waits.wait(wait, partial(_has_slept, remaining_s))
            if has_slept:
                return


def _note_own_call() -> None:
    if (observed := observed_call.get()) is not None:
        observed.has_own_calls = True


async def _has_slept(seconds: float) -> bool:
    await asyncio.sleep(seconds)
    return True


class OpenCall:
    """One call, from the side of the function.

    The block reads or produces the outcome, and its end waits until this outcome is next:

        async with run.begin(call) as opened:
            if opened.is_new:
                opened.end(opened.row(...))
            return await opened.value()
    """

    def __init__(self, run: Run, call: Call, *, is_repeatable: bool) -> None:
        self.call = call
        self.is_new = False  # The journal has no outcome, so the block must do the work.
        self._run = run
        self._is_repeatable = is_repeatable
        self._refusal: Exception | None = None  # The broker's error, if it has refused the row.
        self._began_s = time.time()

    @property
    def rows(self) -> list[Row]:
        """The rows that this run and earlier ones have written for the call."""
        return record_of(self.call).rows

    async def __aenter__(self) -> Self:
        self._run.add_branch(self.call)
        try:
            self.is_new = await self._run.dispatcher.admit(self.call)
        except asyncio.CancelledError as failure:
            self._drop(failure)
            raise
        if self.is_new and self._run.waits.branches:
            self._run.timeouts.watch()
        return self

    async def __aexit__(
        self, _kind: object, failure: BaseException | None, _traceback: object
    ) -> None:
        run, call = self._run, self.call
        # Earlier releases have recorded a missing key as the error of a step, which a replay gets.
        is_open_step = call.kind == STEP and record_of(call).ended is None
        if run.link.lacks_key(failure) and (is_open_step or call.kind in (SIGNAL, SUBTASK, RESULT)):
            await run.stop_for_key(failure)
        is_cancelled = isinstance(failure, asyncio.CancelledError) and _is_cancelling()
        if record_of(call).ended is None and (self._is_repeatable or not is_cancelled):
            # The work has ended without an outcome, so a later run does it again.
            run.dispatcher.withdraw(call)
            if isinstance(failure, RetryLater):
                run.deferrals_of_steps.append(failure)
            if self._is_repeatable:
                run.withdrawn[call.kind, call.name, call.input] = call
        elif failure is None or isinstance(failure, Exception):
            await self._receive(failure)
        else:
            self._drop(failure)

    async def _receive(self, failure: Exception | None) -> None:
        """Wait until the outcome is next, and make it the cause of the branch's next call."""
        try:
            await self._run.dispatcher.receive(self.call)
        except asyncio.CancelledError as cancellation:
            self._drop(cancellation)
            raise
        if (on_outcome := self._run.link.worker.on_outcome) is not None:
            on_outcome(self.call)
        ended = record_of(self.call).ended
        self._continue_branch(failure if ended is not None and ended.error else None)
        if self._refusal is not None:
            raise self._refusal

    def _drop(self, failure: BaseException) -> None:
        """Record that the function has cancelled the call, unless the whole run is ending."""
        run = self._run
        if run.has_stopped() or run.link.stopped_by is not None:
            return
        run.dispatcher.drop(self.call, run.age_ms())
        if self.call.record is not None:
            self._continue_branch(failure)

    def _continue_branch(self, failure: BaseException | None) -> None:
        link = self._run.link
        branch = branch_of(link)
        current_branch.set(
            Branch(
                link,
                last=self.call,
                since_s=time.monotonic(),
                scope=branch.scope,
                outer_scopes=branch.outer_scopes,
                is_framework=branch.is_framework,
                receiver=_caller(link),
            )
        )
        self._run.on_received(self.call, branch)
        if failure is not None:
            self._run.on_raised(self.call, failure)

    def row(self, kind: str, value: Any = None, *, ref: int = 0, error: str = "") -> Row:
        """Return a new row for this call."""
        began = record_of(self.call).began
        return Row(
            kind, began.name, key=began.key, place=began.place, ref=ref, value=value, error=error
        )

    async def note(self, row: Row, **more: Any) -> None:
        """Store a row that is not the outcome. `more` has its times and its usage."""
        self._run.replay.wrote(self.call)
        self.rows.append(row)
        await self._run.record(row, **more)

    def end(
        self,
        row: Row | None,
        sends: list[dict[str, Any]] | None = None,
        *,
        is_final: bool = False,
        **more: Any,
    ) -> None:
        """Store the outcome of the call. Without a row, it travels with the next row."""
        run = self._run
        if row is not None:
            run.replay.wrote(self.call)
            self.rows.append(row)
        run.replay.end(self.call, error=bool(row and row.error), final=is_final)
        if row is not None:
            run.write(Write(row, sends, more, self._on_stored))
        if row is None or not run.is_durable:
            run.dispatcher.on_stored(self.call)

    def trace_wait(self, kind: str, name: str) -> None:
        """Record the span of a wait. Only the first run that has its outcome calls this."""
        run = self._run
        if is_tracing() and not run.is_collecting:
            from mq9.tracing import record_wait  # noqa: PLC0415  # needs OpenTelemetry

            stored_ms = run.call_times_ms.get(record_of(self.call).began.id)
            record_wait(run.link.current, kind, name, stored_ms or round(self._began_s * 1000))

    async def stored(self) -> None:
        """Wait until the broker has the row of `end`."""
        await self._run.writer.flush()
        if self._refusal is not None:
            raise self._refusal

    def _on_stored(self, refusal: Exception | None) -> None:
        self._refusal = refusal
        self._run.dispatcher.on_stored(self.call)

    async def value(self) -> dict[str, Any]:
        """Return the value of the call's last row."""
        return await self._run.value(self.rows[-1])

    async def pause_for_type(self, problem: object) -> NoReturn:
        """Pause the task, because the present code cannot read the stored outcome."""
        self._run.locate(self.call)
        self._run.dispatcher.stop(Mismatch(TYPE, self.call.record, self.call, str(problem)))
        await self._run.waits.halt()


def _is_cancelling() -> bool:
    """Return whether the current task is cancelled, and not only something that it awaited."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def _settle(future: asyncio.Future[None], failure: Exception | None) -> None:
    if future.done():
        return
    if failure:
        future.set_exception(failure)
    else:
        future.set_result(None)
