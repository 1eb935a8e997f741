"""The splits and merges that bring the shards nearer to the plan: pure functions. balancer.py offers them to the leaders."""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from itertools import groupby
from typing import Final

from meta_service.change import View
from meta_service.reshaping import is_settled
from meta_service.targets import move_to
from mq9.meta.shard_plan import ShardPlan, Target
from mq9.meta.shards import shard_of
from mq9.v1 import meta_pb2 as meta

# of a planned shard: fewer slots between two kept ones are not worth a shard
FREED_PART_MIN: Final = 1 / 8


def reshapes(view: View, plan: ShardPlan, kept: Container[int]) -> Iterator[meta.Reshape]:
    """What the leaders can do now. The slots in `kept` must stay at their present leader."""
    for target, group in groupby(view.shards(), key=lambda shard: plan.targets[shard.slot]):
        shards = list(group)
        for shard in filter(is_settled, shards):
            cuts = [slot for slot in shard_of(shard)[1:] if plan.targets[slot].slots.start == slot]
            if cuts := cuts or _cuts_around(kept, shard, target):
                yield _reshape([shard], cuts)
        if shards[0].slot == target.slots.start:
            yield from _merges(view, shards, target, kept)


def _merges(
    view: View, shards: list[meta.Slot], target: Target, kept: Container[int]
) -> Iterator[meta.Reshape]:
    """Clients wait during each merge. So it begins only when all shards that can come to the planned leader are there."""
    placed = {shard.slot: {*shard.replicas} for shard in shards if _is_placed(view, shard, target)}
    if all(
        shard.slot in placed or any(slot in kept for slot in shard_of(shard)) for shard in shards
    ):
        for replicas, neighbours in groupby(shards, key=lambda shard: placed.get(shard.slot)):
            if replicas and len(run := list(neighbours)) > 1:
                yield _reshape(run)


def _is_placed(view: View, shard: meta.Slot, target: Target) -> bool:
    is_inside = shard_of(shard)[-1] in target.slots
    return (
        is_inside
        and is_settled(shard)
        and shard.primary in target.replicas[:1]
        and not any(move_to(target, shard, view.config))
    )


def _cuts_around(kept: Container[int], shard: meta.Slot, target: Target) -> list[int]:
    """The cuts that let the other slots of a shard go to their planned leader."""
    if shard.primary in target.replicas[:1]:
        return []
    slots = shard_of(shard)
    free = [list(run) for is_kept, run in groupby(slots, key=kept.__contains__) if not is_kept]
    return [
        cut
        for run in free
        if len(run) >= FREED_PART_MIN * len(target.slots)
        for cut in (run[0], run[-1] + 1)
        if cut in slots[1:]
    ]


def _reshape(shards: list[meta.Slot], cuts: Iterable[int] = ()) -> meta.Reshape:
    return meta.Reshape(
        shards=[meta.ShardEnd(slot=shard.slot, epoch=shard.epoch) for shard in shards], cuts=cuts
    )
