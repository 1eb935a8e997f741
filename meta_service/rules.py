"""The rules of the state machine: what each command does to brokers and slots.

Every meta node must get the same result, also one of another release that replays the entry. So a
rule uses no clock and no random numbers, iterates over no set, and keeps its old behaviour below
the feature level that changed it. A rule changes only copies (change.py), and raises Refused if the
state does not allow the command.

The rules are those of primary-backup replication with an in-sync set. `Slot.primary` is the leader
of a slot.

- Every member of the `isr` of a slot has every acknowledged record of the slot. Only a member can
  replace the leader.
- A member that leaves is `eligible` until the leader commits without it. If no member is running,
  the slot has no leader until its replicas have compared their logs (elections.py).
- Each change of leader starts a new `epoch`, and each change of a slot gives it a new `ver`. A
  request for a change names both.
- The last broker with all records is never removed: the slot has no leader until that broker is
  back, or until an operator gives up its data.
- A broker without storage is a replica of no slot, and its record ends with its session.
"""

import hashlib
from collections.abc import Container, Iterable

from meta_service.api.shards import shard_of
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.change import Change, Refused, holders, start_epoch, start_epoch_by_data
from meta_service.replacements import leaving_replicas, lost_brokers
from mq9.common.config import limits
from mq9.common.config.features import (
    COPY_RATE,
    MOVES_KEEP_COPIES,
    REPLICA_REBUILDS,
    SHARDS,
    VERIFIED_REPLICAS,
)

WEIGHT_DEFAULT = 100
CORRUPT_DISK = b"damaged"  # as `Slot.lost_disk`: no broker can return with it


def _candidates(change: Change, slot: meta.Slot, avoid: str = "") -> list[str]:
    """Return the brokers that can lead the shard at once, best first.

    These are the serving members of the in-sync set in the order of the replicas, except that
    brokers being drained or removed come last.
    """
    must_compare_logs = not slot.primary and change.has_feature(VERIFIED_REPLICAS)
    if slot.lost_disk or must_compare_logs:
        return []
    serving = [name for name in slot.isr if name != avoid and change.is_serving(name)]
    order = {name: place for place, name in enumerate(slot.replicas)}
    leaving = {name for name in serving if name in slot.removing or _is_draining(change, name)}
    return sorted(serving, key=lambda name: (name in leaving, order.get(name, len(order)), name))


def _is_draining(change: Change, name: str) -> bool:
    broker = change.peek_broker(name)
    return broker is not None and broker.drain


def _elect_without(change: Change, number: int, broker: str, hold_ms: int = 0) -> bool:
    """Remove a broker from the in-sync set, and elect another member.

    Returns False, and changes nothing, if there is no candidate.
    """
    candidates = _candidates(change, change.peek_slot(number), avoid=broker)
    if not candidates:
        return False
    slot = change.slot(number)
    # Remove fenced members too: they do not acknowledge anything, and the new leader would wait for
    # them.
    _shrink_isr(
        change, slot, [name for name in slot.isr if name != broker and change.is_serving(name)]
    )
    start_epoch(slot, candidates[0], hold_ms)
    return True


def _remove_from_isr(change: Change, number: int, broker: str) -> meta.Slot:
    slot = change.slot(number)
    _shrink_isr(change, slot, [name for name in slot.isr if name != broker])
    return slot


def _shrink_isr(change: Change, slot: meta.Slot, staying: list[str]) -> None:
    """Keep only these members. The others still have every committed entry, so stay eligible."""
    if change.has_feature(VERIFIED_REPLICAS):
        slot.eligible.extend(name for name in slot.isr if name not in staying)
    slot.isr[:] = staying


def _keep_holders(slot: meta.Slot, names: Container[str]) -> None:
    """Remove all brokers except `names` from the in-sync set and from the eligible replicas."""
    isr = [name for name in slot.isr if name in names]
    eligible = [name for name in slot.eligible if name in names]
    if not isr:
        # The in-sync set is never empty, not even while the shard has no leader.
        isr, eligible = eligible[:1], eligible[1:]
    slot.isr[:] = isr
    slot.eligible[:] = eligible


def _has_one_replica(slot: meta.Slot) -> bool:
    return len(slot.replicas) + len(slot.adding) == 1


# --- The cluster and its brokers ------------------------------------------------------------------


def bootstrap(change: Change, op: pb.Found) -> pb.CommandResult:
    """Create the cluster. Later commands of this kind change nothing."""
    if change.before.is_bootstrapped:
        return pb.CommandResult(outcome=meta.OK)
    are_slots_valid = 0 < op.slots <= limits.META_SLOTS_MAX
    is_replication_valid = 0 < op.min_in_sync <= op.replication_factor
    if not (op.cluster_id and are_slots_valid and is_replication_valid):
        raise Refused(
            meta.INVALID, "a cluster needs an id, slots and 0 < min_in_sync <= replication_factor"
        )
    config = change.config()
    config.cluster_id = op.cluster_id
    config.slots = op.slots
    config.replication_factor = op.replication_factor
    config.min_in_sync = op.min_in_sync
    config.rebalance = True
    config.rebuild_after_s = op.rebuild_after_s
    for number in range(op.slots):
        change.slots[number] = meta.Slot(slot=number, ver=1, mod_rev=change.rev)
    change.may_lose_data = True
    return pb.CommandResult(outcome=meta.OK)


def register(change: Change, op: meta.RegisterRequest) -> pb.CommandResult:
    """Give a starting broker a new incarnation. The shards that it led begin a new epoch."""
    _check_registration(change, op)
    before = change.before.brokers.get(op.node)
    config = change.config()
    config.last_incarnation += 1
    if op.without_storage:
        return _register_without_storage(change, op)
    is_draining = before is not None and before.drain
    change.brokers[op.node] = meta.Broker(
        id=op.node,
        incarnation=config.last_incarnation,
        disk_id=op.disk_id,
        peer_address=op.peer_address,
        client_address=op.client_address,
        zone=op.zone,
        weight=op.weight or WEIGHT_DEFAULT,
        mod_rev=change.rev,
        drain=is_draining,
        state=meta.DRAINING if is_draining else meta.ALIVE,
        feature_level=op.feature_level,
    )
    _raise_feature_level(change)
    change.stamp(change.brokers[op.node].registered)
    if before is not None:
        _rejoin_shards(change, op, before.disk_id)
    return pb.CommandResult(outcome=meta.OK, incarnation=config.last_incarnation)


def _check_registration(change: Change, op: meta.RegisterRequest) -> None:
    """Raise Refused if the broker may not join now."""
    _check_names(op.node, op.peer_address, op.client_address)
    if not change.before.is_bootstrapped:
        raise Refused(meta.REFUSED, "the cluster does not exist yet")
    if change.before.config.is_rebuilding:
        raise Refused(
            meta.REFUSED, "the meta service is being rebuilt, and waits for a broker with data"
        )
    before = change.before.brokers.get(op.node)
    if before is None and len(change.before.brokers) >= limits.META_BROKERS_MAX:
        raise Refused(meta.REFUSED, f"there are {limits.META_BROKERS_MAX} brokers")
    if before is not None and change.is_serving(op.node) and not _is_same_broker(before, op):
        raise Refused(
            meta.REFUSED,
            f"{op.node} is in use by the broker at {before.peer_address}; its session must end "
            "first",
        )
    config = change.before.config
    if op.feature_level < config.feature_level:
        reason = (
            f"{op.node} supports feature level {op.feature_level}, but the cluster uses level "
            f"{config.feature_level}"
        )
        raise Refused(meta.REFUSED, f"{reason}: use a newer mq9")


def _is_same_broker(before: meta.Broker, op: meta.RegisterRequest) -> bool:
    return (before.disk_id, before.peer_address) == (op.disk_id, op.peer_address)


def _rejoin_shards(change: Change, op: meta.RegisterRequest, old_disk: bytes) -> None:
    """Update the shards that a returning broker holds. `old_disk` is the id of its earlier disk."""
    has_other_disk = old_disk != op.disk_id
    if has_other_disk:
        lost_disk = old_disk
    elif op.has_lost_data:
        lost_disk = CORRUPT_DISK
    else:
        lost_disk = b""
    for slot in change.before.shards():
        if op.node not in holders(slot):
            continue
        if slot.lost_disk:
            _rejoin_lost_slot(change, slot.slot, op)
        elif change.has_feature(VERIFIED_REPLICAS):
            _rejoin(change, slot.slot, op.node, lost_disk)
        elif has_other_disk:
            _rejoin_without_data(change, slot.slot, op.node, old_disk)
        else:
            _rejoin_with_data(change, slot.slot, op.node)


def _register_without_storage(change: Change, op: meta.RegisterRequest) -> pb.CommandResult:
    """Register a broker that holds no replicas.

    Older nodes would apply this differently, so the API proposes it only from WITHOUT_STORAGE on.
    """
    _check_names(op.tls_name or op.node)
    if slots := _slots_of(change, op.node):
        remedy = (
            "start it with its data and a weight above 0, or give the broker without storage "
            "another --node-id"
        )
        raise Refused(
            meta.INVALID,
            f"{op.node} has --weight 0, but is a replica of {len(slots)} slots: {remedy}",
        )
    incarnation = change.config().last_incarnation
    change.brokers[op.node] = meta.Broker(
        id=op.node,
        incarnation=incarnation,
        peer_address=op.peer_address,
        client_address=op.client_address,
        zone=op.zone,
        mod_rev=change.rev,
        state=meta.ALIVE,
        feature_level=op.feature_level,
        without_storage=True,
        tls_name=op.tls_name,
    )
    _raise_feature_level(change)
    return pb.CommandResult(outcome=meta.OK, incarnation=incarnation)


def _slots_of(change: Change, node: str) -> list[int]:
    """Return the slots that a broker has or is receiving."""
    return [
        slot.slot
        for slot in change.before.slots.values()
        if node in (*slot.replicas, *slot.adding, *slot.isr)
    ]


def _check_storage(change: Change, names: Iterable[str]) -> None:
    """Raises Refused if one of these brokers has no storage."""
    for name in names:
        broker = change.peek_broker(name)
        if broker is not None and broker.without_storage:
            raise Refused(
                meta.REFUSED,
                f"{name} is a broker without storage: it has no slots, and leaves when it is "
                "stopped",
            )


def _remove(change: Change, node: str) -> None:
    """Delete the record of a broker. It may have been the last one with an older release."""
    change.brokers.pop(node, None)
    change.forgotten.append(node)
    change.config().removed_rev = change.rev
    _raise_feature_level(change)


def raise_level(change: Change, op: pb.RaiseLevel) -> pb.CommandResult:
    """Record the real level of brokers that registered while a meta node ran an older release."""
    for broker in change.before.brokers.values():
        if broker.incarnation in op.incarnations and broker.feature_level < op.level:
            change.broker(broker.id).feature_level = op.level
    _raise_feature_level(change)
    return pb.CommandResult(outcome=meta.OK)


def _raise_feature_level(change: Change) -> None:
    """Raise the feature level of the cluster to the lowest level of its brokers."""
    brokers = {**change.before.brokers, **change.brokers}
    level = min(
        (broker.feature_level for name, broker in brokers.items() if name not in change.forgotten),
        default=0,
    )
    if level > change.before.config.feature_level:
        change.config().feature_level = level


def _rejoin(change: Change, number: int, node: str, lost_disk: bytes) -> None:
    """Update a shard after one of its holders has registered.

    The holder's disk may have lost anything meanwhile, so it is not in sync until a leader has
    checked its log. With `lost_disk`, the loss is certain, and the broker is no holder either.
    """
    slot = change.peek_slot(number)
    # A sole replica has nothing to compare with. With a corrupt disk, its broker starts only if an
    # operator has accepted the loss.
    if _has_one_replica(slot) and lost_disk in {b"", CORRUPT_DISK}:
        start_epoch_by_data(change, change.slot(number), node)
        return
    has_stopped_leader = bool(slot.primary) and not change.is_serving(slot.primary)
    if slot.primary == node or has_stopped_leader:
        if not _elect_without(change, number, node):
            start_epoch(change.slot(number), "")
    elif slot.primary and node in slot.isr:
        _remove_from_isr(change, number, node)
    if lost_disk:
        remove_holder(change.slot(number), node, lost_disk)


def remove_holder(slot: meta.Slot, node: str, lost_disk: bytes) -> None:
    """Remove a holder that does not lead and has lost this disk.

    The last holder is never removed. The shard then waits for the disk, or for an operator.
    """
    if others := {*holders(slot)} - {node}:
        _keep_holders(slot, others)
    else:
        slot.lost_disk = lost_disk


def _rejoin_with_data(change: Change, number: int, node: str) -> None:
    """Handle a restart with the same disk, below the feature level VERIFIED_REPLICAS.

    The broker stays in sync, but an epoch in which it led ends.
    """
    slot = change.peek_slot(number)
    if slot.primary and slot.primary != node and change.is_serving(slot.primary):
        # A new version makes the leader forget what the old process had acknowledged.
        change.slot(number)
        return
    others = _candidates(change, slot, avoid=node)
    after = change.slot(number)
    after.isr[:] = [name for name in after.isr if name == node or change.is_serving(name)]
    start_epoch(after, others[0] if others else node)


def _rejoin_without_data(change: Change, number: int, node: str, old_disk: bytes) -> None:
    """Handle a restart with another disk, below the feature level VERIFIED_REPLICAS.

    The broker cannot lead, and is not in sync.
    """
    slot = change.peek_slot(number)
    if list(slot.isr) == [node]:
        after = change.slot(number)
        after.lost_disk = old_disk
        start_epoch(after, "")
    elif slot.primary and slot.primary != node:
        _remove_from_isr(change, number, node)
    elif not _elect_without(change, number, node):
        start_epoch(_remove_from_isr(change, number, node), "")


def _rejoin_lost_slot(change: Change, number: int, op: meta.RegisterRequest) -> None:
    """Revive a shard whose last copy was on a missing disk, if the broker has that disk again."""
    is_verified = change.has_feature(VERIFIED_REPLICAS)
    has_lost_data = is_verified and op.has_lost_data
    if change.peek_slot(number).lost_disk != op.disk_id or has_lost_data:
        return
    slot = change.slot(number)
    slot.lost_disk = b""
    if is_verified and not _has_one_replica(slot):
        start_epoch(slot, "")  # The replicas compare their logs first.
    else:
        start_epoch_by_data(change, slot, op.node)


def fence(change: Change, op: pb.Fence) -> pb.CommandResult:
    """End the session of a broker. It leaves every in-sync set that has another serving member."""
    change.check_session(op.node, op.incarnation)
    if change.before.brokers[op.node].without_storage:
        _remove(change, op.node)
        return pb.CommandResult(outcome=meta.OK)
    change.broker(op.node).state = meta.FENCED
    for slot in change.before.shards():
        number = slot.slot
        if op.node not in slot.isr:
            continue
        if slot.primary in {op.node, ""}:
            is_replaced = _elect_without(change, number, op.node)
            # Without a successor, the replicas elect one by their logs once enough have returned.
            can_compare_logs = not _has_one_replica(slot) and change.has_feature(VERIFIED_REPLICAS)
            if slot.primary and not is_replaced and can_compare_logs:
                start_epoch(change.slot(number), "")
        elif any(change.is_serving(name) for name in slot.isr):
            _remove_from_isr(change, number, op.node)
    return pb.CommandResult(outcome=meta.OK)


def demote(change: Change, op: pb.Depose) -> pb.CommandResult:
    """Replace a suspected broker as leader and in-sync member, wherever another one can serve.

    The session of the broker continues. If the broker is alive, it learns of the change before its
    lease is renewed again.
    """
    change.check_session(op.node, op.incarnation)
    if not op.hold_ms:
        raise Refused(meta.INVALID, "a broker whose lease has ended must be fenced")
    for slot in change.before.shards():
        number = slot.slot
        if slot.primary == op.node:
            _elect_without(change, number, op.node, op.hold_ms)
        elif op.node in slot.isr and slot.primary and change.is_serving(slot.primary):
            _remove_from_isr(change, number, op.node)
    if not change.slots:
        raise Refused(meta.STALE, f"{op.node} is in no in-sync set that has another member")
    return pb.CommandResult(outcome=meta.OK)


def drain(change: Change, op: meta.Drain) -> pb.CommandResult:
    """Mark a broker as leaving, or cancel that. Later commands move its slots."""
    _check_storage(change, [op.node])
    broker = change.broker(op.node)
    broker.drain = not op.cancel
    if broker.state != meta.FENCED:
        broker.state = meta.ALIVE if op.cancel else meta.DRAINING
    return pb.CommandResult(outcome=meta.OK)


def declare_lost(change: Change, op: pb.DeclareLost) -> pb.CommandResult:
    """Mark a broker that was missing or full for too long. Later commands replace its replicas.

    Its next registration replaces the record, and so removes the mark.
    """
    broker = change.broker(op.node)
    is_missing = broker.state == meta.FENCED or op.is_full
    if not is_missing or broker.incarnation != op.incarnation:
        raise Refused(meta.STALE, f"{op.node} has returned")
    broker.is_lost = True
    return pb.CommandResult(outcome=meta.OK)


def forget(change: Change, op: meta.ForgetBroker) -> pb.CommandResult:
    """Remove a broker that has stopped for good and has no replicas."""
    broker = change.broker(op.node)
    _check_storage(change, [op.node])
    if slots := _slots_of(change, op.node):
        raise Refused(
            meta.REFUSED,
            f"{op.node} is a replica of {len(slots)} slots, {min(slots)} among them: "
            f"run `mq9 cluster drain {op.node} --wait` first",
        )
    if broker.state != meta.FENCED:
        raise Refused(meta.REFUSED, f"{op.node} is running")
    _remove(change, op.node)
    return pb.CommandResult(outcome=meta.OK)


def configure(change: Change, op: meta.Configure) -> pb.CommandResult:
    """Change the configuration of the cluster. Later commands move the slots accordingly."""
    config = change.config()
    change.stamp(config.configured)
    config.replication_factor = op.replication_factor or config.replication_factor
    config.min_in_sync = op.min_in_sync or config.min_in_sync
    if op.HasField("rebalance"):
        config.rebalance = op.rebalance
    if op.HasField("copy_bytes_per_s") and change.has_feature(COPY_RATE):
        config.copy_bytes_per_s = op.copy_bytes_per_s
    if op.HasField("rebuild_after_s") and change.has_feature(REPLICA_REBUILDS):
        config.rebuild_after_s = op.rebuild_after_s
    if op.HasField("access"):
        present_digest = hashlib.sha256(change.before.config.access.encode()).digest()
        if present_digest != op.access.previous:
            raise Refused(
                meta.STALE, "somebody else has changed the access document; repeat your change"
            )
        config.access = op.access.document
    if config.min_in_sync > config.replication_factor:
        raise Refused(
            meta.INVALID,
            f"min_in_sync {config.min_in_sync} of {config.replication_factor} replicas",
        )
    return pb.CommandResult(outcome=meta.OK)


# --- Slots ----------------------------------------------------------------------------------------


def assign(change: Change, op: pb.Assign) -> pb.CommandResult:
    """Give slots their first replicas, or reorder the replicas that they have.

    A slot without replicas has no data, so all its first replicas are in sync.
    """
    for each in op.assignments:
        slot = change.slot_at(each.slot, each.epoch, each.ver)
        has_same_replicas = bool(slot.replicas) and sorted(slot.replicas) == sorted(each.replicas)
        if has_same_replicas and change.has_feature(SHARDS):
            # The order says which replica should lead (docs/design/cluster.md#placement).
            slot.replicas[:] = each.replicas
            continue
        if slot.replicas or not each.replicas or len(set(each.replicas)) != len(each.replicas):
            raise Refused(
                meta.REFUSED,
                f"slot {each.slot} has replicas, or the command names no replica, or one twice",
            )
        if not all(change.is_serving(name) for name in each.replicas):
            raise Refused(meta.STALE, f"a replica for slot {each.slot} is not serving")
        _check_storage(change, each.replicas)
        others = [change.peek_slot(each.slot + 1 + place) for place in range(each.slots_after)]
        if others and (not change.has_feature(SHARDS) or any(other.replicas for other in others)):
            raise Refused(
                meta.REFUSED,
                f"slot {each.slot} cannot form a shard with the next {len(others)} slots",
            )
        slot.slots_after = len(others)
        slot.replicas[:] = slot.isr[:] = each.replicas
        start_epoch(slot, each.replicas[0])
        change.stamp(slot.used)
    change.may_lose_data = True
    return pb.CommandResult(outcome=meta.OK)


def alter_isr(change: Change, op: meta.AlterIsrRequest) -> pb.CommandResult:
    """Change in-sync sets as their leader requests. Each slot has a result of its own."""
    result = pb.CommandResult(outcome=meta.OK)
    for each in op.changes:
        try:
            _alter_one(change, op, each)
        except Refused as refused:
            reply = meta.SlotResult(outcome=refused.outcome, text=str(refused))
        else:
            reply = meta.SlotResult(outcome=meta.OK)
        slot = change.slots.get(each.slot) or change.before.slots.get(each.slot)
        if slot is not None:
            reply.slot.CopyFrom(slot)
        result.slots.append(reply)
    return result


def _alter_one(change: Change, op: meta.AlterIsrRequest, each: meta.IsrChange) -> None:
    """Change one in-sync set.

    All checks come before the first change, because the command goes on after a refusal.
    """
    change.check_session(op.node, op.incarnation)
    slot = change.peek_slot(each.slot)
    if (slot.epoch, slot.ver) != (each.epoch, each.ver) or slot.primary != op.node:
        raise Refused(
            meta.STALE,
            f"slot {each.slot} is led by {slot.primary!r} in epoch {slot.epoch}, version "
            f"{slot.ver}",
        )
    if len(set(each.isr)) != len(each.isr) or len(each.isr) != len(each.incarnations):
        raise Refused(meta.INVALID, "an in-sync set names each member once, with its incarnation")
    if op.node not in each.isr:
        raise Refused(meta.REFUSED, "a primary is in its own in-sync set")
    for name, incarnation in zip(each.isr, each.incarnations, strict=True):
        member = change.peek_broker(name)
        if member is None or member.incarnation != incarnation:
            raise Refused(meta.STALE, f"{name} is not in incarnation {incarnation}")
        if name not in slot.isr and member.state == meta.FENCED:
            raise Refused(meta.REFUSED, f"{name} is fenced")
        if name not in slot.replicas and name not in slot.adding:
            raise Refused(meta.REFUSED, f"{name} is no replica of slot {each.slot}")
    may_be_eligible = set(holders(slot)) - set(each.isr)
    if not may_be_eligible.issuperset(each.eligible):
        raise Refused(meta.REFUSED, "only a broker that has been in sync can be eligible")
    after = change.slot(each.slot)
    after.isr[:] = each.isr
    change.stamp(after.used)
    if change.has_feature(VERIFIED_REPLICAS):
        after.eligible[:] = dict.fromkeys(each.eligible)


def elect(change: Change, op: pb.Elect) -> pb.CommandResult:
    """Elect another leader, which holds deliveries until the old leader's lease must have ended."""
    slot = change.slot_at(op.slot, op.epoch, op.ver)
    candidates = _candidates(change, slot, avoid=slot.primary)
    if not candidates:
        raise Refused(meta.REFUSED, f"no other broker can lead slot {op.slot}")
    start_epoch(slot, candidates[0], op.hold_ms)
    return _result_with(slot)


def transfer(change: Change, op: meta.TransferPrimary) -> pb.CommandResult:
    """Make the named broker the leader."""
    slot = change.slot_at(op.slot, op.epoch, op.ver)
    if op.to == slot.primary or op.to not in _candidates(change, slot):
        raise Refused(
            meta.REFUSED,
            f"{op.to} leads slot {op.slot} already, or is not in sync, or is not serving",
        )
    start_epoch(slot, op.to)
    return _result_with(slot)


def unclean_elect(change: Change, op: meta.UncleanElect) -> pb.CommandResult:
    """Elect a replica that is not in sync, because an operator has given up the newer data."""
    slot = change.slot_at(op.slot, op.epoch, op.ver)
    if _candidates(change, slot):
        raise Refused(meta.REFUSED, f"slot {op.slot} has in-sync members that are serving")
    if op.to not in slot.replicas or not change.is_serving(op.to):
        raise Refused(meta.REFUSED, f"{op.to} is no replica of slot {op.slot}, or is not serving")
    slot.isr[:], slot.eligible[:] = [op.to], []
    slot.lost_disk = b""
    if slot.slot in change.before.marks:
        change.marks[slot.slot] = meta.LogPosition()
    start_epoch_by_data(change, slot, op.to)
    change.shortened.update(shard_of(slot))
    change.may_lose_data = True
    return _result_with(slot)


def start_move(change: Change, op: meta.StartMove) -> pb.CommandResult:
    """Begin a move by naming the replicas to add and to remove.

    The leader copies the shard and adds the new replicas to the in-sync set (`alter_isr`). Only
    then does `finish_move` remove the old ones.
    """
    slot = change.slot_at(op.slot, op.epoch, op.ver)
    if slot.adding or slot.removing:
        raise Refused(meta.REFUSED, f"slot {op.slot} is being moved")
    if not (op.add or op.remove) or len({*op.add, *op.remove}) != len(op.add) + len(op.remove):
        raise Refused(meta.INVALID, "a move names each broker once")
    if any(name in slot.replicas or not change.is_serving(name) for name in op.add):
        raise Refused(meta.REFUSED, "a broker to be added is a replica already, or is not serving")
    removes_stranger = any(name not in slot.replicas for name in op.remove)
    removes_all = len(slot.replicas) + len(op.add) == len(op.remove)
    if removes_stranger or removes_all:
        raise Refused(
            meta.REFUSED, "a broker to be removed is no replica, or no replica would be left"
        )
    _check_storage(change, op.add)
    slot.adding[:] = op.add
    slot.removing[:] = op.remove
    return _result_with(slot)


def finish_move(change: Change, op: meta.FinishMove) -> pb.CommandResult:
    """Remove the old replicas once all new ones are in sync. Only a new leader starts an epoch."""
    slot = change.slot_at(op.slot, op.epoch, op.ver)
    if not (slot.adding or slot.removing):
        raise Refused(meta.REFUSED, f"slot {op.slot} is not being moved")
    if any(name not in slot.isr for name in slot.adding):
        raise Refused(meta.REFUSED, f"slot {op.slot}: not all new replicas are in sync")
    leaving = leaving_replicas(change.before, slot)
    staying = [name for name in slot.isr if name not in leaving]
    replicas = [name for name in (*slot.replicas, *slot.adding) if name not in leaving]
    if len(staying) < min(change.before.config.min_in_sync, len(replicas)):
        raise Refused(meta.REFUSED, f"slot {op.slot}: too few in-sync replicas would be left")
    successors = [name for name in _candidates(change, slot) if name in staying]
    candidates = [slot.primary] if slot.primary in staying else successors
    if not candidates:
        raise Refused(meta.REFUSED, f"slot {op.slot}: none of the remaining replicas can lead")
    slot.replicas[:] = replicas
    _keep_holders(slot, replicas)
    slot.adding[:] = slot.removing[:] = []
    if candidates[0] != slot.primary:
        start_epoch(slot, candidates[0])
    return _result_with(slot)


def cancel_move(change: Change, op: meta.CancelMove) -> pb.CommandResult:
    """Restore the replicas from before StartMove."""
    slot = change.slot_at(op.slot, op.epoch, op.ver)
    staying = [name for name in slot.isr if name not in slot.adding]
    # The new replicas delete their data. Before feature level 2, one remaining copy was enough.
    is_strict = change.before.config.feature_level >= MOVES_KEEP_COPIES
    needed = min(change.before.config.min_in_sync, len(slot.replicas)) if is_strict else 1
    leaves_too_few = len(staying) < needed and not _is_early_rebuild(change, slot)
    if slot.primary in slot.adding or leaves_too_few:
        raise Refused(meta.REFUSED, f"slot {op.slot} depends on the new replicas already")
    _keep_holders(slot, list(slot.replicas))
    slot.adding[:] = slot.removing[:] = []
    return _result_with(slot)


def _is_early_rebuild(change: Change, slot: meta.Slot) -> bool:
    """Whether a moving shard has a lost replica, and none of the new replicas has the data yet.

    Cancelling it costs no copy, however few there are. Otherwise a shard with one running replica
    could never try another receiver.
    """
    has_lost_replica = not lost_brokers(change.before).isdisjoint(slot.replicas)
    return has_lost_replica and set(slot.adding).isdisjoint(holders(slot))


def _result_with(slot: meta.Slot) -> pb.CommandResult:
    return pb.CommandResult(outcome=meta.OK, slots=[meta.SlotResult(outcome=meta.OK, slot=slot)])


def _check_names(*names: str) -> None:
    if any(not name or len(name.encode()) > limits.META_NAME_BYTES_MAX for name in names):
        raise Refused(
            meta.INVALID, f"names and addresses have 1 to {limits.META_NAME_BYTES_MAX} bytes"
        )
