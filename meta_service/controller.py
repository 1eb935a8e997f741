"""Plans the commands that bring the shards to their places: pure functions of the view.

Each command contains the epoch and the version for which it was planned. So an outdated plan
changes nothing, and of two leaders that plan at the same time, only one can succeed. The most
urgent commands come first.

- Slots without replicas get their first ones when there are as many brokers as they need replicas.
- A move ends when its new replicas are in sync. It is cancelled if a new replica stops, or is
  unlinked (cuts.py).
- A leader that is drained, or that the end of a move removes, hands over to the member of the
  in-sync set that the plan ranks first. balancer.py changes leaders for balance alone, and has
  shards split and merged.
- The replicas of a lost broker are replaced (replacements.py), before any other move starts.
- Shards move to their targets, a few at a time, while every shard has enough in-sync replicas. No
  shard moves to a broker that is full or unlinked.
- The replicas of a shard get the order of the plan. Elections follow it, and so does the plan of
  the next leading meta node.
"""

from collections import Counter
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from itertools import chain, groupby, islice
from types import MappingProxyType
from typing import NamedTuple

from meta_service.api.shard_plan import ShardPlan, Target, follows_plan
from meta_service.api.shards import shard_of
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.change import View
from meta_service.replacements import (
    Replacements,
    has_drained_replica,
    leaving_replicas,
    lost_brokers,
)
from meta_service.targets import PlanCache, can_take_replicas, move_to

# Concurrent moves to one broker, and likewise from it. Copies compete with clients for disk and
# network.
MOVES_PER_BROKER_MAX = 2
# The limit for shards that wait for their second replica. A leader sends only a few at once anyway.
FIRST_COPIES_PER_BROKER_MAX = 32
ASSIGNMENTS_PER_COMMAND_MAX = 512
_NONE: Mapping[int, Target] = MappingProxyType({})


class _Move(NamedTuple):
    """A move that may start."""

    shard: meta.Slot
    add: Sequence[str]
    remove: Sequence[str]


def plan(
    view: View,
    targets: PlanCache,
    kept: Container[int] = (),
    *,
    full: Collection[str] = (),
    late: Mapping[int, Target] = _NONE,
    replacements: Replacements | None = None,
) -> list[pb.MetaCommand]:
    """Return the commands to propose now; none if every shard is in its place.

    `kept` are the slots that must stay with their leader, because of its memory mailboxes. The
    brokers in `full` get no shards. `late` has the targets of the shards that move as a whole,
    because their split takes too long (late_splits.py).
    """
    if not view.is_bootstrapped:
        return []
    wanted = targets.get(view)
    unfit = targets.unlinked.union(full)
    # Only an optional plan spares the kept slots. Otherwise a broker is waiting for its share.
    spared = kept if wanted.is_optional else ()
    moves = chain(
        _rebuilding_moves(view, replacements),
        _planned_moves(view, wanted, spared, unfit=unfit, late=late),
    )
    return [
        *_assign(_first_replicas(view, wanted)),
        *_end_moves(view, targets.unlinked),
        *_hand_over(view, wanted),
        *_start_moves(view, moves, replacements),
        *_assign(_orders(view, wanted)),
    ]


def _version(slot: meta.Slot) -> dict[str, int]:
    """Return the fields by which an operation names a shard in its present state."""
    return {"slot": slot.slot, "epoch": slot.epoch, "ver": slot.ver}


def _assign(assignments: Iterator[pb.Assignment]) -> Iterator[pb.MetaCommand]:
    """Yield at most one command with the first assignments. A later round plans the rest."""
    if first := list(islice(assignments, ASSIGNMENTS_PER_COMMAND_MAX)):
        yield pb.MetaCommand(assign=pb.Assign(assignments=first))


def _first_replicas(view: View, wanted: ShardPlan) -> Iterator[pb.Assignment]:
    """Yield an assignment for each range of unassigned slots with the same complete target."""

    def target_if_unassigned(slot: meta.Slot) -> Target | None:
        return None if slot.replicas else wanted.targets[slot.slot]

    for target, slots in groupby(view.shards(), key=target_if_unassigned):
        if target and len(target.replicas) == view.config.replication_factor:
            first, *others = slots
            yield pb.Assignment(
                replicas=target.replicas, slots_after=len(others), **_version(first)
            )


def _orders(view: View, wanted: ShardPlan) -> Iterator[pb.Assignment]:
    """Yield the planned order of replicas for each shard that needs no move or split."""
    if not follows_plan(view.config):
        return
    for slot in view.shards():
        target = wanted.targets[slot.slot]
        needs_split = shard_of(slot)[-1] not in target.slots
        if not slot.primary or needs_split:
            continue
        add, remove = move_to(target, slot, view.config)
        if add or remove:
            continue
        order = list(dict.fromkeys((*target.replicas, *slot.replicas)))
        if order != list(slot.replicas):
            yield pb.Assignment(replicas=order, **_version(slot))


def _end_moves(view: View, unlinked: Container[str]) -> Iterator[pb.MetaCommand]:
    """Finish the moves whose copies are complete, and cancel those whose copies cannot be."""
    for slot in view.shards():
        is_moving = slot.adding or slot.removing
        if not is_moving or not slot.primary:
            continue
        if all(name in slot.isr for name in slot.adding):
            # A leader that is to be removed first hands the shard over, which spares its clients.
            must_hand_over = slot.primary in slot.removing and _staying_successors(view, slot)
            if _can_finish(view, slot) and not must_hand_over:
                yield pb.MetaCommand(finish_move=meta.FinishMove(**_version(slot)))
        elif not can_take_replicas(view, slot.adding, unlinked) and slot.primary not in slot.adding:
            yield pb.MetaCommand(cancel_move=meta.CancelMove(**_version(slot)))


def _can_finish(view: View, slot: meta.Slot) -> bool:
    """Whether rules.finish_move accepts the end of the move now."""
    leaving = leaving_replicas(view, slot)
    staying = [name for name in slot.isr if name not in leaving]
    replicas = [name for name in (*slot.replicas, *slot.adding) if name not in leaving]
    is_enough = len(staying) >= min(view.config.min_in_sync, len(replicas))
    return is_enough and (slot.primary in staying or any(view.is_serving(name) for name in staying))


def _successors(view: View, slot: meta.Slot) -> list[str]:
    """Return the in-sync followers that can replace the leader: they serve and are not drained."""
    return [
        name
        for name in slot.isr
        if name != slot.primary and view.is_serving(name) and not view.brokers[name].drain
    ]


def _staying_successors(view: View, slot: meta.Slot) -> list[str]:
    return [name for name in _successors(view, slot) if name not in slot.removing]


def _hand_over(view: View, wanted: ShardPlan) -> Iterator[pb.MetaCommand]:
    """Yield a transfer for each shard whose leader is drained, or is about to be removed."""
    for slot in view.shards():
        leader = view.brokers.get(slot.primary)
        if leader is None or not (leader.drain or _is_removed_next(view, slot)):
            continue
        successors = _staying_successors(view, slot)
        # A broker that the move removes may succeed only a drained leader. Otherwise two such
        # brokers would pass the shard back and forth.
        if not successors and leader.drain:
            successors = _successors(view, slot)
        if not successors:
            continue
        planned = (name for name in wanted.targets[slot.slot].replicas if name in successors)
        successor = next(planned, successors[0])
        yield pb.MetaCommand(transfer=meta.TransferPrimary(to=successor, **_version(slot)))


def _is_removed_next(view: View, slot: meta.Slot) -> bool:
    """Whether the move of the slot can end now, and removes the leader."""
    return (
        slot.primary in slot.removing
        and all(name in slot.isr for name in slot.adding)
        and _can_finish(view, slot)
    )


def _lacks_replicas(shards: list[meta.Slot], config: meta.ClusterConfig) -> bool:
    """Whether any shard has too few replicas in sync. Moves would then slow down its repair."""
    return any(len(slot.isr) < min(config.min_in_sync, len(slot.replicas)) for slot in shards)


def _can_begin_move(slot: meta.Slot) -> bool:
    return bool(slot.primary) and not (slot.adding or slot.removing)


def _start_moves(
    view: View, moves: Iterable[_Move], replacements: Replacements | None
) -> Iterator[pb.MetaCommand]:
    """Start the first of these moves, as far as the limits allow, and one for each shard."""
    if not view.config.rebalance:
        return
    shards = view.shards()
    adding = Counter(chain.from_iterable(slot.adding for slot in shards))
    removing = Counter(chain.from_iterable(slot.removing for slot in shards))
    started: set[int] = set()
    for slot, add, remove in moves:
        is_first_copy = len(slot.replicas) == 1 and not remove
        limit = FIRST_COPIES_PER_BROKER_MAX if is_first_copy else MOVES_PER_BROKER_MAX
        running = [adding[name] for name in add] + [removing[name] for name in remove]
        if slot.slot in started or max(running) >= limit:
            continue
        if replacements is not None:
            if replacements.lacking_space(slot, add):
                continue
            replacements.reserve(slot, add)
        started.add(slot.slot)
        adding.update(add)
        removing.update(remove)
        yield pb.MetaCommand(start_move=meta.StartMove(add=add, remove=remove, **_version(slot)))


def _rebuilding_moves(view: View, replacements: Replacements | None) -> Iterator[_Move]:
    """Yield the moves that replace lost replicas, first for the shards with the fewest copies."""
    if replacements is None:
        return
    for slot in sorted(filter(_can_begin_move, view.shards()), key=lambda slot: len(slot.isr)):
        replacement = replacements.for_lost_replicas(slot)
        if replacement is not None and not replacement.obstacle:
            yield _Move(slot, replacement.add, replacement.remove)


def _planned_moves(
    view: View,
    wanted: ShardPlan,
    kept: Container[int],
    *,
    unfit: Container[str],
    late: Mapping[int, Target],
) -> Iterator[_Move]:
    """Yield the moves towards the plan. Only a drain moves a shard that awaits its rebuild."""
    assigned = [slot for slot in view.shards() if slot.replicas]
    if _lacks_replicas(assigned, view.config):
        return
    lost = lost_brokers(view)
    for slot in filter(_can_begin_move, assigned):
        target = _next_target(view, slot, wanted, kept) or late.get(slot.slot)
        awaits_rebuild = not lost.isdisjoint(slot.replicas)
        if not target or (awaits_rebuild and not has_drained_replica(view, slot)):
            continue
        add, remove = move_to(target, slot, view.config)
        if (add or remove) and can_take_replicas(view, add, unfit):
            yield _Move(slot, add, remove)


def _next_target(
    view: View, slot: meta.Slot, wanted: ShardPlan, kept: Container[int]
) -> Target | None:
    """Return where a shard should move, or None if it must be split first or must stay."""
    targets = Counter(wanted.targets[number] for number in shard_of(slot))
    [(largest, _)] = targets.most_common(1)
    # A missing replica and a drain are urgent, so they wait neither for a split nor for clients.
    if len(slot.replicas) < view.config.replication_factor or has_drained_replica(view, slot):
        return largest
    removes_leader = slot.primary not in largest.replicas
    if removes_leader and any(number in kept for number in shard_of(slot)):
        return None
    needs_split = any(set(each.replicas) != set(largest.replicas) for each in targets)
    return None if needs_split else largest
