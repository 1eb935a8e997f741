"""Pairs of running brokers that cannot reach each other, and the leaders that more brokers would reach.

A *cut* needs the reports of both brokers. A broker that has crashed or hangs reports nothing, so it causes no cut.
See docs/design/replication.md#cuts.
"""

from __future__ import annotations

import math
from typing import Final

from meta_service.change import View
from mq9.v1 import meta_pb2 as meta

# after a change of the cuts, a shard that its leader cannot hand over stays so long
PATIENCE_S: Final = 3.0


class Cuts:
    """What the leading meta node knows from the latest heartbeats. Callers pass the time."""

    def __init__(self) -> None:
        # broker -> its incarnation, and the brokers that it has lost
        self._lost: dict[str, tuple[int, frozenset[str]]] = {}
        self._cuts: dict[str, set[str]] = {}  # only brokers that have one
        self._changed_s = -math.inf

    def on_heartbeat(self, request: meta.HeartbeatRequest) -> None:
        if request.lost_brokers:
            self._lost[request.node] = request.incarnation, frozenset(request.lost_brokers)
        else:
            self._lost.pop(request.node, None)

    def update(self, view: View, now_s: float) -> bool:
        """Find the cuts. Returns whether they have changed."""
        self._lost = {
            name: (incarnation, lost)
            for name, (incarnation, lost) in self._lost.items()
            if view.is_serving(name) and view.brokers[name].incarnation == incarnation
        }
        reports = {name: lost for name, (_, lost) in self._lost.items()}
        mutual = {
            name: {other for other in lost if name in reports.get(other, ())}
            for name, lost in reports.items()
        }
        cuts = {name: others for name, others in mutual.items() if others}
        if cuts == self._cuts:
            return False
        self._cuts, self._changed_s = cuts, now_s
        return True

    def of(self, name: str) -> set[str]:
        """The brokers from which this one is cut."""
        return self._cuts.get(name, set())

    def is_lasting(self, now_s: float) -> bool:
        """Whether the cuts are old enough for a change of leader that costs memory mailboxes."""
        return now_s >= self._changed_s + PATIENCE_S

    def hand_overs(self, view: View) -> list[tuple[meta.Slot, str]]:
        """The shards that need another leader, which the present one can reach."""
        return [
            (shard, to) for shard, to in self._successors(view) if to not in self.of(shard.primary)
        ]

    def stranded(self, view: View) -> list[meta.Broker]:
        """The leaders that must be replaced, and cannot reach their successor."""
        names = {
            shard.primary for shard, to in self._successors(view) if to in self.of(shard.primary)
        }
        return [view.brokers[name] for name in sorted(names)]

    def _successors(self, view: View) -> list[tuple[meta.Slot, str]]:
        """Each change is to a broker with fewer cuts, so the changes come to an end."""
        found = []
        for shard in view.shards() if self._cuts else ():
            cut = self.of(shard.primary)
            staying = (
                name
                for name in shard.isr
                if name not in shard.removing and not view.brokers[name].drain
            )
            better = [
                name for name in staying if view.is_serving(name) and len(self.of(name)) < len(cut)
            ]
            if better:
                found.append(
                    (shard, min((len(self.of(name)), name in cut, name) for name in better)[-1])
                )
        return found
