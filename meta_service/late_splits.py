"""Moves a whole shard if its split takes long, so that a new broker gets data soon. Pure logic.

A split needs all replicas in sync, and its leader must first sort the idempotency ids by slot. That
takes minutes for millions of ids, and it needs space. A move needs neither, and it gives space to
the broker that it removes. See docs/design/cluster.md#placement.
"""

import math
from collections import Counter
from collections.abc import Collection, Container
from typing import Final

from meta_service.api.shard_plan import ShardPlan, Target, follows_plan
from meta_service.api.shards import shard_of
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.change import View
from meta_service.targets import can_take_replicas, move_to

SPLIT_WAIT_S: Final = 8.0  # an ordinary split needs one or two seconds


class LateSplits:
    """The late splits of one plan. Each shard moves at most once in this way, so the moves end."""

    def __init__(self, plan: ShardPlan) -> None:
        self.plan = plan
        self.due_s = math.inf  # when the next split is late
        self._since_s: dict[range, float] = {}  # the shards whose parts have different targets
        self._moved: set[range] = set()

    def targets(
        self, view: View, now_s: float, *, kept: Container[int], full: Collection[str]
    ) -> dict[int, Target]:
        """Return where the late shards should move, by their first slot.

        Call this after each change of the view, and at `due_s`.
        """
        mixed: dict[range, meta.Slot] = {}
        if follows_plan(view.config) and not self.plan.is_optional:
            mixed = {shard_of(each): each for each in view.shards() if self._is_mixed(view, each)}
        self._moved.update(shard for shard, slot in mixed.items() if slot.adding)
        self._since_s = {
            shard: self._since_s.get(shard, now_s) for shard in mixed if shard not in self._moved
        }
        deadlines = {shard: since_s + SPLIT_WAIT_S for shard, since_s in self._since_s.items()}
        self.due_s = min((each for each in deadlines.values() if each > now_s), default=math.inf)
        late = [mixed[shard] for shard, deadline_s in deadlines.items() if deadline_s <= now_s]
        return self._choose(view, late, kept, full) if late else {}

    def _is_mixed(self, view: View, slot: meta.Slot) -> bool:
        """Whether the parts of a shard belong on different brokers, and all its replicas serve.

        While a replica is down, a move would leave fewer running copies.
        """
        places = {frozenset(self.plan.targets[number].replicas) for number in shard_of(slot)}
        return len(places) > 1 and bool(slot.replicas) and all(map(view.is_serving, slot.replicas))

    def _choose(
        self, view: View, late: list[meta.Slot], kept: Container[int], full: Collection[str]
    ) -> dict[int, Target]:
        """Choose for each shard the best target among those of its parts."""
        shares = Counter(name for target in self.plan.targets for name in target.replicas)
        held = Counter(
            name for slot in view.slots.values() for name in (*slot.replicas, *slot.adding)
        )
        chosen = {}
        for slot in late:
            if ranks := self._ranks(view, slot, kept, full, shares=shares, held=held):
                target = chosen[slot.slot] = max(ranks, key=ranks.__getitem__)
                add, _ = move_to(target, slot, view.config)
                held.update(dict.fromkeys(add, len(shard_of(slot))))
        return chosen

    def _ranks(
        self,
        view: View,
        slot: meta.Slot,
        kept: Container[int],
        full: Collection[str],
        *,
        shares: Counter[str],
        held: Counter[str],
    ) -> dict[Target, tuple[bool, bool, int]]:
        """Return the targets to which a shard can move, each with its rank. The highest is best.

        A target should relieve a full broker, then keep the leader, and then cover many slots.
        `shares` and `held` say how many slots each broker should have, and has.
        """
        shard, ranks = shard_of(slot), {}
        leader_must_stay = any(number in kept for number in shard)
        for target, size in Counter(self.plan.targets[number] for number in shard).items():
            add, remove = move_to(target, slot, view.config)
            keeps_leader = slot.primary not in remove
            if leader_must_stay and not keeps_leader:
                continue
            is_possible = can_take_replicas(view, add, full)
            relieves = any(name in full for name in remove)
            # A broker comes closer to its share if it lacks at least half of the shard.
            improves_shares = all(
                not held[name] or held[name] + len(shard) / 2 <= shares[name] for name in add
            )
            if add and is_possible and (relieves or improves_shares):
                ranks[target] = relieves, keeps_leader, size
        return ranks
