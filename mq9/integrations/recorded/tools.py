"""Makes each call of a function a step, whichever framework calls it as a tool."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress
from functools import partial, wraps
from typing import Any, TypedDict, TypeVar, Unpack, get_type_hints, overload

import msgspec

from mq9 import RunningTask, TaskFailed
from mq9.adapters import checked_approvers, encode_json, running_tasks
from mq9.errors import Mq9Error, error
from mq9.integrations.durable.agent_run import ToolCall
from mq9.integrations.recorded.callers import Origin, record_async, record_blocking
from mq9.integrations.recorded.recorder import Recorder, ToolOptions, Work

Function = TypeVar("Function", bound=Callable[..., Any])


class Options(TypedDict, total=False):
    """The options of `tool`.

    With `approve`, each call waits for a person's yes. `approvers` implies it, and names the users
    and groups who may answer. `name` is that of the step, by default the function's. `ignore` names
    parameters that do not identify a call, such as a framework's context.
    """

    approve: bool
    approvers: Iterable[str] | None
    name: str
    ignore: Collection[str]


@overload
def tool(function: Function, /, **options: Unpack[Options]) -> Function: ...
@overload
def tool(**options: Unpack[Options]) -> Callable[[Function], Function]: ...
def tool(function: Any = None, /, **options: Unpack[Options]) -> Any:
    """Make each call of a function a step of the task. Put it below a framework's decorator.

    A replay gets the stored result or exception. After a no, the function does not run, and the
    framework gets a text that says so. Outside a worker's function, it works as before. Raises
    INVALID_REQUEST for a wrong option, and for anything but a function.
    """
    if unknown := options.keys() - Options.__optional_keys__:
        raise error("INVALID_REQUEST", reason=f"`tool` has no option `{min(unknown)}`")
    if function is None:
        return partial(tool, **options)
    recorded = _Tool(function, options)

    @wraps(function)
    async def call_async(*args: Any, **keywords: Any) -> Any:
        work = partial(function, *args, **keywords)
        task = recorded.task()
        if task is None:
            return await work()
        return await record_async(task, recorded.recording(args, keywords), work)

    @wraps(function)
    def call_blocking(*args: Any, **keywords: Any) -> Any:
        task = recorded.task()
        if task is None:
            return function(*args, **keywords)
        work = partial(recorded.call_blocking, args, keywords)
        return record_blocking(task, recorded.recording(args, keywords), work, recorded.title)

    wrapper = call_async if inspect.iscoroutinefunction(function) else call_blocking
    # Some frameworks look up the names in annotations in the module of the wrapper.
    with suppress(NameError, TypeError):
        wrapper.__annotations__ = get_type_hints(function, include_extras=True)
    return wrapper


class _Tool:
    """A function with its options."""

    def __init__(self, function: Any, options: Options) -> None:
        _check_function(function)
        self._function = function
        self._signature = inspect.signature(function)
        self._name = options.get("name") or getattr(function, "__name__", "")
        ignored = options.get("ignore", ())
        self._ignored = {ignored} if isinstance(ignored, str) else set(ignored)
        if unknown := self._ignored - self._signature.parameters.keys():
            reason = f"`ignore` names `{min(unknown)}`, which is no parameter of {self._name}"
            raise error("INVALID_REQUEST", reason=reason)
        self._ignored |= {"self"}
        self._options = _tool_options(options)
        self.title = f"the tool {self._name}"
        self._origin = Origin(self.title)

    def task(self) -> RunningTask | None:
        """Return the task of the present call. Raises INVALID_REQUEST if it may have lost one."""
        task = self._origin.task()
        if task is None and self._options.needs_approval and running_tasks:
            reason = (
                f"{self.title} needs an approval, but its call has lost the context of its task"
            )
            raise error("INVALID_REQUEST", reason=reason)
        return task

    def recording(
        self, args: tuple[Any, ...], keywords: dict[str, Any]
    ) -> Callable[[Recorder, Work], Awaitable[Any]]:
        """Describe a call now, because the function can change its arguments. Raises TypeError."""
        arguments: dict[str, Any] = {}
        for name, value in self._signature.bind(*args, **keywords).arguments.items():
            is_rest = self._signature.parameters[name].kind is inspect.Parameter.VAR_KEYWORD
            if name not in self._ignored:
                arguments |= value if is_rest else {name: value}
        plain = {name: _plain(value) for name, value in arguments.items()}
        call = ToolCall(self._name, "", msgspec.json.encode(plain, order="sorted").decode())
        return lambda recorder, work: recorder.call_tool(call, self._options, work)

    def call_blocking(self, args: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
        result = self._function(*args, **keywords)
        if inspect.iscoroutine(result):  # Its work would run after the step.
            result.close()
            raise TaskFailed(f"{self.title} returns a coroutine: declare it with `async def`")
        return result


def _check_function(function: Any) -> None:
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        reason = f"{function.__name__} is a generator, but a step has one result: return it"
        raise error("INVALID_REQUEST", reason=reason)
    if not inspect.isroutine(function):
        reason = (
            f"`tool` needs a function, not a {type(function).__name__}: put it below the "
            "framework's own decorator"
        )
        raise error("INVALID_REQUEST", reason=reason)


def _tool_options(options: Options) -> ToolOptions:
    approve, approvers = options.get("approve", False), options.get("approvers")
    if not isinstance(approve, bool):
        raise error("INVALID_REQUEST", reason="`approve` must be True or False")
    if approvers is None:
        return ToolOptions(needs_approval=approve, approvers=None)
    return ToolOptions(needs_approval=True, approvers=checked_approvers(approvers))


def _plain(value: Any) -> Any:
    """Return an argument as JSON data. An object without JSON, such as a context, is its class."""
    try:
        return msgspec.json.decode(encode_json(value, "an argument"))
    except (Mq9Error, msgspec.MsgspecError, RecursionError):
        return f"<{type(value).__name__}>"
