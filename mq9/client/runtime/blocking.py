"""Lets code without `async` call the `async` methods of messages, files and contents.

Both kinds of code get the same objects. A program without `async` would not await the coroutine, so
the call would do nothing. There, the method does its work and returns the result. This result can
also be awaited, for programs that pass it to `asyncio.run` or `SyncClient.run`.
"""

from collections.abc import Callable, Coroutine, Generator
from functools import wraps
from types import MethodType
from typing import Any, Concatenate, NoReturn, Protocol, cast

from mq9.client.runtime.background import acquire, release
from mq9.client.runtime.calls import Call


def run_in_background[Result](work: Coroutine[Any, Any, Result]) -> Result:
    """Run `work` on the background thread, and wait for its result.

    The thread stays until then, even if its clients close.
    """
    thread = acquire()
    try:
        return Call(thread.loop, work).result()
    finally:
        release(thread)


class Finished:
    """The result of a call that has done its work.

    For asyncio, it is a coroutine that returns `plain()` at once.
    """

    __slots__ = ()

    def plain(self) -> Any:
        """Return the result in its ordinary type."""

    def __await__(self) -> Generator[Any, None, Any]:
        yield from ()
        return self.plain()

    def send(self, _value: object) -> NoReturn:
        raise StopIteration(self.plain())

    def throw(self, failure: Any, *_: object) -> NoReturn:
        raise failure

    def close(self) -> None:
        """Do nothing, because no work is running."""


class FinishedFlag(Finished, int):
    """An awaitable True or False. It extends `int`, because no class can extend `bool`."""

    def plain(self) -> bool:
        return bool(self)

    def __repr__(self) -> str:
        return repr(bool(self))


class FinishedBytes(Finished, bytes):
    """The content of a file."""

    def plain(self) -> bytes:
        return bytes(self)


def finished(_result: None = None) -> Finished:
    """Return the awaitable result of a method that returns None."""
    return Finished()


class Blockable(Protocol):
    """An object with methods that `also_blocking` has decorated."""

    def blocks_caller(self) -> bool:
        """Whether the caller has no `async`, and the work can proceed while it waits."""


class MaybeCoroutine[Result](Coroutine[Any, Any, Result]):
    """A return type for type checkers, which report a plain `Coroutine` that is not awaited."""


class _Method:
    """The descriptor behind `also_blocking`.

    On its class, the method stays an `async` function, so that `unittest.mock` and other tools
    treat it as one.
    """

    def __init__(
        self, method: Callable[..., Coroutine[Any, Any, Any]], finish: Callable[[Any], Finished]
    ) -> None:
        @wraps(method)
        def call(owner: Blockable, /, *args: Any, **kwargs: Any) -> Any:
            work = method(owner, *args, **kwargs)
            return finish(run_in_background(work)) if owner.blocks_caller() else work

        self._method = method
        self._call = call

    def __get__(self, owner: Blockable | None, _kind: type | None = None) -> Callable[..., Any]:
        return self._method if owner is None else MethodType(self._call, owner)


def also_blocking[Owner: Blockable, **Params, Result](
    finish: Callable[[Any], Finished],
) -> Callable[
    [Callable[Concatenate[Owner, Params], Coroutine[Any, Any, Result]]],
    Callable[Concatenate[Owner, Params], MaybeCoroutine[Result]],
]:
    """Let an `async` method block if its owner `blocks_caller`. `finish` wraps its result."""
    return lambda method: cast("Any", _Method(method, finish))
