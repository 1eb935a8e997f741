"""Runs one step: returns the stored result, or calls the step's function and stores its result.

    the function of the step    row        the caller gets
    returns a value             step       the value, as JSON and its declared type make it
    raises TaskFailed           failure    the exception, also in later runs
    raises RetryLater           -          the exception
    lacks a sealing key         -          nothing: the task waits for a worker with the key
    raises another exception    failure    see below

With `attempts`, another exception leads to a pause and the next try, and after the last try to
TaskFailed. Without `attempts`, the caller gets the exception, also in later runs, unless it ends
the attempt.
"""

import asyncio
import concurrent.futures
import contextvars
import inspect
import logging
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import AbstractContextManager, suppress
from dataclasses import KW_ONLY, dataclass
from functools import lru_cache, partial
from itertools import islice
from typing import Any, Final

import msgspec

from mq9.client.data.spans import trace_step
from mq9.client.data.times import Duration, seconds, seconds_list
from mq9.client.durable.call_checks import checked
from mq9.client.durable.draining import must_hand_over
from mq9.client.durable.forms.gates import counted_by_gates, current_gates, pass_gates
from mq9.client.durable.step_types import (
    UNDECLARED,
    ResultType,
    StoredResult,
    declared_result_type,
    result_converter,
)
from mq9.client.inspection.added_fields import earlier_forms
from mq9.client.inspection.step_functions import (
    called_routine,
    captured_arguments,
    function_name,
    given_arguments,
    held_objects,
    spellings,
)
from mq9.client.replay.classes import UnknownClass
from mq9.client.replay.journal import CALLS, FAILURE, LAST_TRY, STEP, Row
from mq9.client.replay.matching import Call
from mq9.client.replay.stored_errors import raise_restored, restored_error, stored_with_contexts
from mq9.client.runs.history import Encoded, are_scalars, digest, input_json, shape_of
from mq9.client.runs.nested_keys import NestedKeys
from mq9.client.runs.row_writer import Write
from mq9.client.runs.run import OpenCall, Run, StepScope, current_step
from mq9.client.runs.run_output import RunOutput, Source
from mq9.client.runs.sends import send_items
from mq9.client.runtime.background import call_on
from mq9.client.tasks.status import task_failure
from mq9.client.tasks.task import RetryLater, TaskFailed
from mq9.client.tasks.task_records import check_name
from mq9.client.tasks.type_hints import signature_of
from mq9.common.files import exact_json
from mq9.errors import error
from mq9.protocol.duration import milliseconds
from mq9.protocol.reason import describe, short_reason

log = logging.getLogger("mq9.client")

# The attempts of an agent begin with the same delays.
RETRY_DELAYS_S: Final = (1, 2, 5, 10, 30, 60)
# Beside a plain name, these keywords are options of the step.
_KEYWORDS: Final[tuple[str, ...]] = ("attempts", "retry_delay_s", "timeout_s", "type")
# A field in the value of a failure. Unless it is true, the try has given its own key to nested
# steps.
_NESTED_KEYS: Final = "nested_keys"
# A field in the same value, with the positions of the nested calls of all tries so far.
_POSITIONS: Final = "nested_positions"

InThread = Callable[[Callable[[], Any]], Awaitable[Any]]  # This calls a function without `async`.


@dataclass(frozen=True, slots=True)
class StepOptions:
    """The name of a step with its options: `task.step(StepOptions("read", attempts=3), read, url)`

    `attempts` counts all tries, also those of earlier runs. `retry_delay_s` are the pauses before
    the second try, the third one and so on. The last one applies to all later tries. `timeout_s`
    limits each try. `type` is that of the result, in place of the annotation of the function. `key`
    identifies the call among those with this name, in place of its arguments.
    """

    name: str
    _: KW_ONLY
    attempts: int | None = None
    retry_delay_s: Iterable[Duration] | Duration | None = None
    timeout_s: Duration | None = None
    type: Any = ...
    key: str | None = None


StepOptions.__init__ = checked(StepOptions.__init__)  # type: ignore[method-assign]  # generated

# Most steps have no options, and share these, because a frozen dataclass is slow to build.
_NO_OPTIONS: Final = StepOptions("")


class StepPlan(msgspec.Struct):
    """One call of `task.step`, as the program has written it."""

    name: str
    # The function with its arguments, as a `partial`. mypy reads a field of that type as a method.
    function: Any
    input: bytes
    is_async: bool
    convert: ResultType | None  # With None, the result stays as JSON makes it.
    attempts: int | None = None
    delays_s: Iterable[float] = RETRY_DELAYS_S
    timeout_s: float | None = None
    repeats_output: bool = True  # A later run emits the stored parts again.
    # If this is False, an ordinary exception leaves the call without an outcome.
    replays_errors: bool = True
    key: str | None = None
    encoded: Encoded = msgspec.field(default_factory=Encoded)  # The parts of `input`.

    def delay_s(self, failures: int) -> float:
        """Return the pause after this many failed tries."""
        delays_s = list(self.delays_s) or [0]
        return delays_s[min(failures, len(delays_s)) - 1]


def plan_step(
    call: str,
    name: str | StepOptions,
    function: object,
    args: tuple[Any, ...],
    keywords: dict[str, Any],
) -> StepPlan:
    """Check the arguments of `step` or `on_abort`, which `call` names. Raises INVALID_REQUEST."""
    if inspect.iscoroutine(function):
        function.close()  # This avoids the warning that it was never awaited.
    step_name = name.name if isinstance(name, StepOptions) else name
    check_name(step_name, call)
    if not callable(function):
        reason = (
            f"`{call}` needs the function itself, and then its arguments: {call}({name!r}, write, "
            "topic), not write(topic)"
        )
        raise error("INVALID_REQUEST", reason=reason)
    taken: dict[str, Any] = {}  # The keywords that are options of the step.
    if isinstance(name, StepOptions):
        options = name
    elif keywords.keys().isdisjoint(_KEYWORDS):
        options = _NO_OPTIONS
    else:
        taken = {each: keywords.pop(each) for each in _KEYWORDS if each in keywords}
        options = StepOptions(name, **taken)
    # This also joins the arguments of a partial function.
    bound = partial(function, *args, **keywords)
    if taken:
        _check_keywords(bound, taken)
    target = called_routine(bound.func)
    encoded = Encoded()
    plan = StepPlan(
        name=step_name,
        function=bound,
        input=encoded.input_of(bound.args, bound.keywords),
        encoded=encoded,
        is_async=inspect.iscoroutinefunction(target),
        # Nobody reads the result of a clean-up.
        convert=None if call == "on_abort" else _result_type(target, options),
        attempts=options.attempts,
        key=options.key,
    )
    _check_options(plan.attempts, plan.key)
    if options.retry_delay_s is not None:
        if plan.attempts is None:
            raise error("INVALID_REQUEST", reason="`retry_delay_s` of a step needs `attempts`")
        plan.delays_s = seconds_list("retry_delay_s", options.retry_delay_s)
    if options.timeout_s is not None:
        plan.timeout_s = seconds("timeout_s", options.timeout_s) or None
    return plan


def _result_type(function: Callable[..., Any], options: StepOptions) -> ResultType:
    return declared_result_type(function) if options.type is ... else result_converter(options.type)


def _check_options(attempts: object, key: object) -> None:
    if attempts is not None and (type(attempts) is not int or attempts < 1):
        raise error(
            "INVALID_REQUEST",
            reason=f"attempts must be a whole number from 1; it is {attempts!r:.60}",
        )
    if key is not None and not (isinstance(key, str) and key):
        raise error(
            "INVALID_REQUEST", reason=f"the key of a step must be a text; it is {key!r:.60}"
        )


def _check_keywords(bound: partial[Any], options: dict[str, Any]) -> None:
    """Report the options that the program may have meant for its function."""
    try:
        parameters = dict(signature_of(bound.func).parameters)
    except TypeError, ValueError:  # Some built-in functions have no signature.
        return
    takes_any = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
    positional = [
        name for name, each in parameters.items() if each.kind <= each.POSITIONAL_OR_KEYWORD
    ]
    for name in options.keys() - bound.keywords.keys() - set(positional[: len(bound.args)]):
        if name not in parameters and not takes_any:
            continue
        function = getattr(bound.func, "__name__", "the function")
        text = (
            f"the keyword `{name}` is an option of the step, so {function} does not get it; with "
            "mq9.StepOptions(name, ...) in place of the name, the function gets all keywords"
        )
        is_required = name in parameters and parameters[name].default is inspect.Parameter.empty
        if is_required or (name == "type" and isinstance(options[name], str | int)):
            raise error("INVALID_REQUEST", reason=text)
        _warn_once(text)


def _has_unknown_keyword(bound: partial[Any]) -> bool:
    """Whether a keyword is neither an option of the step nor a parameter of its function."""
    try:
        parameters = signature_of(bound.func, follow_wrapped=False).parameters
    except TypeError, ValueError:  # Some built-in functions have no signature.
        return False
    takes_any = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
    return not takes_any and not bound.keywords.keys() <= parameters.keys()


@lru_cache
def _warn_once(text: str) -> None:
    log.warning("%s", text)


def call_of(run: Run, kind: str, plan: StepPlan) -> Call:
    """Build the `Call` by which the journal recognizes a step or a clean-up."""
    bound = plan.function
    values = [*bound.args, *bound.keywords.values()]
    if plan.key is not None:
        call = run.describe(kind, plan.name, plan.key.encode(errors="replace"))
        call.keyed, call.plain = True, run.digests.of(plan.input)
    else:
        call = run.describe(kind, plan.name, plan.input)
        call.placed = kind != STEP or (call.main and bool(plan.input))
        if kind == STEP and call.ordered and current_gates.get():
            # A crash in the step leaves no record, and the next run can pass another token. So
            # the idempotency key derives from the step's position in its item or timeout. Steps
            # in a plain `task.branch` keep the keys that release 0.7 has given them.
            call.placed, call.place_base = True, call.scope
        run.take_recorded_spelling(call, map(input_json, spellings(bound)))
        if not (call.main and run.dispatcher.is_sequential):
            shapes = [*map(shape_of, values), *sorted(bound.keywords)]
            call.shape = digest(run.secret, input_json(shapes))[:8]
            if not run.link.worker.is_strict:
                run.take_earlier_input(call, _earlier_inputs(plan))
    call.work = digest(run.secret, function_name(bound.func).encode(errors="replace"))[:6]
    given = given_arguments(bound)
    captured = captured_arguments(
        bound.func, given, is_bare=all(map(plan.encoded.is_opaque, values))
    )
    run.add_arguments(call, given, captured, plan.encoded)
    # Only the steps of branches can be twins: a clean-up has no outcome, and a sequence has an
    # order.
    can_be_twin = kind == STEP and not call.in_sequence
    call.unseen = (*call.unseen, *held_objects(bound.func)) if can_be_twin else ()
    return call


def _arguments_of(bound: partial[Any]) -> list[Any]:
    return [*bound.args, *sorted(bound.keywords.items())]


def _earlier_inputs(plan: StepPlan) -> Iterator[bytes]:
    """Yield the inputs that the step had before a release added fields to its arguments."""
    with suppress(msgspec.DecodeError):  # An argument has no JSON.
        for each in earlier_forms(_arguments_of(plan.function), b"[" + plan.input + b"]"):
            yield each[1:-1]


class Step:
    """One call of a step in one run."""

    def __init__(
        self, run: Run, plan: StepPlan, output: Callable[[], RunOutput], in_thread: InThread
    ) -> None:
        self._run = run
        self._plan = plan
        self._type = plan.convert or UNDECLARED
        self._output = output
        self._in_thread = in_thread
        self._shares_key = run.link.has_shared_keys
        self._outer = outer = run.step
        self._handled: BaseException | None = None  # What the caller is handling in `except`.
        self._positions: dict[str, int] = {}
        self._nested_key = ""  # The key of this step, if it runs inside another one.
        if outer and outer.nested:
            identity = plan.input if plan.key is None else plan.key.encode(errors="replace")
            self._positions = outer.nested.positions
            self._nested_key = outer.nested.next_key(plan.name, identity)

    async def result_without_rows(self) -> Any:
        """Run a step that stores nothing, because it is inside another step or has no task."""
        result = await self._try_without_rows()
        try:
            return self._type.read(*self._type.stored(result))
        except ValueError as problem:  # Without a row, a pause would repeat the work.
            detail = "" if self._run.link.is_sealed else f": {problem}"
            log.warning(
                "the result of the step %s lacks its declared type%s", self._plan.name, detail
            )
            return result

    async def result(self, opened: OpenCall) -> Any:
        """See `RunningTask.step`."""
        async with opened:
            if opened.is_new:
                return await self._read(opened, *await self._try_until_ended(opened))
            value = await opened.value()
            result = await self._replayed(opened, value)
        if self._plan.repeats_output and not self._run.is_collecting:
            for part in value.get("parts", ()):
                self._output().add(exact_json.encode(part))
        return result

    async def _replayed(self, opened: OpenCall, value: dict[str, Any]) -> Any:
        if opened.rows[-1].kind != FAILURE:
            return await self._read(opened, value, {})
        if "exception" not in value:
            raise task_failure(value["reason"], state=value["state"], is_deliberate=False)
        try:
            failure = restored_error(value["exception"])
        except UnknownClass as problem:
            await opened.pause_for_type(problem)
        return raise_restored(failure)

    async def _read(self, opened: OpenCall, value: dict[str, Any], lost: dict[str, Any]) -> Any:
        """Return the result in its declared type.

        The step has acted. So if the type cannot read the row, the task pauses and waits for other
        code.
        """
        try:
            return self._type.read(value, lost)
        except ValueError as problem:
            name = self._plan.name
            reason = f"the result of the step {name} does not have its declared type: {problem}"
            # Release 0.7 has raised this for such a row, and the function may have caught it.
            if value.get("unfit"):
                raise task_failure(reason, is_deliberate=False) from None
            await opened.pause_for_type(reason)

    def _warn_of_unstored(self, call: Call, places: Iterable[str]) -> None:
        """Warn of the parts of a result that a replay lacks. A sealed task names none of them."""
        named = "a part of the result" if self._run.link.is_sealed else ", ".join(islice(places, 5))
        text = (
            f"a replay will lack {named}: it is secret, excluded, or has no JSON. "
            "Use it inside the step, or return it as plain data"
        )
        self._run.warn(call.name, "unstored", short_reason(text))

    async def _try_until_ended(self, opened: OpenCall) -> StoredResult:
        run, rows = self._run, opened.rows  # Each failed try adds a row.
        if rows:
            self._shares_key = not (await run.value(rows[0])).get(_NESTED_KEYS)
            self._positions.update((await opened.value()).get(_POSITIONS, {}))
        while True:
            failures = [each for each in rows if each.number > run.store.retried_at]
            if failures:
                await run.sleep_until(opened.call.name, failures[-1].due_ms)
            await run.yield_to_question(opened.call.name)
            await pass_gates(run, opened.call.name)
            await run.begin_new_work()
            hands_over = False
            if run.link.worker.is_draining():
                hands_over = await must_hand_over(run, self._plan.name)
                # A gate can have closed during that request.
                await pass_gates(run, opened.call.name)
            if run.link.stopped_by is not None:
                raise run.link.stopped_by.with_traceback(None)
            if hands_over or run.waits.is_urgent:
                run.waits.is_urgent = True
                await run.waits.halt()
            if self._type.unstored:
                self._warn_of_unstored(opened.call, self._type.unstored)
            with run.waits.work(), counted_by_gates():
                stored = await self._try(opened, len(failures) + 1)
            if stored is not None:
                return stored

    async def _try(self, opened: OpenCall, number: int) -> StoredResult | None:
        """Call the function once, and store its row. Returns None if another try follows."""
        run, source, started_s = self._run, Source(), time.monotonic()
        key = run.stable_key(opened.call)
        nested = None if self._shares_key else NestedKeys(key, self._positions)
        scope = StepScope(
            run.link, key, sends=[], subtasks=set(), model_calls=[], stored_key=key, nested=nested
        )
        self._handled = sys.exception()
        token = current_step.set(scope)
        try:
            with source.collecting(), run.writer.running(opened.call.name), self._span(number):
                result = await self._call_function()
        except BaseException as failure:  # A cancellation withdraws the output too.
            if source.parts():
                self._output().withdraw(source)
            if run.link.stopped_by is not None:
                raise
            is_deferred = isinstance(failure, RetryLater) or run.link.lacks_key(failure)
            if not isinstance(failure, Exception) or is_deferred:
                if scope.model_calls:
                    run.write(Write(Row(CALLS, CALLS), more=scope.usage_fields()))
                raise
            await self._on_failure(opened, number, failure, _measured(scope, started_s))
            return None
        finally:
            current_step.reset(token)
            duration_s = time.monotonic() - started_s
            run.link.longest_step = max(run.link.longest_step, (duration_s, self._plan.name))
        self._check_arguments(opened.call)
        stored = self._type.stored(result)
        if parts := source.parts():
            stored.value["parts"] = parts
        if stored.lost:
            self._warn_of_unstored(opened.call, stored.lost)
        sends = await send_items(run.link, scope.sends) if scope.sends else None
        opened.end(opened.row(STEP, stored.value), sends, **_measured(scope, started_s))
        return stored

    def _span(self, number: int) -> AbstractContextManager[object]:
        return trace_step(self._run.link.current, self._plan.name, number, (RetryLater,))

    def _check_arguments(self, call: Call) -> None:
        """Warn if the step has changed its arguments.

        Only a sequential run can tell, because another branch may have changed a shared value.
        """
        run, bound = self._run, self._plan.function
        if call.keyed or not run.dispatcher.is_sequential:
            return
        if are_scalars((*bound.args, *bound.keywords.values())):
            return  # They cannot change, which saves encoding them again.
        if input_json(_arguments_of(bound)) != self._plan.input:
            text = (
                "a step changes its arguments, which a replay does not repeat: return the new value"
            )
            run.warn(call.name, "mutated", text)

    async def _on_failure(
        self, opened: OpenCall, number: int, failure: Exception, measured: dict[str, Any]
    ) -> None:
        """Store a failed try. Return if another try follows, and otherwise raise its error."""
        plan = self._plan
        row = opened.row(FAILURE, {_NESTED_KEYS: not self._shares_key})
        if self._positions:
            row.value[_POSITIONS] = dict(self._positions)
        row.error = (
            type(failure).__name__ if self._run.link.is_sealed else short_reason(describe(failure))
        )
        final = self._final_failure(failure, number)
        if final is None and plan.attempts is not None:
            log.warning("try %d of the step %s has failed: %s", number, row.name, row.error)
            await opened.note(row, delay_ms=milliseconds(plan.delay_s(number)), **measured)
            return
        if final is not None:
            row.ref = LAST_TRY
            row.value |= {"reason": short_reason(final.reason), "state": final.state}
        if final is not None or plan.replays_errors:
            row.value["exception"] = stored_with_contexts(final or failure, self._handled)
            opened.end(row, is_final=final is not None, **measured)
        else:
            await opened.note(row, **measured)
        raise final or failure

    def _final_failure(self, failure: Exception, number: int) -> TaskFailed | None:
        """Return the error for the caller if the step has failed for good, or else None."""
        if isinstance(failure, TaskFailed):
            return failure
        would_recur = isinstance(failure, TypeError) and _has_unknown_keyword(self._plan.function)
        if would_recur:
            self._run.link.final_errors += (failure,)
        if self._plan.attempts is None or (number < self._plan.attempts and not would_recur):
            return None
        final = task_failure(
            f"the step {self._plan.name} has failed in try {number}: {describe(failure)}",
            is_deliberate=False,
        )
        final.__cause__ = final.__context__ = failure
        return final

    async def _try_without_rows(self) -> Any:
        number = 0
        while True:
            number += 1
            try:
                with self._span(number):
                    return await self._call_with_own_key()
            except Exception as failure:  # The next try may succeed.
                stops_run = self._outer is not None and self._run.link.lacks_key(failure)
                if stops_run or isinstance(failure, RetryLater) or self._plan.attempts is None:
                    raise
                if (final := self._final_failure(failure, number)) is not None:
                    raise final from final.__cause__
            await asyncio.sleep(self._plan.delay_s(number))

    async def _call_with_own_key(self) -> Any:
        if self._outer is None or not self._nested_key:
            return await self._call_function()
        nested = NestedKeys(self._nested_key, self._positions)
        token = current_step.set(self._outer._replace(key=self._nested_key, nested=nested))
        try:
            return await self._call_function()
        finally:
            current_step.reset(token)

    def _call_function(self) -> Awaitable[Any]:
        if self._plan.timeout_s is None:
            return self._call_without_limit()
        return self._call_with_limit(self._plan.timeout_s)

    async def _call_with_limit(self, timeout_s: float) -> Any:
        limit = asyncio.timeout(timeout_s)
        try:
            async with limit:
                return await self._call_without_limit()
        except TimeoutError:
            if not limit.expired():
                raise
        raise TimeoutError(f"the step {self._plan.name} took longer than {timeout_s:g} s")

    async def _call_without_limit(self) -> Any:
        function = self._plan.function
        if self._plan.is_async:
            return await function()
        result, failure = await self._in_thread(
            partial(contextvars.copy_context().run, _outcome_of, function)
        )
        if failure is not None:
            raise failure
        return await result if inspect.isawaitable(result) else result


async def first_of(run: Run, name: str, futures: list[concurrent.futures.Future[Any]]) -> int:
    """See `SyncRunningTask.first`. Unlike a step, this lets the run suspend."""
    check_name(name, "first")
    if not futures:
        raise error("INVALID_REQUEST", reason="`first` needs at least one future")
    run.begin_wait("first")
    run.become_durable()
    ended: asyncio.Queue[concurrent.futures.Future[Any]] = asyncio.Queue()
    for future in futures:
        future.add_done_callback(partial(call_on, run.link.loop, ended.put_nowait))
    call = run.describe(STEP, name)
    call.is_decision = True
    async with run.begin(call) as opened:
        if opened.is_new:
            winner = await ended.get()
            await run.begin_new_work()
            opened.end(opened.row(STEP, {"result": futures.index(winner)}))
        index = (await opened.value()).get("result")
        if not isinstance(index, int) or index >= len(futures):
            await opened.pause_for_type(f"there are only {len(futures)} futures")
        return index


def _measured(scope: StepScope, started_s: float) -> dict[str, Any]:
    """Return the fields of a row that say what its try has cost."""
    return {"duration_ms": milliseconds(time.monotonic() - started_s), **scope.usage_fields()}


def _outcome_of(function: Callable[[], Any]) -> tuple[Any, BaseException | None]:
    """Run a step's function in this thread, and return its result and its exception.

    The exception is returned because a future cannot carry every one, for example StopIteration.
    """
    if (scope := current_step.get()) is not None and scope.nested is not None:
        scope.nested.thread = threading.get_ident()
    try:
        return function(), None
    except BaseException as failure:  # noqa: BLE001  # The step raises it on the event loop.
        return None, failure
