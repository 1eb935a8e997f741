"""Runs one step: it returns the stored result, or calls the function of the step and stores its result.

the function of the step        row          then
returns a value                 step         the caller gets the value, as JSON and its declared type make it
raises TaskFailed               failure      the caller gets it, also in later runs
raises RetryLater               -            the caller gets it
raises another exception        failure      with `attempts`: a pause and the next try, and after the last one TaskFailed.
                                             Without: the caller gets it, and the next run tries again
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import logging
import threading
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypedDict

import msgspec

from mq9.client.data.times import Duration, seconds, seconds_list
from mq9.client.durable.step_types import Convert, declared_type, result_converter
from mq9.client.runs.history import FAILURE, STEP, Call, Row, input_json
from mq9.client.runs.nested_keys import NestedKeys
from mq9.client.runs.run import Run, StepScope, current_step
from mq9.client.runs.run_output import RunOutput, Source
from mq9.client.runs.sends import send_items
from mq9.client.runs.step_store import result_value
from mq9.client.tasks.task import RetryLater, TaskFailed
from mq9.client.tasks.task_records import check_name, result_in
from mq9.errors import Mq9Error, error
from mq9.protocol.duration import milliseconds
from mq9.protocol.reason import describe, short_reason

log = logging.getLogger("mq9.client")

RETRY_DELAYS_S: Final = (1, 2, 5, 10, 30, 60)  # those of the attempts of an agent
_LAST_TRY: Final = 1  # `ref` of a failure
_NESTED_KEYS: Final = "nested_keys"  # in the value of a failure; unless true, the try has given its own key to nested steps
_POSITIONS: Final = "nested_positions"  # in the same value: those of the nested calls in all tries so far

InThread = Callable[[Callable[[], Any]], Awaitable[Any]]  # calls a function without `async`


class StepOptions(TypedDict, total=False):
    """`attempts` counts all tries, also those of earlier runs.

    `retry_delay_s` are the pauses before the second try, the third one and so on. The last one applies to all later tries.
    `timeout_s` limits each try. `type` is that of the result, in place of the annotation of the function.
    """

    attempts: int | None
    retry_delay_s: Iterable[Duration] | Duration | None
    timeout_s: Duration | None
    type: Any


@dataclass(slots=True)
class StepPlan:
    """One call of `task.step`, as the program has written it."""

    name: str
    function: Callable[[], Any]  # with its arguments
    input: bytes
    is_async: bool
    convert: Convert | None
    attempts: int | None = None
    delays_s: Iterable[float] = RETRY_DELAYS_S
    timeout_s: float | None = None
    repeats_output: bool = True  # a later run emits the stored parts again

    def delay_s(self, failures: int) -> float:
        """The pause after so many failed tries."""
        delays_s = list(self.delays_s) or [0]
        return delays_s[min(failures, len(delays_s)) - 1]


def plan_step(call: str, name: str, function: object, args: tuple[Any, ...], keywords: dict[str, Any]) -> StepPlan:
    """`keywords` are the options, and the keyword arguments of the function. Raises INVALID_REQUEST."""
    if inspect.iscoroutine(function):
        function.close()  # avoids the warning that it was never awaited
    check_name(name, call)
    if not callable(function):
        reason = f"`{call}` needs the function itself, and then its arguments: {call}({name!r}, write, topic), not write(topic)"
        raise error("INVALID_REQUEST", reason=reason)
    options = {each: keywords.pop(each) for each in StepOptions.__annotations__ if each in keywords}
    bound = partial(function, *args, **keywords)  # this also joins the arguments of a partial function
    target = bound.func if inspect.isroutine(bound.func) else type(bound.func).__call__
    values = [*bound.args, *sorted(bound.keywords.items())]
    convert = result_converter(options["type"] if "type" in options else declared_type(target))
    plan = StepPlan(name, bound, input_json(values), inspect.iscoroutinefunction(target), convert, options.get("attempts"))
    if plan.attempts is not None and (type(plan.attempts) is not int or plan.attempts < 1):
        raise error("INVALID_REQUEST", reason=f"attempts must be a whole number from 1; it is {plan.attempts!r:.60}")
    if options.get("retry_delay_s") is not None:
        if plan.attempts is None:
            raise error("INVALID_REQUEST", reason="`retry_delay_s` of a step needs `attempts`")
        plan.delays_s = seconds_list("retry_delay_s", options["retry_delay_s"])
    if options.get("timeout_s") is not None:
        plan.timeout_s = seconds("timeout_s", options["timeout_s"]) or None
    return plan


class Step:
    """One call of a step in one run. `call` is None if it has no rows: it is inside another step, or there is no task."""

    def __init__(self, run: Run, plan: StepPlan, call: Call | None, output: Callable[[], RunOutput], in_thread: InThread) -> None:
        self._run = run
        self._plan = plan
        self._call = call
        self._output = output
        self._in_thread = in_thread
        self._shares_key = run.link.has_shared_keys
        self._outer = outer = run.step
        self._positions = outer.nested.positions if outer and outer.nested else {}
        self._nested_key = outer.nested.next_key(plan.name, plan.input) if outer and outer.nested else ""

    async def result(self) -> Any:
        """See `RunningTask.step`."""
        run, call = self._run, self._call
        if call is None:
            return self._converted(self._value_of(await self._try_without_rows()))
        await run.waits.enter()
        row = run.history.take(STEP, call)
        failures = run.history.take_all(FAILURE, call, row)
        if row is None:
            if failures:
                self._shares_key = not (await run.value(failures[0])).get(_NESTED_KEYS)
                self._positions.update((await run.value(failures[-1])).get(_POSITIONS, {}))
            since_retry = [each for each in failures if each.number > run.store.retried_at]
            return self._converted(await self._try_until_stored(call, since_retry))
        value = await run.value(row)
        if self._plan.repeats_output and not run.is_collecting:
            for part in value.get("parts", ()):
                self._output().add(msgspec.json.encode(part))
        return self._converted(value)

    async def _try_until_stored(self, call: Call, failures: list[Row]) -> dict[str, Any]:
        run = self._run
        if failures and failures[-1].ref == _LAST_TRY:
            value = await run.value(failures[-1])
            raise TaskFailed(value["reason"], state=value["state"])
        count, due_ms = len(failures), failures[-1].due_ms if failures else 0
        while True:
            await run.sleep_until(call.name, due_ms)
            await run.begin_new_work()
            with run.waits.work():
                outcome = await self._try(call, count + 1)
            if outcome.kind == STEP:
                return dict(outcome.value)
            count, due_ms = count + 1, outcome.due_ms

    async def _try(self, call: Call, number: int) -> Row:
        """Call the function once, and store its row. Raises the failure unless there is a further try."""
        run, source, started_s = self._run, Source(), time.monotonic()
        key = run.stable_key(call)
        nested = None if self._shares_key else NestedKeys(key, self._positions)
        scope = StepScope(run.link, key, sends=[], subtasks=set(), model_calls=[], stored_key=key, nested=nested)
        token = current_step.set(scope)
        try:
            with source.collecting():
                value = self._value_of(await self._call_function())
        except BaseException as failure:  # also a cancellation withdraws the output
            if source.parts():
                self._output().withdraw(source)
            if not isinstance(failure, Exception) or isinstance(failure, RetryLater) or run.link.stopped_by is not None:
                raise
            return await self._on_failure(call, number, failure, _measured(scope, started_s))
        finally:
            current_step.reset(token)
        row = call.row(STEP, value | {"parts": parts} if (parts := source.parts()) else value)
        measured = _measured(scope, started_s)
        await run.record(row, await send_items(run.link, scope.sends), **measured)
        return row

    async def _on_failure(self, call: Call, number: int, failure: Exception, measured: dict[str, Any]) -> Row:
        run, plan = self._run, self._plan
        row = call.row(FAILURE, {_NESTED_KEYS: not self._shares_key})
        if self._positions:
            row.value[_POSITIONS] = dict(self._positions)
        row.error = type(failure).__name__ if run.link.is_sealed else short_reason(describe(failure))
        final = self._final_failure(failure, number)
        if final is None and plan.attempts is not None:
            log.warning("try %d of the step %s has failed: %s", number, call.name, row.error)
            await run.record(row, delay_ms=milliseconds(plan.delay_s(number)), **measured)
            return row
        if final is not None:
            row.ref = _LAST_TRY
            row.value |= {"reason": short_reason(final.reason), "state": final.state}
        await run.record(row, **measured)
        raise final or failure

    def _final_failure(self, failure: Exception, number: int) -> TaskFailed | None:
        """What the caller gets if the step has no further try."""
        if isinstance(failure, TaskFailed):
            return failure
        if self._plan.attempts is None or number < self._plan.attempts:
            return None
        final = TaskFailed(f"the step {self._plan.name} has failed in try {number}: {describe(failure)}")
        final.__cause__ = failure
        return final

    async def _try_without_rows(self) -> Any:
        number = 0
        while True:
            number += 1
            try:
                return await self._call_with_own_key()
            except Exception as failure:  # the next try may succeed
                if isinstance(failure, RetryLater) or self._plan.attempts is None:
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

    async def _call_function(self) -> Any:
        plan = self._plan
        if plan.timeout_s is None:
            return await self._call_without_limit()
        limit = asyncio.timeout(plan.timeout_s)
        try:
            async with limit:
                return await self._call_without_limit()
        except TimeoutError:
            if not limit.expired():
                raise
        raise TimeoutError(f"the step {plan.name} took longer than {plan.timeout_s:g} s")

    async def _call_without_limit(self) -> Any:
        function = self._plan.function
        if self._plan.is_async:
            return await function()
        result, failure = await self._in_thread(partial(contextvars.copy_context().run, _outcome_of, function))
        if failure is not None:
            raise failure
        return await result if inspect.isawaitable(result) else result

    def _value_of(self, result: Any) -> dict[str, Any]:
        """Another try would repeat the work, and return the same kind of value."""
        try:
            return result_value(result, "its result")
        except Mq9Error as failure:
            raise TaskFailed(f"the step {self._plan.name} has ended, but cannot be stored: {failure.text}") from None

    def _converted(self, value: dict[str, Any]) -> Any:
        if self._plan.convert is None or value.get("bytes"):
            return result_in(value)
        try:
            return self._plan.convert(msgspec.json.encode(value.get("result")))
        except ValueError as failure:
            raise TaskFailed(f"the result of the step {self._plan.name} does not have its declared type: {failure}") from None


def _measured(scope: StepScope, started_s: float) -> dict[str, Any]:
    """The fields of a row that say what its try has cost."""
    return {"duration_ms": milliseconds(time.monotonic() - started_s), **scope.usage_fields()}


def _outcome_of(function: Callable[[], Any]) -> tuple[Any, BaseException | None]:
    """A future could not contain every exception, for example StopIteration."""
    if (scope := current_step.get()) is not None and scope.nested is not None:
        scope.nested.thread = threading.get_ident()
    try:
        return function(), None
    except BaseException as failure:  # noqa: BLE001  # the step raises it on the event loop
        return None, failure
