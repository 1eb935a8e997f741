"""Decides where the cluster does without a slow broker (health.py). Pure logic.

A slow broker hands its shards over, and leaves their in-sync sets. It is then on *standby*: it
still gets every entry, but no commit waits for it. So it can rejoin at once if another one fails.

Speed must not cost a guarantee. So both steps need two *healthy* members of the in-sync set, and at
least `min_in_sync`. A healthy member is not slow, full or cut from others, and is not about to go.
This also means that shards never pass from one sick broker to another.

A hung broker confirms nothing, so any successor is better, if the shard can commit without it.
See docs/design/replication.md#slow-brokers.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from typing import Final

from meta_service.api.shard_plan import ShardPlan, follows_plan
from meta_service.api.shards import shard_of
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.change import View
from meta_service.health import Health

HEALTHY_MIN: Final = 2  # A confirmed message must survive the loss of one broker, and of one zone.
# A demotion deletes the memory mailboxes of a broker. So its disk gets as long as a silent process.
MEMORY_PATIENCE_S: Final = 4.0


class Standby:
    """The consequences of the present verdicts, in one view."""

    def __init__(self, view: View, health: Health, unfit: Collection[str]) -> None:
        """`unfit` are the brokers that are full, or cut from others."""
        self._view = view
        self._health = health
        stopping = (name for name, report in health.reports.items() if report.is_stopping)
        # An older broker would not say when it stops, and then wait in vain for a standby.
        self._unhealthy = {*health.slow, *unfit, *stopping, *health.older_brokers}

    def verdicts(self, plan: ShardPlan) -> list[meta.SlowBroker]:
        """Return the slow brokers, each with the shards that should do without it, and that do."""
        shards = self._view.shards()
        spare = [each for each in shards if self._can_do_without_slow(each, plan)]
        return [
            meta.SlowBroker(
                node=name,
                wait_s=condition.wait_s,
                peers_wait_s=condition.peers_wait_s,
                is_hung=condition.is_hung,
                spare_shards=[each.slot for each in spare if name in each.replicas],
                standby_shards=[each.slot for each in shards if self._is_on_standby(name, each)],
            )
            for name, condition in self._health.slow.items()
        ]

    def hand_overs(self) -> list[tuple[meta.Slot, str]]:
        """Return the shards that a slow broker leads and can give up, each with a successor."""
        shards = self._view.shards()
        led = Counter(slot.primary for slot in self._view.slots.values())
        found = []
        for shard in shards:
            if shard.primary in self._health.slow and (successors := self._healthy_quorum(shard)):
                successor = min(successors, key=led.__getitem__)
                led[successor] += len(shard_of(shard))
                found.append((shard, successor))
        return found

    def hung_leaders(self, kept: Iterable[int] = ()) -> list[meta.Broker]:
        """Return the brokers that must be demoted, because they could not commit a hand-over.

        `kept` are the slots with memory mailboxes.
        """
        view = self._view
        leaders = {shard.primary for shard in view.shards() if self._can_replace_hung_leader(shard)}
        with_memory = {view.slots[slot].primary for slot in kept}
        tolerated = {name for name in leaders & with_memory if self._has_hung_briefly(name)}
        return [view.brokers[name] for name in sorted(leaders - tolerated)]

    def _can_replace_hung_leader(self, shard: meta.Slot) -> bool:
        """Whether the leader hangs, and the shard has a successor and enough other replicas."""
        if not self._is_hung(shard.primary):
            return False
        has_successor = any(map(self._works, shard.isr))
        working_replicas = sum(map(self._works, shard.replicas))
        return has_successor and working_replicas >= self._view.config.min_in_sync

    def _is_hung(self, name: str) -> bool:
        return name in self._health.slow and self._health.slow[name].is_hung

    def _works(self, name: str) -> bool:
        return self._view.is_serving(name) and not self._is_hung(name)

    def _has_hung_briefly(self, name: str) -> bool:
        condition = self._health.slow[name]
        return condition.wait_s < MEMORY_PATIENCE_S and not condition.is_severe

    def _healthy_quorum(self, shard: meta.Slot) -> list[str]:
        """Return the healthy members of the in-sync set if they are enough; otherwise none."""
        view = self._view
        healthy = [
            name
            for name in shard.isr
            if name not in self._unhealthy and view.can_stay_leader(shard, name)
        ]
        return healthy if len(healthy) >= max(HEALTHY_MIN, view.config.min_in_sync) else []

    def _can_do_without_slow(self, shard: meta.Slot, plan: ShardPlan) -> bool:
        """Whether the healthy members alone keep all guarantees, and no split needs the others."""
        healthy = self._healthy_quorum(shard)
        zones_needed = min(HEALTHY_MIN, self._count_zones(shard.replicas))
        if not healthy or self._count_zones(healthy) < zones_needed:
            return False
        config = self._view.config
        if not (plan.targets and config.rebalance and follows_plan(config)):
            return True
        awaits_split = shard_of(shard)[-1] not in plan.targets[shard.slot].slots
        return not awaits_split

    def _count_zones(self, names: Iterable[str]) -> int:
        return len({self._view.brokers[name].zone for name in names})

    def _is_on_standby(self, name: str, shard: meta.Slot) -> bool:
        """Whether the shard's leader reports that this replica keeps up, and is not waited for."""
        report = self._health.reports.get(shard.primary)
        if report is None or name in shard.isr:
            return False
        return any(
            each.node == name and shard.slot in each.standby_shards for each in report.slow_brokers
        )
