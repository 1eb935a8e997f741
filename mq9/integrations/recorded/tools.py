"""Makes each call of a function a step, whichever framework calls it as a tool."""

import inspect
from annotationlib import Format
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from functools import partial, wraps
from typing import Any, Final, TypedDict, Unpack, get_type_hints, overload

import msgspec

from mq9 import RunningTask, TaskFailed
from mq9.adapters import checked_approvers, encode_json, running_task, running_tasks
from mq9.errors import Mq9Error, error
from mq9.integrations.durable.agent_run import ToolCall
from mq9.integrations.recorded.callers import Origin, Recording, record_async, record_blocking
from mq9.integrations.recorded.recorder import Recorder, ToolOptions, Work
from mq9.integrations.schemas import Completed

_OWNERS: Final = frozenset(("self", "cls"))
_UNRECORDED: Final = (
    "{tool} gets `{parameter}`, which has no JSON, so a replay lacks what the tool writes into it. "
    "Record only the tool's other work, or name the parameter in `ignore` if it is only read"
)
_MUTATED: Final = (
    "{tool} changes `{parameter}`, which a replay does not repeat: return the new value"
)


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
def tool[Function: Callable[..., Any]](
    function: Function, /, **options: Unpack[Options]
) -> Function: ...
@overload
def tool[Function: Callable[..., Any]](
    **options: Unpack[Options],
) -> Callable[[Function], Function]: ...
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
        return await recorded.origin.call_async(partial(recorded.call_async, args, keywords))

    @wraps(function)
    def call_blocking(*args: Any, **keywords: Any) -> Any:
        return recorded.origin.call(partial(recorded.call_blocking, args, keywords))

    wrapper: Any = call_async if inspect.iscoroutinefunction(function) else call_blocking
    # Some frameworks look up the names in annotations in the module of the wrapper.
    with suppress(NameError, AttributeError, TypeError):
        hints = get_type_hints(function, include_extras=True)
        # A further `wraps` copies this function, which assigning `__annotations__` would delete.
        wrapper.__annotate__ = lambda _format: dict(hints)
    return wrapper


class _Tool:
    """A function with its options."""

    def __init__(self, function: Any, options: Options) -> None:
        _check_function(function)
        self._function = function
        # An annotation can need a name that only type checkers import.
        self._signature = inspect.signature(function, annotation_format=Format.FORWARDREF)
        self._name = options.get("name") or getattr(function, "__name__", "")
        ignored = options.get("ignore", ())
        self._ignored = {ignored} if isinstance(ignored, str) else set(ignored)
        if unknown := self._ignored - self._signature.parameters.keys():
            reason = f"`ignore` names `{min(unknown)}`, which is no parameter of {self._name}"
            raise error("INVALID_REQUEST", reason=reason)
        self._ignored |= _OWNERS
        self._options = _tool_options(options, self._with_defaults)
        self._title = f"the tool {self._name}"
        self.origin = Origin(self._title)

    async def call_async(self, args: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
        work = partial(self._function, *args, **keywords)
        task = self._task()
        if task is None:
            return await work()
        return await record_async(task, self._recording(args, keywords), work)

    def call_blocking(self, args: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
        task = self._task()
        if task is None:
            return self._function(*args, **keywords)

        def work() -> Any:
            result = self._function(*args, **keywords)
            if inspect.iscoroutine(result):  # Its work would run after the step.
                result.close()
                raise TaskFailed(f"{self._title} returns a coroutine: declare it with `async def`")
            return result

        return record_blocking(task, self._recording(args, keywords), work, self._title)

    def _task(self) -> RunningTask | None:
        """Return the task of the present call, or None if the function just runs.

        Raises INVALID_REQUEST if the call needs an approval, and may have lost its task.
        """
        task: RunningTask | None = running_task.get(None)
        if task is not None:
            return task if self._options.needs_approval or Recorder.can_record_for(task) else None
        if self._options.needs_approval and running_tasks:
            reason = (
                f"{self._title} needs an approval, but its call has lost the context of its task"
            )
            raise error("INVALID_REQUEST", reason=reason)
        return None

    def _recording(self, args: tuple[Any, ...], keywords: dict[str, Any]) -> Recording:
        """Describe a call now, because the function can change its arguments. Raises TypeError."""
        arguments: dict[str, Any] = {}
        for name, value in self._signature.bind(*args, **keywords).arguments.items():
            is_rest = self._signature.parameters[name].kind is inspect.Parameter.VAR_KEYWORD
            if name not in self._ignored:
                arguments |= value if is_rest else {name: value}
        encoded = {name: _json_of(value) for name, value in arguments.items()}
        plain = {name: _plain(arguments[name], json) for name, json in encoded.items()}
        call = ToolCall(self._name, "", msgspec.json.encode(plain, order="sorted").decode())

        async def record(recorder: Recorder, work: Work) -> Any:
            async def checked_work() -> Any:
                result = await work()
                self._notify_of_lost_changes(recorder, arguments, encoded)
                return result

            return await recorder.call_tool(call, self._options, checked_work)

        return record

    def _with_defaults(self, arguments: dict[str, Any]) -> Completed:
        """Add the defaults that the function uses. They are shown, and do not identify the call."""
        defaults = {
            name: _plain_default(parameter.default)
            for name, parameter in self._signature.parameters.items()
            if parameter.default is not parameter.empty
            and name not in arguments
            and name not in self._ignored
        }
        return Completed(arguments | defaults)

    def _notify_of_lost_changes(
        self, recorder: Recorder, arguments: dict[str, Any], encoded: dict[str, bytes]
    ) -> None:
        """After the function: report each argument whose change a replay would lack.

        An argument without JSON gets a notice too. A replay lacks what the tool has written into
        it, and only the program knows whether the tool just reads a context.
        """
        for name, value in arguments.items():
            if isinstance(value, str | bytes | int | float | None):
                continue
            if not encoded[name] or _json_of(value) != encoded[name]:
                text = _MUTATED if encoded[name] else _UNRECORDED
                recorder.notify(self._title, "state", text.format(tool=self._title, parameter=name))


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


def _tool_options(
    options: Options, with_defaults: Callable[[dict[str, Any]], Completed]
) -> ToolOptions:
    approve, approvers = options.get("approve", False), options.get("approvers")
    if not isinstance(approve, bool):
        raise error("INVALID_REQUEST", reason="`approve` must be True or False")
    names = None if approvers is None else checked_approvers(approvers)
    return ToolOptions(approve or names is not None, names, with_defaults)


def _plain(value: Any, json: bytes) -> Any:
    """Return an argument as JSON. One without any, such as a context, is known by its class."""
    return msgspec.json.decode(json) if json else f"<{type(value).__name__}>"


class _Default(msgspec.Struct):
    """Within a record, a set or bytes become JSON without a warning to the program."""

    value: Any


def _plain_default(value: Any) -> Any:
    fields = msgspec.json.decode(_json_of(_Default(value)) or b"{}")
    return fields.get("value", _plain(value, b""))


def _json_of(value: Any) -> bytes:
    """Return the JSON of an argument, or nothing if it has none."""
    try:
        json = encode_json(value, "an argument")
        msgspec.json.decode(json)  # It refuses some numbers.
    except Mq9Error, msgspec.MsgspecError, RecursionError, ValueError:  # pydantic raises the last
        return b""
    return json
