"""Forms of calls that older releases had.

Programs that use them work, with a DeprecationWarning that names the new form.

The documentation shows only the new forms. `tests/client/test_older_forms.py` runs a program with
all of them.
"""

import inspect
import warnings
from collections.abc import Callable
from functools import wraps
from typing import Any, Final, NamedTuple, cast


class _Argument(NamedTuple):
    """The new name of an argument, the factor for its value, and an argument that the older name
    implies.
    """

    name: str
    factor: float = 1
    implied: str = ""


_ARGUMENTS: Final = {
    "ttl": _Argument("ttl_s"),
    "delay": _Argument("delay_s"),
    "ack_wait": _Argument("ack_wait_s"),
    "ack_wait_ms": _Argument("ack_wait_s", 0.001),
    "max_wait_ms": _Argument("max_wait_s", 0.001),
    "semantic": _Argument("query"),
    "text": _Argument("query", implied="keywords"),
}


def accepts_older[**Params, Result](
    *names: str,
) -> Callable[[Callable[Params, Result]], Callable[Params, Result]]:
    """The method also accepts these older names of its arguments."""

    def decorate(method: Callable[Params, Result]) -> Callable[Params, Result]:
        @wraps(method)
        def call(*args: Params.args, **kwargs: Params.kwargs) -> Result:
            if kwargs:  # Most calls have none, and save the loop.
                for name in names:
                    if name in kwargs:
                        _rename(kwargs, name, method.__name__)
            return method(*args, **kwargs)

        return call

    return decorate


def _rename(arguments: dict[str, Any], older: str, method: str) -> None:
    value, new = arguments.pop(older), _ARGUMENTS[older]
    if value is None:
        return
    if new.factor != 1:
        value *= new.factor
    warn(f"{method}({older}=...)", f"{new.name}={value!r}", stacklevel=4)
    arguments[new.name] = value
    if new.implied:
        arguments[new.implied] = True


def accepts_handler[**Params, Result](
    start: Callable[..., Any],
) -> Callable[[Callable[Params, Result]], Callable[Params, Result]]:
    """`await client.consume(address, handler)` calls `start`, for a consumer that runs `handler` in
    the background.
    """

    def decorate(consume: Callable[Params, Result]) -> Callable[Params, Result]:
        @wraps(consume)
        def call(*args: Params.args, **kwargs: Params.kwargs) -> Result:
            handler = kwargs.pop("handler", None) or (args[2] if len(args) > 2 else None)
            if handler is None:
                return consume(*args[:2], **kwargs)  # type: ignore[arg-type]  # without the handler
            warn("consume(address, handler)", "work(address, function)", stacklevel=3)
            mail_address = kwargs.pop("mail_address", None) or args[1]
            return cast(Result, start(args[0], mail_address, handler, kwargs))

        return call

    return decorate


class RenamedAttribute:
    """An attribute that now has another name."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __set_name__(self, owner: type, older: str) -> None:
        self._older = f"{owner.__name__}.{older}"

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        if instance is None:
            return self
        warn(self._older, self._name, stacklevel=3)
        return getattr(instance, self._name)


def limit_of_older_reply(text: str) -> str:
    """Return the field `limit` of LIMIT_EXCEEDED, which brokers before release 0.7 do not send.

    Their texts cannot change any more.
    """
    return "subtasks" if "subtasks" in text else ""


def warn(older: str, new: str, *, stacklevel: int) -> None:
    """Name the new form. `stacklevel` leads to the line of the program."""
    warnings.warn(
        f"{older} is the form of an older release: use {new}",
        DeprecationWarning,
        stacklevel=stacklevel,
    )


def warn_program(older: str, new: str) -> None:
    """`warn` from any depth of the client: for the nearest caller outside of mq9."""
    frame, stacklevel = inspect.currentframe(), 2
    while frame is not None and frame.f_globals.get("__name__", "").startswith("mq9."):
        frame, stacklevel = frame.f_back, stacklevel + 1
    warn(older, new, stacklevel=stacklevel)
