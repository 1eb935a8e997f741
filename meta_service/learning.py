"""The rules by which a restored or rebuilt meta service adopts a newer view from a broker.

The view of the broker and that of the service have a common past, and each has changes that the
other lacks. Most changes of a restored service say nothing about data: it fences brokers that do
not register, and elects others that are just as absent. Only `Slot.used` proves that running
brokers have worked with a shard.

For each shard, there are three cases:

- The service has not used the shard, except in ways that the broker knows. It takes the broker's
  record, without a leader, so the replicas compare their logs.
- The service has used the shard, with the data that the broker's record describes. It keeps its own
  record.
- The service has used the shard, perhaps with older data. There are two histories, so it refuses
  the view, and the broker keeps its data until an operator decides.

As in rules.py, the functions are pure.
See docs/design/meta-service.md#restores.
"""

from collections.abc import Iterator
from itertools import pairwise

from meta_service.api.shards import describe_shard, shard_of
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.api.versions import contains
from meta_service.change import SKIPPED_NUMBERS, Change, Refused, holders, start_epoch
from meta_service.rules import remove_holder
from mq9.common.config.features import FEATURE_LEVEL, STORED_VIEWS

Runs = list[meta.ViewVersion]


def rebuild(change: Change, _: meta.Rebuild) -> pb.CommandResult:
    """Let a new service take the cluster of the next broker that offers its view."""
    if not change.before.is_bootstrapped:
        raise Refused(
            meta.REFUSED, "the meta nodes have not created their state yet: start all of them"
        )
    if any(slot.replicas for slot in change.before.slots.values()):
        raise Refused(
            meta.REFUSED,
            "this service has a cluster with data; a rebuild needs meta nodes with empty "
            "directories",
        )
    config = change.config()
    config.is_rebuilding, config.feature_level = True, max(config.feature_level, STORED_VIEWS)
    for name in sorted(change.before.brokers):  # otherwise they would get the slots
        _forget(change, name)
    return pb.CommandResult(outcome=meta.OK)


def learn(change: Change, known: meta.KnownView) -> pb.CommandResult:
    """Add the changes that only this broker's view has, if there are any."""
    _check_view(change, known)
    own_runs, known_runs = change.before.runs(), [*known.config.runs[:-1], known.version]
    if change.before.config.is_rebuilding:
        own_runs = []  # The runs of the empty cluster that the service had so far do not matter.
    if contains(own_runs, known.version):
        return pb.CommandResult(outcome=meta.OK)
    # The slots that the service has used, and the brokers that have run, unknown to this broker.
    used = {
        slot.slot: slot
        for slot in change.before.slots.values()
        if not contains(known_runs, slot.used)
    }
    active = {
        name
        for name, broker in change.before.brokers.items()
        if not contains(known_runs, broker.registered)
    }
    active.update(name for slot in used.values() for name in slot.isr)
    # The active brokers that have another disk by now, each with the disk that it had.
    replaced = {
        each.id: each.disk_id
        for each in known.brokers
        if each.id in active and _has_other_disk(change, each)
    }
    for shards in _groups(change, known):
        if any(number in used for shard in shards for number in shard_of(shard)):
            for shard in shards:
                _check_kept(change, shard, own_runs, active - replaced.keys())
        else:
            for shard in shards:
                _take_shard(change, shard, replaced)
    _take_brokers(change, known, active)
    is_own_newer = _has_newer_settings(change, known, own_runs, is_used=bool(used))
    _take_config(change, known.config, is_own_newer=is_own_newer)
    _join_runs(change, [*own_runs, *known_runs])
    change.may_lose_data = True  # the holders are those that the broker knows
    return pb.CommandResult(outcome=meta.OK)


def _check_view(change: Change, known: meta.KnownView) -> None:
    """Raise Refused unless the view is complete, and fits this service."""
    own, config = change.before.config, known.config
    if config.cluster_id != own.cluster_id and not own.is_rebuilding:
        raise Refused(meta.REFUSED, "the view is of another cluster")
    if config.slots != own.slots:
        raise Refused(
            meta.REFUSED,
            f"the cluster has {config.slots} slots: start empty meta nodes with --slots "
            f"{config.slots}",
        )
    if config.feature_level > FEATURE_LEVEL:
        raise Refused(
            meta.REFUSED,
            f"the cluster uses feature level {config.feature_level}: give the meta nodes a newer "
            "mq9",
        )
    ranges = [shard_of(shard) for shard in known.shards]
    # Each shard must begin where the previous one ends.
    ends = [0, *(each.stop for each in ranges)]
    starts = [*(each.start for each in ranges), config.slots]
    has_each_slot_once = ends == starts
    replicas = {name for shard in known.shards for name in (*shard.replicas, *shard.adding)}
    has_all_replicas = replicas <= {each.id for each in known.brokers}
    has_versions = config.feature_level >= STORED_VIEWS and config.runs and known.version.number
    if not (config.cluster_id and has_versions and has_each_slot_once and has_all_replicas):
        raise Refused(
            meta.INVALID, "a view needs a cluster, a version, all slots and all their replicas"
        )


def _has_other_disk(change: Change, known: meta.Broker) -> bool:
    return change.before.brokers[known.id].disk_id != known.disk_id


# --- Shards ---------------------------------------------------------------------------------------


def _groups(change: Change, known: meta.KnownView) -> Iterator[list[meta.Slot]]:
    """Yield the broker's shards in groups, cut at the borders that both views have.

    The two sides may have split and merged differently, so a group is kept or taken as a whole.
    """
    starts = [
        index
        for index, shard in enumerate(known.shards)
        if not change.before.slots[shard.slot].slots_before
    ]
    for start, stop in pairwise((*starts, len(known.shards))):
        yield list(known.shards[start:stop])


def _check_kept(change: Change, known: meta.Slot, own_runs: Runs, active: set[str]) -> None:
    """Raise Refused unless the broker can follow the present leaders without losing data."""
    own = [change.before.slots[number] for number in shard_of(known)]
    has_data = contains(own_runs, known.used) or not active.isdisjoint(holders(known))
    # The service must not have reused the broker's epoch for other entries.
    has_skipped = min(slot.epoch for slot in own) > known.epoch + SKIPPED_NUMBERS // 2
    is_epoch_unique = has_skipped or contains(own_runs, known.epoch_began)
    if not (has_data and is_epoch_unique):
        serving = ", ".join(sorted({name for slot in own for name in slot.isr}))
        reason = (
            f"the cluster has continued {describe_shard(shard_of(known))} on {serving}, perhaps "
            "with older data"
        )
        raise Refused(meta.STALE, reason)


def _take_shard(change: Change, known: meta.Slot, replaced: dict[str, bytes]) -> None:
    """Adopt the broker's record of a shard, without a leader.

    `replaced` has the disks that brokers had in that view and have lost since.
    """
    own = [change.before.slots[number] for number in shard_of(known)]
    change.learned.update(dict.fromkeys(shard_of(known), known))
    slot = change.slots[known.slot] = meta.Slot()
    slot.CopyFrom(known)
    slot.mod_rev = change.rev
    slot.ver = max(each.ver for each in (known, *own)) + SKIPPED_NUMBERS
    slot.epoch = max(each.epoch for each in (known, *own)) + SKIPPED_NUMBERS
    start_epoch(slot, "")
    for name, disk in replaced.items():
        if name in holders(slot) and not slot.lost_disk:
            remove_holder(slot, name, disk)


# --- Brokers and settings -------------------------------------------------------------------------


def _take_brokers(change: Change, known: meta.KnownView, active: set[str]) -> None:
    """Merge the brokers of both views, and fence all that are not `active`.

    A fenced broker must register again, and then offers its own view, which may be still newer.
    """
    offered = {broker.id: broker for broker in known.brokers}
    kept = (slot for slot in change.before.slots.values() if slot.slot not in change.learned)
    replicas = {name for slot in kept for name in (*slot.replicas, *slot.adding)}
    for name in sorted(change.before.brokers.keys() | offered.keys()):
        own, other = change.before.brokers.get(name), offered.get(name)
        if name in active:
            continue
        if other is None and name not in replicas:
            _forget(change, name)
            continue
        records = [each for each in (other, own) if each is not None]
        broker = change.brokers[name] = meta.Broker()
        broker.CopyFrom(max(records, key=lambda each: each.incarnation))
        broker.state, broker.mod_rev = meta.FENCED, change.rev


def _forget(change: Change, name: str) -> None:
    change.forgotten.append(name)
    change.config().removed_rev = change.rev


def _has_newer_settings(
    change: Change, known: meta.KnownView, own_runs: Runs, *, is_used: bool
) -> bool:
    """Whether the service keeps its own users and settings.

    If both sides have changed them, the service keeps its own only if it has been in use.
    """
    if change.before.config.is_rebuilding:
        return False
    is_changed_here = not contains(
        [*known.config.runs[:-1], known.version], change.before.config.configured
    )
    return contains(own_runs, known.config.configured) or (is_changed_here and is_used)


def _take_config(change: Change, known: meta.ClusterConfig, *, is_own_newer: bool) -> None:
    """Adopt the broker's settings unless ours are newer, and the cluster id during a rebuild."""
    config = change.config()
    if config.is_rebuilding:
        config.founding_id = config.cluster_id
        config.cluster_id = known.cluster_id
        config.is_rebuilding = False
    if not is_own_newer:
        config.replication_factor = known.replication_factor
        config.min_in_sync = known.min_in_sync
        config.rebalance = known.rebalance
        config.access = known.access
        config.copy_bytes_per_s = known.copy_bytes_per_s
        config.rebuild_after_s = known.rebuild_after_s
        config.configured.CopyFrom(known.configured)
    config.feature_level = max(config.feature_level, known.feature_level)
    config.last_incarnation = max(config.last_incarnation, known.last_incarnation) + SKIPPED_NUMBERS
    config.removed_rev = change.rev  # so that each watcher gets the whole view


def _join_runs(change: Change, runs: Runs) -> None:
    """Record that the view contains the changes of both sides, and begin a new run."""
    # Both sides can list the same run. The sort makes its later revision win.
    oldest_first = sorted(runs, key=lambda each: (each.number, each.run, each.rev))
    last_changes = {(each.number, each.run): each for each in oldest_first}
    highest_number = max(number for number, _ in last_changes)
    new = meta.ViewVersion(number=highest_number + 1, run=change.run, rev=change.rev)
    change.set_runs([*last_changes.values(), new])
