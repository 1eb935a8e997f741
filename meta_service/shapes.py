"""Finds the splits and merges that bring the shards closer to the plan: pure functions.

balancer.py offers them to the shards' leaders, and reshaping.py applies them.
"""

from collections.abc import Container, Iterable, Iterator
from itertools import groupby
from typing import Final

from meta_service.api.shard_plan import ShardPlan, Target
from meta_service.api.shards import shard_of
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.change import View
from meta_service.reshaping import is_settled
from meta_service.targets import move_to

# The slots between two kept ones get a shard only if they are this fraction of the planned shard.
FREED_PART_MIN: Final = 1 / 8


def reshapes(view: View, plan: ShardPlan, kept: Container[int]) -> Iterator[meta.Reshape]:
    """Yield the splits and merges that are possible now. The slots in `kept` keep their leader."""
    for target, group in groupby(view.shards(), key=lambda shard: plan.targets[shard.slot]):
        shards = list(group)
        for shard in filter(is_settled, shards):
            # A shard is cut wherever a planned shard begins inside it.
            cuts = [slot for slot in shard_of(shard)[1:] if plan.targets[slot].slots.start == slot]
            if not cuts:
                cuts = _cuts_around(kept, shard, target)
            if cuts:
                yield _reshape([shard], cuts)
        if shards[0].slot == target.slots.start:
            yield from _merges(view, shards, target, kept)


def _merges(
    view: View, shards: list[meta.Slot], target: Target, kept: Container[int]
) -> Iterator[meta.Reshape]:
    """Yield the merges of the shards that have one target.

    Clients wait during each merge. To merge only once, it waits until all shards that can come to
    the planned leader are there.
    """
    placed = {
        shard.slot: set(shard.replicas) for shard in shards if _is_placed(view, shard, target)
    }
    for shard in shards:
        if shard.slot not in placed and not any(slot in kept for slot in shard_of(shard)):
            return  # This shard is still on its way.
    for replicas, group in groupby(shards, key=lambda shard: placed.get(shard.slot)):
        neighbours = list(group)
        if replicas and len(neighbours) > 1:
            yield _reshape(neighbours)


def _is_placed(view: View, shard: meta.Slot, target: Target) -> bool:
    """Whether a settled shard lies inside its target, and has the planned leader and replicas."""
    is_inside = shard_of(shard)[-1] in target.slots
    if not (is_inside and is_settled(shard) and _has_planned_leader(shard, target)):
        return False
    add, remove = move_to(target, shard, view.config)
    return not add and not remove


def _has_planned_leader(shard: meta.Slot, target: Target) -> bool:
    return bool(target.replicas) and shard.primary == target.replicas[0]


def _cuts_around(kept: Container[int], shard: meta.Slot, target: Target) -> list[int]:
    """Return the cuts that free the slots that are not kept to go to their planned leader."""
    if _has_planned_leader(shard, target):
        return []
    slots = shard_of(shard)
    cuts: list[int] = []
    for is_kept, group in groupby(slots, key=kept.__contains__):
        run = list(group)
        if not is_kept and len(run) >= FREED_PART_MIN * len(target.slots):
            borders = (run[0], run[-1] + 1)
            cuts += [border for border in borders if slots.start < border < slots.stop]
    return cuts


def _reshape(shards: list[meta.Slot], cuts: Iterable[int] = ()) -> meta.Reshape:
    return meta.Reshape(
        shards=[meta.ShardEnd(slot=shard.slot, epoch=shard.epoch) for shard in shards], cuts=cuts
    )
