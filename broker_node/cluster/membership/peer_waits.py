"""Measures how long a commit would wait for each broker with which this one shares a shard.

The wait has two parts. The round trip of a ping shows a long link, and a process that stands still.
The reply says how long the other broker's disk needs for a commit. A ping without a reply counts
with its age, and so does a commit that has not ended.

A busy event loop also answers late. But that is no illness: its work would move with its shards,
and they would go round in a circle. So the CPU use of either broker excuses a part of the trip.

This module decides nothing. Heartbeats carry the waits to meta_service/health.py.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import Final

from broker_node.cluster.view import PeerLink
from meta_service.api.v1 import peer_pb2 as peer
from mq9.common.config.limits import BUSY_DELAY_S

PING_S: Final = 0.5
# Short stalls hit only some pings, so the mean of the last ones counts too. Each delay is capped
# there, or one long stall would count again after its end.
MEAN_OF_PINGS: Final = 4
MEAN_DELAY_S_MAX: Final = 0.3
PINGS_PER_S_MAX: Final = 16  # A broker with many peers pings each of them less often.


@dataclass(slots=True)
class _Peer:
    """The measurements on one link. It has at most one unanswered ping."""

    sent_s: float = -math.inf
    is_answered: bool = True
    # The last round trips without their excused parts. If there is none, the release of the other
    # broker may know no pings.
    delays_s: deque[float] = field(default_factory=lambda: deque(maxlen=MEAN_OF_PINGS))
    commit_s: float = 0.0  # This and the next one are from the last reply.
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
                other.commit_s, other.cpu_share = ping.commit_s, ping.cpu_share
                other.delays_s.append(self._delay_s(other))
                other.is_answered = True

    def _delay_s(self, other: _Peer) -> float:
        """Return the part of the age of the latest ping that work does not excuse."""
        excused_s = BUSY_DELAY_S * max(other.cpu_share, self._cpu_share)
        return max(0.0, self._now_s() - other.sent_s - excused_s)

    def waits_s(self) -> dict[str, float]:
        """Return the present wait for each broker that has answered a ping, by name."""
        waits_s = {}
        for link, other in self._peers.items():
            if not other.delays_s:
                continue
            unanswered_s = 0.0 if other.is_answered else self._delay_s(other)
            mean_s = sum(min(each, MEAN_DELAY_S_MAX) for each in other.delays_s) / MEAN_OF_PINGS
            waits_s[link.node] = other.commit_s + max(unanswered_s, other.delays_s[-1], mean_s)
        return waits_s
