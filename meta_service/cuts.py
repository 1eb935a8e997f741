"""Which running brokers cannot reach each other, and the leaders that more brokers would reach.

A *cut* is between two data brokers, and needs the reports of both. A broker that has crashed or
hangs reports nothing, so it causes no cut. Neither does a broker without data, so its links move
no shard. It only stays without data while it is *unlinked*.
See docs/design/replication.md#cuts.
"""

import math
from typing import Final

from meta_service.api.data_brokers import data_brokers
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.change import View

# After the cuts change, a shard that its leader cannot hand over stays with it for this long.
PATIENCE_S: Final = 3.0


class Cuts:
    """The cuts that the latest heartbeats show to the meta leader. Callers pass the time."""

    def __init__(self) -> None:
        self._heartbeats: dict[str, meta.HeartbeatRequest] = {}
        self._cuts: dict[str, set[str]] = {}  # only brokers that have one
        self._changed_s = -math.inf

    def on_heartbeat(self, request: meta.HeartbeatRequest) -> None:
        self._heartbeats[request.node] = request

    def update(self, view: View, now_s: float) -> bool:
        """Find the cuts. Returns whether they have changed."""
        self._heartbeats = {
            name: heartbeat
            for name, heartbeat in self._heartbeats.items()
            if view.has_session(name, heartbeat.incarnation)
        }
        cuts = self._find_cuts(view)
        if cuts == self._cuts:
            return False
        self._cuts, self._changed_s = cuts, now_s
        return True

    def _find_cuts(self, view: View) -> dict[str, set[str]]:
        lost = {
            name: set(heartbeat.lost_brokers)
            for name, heartbeat in self._heartbeats.items()
            if heartbeat.lost_brokers
        }
        if not lost:
            return {}
        reporters = data_brokers(view.brokers.values(), view.slots.values()).intersection(lost)
        mutual = {
            name: {other for other in lost[name] & reporters if name in lost[other]}
            for name in reporters
        }
        return {name: others for name, others in mutual.items() if others}

    def unlinked(self, view: View) -> frozenset[str]:
        """Return the running brokers that get no copies, because they lack links with a leader.

        A broker must prove its links before its first copy begins. Otherwise a small shard could
        move there before a missing link is reported. After that, the proof is reversed, so that
        neither a restart nor a new meta leader cancels a long copy.

        Only leaders matter, because they send the copies. A data broker that nobody reaches
        loses its shards, and so does not keep its replacement from getting any.
        """
        shards = view.shards()
        leaders = {shard.primary for shard in shards if view.is_serving(shard.primary)}
        in_use = {name for shard in shards for name in (*shard.replicas, *shard.adding)}

        def missing_links(name: str) -> set[str]:
            heartbeat = self._heartbeats.get(name)
            if heartbeat is None or not view.has_session(name, heartbeat.incarnation):
                return set() if name in in_use else leaders
            unproven = leaders.intersection(heartbeat.unlinked_brokers)
            return unproven.intersection(heartbeat.lost_brokers) if name in in_use else unproven

        storing = (name for name, broker in view.brokers.items() if not broker.without_storage)
        return frozenset(name for name in storing if view.is_serving(name) and missing_links(name))

    def of(self, name: str) -> set[str]:
        """Return the brokers from which this one is cut."""
        return self._cuts.get(name, set())

    def is_lasting(self, now_s: float) -> bool:
        """Whether the cuts are old enough for a change of leader that costs memory mailboxes."""
        return now_s >= self._changed_s + PATIENCE_S

    def hand_overs(self, view: View) -> list[tuple[meta.Slot, str]]:
        """Return the shards that need another leader and can be handed over, with successors."""
        return [
            (shard, to) for shard, to in self._successors(view) if to not in self.of(shard.primary)
        ]

    def stranded(self, view: View) -> list[meta.Broker]:
        """Return the leaders that must be replaced, but cannot reach their successor."""
        names = {
            shard.primary for shard, to in self._successors(view) if to in self.of(shard.primary)
        }
        return [view.brokers[name] for name in sorted(names)]

    def _successors(self, view: View) -> list[tuple[meta.Slot, str]]:
        """Return the shards for which an in-sync replica has fewer cuts than the leader.

        Each change of leader lowers the number of its cuts, so the changes come to an end.
        """
        if not self._cuts:
            return []
        found = []
        for shard in view.shards():
            cut_from_leader = self.of(shard.primary)
            # The best successor has the fewest cuts. Next, it is one that the leader reaches.
            ranked = [
                (len(self.of(name)), name in cut_from_leader, name)
                for name in shard.isr
                if view.can_stay_leader(shard, name) and len(self.of(name)) < len(cut_from_leader)
            ]
            if ranked:
                _, _, successor = min(ranked)
                found.append((shard, successor))
        return found
