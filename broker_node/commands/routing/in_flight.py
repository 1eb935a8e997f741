"""Counts the routed messages of one broker that a reported backlog may not include yet.

A request reads the backlogs before it sends its message. Without these counts, all requests of a
burst would read the same backlogs, and choose the same agent.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from broker_node.base.holdings import holds


@dataclass(slots=True)
class _Counts:
    """The routed messages for one mailbox, since it got its entry."""

    begun: int = 0  # The messages for which the mailbox is chosen.
    ended: int = 0  # The part of them that is stored or rejected.
    observers: int = 0  # The requests that consider the mailbox.


@holds(for_clients="by_mailbox")
class RoutedInFlight:
    """The counts of a broker. A mailbox has an entry only while a request considers it."""

    def __init__(self) -> None:
        self.by_mailbox: dict[str, _Counts] = {}


class Observation:
    """One request's view of the counts.

    It begins before the request asks for the backlogs, and ends when its message is stored.
    """

    def __init__(self, in_flight: RoutedInFlight) -> None:
        self._counts = in_flight.by_mailbox
        self._ended_before: dict[str, int] = {}
        self._chosen: _Counts | None = None

    def begin(self, mailboxes: Iterable[str]) -> None:
        """Start to observe these mailboxes."""
        for mailbox in set(mailboxes):
            counts = self._counts.setdefault(mailbox, _Counts())
            counts.observers += 1
            self._ended_before[mailbox] = counts.ended

    def unreported(self, mailbox: str) -> int:
        """Return how many messages for the mailbox were not stored when the observation began."""
        return self._counts[mailbox].begun - self._ended_before[mailbox]

    def choose(self, mailbox: str) -> None:
        """Count the request's message for this mailbox, instead of for an earlier choice."""
        if self._chosen is not None:
            self._chosen.begun -= 1
        self._chosen = self._counts[mailbox] if mailbox in self._ended_before else None
        if self._chosen is not None:
            self._chosen.begun += 1

    def end(self) -> None:
        """End the observation. Further calls do nothing."""
        if self._chosen is not None:
            self._chosen.ended += 1
            self._chosen = None
        for mailbox in self._ended_before:
            self._counts[mailbox].observers -= 1
            if not self._counts[mailbox].observers:
                del self._counts[mailbox]
        self._ended_before.clear()
