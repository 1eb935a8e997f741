"""Measures how long a commit would wait for each broker with which this one shares a shard.

The wait has two parts. The round trip of a ping shows a long link, and a process that stands still.
The reply says how long the other broker's disk needs for a commit. A ping without a reply counts
with its age, and so does a commit that has not ended.

A busy event loop also answers late. But that is no illness: its work would move with its shards,
and they would go round in a circle. So the CPU use of either broker excuses a part of the trip.

This module decides nothing. Heartbeats carry the waits to meta_service/health.py.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from typing import Final

from broker_node.cluster.view import PeerLink
from mq9.common.config.limits import BUSY_DELAY_S
from mq9.v1 import peer_pb2 as peer

PING_S: Final = 0.5
PINGS_PER_S_MAX: Final = 16  # A broker with many peers pings each of them less often.


@dataclass(slots=True)
class _Peer:
    """The measurements on one link. It has at most one unanswered ping."""

    sent_s: float = -math.inf
    is_answered: bool = True
    # These are from the last reply. Without one, the release of the other broker may know no pings.
    round_trip_s: float | None = None
    commit_s: float = 0.0
    cpu_share: float = 0.0


class PeerWaits:
    """Sends pings, answers those of others, and keeps the newest results."""

    def __init__(
        self,
        now_s: Callable[[], float],
        commit_s: Callable[[], float],
        cpu_s: Callable[[], float] = time.process_time,
    ) -> None:
        """`commit_s` returns how long the disk of this broker needs for a commit."""
        self._now_s = now_s
        self._commit_s = commit_s
        self._cpu_s = cpu_s
        self._peers: dict[PeerLink, _Peer] = {}
        self._cpu_share = 0.0  # of one core, between the last two samples
        self._sampled_s, self._used_cpu_s = now_s(), cpu_s()

    def tick(self, links: Collection[PeerLink]) -> None:
        """Send the pings that are due on these links, and forget all other links."""
        now_s = self._now_s()
        self._sample_cpu(now_s)
        interval_s = max(PING_S, len(links) / PINGS_PER_S_MAX)
        self._peers = {link: self._peers.get(link) or _Peer() for link in links}
        for link, other in self._peers.items():
            if other.is_answered and now_s >= other.sent_s + interval_s:
                other.sent_s, other.is_answered = now_s, False
                link.send("pings", peer.Ping())

    def _sample_cpu(self, now_s: float) -> None:
        passed_s = now_s - self._sampled_s
        if passed_s < PING_S:
            return
        used_cpu_s = self._cpu_s()
        self._cpu_share = min(1.0, (used_cpu_s - self._used_cpu_s) / passed_s)
        self._sampled_s, self._used_cpu_s = now_s, used_cpu_s

    def on_pings(self, link: PeerLink, pings: Iterable[peer.Ping]) -> None:
        """Answer the pings of another broker, and record its replies."""
        for ping in pings:
            if not ping.is_reply:
                self._sample_cpu(self._now_s())
                commit_s, cpu_share = self._commit_s(), self._cpu_share
                link.send("pings", peer.Ping(is_reply=True, commit_s=commit_s, cpu_share=cpu_share))
            elif (other := self._peers.get(link)) is not None and not other.is_answered:
                other.is_answered, other.round_trip_s = True, self._now_s() - other.sent_s
                other.commit_s, other.cpu_share = ping.commit_s, ping.cpu_share

    def waits_s(self) -> dict[str, float]:
        """Return the present wait for each broker that has answered a ping, by name."""
        now_s, waits_s = self._now_s(), {}
        for link, other in self._peers.items():
            if other.round_trip_s is None:
                continue
            unanswered_s = 0.0 if other.is_answered else now_s - other.sent_s
            excused_s = BUSY_DELAY_S * max(other.cpu_share, self._cpu_share)
            delay_s = max(other.round_trip_s, unanswered_s) - excused_s
            waits_s[link.node] = other.commit_s + max(0.0, delay_s)
        return waits_s
