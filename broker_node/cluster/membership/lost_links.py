"""Finds the running brokers to which this one lacks a link. Its heartbeats name them (meta_service/cuts.py)."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final, Protocol

from mq9.v1 import meta_pb2 as meta

# Ticks, and not seconds: a busy event loop needs longer to open a link, and has fewer ticks.
REOPEN_TICKS: Final = 5  # to open a link again
OPEN_TICKS: Final = 50  # for the first links of a session


class LinkEnd(Protocol):
    """One end of a link (transport/link.py)."""

    node: str
    is_dialed: bool


class LostLinks:
    """Two brokers need two links: each of them opens one."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._incarnation = 0
        self._ticks_left: dict[tuple[str, int], int] = {}  # by broker and incarnation

    def tick(
        self, incarnation: int, brokers: Iterable[meta.Broker], links: Collection[LinkEnd]
    ) -> list[str]:
        """The names of the lost brokers with storage. `incarnation` is that of this broker."""
        before = self._ticks_left if incarnation == self._incarnation else {}
        self._incarnation, self._ticks_left = incarnation, {}
        linked = {link.node for link in links if link.is_dialed} & {
            link.node for link in links if not link.is_dialed
        }
        for broker in brokers:
            if (
                broker.id != self._node
                and broker.state != meta.FENCED
                and not broker.without_storage
            ):
                key = broker.id, broker.incarnation
                self._ticks_left[key] = (
                    REOPEN_TICKS if broker.id in linked else before.get(key, OPEN_TICKS) - 1
                )
        return sorted(name for (name, _), left in self._ticks_left.items() if left <= 0)
