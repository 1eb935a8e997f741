"""Follows which running brokers this one has links with. Its heartbeats name the missing ones.

Two brokers are *linked* if both of their links are up: each of them opens one, and requests,
entries and subscriptions travel only on the link of their sender. meta_service/cuts.py uses the
reports.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Final, Protocol

from meta_service.api.v1 import meta_pb2 as meta

# Ticks, and not seconds: a busy event loop needs longer to open a link, and has fewer ticks.
REOPEN_TICKS: Final = 5  # to open a link again
OPEN_TICKS: Final = 50  # for the first links of a session
CAUSES_SHOWN_MAX: Final = 3  # a firewall gives every broker the same one


class LinkEnd(Protocol):
    """One end of a link (transport/link.py)."""

    node: str
    is_dialed: bool


def linked_brokers(links: Collection[LinkEnd]) -> set[str]:
    """Return the brokers with a link in each direction."""
    dialed = {link.node for link in links if link.is_dialed}
    accepted = {link.node for link in links if not link.is_dialed}
    return dialed & accepted


def explain_missing_links(
    names: set[str], links: Collection[LinkEnd], failure_of: Callable[[str], str], address: str
) -> str:
    """Tell an operator which links with these brokers are missing. Empty if none is.

    `failure_of` returns why this broker cannot connect to another one. `address` is its own.
    """
    not_reached = sorted(names - {link.node for link in links if link.is_dialed})
    not_heard = sorted(names - {link.node for link in links if not link.is_dialed})
    causes = [f"no link to {name} ({failure_of(name)})" for name in not_reached[:CAUSES_SHOWN_MAX]]
    if not_heard:
        causes.append(
            f"no link from {', '.join(not_heard)} to this broker at {address}: "
            "check --peer-advertise, the firewall, the cluster token and the certificate"
        )
    return "; ".join(causes)


@dataclass(slots=True)
class _Pair:
    """The links between the present sessions of this broker and another one."""

    has_worked: bool = False
    missing_ticks: int = 0  # in succession

    @property
    def is_lost(self) -> bool:
        return self.missing_ticks >= (REOPEN_TICKS if self.has_worked else OPEN_TICKS)

    @property
    def has_worked_recently(self) -> bool:
        return self.has_worked and self.missing_ticks < OPEN_TICKS


class LostLinks:
    """Decides which brokers are lost, and which were recently linked.

    These two answers err in opposite directions.

    A broker is *lost* if its links should be up by now. That takes shards from their leaders,
    so a new session gets time. A broker is in `recently_linked` if its links have worked in
    the last seconds. That lets copies begin and continue, so a new session must prove it, and
    a short break does not end it.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self._incarnation = 0
        self._pairs: dict[tuple[str, int], _Pair] = {}  # by broker and incarnation
        self.recently_linked: set[str] = set()

    @property
    def has_all_links(self) -> bool:
        """Whether no link with a broker with storage was missing in the last tick."""
        return not any(pair.missing_ticks for pair in self._pairs.values())

    def tick(
        self, incarnation: int, brokers: Iterable[meta.Broker], links: Collection[LinkEnd]
    ) -> list[str]:
        """Return the lost brokers with storage. `incarnation` is that of this broker."""
        before = self._pairs if incarnation == self._incarnation else {}
        self._incarnation, self._pairs = incarnation, {}
        linked = linked_brokers(links)
        for broker in brokers:
            if broker.id == self._node or broker.state == meta.FENCED or broker.without_storage:
                continue
            key = broker.id, broker.incarnation
            pair = self._pairs[key] = before.get(key) or _Pair()
            if broker.id in linked:
                pair.has_worked, pair.missing_ticks = True, 0
            else:
                pair.missing_ticks += 1
        pairs = {name: pair for (name, _), pair in self._pairs.items()}
        self.recently_linked = {name for name, pair in pairs.items() if pair.has_worked_recently}
        return sorted(name for name, pair in pairs.items() if pair.is_lost)
