"""The rule that splits a shard, or merges neighbours (docs/design/cluster.md#shards).

The leader has stopped writing, and continues if the command is refused. So a refusal depends only
on the command and on the versions in it: a late copy of a refused command cannot succeed.
"""

from collections.abc import Sequence
from itertools import pairwise

from meta_service.api.shards import origin_of, shard_of
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.change import Change, Refused
from mq9.common.config.features import SHARDS


def is_settled(slot: meta.Slot) -> bool:
    """Whether a shard can be split or merged: it has a leader, is not moving, and is in sync."""
    return (
        bool(slot.primary)
        and not (slot.adding or slot.removing)
        and len(slot.isr) == len(slot.replicas)
    )


def _is_placed_alike(slot: meta.Slot, other: meta.Slot) -> bool:
    return slot.primary == other.primary and set(slot.replicas) == set(other.replicas)


def _new_shards(old: list[range], cuts: Sequence[int]) -> list[range]:
    """Return the shards that a split or a merge makes of the old ones."""
    is_split = len(old) == 1 and bool(cuts)
    is_merge = len(old) > 1 and not cuts
    are_neighbours = all(left.stop == right.start for left, right in pairwise(old))
    if not (is_split or is_merge) or not are_neighbours:
        raise Refused(meta.INVALID, "a command splits one shard, or merges neighbours")
    new = [range(*ends) for ends in pairwise((old[0].start, *cuts, old[-1].stop))]
    if any(len(shard) == 0 for shard in new):
        raise Refused(meta.INVALID, "the cuts must be ascending, and inside the shard")
    return new


def reshape(change: Change, op: meta.Reshape) -> pb.CommandResult:
    """Replace shards with others that have the same slots, replicas and leader."""
    if not change.has_feature(SHARDS):
        raise Refused(meta.REFUSED, "not all brokers know shards yet")
    old = [change.slot_at(each.slot, each.epoch, each.ver) for each in op.shards]
    shards = [shard_of(slot) for slot in old]
    new = _new_shards(shards, op.cuts)
    first = old[0]
    if not all(is_settled(slot) and _is_placed_alike(slot, first) for slot in old):
        raise Refused(
            meta.REFUSED,
            "the shards need the same leader and the same replicas, and all replicas in sync",
        )
    # The origin names the exact log ends from which the new shards begin.
    origin = origin_of(
        (shard, each.epoch, each.offset) for shard, each in zip(shards, op.shards, strict=True)
    )
    origin_epoch, ver = max(slot.epoch for slot in old) + 1, max(slot.ver for slot in old)
    change.slots.clear()
    for shard in new:
        change.slots[shard.start] = meta.Slot(
            slot=shard.start,
            slots_after=len(shard) - 1,
            origin=origin,
            origin_epoch=origin_epoch,
            epoch=origin_epoch + 1,
            ver=ver,
            mod_rev=change.rev,
            primary=first.primary,
            replicas=first.replicas,
            isr=first.isr,
        )
        change.stamp(change.slots[shard.start].used)
        change.marks[shard.start] = meta.LogPosition(epoch=origin_epoch)
    return pb.CommandResult(outcome=meta.OK)
