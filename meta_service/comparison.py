"""When a node that has restarted may vote and count.

A node cannot know whether its disk is an old copy, or has ignored fsync. It may have forgotten
entries that it acknowledged, and votes. The nodes that relied on them still know, so the node
compares its log with theirs first. docs/design/meta-service.md#disk-faults lists the rules, and
what they cannot prevent.
"""

import logging
import math
from typing import NamedTuple

log = logging.getLogger(__name__)


class Position(NamedTuple):
    """An entry of a log. The order is that by which Raft compares the ends of two logs."""

    term: int = 0
    entry: int = 0  # its index


class Progress(NamedTuple):
    """What a node announces about its log when it connects."""

    term: int = 0
    last: Position = Position()
    committed: Position = Position()


class LogComparison:
    """What the peers have announced since the start of this node."""

    def __init__(self, peers: frozenset[str], wait_s: float) -> None:
        self._peers = peers
        self._wait_s = wait_s
        self._heard: set[str] = set()
        self._unheard = set(peers)
        self._until_s = math.inf  # the end of the wait, which begins when a majority is there
        # The newest last entry and the newest committed entry that any peer has announced.
        self._last = self._committed = Position()
        self.is_over = not peers
        self.used_term = 0  # this node may have voted in all terms up to this one

    @property
    def is_waiting(self) -> bool:
        """Whether this node must neither vote nor count, because it has not heard all peers."""
        return bool(self._unheard) and not self.is_over

    def on_hello(self, peer: str, progress: Progress, now_s: float) -> None:
        """Record what a peer has announced. Only its committed entry matters after the wait."""
        self._committed = max(self._committed, progress.committed)
        if self.is_over or peer in self._heard:
            return
        self._heard.add(peer)
        self._unheard.discard(peer)
        self._last = max(self._last, progress.last)
        self.used_term = max(self.used_term, progress.term)
        self._wait_if_most_are_heard(now_s)

    def on_peers_changed(self, peers: frozenset[str], now_s: float) -> None:
        """The members have changed while this node was down. It must not wait for removed ones."""
        if self.is_over or peers == self._peers:
            return
        self._peers = peers
        self._unheard = set(peers - self._heard)
        self._until_s = math.inf
        self._wait_if_most_are_heard(now_s)

    def _wait_if_most_are_heard(self, now_s: float) -> None:
        if len(self._unheard) <= len(self._peers) // 2:
            self._until_s = now_s + self._wait_s
            if self._unheard:
                log.debug(
                    "waiting up to %g s for %s", self._wait_s, ", ".join(sorted(self._unheard))
                )

    def supports(self, last: Position) -> bool:
        """Whether this node may help to elect a node, or itself, whose log ends at `last`."""
        if self.is_waiting or last < self._committed:
            return False
        # A longer log may hold entries that this node has acknowledged and forgotten.
        return self.is_over or last >= self._last

    def end(self) -> None:
        """End the wait, because this node has everything that it may have forgotten."""
        self.is_over = True

    def end_if_due(self, now_s: float) -> bool:
        """End the wait if its time is up. Return True if this call gives up on unheard peers."""
        if self.is_over or now_s < self._until_s:
            return False
        self.is_over = True
        if self._unheard:
            log.warning(
                "going on without %s, whose log this node could not compare",
                ", ".join(sorted(self._unheard)),
            )
        return bool(self._unheard)
