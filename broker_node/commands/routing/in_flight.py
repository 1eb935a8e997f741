"""Counts the routed messages of one broker that a reported backlog may lack. Otherwise a burst would go to one agent."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from broker_node.base.holdings import holds


@dataclass(slots=True)
class _Counts:
    begun: int = 0
    ended: int = 0
    observers: int = 0


@holds(for_clients="by_mailbox")
class InFlight:
    """A mailbox has an entry while a request considers it."""

    def __init__(self) -> None:
        self.by_mailbox: dict[str, _Counts] = {}


class Observation:
    """The view of one request. It begins before the request asks for the backlogs, and ends when its message is stored."""

    def __init__(self, in_flight: InFlight) -> None:
        self._counts = in_flight.by_mailbox
        self._ended_before: dict[str, int] = {}
        self._chosen: _Counts | None = None

    def begin(self, mailboxes: Iterable[str]) -> None:
        for mailbox in set(mailboxes):
            counts = self._counts.setdefault(mailbox, _Counts())
            counts.observers += 1
            self._ended_before[mailbox] = counts.ended

    def unreported(self, mailbox: str) -> int:
        """The messages that were not stored when the observation began."""
        return self._counts[mailbox].begun - self._ended_before[mailbox]

    def choose(self, mailbox: str) -> None:
        """The message of this request goes there, and not to an earlier choice."""
        if self._chosen is not None:
            self._chosen.begun -= 1
        self._chosen = self._counts[mailbox] if mailbox in self._ended_before else None
        if self._chosen is not None:
            self._chosen.begun += 1

    def end(self) -> None:
        """Further calls do nothing."""
        if self._chosen is not None:
            self._chosen.ended += 1
            self._chosen = None
        for mailbox in self._ended_before:
            self._counts[mailbox].observers -= 1
            if not self._counts[mailbox].observers:
                del self._counts[mailbox]
        self._ended_before.clear()
