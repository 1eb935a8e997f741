"""Chooses the brokers that take over the replicas of a lost broker. Pure logic.

A replacement is an ordinary move. Nobody has asked for it, so it is stricter than a drain: it
keeps every running replica and the leader, never narrows the zones of a shard, and needs space on
the receiver's disk beforehand. If an operator drains the lost broker, zones and free space are only
preferences. See docs/design/cluster.md#replica-rebuilds.
"""

from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from meta_service.api.placement import Place, places_of, zone_of
from meta_service.api.shard_plan import ShardPlan
from meta_service.api.shards import shard_of
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.change import View
from mq9.common.config.features import HISTORY_CENSUS, REPLICA_REBUILDS

# This obstacle needs no operator: the leaders count when the rebuild is near.
UNCOUNTED: Final = "the history on the disks has not been counted yet"


class Replacement(NamedTuple):
    """The move that rebuilds a shard. With an `obstacle`, it cannot start, and `add` is empty."""

    add: Sequence[str]
    remove: Sequence[str]
    obstacle: str = ""


def lost_brokers(view: View) -> set[str]:
    """Return the brokers whose replicas are rebuilt.

    While rebuilds are on, a stopped broker that an operator drains is lost at once. The moves of a
    drain alone would not do: they wait while a shard has too few in-sync replicas.
    """
    are_on = view.config.rebuild_after_s > 0 and view.config.feature_level >= REPLICA_REBUILDS
    return {
        name
        for name, broker in view.brokers.items()
        if broker.is_lost or (are_on and broker.drain and broker.state == meta.FENCED)
    }


def has_drained_replica(view: View, shard: meta.Slot) -> bool:
    """Whether an operator has asked for a move of this shard."""
    return any(view.brokers[name].drain for name in shard.replicas)


def leaving_replicas(view: View, shard: meta.Slot) -> list[str]:
    """Return the replicas that the end of the shard's move removes.

    A replica that was to stay may be lost, so that too few would remain in sync, and the move could
    never end. The lost replica then leaves in place of one that is in sync.
    """
    remaining = len(shard.replicas) + len(shard.adding) - len(shard.removing)
    in_sync = set(shard.isr).difference(shard.removing)
    if len(in_sync) >= min(view.config.min_in_sync, remaining):
        return list(shard.removing)
    lost = lost_brokers(view).intersection(shard.replicas).difference(shard.removing)
    lagging_first = sorted([*shard.removing, *sorted(lost)], key=lambda name: name in shard.isr)
    return lagging_first[: len(shard.removing)]


class Replacements:
    """The possible replacements in one view of the cluster."""

    def __init__(
        self,
        view: View,
        plan: ShardPlan,
        heartbeats: Mapping[str, meta.HeartbeatRequest],
        unlinked: Container[str],
        obstacle: str,
    ) -> None:
        """`obstacle` says why no rebuild may start in the whole cluster, if there is a reason."""
        self._view = view
        self._plan = plan
        self._heartbeats = heartbeats
        self._unlinked = unlinked
        self._obstacle = obstacle
        self._lost = lost_brokers(view)
        self._held_slots = Counter(name for slot in view.slots.values() for name in slot.replicas)
        self._sizes = {
            size.slot: size for heartbeat in heartbeats.values() for size in heartbeat.slot_sizes
        }
        self.needs_census = False  # A copy does not fit unless history gives way.
        self._reserved_bytes: Counter[str] = Counter()
        for shard in view.shards():
            self.reserve(shard, [name for name in shard.adding if name not in shard.isr])

    def for_lost_replicas(self, shard: meta.Slot) -> Replacement | None:
        """Return the replacement that a shard needs; None if no lost broker has a replica."""
        lost = [name for name in shard.replicas if name in self._lost]
        return self._choose(shard, lost) if lost else None

    def obstacle_if_lost(self, shard: meta.Slot, missing: str) -> str:
        """Why the shard could not be rebuilt if this replica were lost too; empty if it could."""
        lost = [name for name in shard.replicas if name in self._lost or name == missing]
        return self._choose(shard, lost).obstacle or self._obstacle_of_running_move(shard, missing)

    def _obstacle_of_running_move(self, shard: meta.Slot, missing: str) -> str:
        """Return why the shard's running move prevents a rebuild; empty if it does not.

        A rebuild follows the shard's running move, which ends only with enough replicas.
        """
        if not (shard.adding or shard.removing):
            return ""
        remaining = len(shard.replicas) + len(shard.adding) - len(shard.removing)
        needed = min(self._view.config.min_in_sync, remaining)
        available = sum(map(self._view.is_serving, shard.replicas)) + len(shard.adding)
        if available >= needed:
            return ""
        return f"an earlier move needs {needed} replicas in sync; start {missing}"

    def _choose(self, shard: meta.Slot, remove: Sequence[str]) -> Replacement:
        """Find a receiver for each replica in `remove`."""
        if self._obstacle:
            return Replacement((), remove, self._obstacle)
        if not self._view.is_serving(shard.primary):
            return Replacement((), remove, "a shard has no leader to copy from")

        replicas = list(shard.replicas)
        for leaving in remove:
            receiver, obstacle = self._find_receiver(shard, replicas, leaving)
            if obstacle:
                return Replacement((), remove, obstacle)
            replicas[replicas.index(leaving)] = receiver
        return Replacement([name for name in replicas if name not in shard.replicas], remove)

    def _find_receiver(
        self, shard: meta.Slot, replicas: list[str], leaving: str
    ) -> tuple[str, str]:
        """Return the best broker to replace `leaving`, or the reason why there is none."""
        running = [
            name
            for name in places_of(self._view.brokers.values())
            if self._view.is_serving(name) and name not in replicas
        ]
        if not running:
            return "", "no further broker can take a replica; add one"

        is_drained = self._view.brokers[leaving].drain
        staying = [name for name in replicas if name != leaving]
        zones_before = self._count_zones(replicas)
        in_zones = [name for name in running if self._count_zones([*staying, name]) >= zones_before]
        if is_drained and not in_zones:
            in_zones = running
        if not in_zones:
            return "", f"a shard would be in fewer zones; add a broker in the zone of {leaving}"

        linked = [name for name in in_zones if name not in self._unlinked]
        if not linked:
            return "", f"links to leaders are missing on {', '.join(sorted(in_zones))}"

        with_space = self._with_space(linked, shard, is_drained=is_drained)
        if not with_space and self._awaits_census():
            return "", UNCOUNTED
        if not with_space:
            return "", f"too little disk space on {', '.join(sorted(linked))}"
        return min(with_space, key=lambda name: self._rank(name, shard)), ""

    def _with_space(self, names: list[str], shard: meta.Slot, *, is_drained: bool) -> list[str]:
        """Return the brokers with space for the shard. A drain falls back to any writable disk."""
        with_space = [name for name in names if self._has_space(name, shard)]
        self.needs_census |= not with_space
        if with_space or not is_drained:
            return with_space
        return [name for name in names if self._is_writable(name)]

    def _count_zones(self, names: Iterable[str]) -> int:
        brokers = (self._view.brokers[name] for name in names)
        return len({zone_of(each.id, Place(each.weight, each.zone)) for each in brokers})

    def _rank(self, name: str, shard: meta.Slot) -> tuple[int, float, str]:
        """The lowest rank is best. The broker that the plan has chosen saves a second copy."""
        planned_slots = sum(name in self._plan.targets[slot].replicas for slot in shard_of(shard))
        return -planned_slots, self._held_slots[name] / self._view.brokers[name].weight, name

    # --- Disk space -------------------------------------------------------------------------------

    def lacking_space(self, shard: meta.Slot, names: Iterable[str]) -> list[str]:
        """Return the brokers among `names` to which the shard must not move for lack of space.

        While a broker is lost, this applies to every move but those of a drain. Otherwise
        rebalancing would pass a rebuilt replica on to the small disk that the rebuild has avoided.
        """
        if not self._lost or has_drained_replica(self._view, shard):
            return []
        lacking = [name for name in names if not self._has_space(name, shard)]
        self.needs_census |= bool(lacking)
        return lacking

    def reserve(self, shard: meta.Slot, names: Iterable[str]) -> None:
        """Count a copy of the shard against the free space of these brokers."""
        for name in names:
            self._reserved_bytes[name] += self._estimate_bytes(shard)

    def _is_writable(self, name: str) -> bool:
        return name in self._heartbeats and not self._heartbeats[name].disk_full

    def _has_space(self, name: str, shard: meta.Slot) -> bool:
        if not self._is_writable(name) or shard.primary not in self._heartbeats:
            return False
        needed_bytes = self._reserved_bytes[name] + self._estimate_bytes(shard)
        return needed_bytes < self._heartbeats[name].spare_bytes + self._history_bytes(name)

    def _awaits_census(self) -> bool:
        """Whether a running leader has yet to report the history of a shard."""
        return self._view.config.feature_level >= HISTORY_CENSUS and any(
            self._view.is_serving(slot.primary) and number not in self._sizes
            for number, slot in self._view.slots.items()
        )

    def _sum_sizes(self, slots: Iterable[int]) -> meta.SlotSize:
        sizes = [self._sizes[slot] for slot in slots if slot in self._sizes]
        return meta.SlotSize(
            history_bytes=sum(size.history_bytes for size in sizes),
            kept_bytes=sum(size.kept_bytes for size in sizes),
        )

    def _sizes_on(self, name: str) -> meta.SlotSize:
        slots = self._view.slots
        return self._sum_sizes(slot for slot in self._sizes if name in slots[slot].isr)

    def _history_bytes(self, name: str) -> int:
        """The history on a broker's disk. Since the count, a copy can have replaced some of it."""
        held = self._sizes_on(name)
        return max(min(held.history_bytes, self._heartbeats[name].used_bytes - held.kept_bytes), 0)

    def _estimate_bytes(self, shard: meta.Slot) -> int:
        """The size of a shard without its counted history.

        A count covers only the contents of mailboxes. The rest of the leader's store, and all of it
        without a count, is taken to be spread evenly over the slots.
        """
        heartbeat = self._heartbeats.get(shard.primary)
        if heartbeat is None:
            return 0
        slots = len(shard_of(shard))
        held_slots = max(slots, self._held_slots[shard.primary])
        if any(slot not in self._sizes for slot in shard_of(shard)):
            return heartbeat.used_bytes * slots // held_slots
        on_leader = self._sizes_on(shard.primary)
        other_bytes = max(heartbeat.used_bytes - on_leader.history_bytes - on_leader.kept_bytes, 0)
        return self._sum_sizes(shard_of(shard)).kept_bytes + other_bytes * slots // held_slots
