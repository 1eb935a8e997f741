"""Tells a scan which cards have changed in the table of agents between its steps."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from broker_node.registry.scans import CHUNK, Steps

_CHANGE_COST: Final = 3


@dataclass(slots=True)
class _Link[Entry]:
    """A place in the list of changes. The last one is empty."""

    change: tuple[Entry, int, _Link[Entry]] | None = None  # with the next place


class ChangeReader[Entry]:
    """A position in the list of changes."""

    def __init__(self, link: _Link[Entry]) -> None:
        self._link = link

    def catch_up(self, apply: Callable[[Entry, int], object]) -> Steps[None]:
        """Call `apply(agent, earlier_doc)` for each unread change. None is left at the return."""
        count = 0
        while self._link.change is not None:
            agent, earlier_doc, self._link = self._link.change
            apply(agent, earlier_doc)
            count += 1
            if not count % CHUNK:
                yield _CHANGE_COST * CHUNK


class TableChanges[Entry]:
    """The agents that were added or removed, or have got another registration, in this order.

    The changes are a linked list, of which this object has only the end. So a change is freed as
    soon as no reader is before it, and a reader needs neither a limit nor a call to end it.
    """

    def __init__(self) -> None:
        self._end: _Link[Entry] = _Link()

    def add(self, agent: Entry, earlier_doc: int = 0) -> None:
        """Append a change. `earlier_doc` is the document of a registration that it replaces."""
        end: _Link[Entry] = _Link()
        self._end.change = agent, earlier_doc, end
        self._end = end

    def reader(self) -> ChangeReader[Entry]:
        """Return a reader of the changes from now on."""
        return ChangeReader(self._end)
