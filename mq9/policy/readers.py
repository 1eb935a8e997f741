"""Separates what the content policy computes from where that happens.

All work that grows with the content is a *search*: a pure function of the content, which `pickle`
can send to another process. The policy gives each search to a `Reader`.
"""

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final, Protocol


class Reader(Protocol):
    """Runs searches. Equal functions must give equal results, because it may keep them."""

    def __call__[T](self, search: Callable[[bytes], T], content: bytes, /) -> T: ...


def read_here[T](search: Callable[[bytes], T], content: bytes) -> T:
    """Run a search at once, however long it takes."""
    return search(content)


class OverBudget(Exception):  # It is no error, and reaches no client.
    """A search has stopped, because it needs more work than its budget has left."""


@dataclass(slots=True)
class Budget:
    """Limits the work of searches. The unit is one pass over one byte."""

    left: int

    def read[T](self, search: Callable[[bytes], T], content: bytes) -> T:
        """Run a search, or raise OverBudget."""
        self.spend(len(content))
        token = _budget.set(self)
        try:
            return search(content)
        finally:
            _budget.reset(token)

    def spend(self, work: int) -> None:
        if work > self.left:
            raise OverBudget
        self.left -= work


_budget: Final[ContextVar[Budget | None]] = ContextVar("budget", default=None)


def spend(work: int) -> None:
    """Announce work that does not follow from the size of the content. Raises OverBudget."""
    if (budget := _budget.get()) is not None:
        budget.spend(work)
