"""Runs the functions of the program: `async` ones on the event loop, and all others in threads.

The first parameter of a function gets the payload of a message, in the type of its annotation; see
tasks/inputs.py. If the function has a second parameter without a default, it gets the
`RunningTask`.

Whatever a function raises concerns only its message. So an exception that would end the program, an
asyncio task or a thread becomes an ordinary one here. Only Ctrl-C passes, which Python raises in
the main thread.
"""

import asyncio
import contextvars
import inspect
import logging
import math
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from mq9.client.data.plain_sends import plain_refusal
from mq9.client.durable.running_task import RunningTask
from mq9.client.durable.sync_running_task import SyncRunningTask
from mq9.client.runs.run import current_step
from mq9.client.runs.task_link import running_task, running_tasks
from mq9.client.runs.waits import Suspended
from mq9.client.runtime.background import running_loop
from mq9.client.runtime.threads import FunctionThreads
from mq9.client.tasks.inputs import as_file, converter, itself
from mq9.client.tasks.json_schemas import remove_private_text, schema_of
from mq9.client.tasks.task import TaskFailed
from mq9.client.tasks.type_hints import IMPORT_ADVICE, MISSING_NAME, resolve, signature_of
from mq9.errors import Mq9Error, error
from mq9.protocol.reason import describe

log = logging.getLogger("mq9.client")

# A worker abandons at most this many threads that exceed their time limit. Then it waits for its
# thread.
LEFT_THREADS_MAX: Final = 16
# After a suspension, a framework with recorded calls gets this long to end. Some wait for ever for
# a thread of theirs that `Suspended` has ended.
_FRAMEWORK_END_S: Final = 5.0
POSITIONAL: Final = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)


class _Default(int):
    """A number that the program has not chosen."""


# The default of `concurrency`. Unlike the number 1, it lets a parent give up its place while its
# subtasks are blocked.
ONE_AT_A_TIME: Final[int] = _Default(1)


def current_task() -> Any:
    """The running task, for code that the function of a worker calls, for example a tool.

    Code on the event loop of the worker gets a `RunningTask`, and code in a thread a
    `SyncRunningTask`.
    """
    task = running_task.get(None)
    if task is None:
        reason = (
            "`current_task` needs the function of a worker; a new thread needs its context: "
            "`contextvars.copy_context().run`"
        )
        raise error("INVALID_REQUEST", reason=reason)
    return task if running_loop() is task.link.loop else SyncRunningTask(task)


class Function:
    """A function that processes messages.

    One without `async` runs in a thread, so that it may block.

    If the caller is cancelled, an `async` function is cancelled too. A thread cannot be stopped, so
    the caller waits for its result, but only until the time limit of the attempt.
    """

    def __init__(self, function: Callable[..., Any], concurrency: int) -> None:
        """`concurrency` is the number of calls that run at the same time."""
        if concurrency < 1:
            raise error("INVALID_REQUEST", reason="concurrency must be at least 1")
        self.concurrency = int(concurrency)
        self.is_limit = concurrency is not ONE_AT_A_TIME
        self._function = function
        kind, self._has_task = _parameters(function)
        self._convert = converter(kind)
        has_async_call = inspect.iscoroutinefunction(type(function).__call__)
        is_async = inspect.iscoroutinefunction(function) or has_async_call
        self._threads: FunctionThreads | None = None
        if not is_async:
            self._threads = FunctionThreads(concurrency + LEFT_THREADS_MAX, "mq9-worker")
        # The calls for which no worker waits any more.
        self._abandoned: set[asyncio.Future[Any]] = set()

    async def __call__(self, task: RunningTask) -> Any:
        """Run the function for the message of a task, and return its result."""
        token = running_task.set(task)
        seal_token = plain_refusal.set(partial(_refusal, task) if task.link.is_sealed else None)
        running_tasks.add(task)
        try:
            return await task.execute(self.call_with)
        finally:
            running_tasks.discard(task)
            plain_refusal.reset(seal_token)
            running_task.reset(token)

    async def call_with(self, task: RunningTask) -> Any:
        """Call only the function, without what a worker does before and after it."""
        running_task.set(task)
        message = task.message
        if message.headers and (message.is_reference or message.has_files):
            message.set_objects(task.link.objects)
        if message.is_reference and self._convert not in (itself, as_file):
            message = await message.loaded()
        try:
            arguments: list[Any] = [self._convert(message)]
        except TaskFailed as refusal:
            # This pauses a task that an earlier release has accepted.
            task.link.final_errors += (refusal,)
            raise
        if self._has_task:
            arguments.append(task if self._threads is None else SyncRunningTask(task))
        if self._threads is None:
            return await self._function(*arguments)
        context = contextvars.copy_context()
        running = asyncio.get_running_loop().run_in_executor(
            self._threads, context.run, self._call, task, arguments
        )
        return await self._await_thread(task, running)

    async def _await_thread(self, task: RunningTask, running: asyncio.Future[Any]) -> Any:
        """Return the result of `_call`, or None if the worker has abandoned its thread."""
        framework_end_s = math.inf
        while not running.done():
            if task.is_suspended and task.open_run().supervisor is not None:
                framework_end_s = min(framework_end_s, time.monotonic() + _FRAMEWORK_END_S)
            end_s = min(framework_end_s, math.inf if task.stopped_by is None else task.limit_end_s)
            can_abandon = end_s < math.inf and len(self._abandoned) < LEFT_THREADS_MAX
            if can_abandon and time.monotonic() >= end_s:
                self._abandon(running, "suspension" if task.is_suspended else "time limit")
                return None
            timeout_s = end_s - time.monotonic() if can_abandon else None
            try:
                await asyncio.wait([running], timeout=timeout_s)
            except asyncio.CancelledError:
                continue  # A thread cannot be stopped, so keep waiting for it.
        result, failure = running.result()
        if failure is not None:
            raise failure
        return await result if inspect.isawaitable(result) else result

    def add_workers(self, count: int) -> None:
        """Change by `count` how many calls can run at the same time."""
        if self._threads is not None:
            self._threads.count += count

    def _abandon(self, running: asyncio.Future[Any], after: str) -> None:
        """Continue without a call that may never end."""
        log.warning(
            "a function still runs after its %s: Python cannot stop a thread, so the worker uses "
            "another one",
            after,
        )
        self._abandoned.add(running)
        running.add_done_callback(self._on_abandoned_ended)

    def _on_abandoned_ended(self, running: asyncio.Future[Any]) -> None:
        self._abandoned.discard(running)
        if not running.cancelled():
            running.exception()  # This keeps asyncio from logging it.

    def _call(self, task: RunningTask, arguments: list[Any]) -> tuple[Any, BaseException | None]:
        """Run the function in this thread, and return its result and its exception.

        The exception is returned because a future cannot carry every one, for example
        StopIteration.
        """
        task.link.function_thread = threading.get_ident()
        try:
            return self._function(*arguments), None
        except StopIteration as failure:
            return None, attempt_failure(failure)
        except (Exception, Suspended) as failure:  # noqa: BLE001  # The worker handles it.
            return None, failure
        except BaseException as failure:  # noqa: BLE001  # In a thread, this is not Ctrl-C.
            return None, attempt_failure(failure)
        finally:
            task.link.function_thread = 0

    def close(self) -> None:
        if self._threads is not None:
            self._threads.shutdown(wait=False)


def attempt_failure(failure: BaseException) -> RuntimeError:
    """Return an ordinary exception in place of one that would end more than the attempt."""
    replacement = RuntimeError(f"the function ended with {describe(failure)}")
    replacement.__cause__ = failure
    return replacement


_HINT: Final = (
    "pass the function itself, without calling it. An agent of a framework needs `agent_worker` "
    "or `graph_worker`"
)


def input_schema(function: Callable[..., Any]) -> dict[str, Any] | None:
    """Return the JSON Schema of the function's input, if that is a class with fields."""
    kind, _ = _parameters(function)
    schema = None if converter(kind) in (itself, as_file) else schema_of(kind)
    if schema is None or "properties" not in schema:
        return None
    remove_private_text(schema)  # The program has not asked to publish it.
    return schema


def _parameters(function: Callable[..., Any]) -> tuple[Any, bool]:
    """Return the type of the first parameter, and whether a second one takes the task."""
    if not callable(function):
        raise error(
            "INVALID_REQUEST", reason=f"this {type(function).__name__} is not a function: {_HINT}"
        )
    parameters = signature_of(function).parameters.values()
    positional = [parameter for parameter in parameters if parameter.kind in POSITIONAL]
    required = [
        parameter for parameter in positional if parameter.default is inspect.Parameter.empty
    ]
    takes_any = any(parameter.kind is inspect.Parameter.VAR_POSITIONAL for parameter in parameters)
    if len(required) > 2 or not (positional or takes_any):
        name = getattr(function, "__name__", repr(function))
        reason = (
            f"{name} needs one parameter for the payload, and may have a second one for the task; "
            f"it has {len(required)}"
        )
        raise error("INVALID_REQUEST", reason=reason)
    try:
        kind = resolve(positional[0].annotation, function) if positional else Any
    except MISSING_NAME as failure:
        reason = (
            f"cannot read the type of `{positional[0].name}` in the annotations of {function!r}: "
            f"{failure}; {IMPORT_ADVICE}"
        )
        raise error("INVALID_REQUEST", reason=reason) from None
    return kind, len(required) > 1


def _refusal(task: RunningTask, reason: str) -> Mq9Error:
    """Return the error for a call of a client with which a sealed task would send plain text."""
    return task.link.plain_refusal(reason, is_in_step=current_step.get(None) is not None)
