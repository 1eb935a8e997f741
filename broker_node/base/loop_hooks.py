"""The part of an event loop that the broker uses. A test can implement it, and run it by hand."""

from collections.abc import Callable
from typing import Protocol


class Cancellable(Protocol):
    """A scheduled call."""

    def cancel(self) -> None: ...


class LoopHooks(Protocol):
    """The event loop. Only `call_soon_threadsafe` may be called on other threads."""

    def call_soon(self, call: Callable[[], None], /) -> object:
        """Run `call` when the current iteration of the loop ends."""

    def call_later(self, delay_s: float, call: Callable[[], None], /) -> Cancellable:
        """Run `call` after the delay."""

    def call_soon_threadsafe(self, call: Callable[[], None], /) -> object:
        """Run `call` on the thread of the loop."""
