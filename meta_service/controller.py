"""The commands that the leading meta node proposes by itself: pure functions of the view.

Each command contains the epoch and the version for which it was planned. So an outdated plan changes nothing,
and of two leaders that plan at the same time, only one can succeed. The most urgent commands come first.

- A slot without replicas gets its first ones when there are as many brokers as it needs replicas.
- A move ends when its new replicas are in sync. It is cancelled if a new replica stops.
- A leader that is drained, or that the end of a move removes, hands over to the member of the in-sync set
  that placement ranks first. So a new broker gets its share of the slots that change their leader anyway.
  balancer.py changes leaders for balance alone.
- Slots move to their targets, a few at a time, while every slot has enough in-sync replicas.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from meta_service.change import View
from meta_service.placement import Targets
from mq9.meta.placement import Place, places_of, target
from mq9.v1 import meta_pb2 as meta
from mq9.v1 import raft_pb2 as pb

MOVES_PER_BROKER_MAX = 2  # to a broker, and the same number from it, at a time: copying uses the disk and network of clients
FIRST_COPIES_PER_BROKER_MAX = 32  # the same for slots that wait for their second replica; a leader sends only a few at once
ASSIGNMENTS_PER_COMMAND_MAX = 512


def plan(view: View, targets: Targets) -> list[pb.MetaCommand]:
    """The commands to propose now; empty if everything is in its place. `targets` caches placement between
    calls."""
    if not view.is_bootstrapped:
        return []
    ranking = targets.get(*placement(view))
    return [*_assign(view), *_end_moves(view), *_hand_over(view, ranking), *_start_moves(view, ranking)]


def placement(view: View) -> tuple[int, dict[str, Place], int]:
    """The arguments of `Targets.get`: number of slots, brokers, replicas of each slot."""
    return view.config.slots, places_of(view.brokers.values()), view.config.replication_factor


def _version(slot: meta.Slot) -> dict[str, int]:
    """The slot, as operations name it."""
    return {"slot": slot.slot, "epoch": slot.epoch, "ver": slot.ver}


def _assign(view: View) -> Iterator[pb.MetaCommand]:
    replicas_needed = view.config.replication_factor
    serving = places_of(broker for broker in view.brokers.values() if broker.state != meta.FENCED)
    assign = pb.Assign()
    for slot in view.slots.values():
        if slot.replicas or len(assign.assignments) == ASSIGNMENTS_PER_COMMAND_MAX:
            continue
        replicas = target(slot.slot, serving, replicas_needed)
        if len(replicas) == replicas_needed:
            assign.assignments.add(replicas=replicas, **_version(slot))
    if assign.assignments:
        yield pb.MetaCommand(assign=assign)


def _end_moves(view: View) -> Iterator[pb.MetaCommand]:
    for slot in view.slots.values():
        if not (slot.adding or slot.removing) or not slot.primary:
            continue
        if all(name in slot.isr for name in slot.adding):
            if _can_finish(view, slot) and not (slot.primary in slot.removing and _staying_successors(view, slot)):
                yield pb.MetaCommand(finish_move=meta.FinishMove(**_version(slot)))
        elif not all(view.is_serving(name) for name in slot.adding) and slot.primary not in slot.adding:
            yield pb.MetaCommand(cancel_move=meta.CancelMove(**_version(slot)))


def _can_finish(view: View, slot: meta.Slot) -> bool:
    """Whether rules.finish_move accepts the end of the move now."""
    staying = [name for name in slot.isr if name not in slot.removing]
    replicas = [name for name in (*slot.replicas, *slot.adding) if name not in slot.removing]
    is_enough = len(staying) >= min(view.config.min_in_sync, len(replicas))
    return is_enough and (slot.primary in staying or any(view.is_serving(name) for name in staying))


def _successors(view: View, slot: meta.Slot) -> list[str]:
    """The members of the in-sync set that can replace the leader: they serve and are not drained."""
    return [name for name in slot.isr if name != slot.primary and view.is_serving(name) and not view.brokers[name].drain]


def _staying_successors(view: View, slot: meta.Slot) -> list[str]:
    return [name for name in _successors(view, slot) if name not in slot.removing]


def _hand_over(view: View, ranking: list[list[str]]) -> Iterator[pb.MetaCommand]:
    for slot in view.slots.values():
        leader = view.brokers.get(slot.primary)
        if leader is None or not (leader.drain or _is_removed_next(view, slot)):
            continue
        # A broker that the move removes may follow only a drained one. Otherwise two such brokers would take
        # turns.
        successors = _staying_successors(view, slot) or (_successors(view, slot) if leader.drain else [])
        if successors:
            successor = next((name for name in ranking[slot.slot] if name in successors), successors[0])
            yield pb.MetaCommand(transfer=meta.TransferPrimary(to=successor, **_version(slot)))


def _is_removed_next(view: View, slot: meta.Slot) -> bool:
    """Whether the move of the slot can end now, and removes the leader."""
    return slot.primary in slot.removing and all(name in slot.isr for name in slot.adding) and _can_finish(view, slot)


def _start_moves(view: View, ranking: list[list[str]]) -> Iterator[pb.MetaCommand]:
    assigned = [slot for slot in view.slots.values() if slot.replicas]
    if not view.config.rebalance or any(len(slot.isr) < min(view.config.min_in_sync, len(slot.replicas)) for slot in assigned):
        return
    adding = Counter(name for slot in assigned for name in slot.adding)
    removing = Counter(name for slot in assigned for name in slot.removing)
    # A broker that is only fenced keeps its slots: it may be back soon, with nearly all data. An operator
    # drains a broker that will not come back.
    for slot in assigned:
        if slot.adding or slot.removing or not slot.primary:
            continue
        chosen = ranking[slot.slot]
        add = [name for name in chosen if name not in slot.replicas]
        spare = len(slot.replicas) + len(add) - view.config.replication_factor
        remove = [name for name in slot.replicas if name not in chosen][: max(0, spare)]
        if not (add or remove) or not all(view.is_serving(name) for name in add):
            continue
        limit = FIRST_COPIES_PER_BROKER_MAX if len(slot.replicas) == 1 and spare <= 0 else MOVES_PER_BROKER_MAX
        if any(count >= limit for count in [*(adding[name] for name in add), *(removing[name] for name in remove)]):
            continue
        adding.update(add)
        removing.update(remove)
        yield pb.MetaCommand(start_move=meta.StartMove(add=add, remove=remove, **_version(slot)))
