"""Elects a leader for a shard whose in-sync set has no running member.

The replicas report where their logs end, and the one with the newest log leads. That log has every
committed entry if at least one report comes from an *intact* holder. Among equal logs, the order of
the replicas decides. While a member of the in-sync set runs, no logs are compared: `_candidates` in
rules.py chooses the successor.

A *holder* has stored every committed entry, but its disk may have lost some since. The *mark* is
the last committed position that a leader has reported. A holder whose log ends before the mark is
not intact. A loss after the mark cannot be detected, so the fewer holders report, the longer the
shard waits for the others. docs/design/replication.md#elections gives the reasons.

As in rules.py, the functions use no clock: each replica says how long it has waited.
"""

from typing import Final

from meta_service.api.shards import shard_of
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.change import Change, Refused, holders, start_epoch_by_data
from mq9.common.config.features import VERIFIED_REPLICAS, WITHHELD_POSITIONS

# All meta nodes must decide in the same way, so other times need a new feature level.
# The wait for the last replicas of a shard, because brokers often start together.
COMPARE_WAIT_MS: Final = 2000
# The wait if the reports cannot prove that nothing is lost. A broker can restart in this time.
COMPARE_ALONE_WAIT_MS: Final = 15_000
_WAITS_MS: Final = (0, COMPARE_WAIT_MS, COMPARE_ALONE_WAIT_MS)


def report(change: Change, op: meta.PositionsRequest) -> pb.CommandResult:
    """Store the positions of a broker, and elect leaders where that is safe.

    The position of a leader raises the mark. That of a replica without a leader enters the
    election. Positions of other epochs change nothing.
    """
    if not change.has_feature(VERIFIED_REPLICAS):
        raise Refused(meta.REFUSED, "not all brokers compare their logs yet")
    change.check_session(op.node, op.incarnation)
    result = pb.CommandResult(outcome=meta.OK)
    for each in op.slots:
        slot = change.peek_slot(each.slot)
        if slot.epoch != each.epoch:
            continue
        if slot.primary == op.node:
            change.marks[each.slot] = max(_mark(change, each.slot), each.position, key=order)
        elif not slot.primary and op.node in (*slot.replicas, *slot.adding):
            _store_report(change, op, each)
            if _is_decided(change, change.peek_slot(each.slot)):
                _elect(change, change.slot(each.slot), result)
    return result


def order(position: meta.LogPosition) -> tuple[int, int]:
    """Return the key that sorts positions from the oldest to the newest."""
    return position.epoch, position.offset


def _mark(change: Change, number: int) -> meta.LogPosition:
    return change.before.marks.get(number) or meta.LogPosition()


def _store_report(change: Change, op: meta.PositionsRequest, each: meta.SlotPosition) -> None:
    """Record a replica's report in the shard, if it says something new.

    Brokers repeat their reports, and each change wakes all watchers. So the waiting time is rounded
    down to the last threshold that it has passed.
    """
    waited_ms = max(wait_ms for wait_ms in _WAITS_MS if wait_ms <= each.waited_ms)
    position = each.position if each.HasField("position") else None
    new = meta.ReplicaReport(
        node=op.node, incarnation=op.incarnation, position=position, waited_ms=waited_ms
    )
    before = change.peek_slot(each.slot).reports
    if new not in before:
        reports = [*(old for old in before if old.node != op.node), new]
        after = change.slot(each.slot)
        after.ClearField("reports")
        after.reports.extend(reports)


def _valid_reports(change: Change, slot: meta.Slot) -> list[meta.ReplicaReport]:
    """Return the reports of the brokers whose session lasts, in the order of the replicas."""
    by_node = {
        each.node: each for each in slot.reports if change.has_session(each.node, each.incarnation)
    }
    return [by_node[name] for name in (*slot.replicas, *slot.adding) if name in by_node]


def _is_intact(change: Change, slot: meta.Slot, each: meta.ReplicaReport) -> bool:
    return (
        each.node in holders(slot)
        and each.HasField("position")
        and order(each.position) >= order(_mark(change, slot.slot))
    )


def _is_decided(change: Change, slot: meta.Slot) -> bool:
    """Whether the slot should wait no longer for the replicas that have not reported."""
    reports = _valid_reports(change, slot)
    of_holders = [each for each in reports if each.node in holders(slot)]
    without_position = [each for each in of_holders if not each.HasField("position")]
    if slot.lost_disk or len(without_position) == len(of_holders):
        return False
    intact = sum(_is_intact(change, slot, each) for each in reports)
    have_all_reported = len(reports) == len(slot.replicas) + len(slot.adding)
    if not have_all_reported:
        return _is_part_enough(change, slot, reports, intact)
    if intact or not change.has_feature(WITHHELD_POSITIONS):
        return True
    # No holder is intact, so an election now could lose entries. But a holder without a position
    # may only be withholding it for some seconds (docs/design/replication.md#full-disks).
    return all(each.waited_ms >= COMPARE_ALONE_WAIT_MS for each in without_position)


def _is_part_enough(
    change: Change, slot: meta.Slot, reports: list[meta.ReplicaReport], intact: int
) -> bool:
    """Whether these reports decide without the others. `intact` counts those of intact holders."""
    missing = len({*holders(slot)} - {each.node for each in reports})
    are_most_holders_missing = 2 * missing > len(holders(slot))
    could_commit = len(reports) >= change.before.config.min_in_sync
    if not intact or are_most_holders_missing or not could_commit:
        return False
    is_proven = 2 * intact > len(slot.replicas) or not missing
    wait_ms = COMPARE_WAIT_MS if is_proven else COMPARE_ALONE_WAIT_MS
    return min(each.waited_ms for each in reports) >= wait_ms


def _elect(change: Change, slot: meta.Slot, result: pb.CommandResult) -> None:
    """Make the replicas with the newest log the in-sync set, and the first of them the leader."""
    reports = _valid_reports(change, slot)
    complete = [each for each in reports if each.HasField("position")]
    newest = max(order(each.position) for each in complete)
    isr = [each.node for each in complete if order(each.position) == newest]
    lacking = [each.node for each in reports if not _is_intact(change, slot, each)]
    if newest < order(_mark(change, slot.slot)):
        # Every reported log lacks committed entries, as after the restore of a backup.
        result.behind_slots.append(slot.slot)
        change.shortened.update(shard_of(slot))
        change.marks[slot.slot] = meta.LogPosition()
    slot.eligible[:] = [name for name in holders(slot) if name not in isr and name not in lacking]
    slot.isr[:] = isr
    # The meta service itself may have been restored, and know an older epoch than the logs have.
    newest_epoch, _ = newest
    slot.epoch = max(slot.epoch, newest_epoch)
    start_epoch_by_data(change, slot, isr[0])
    change.compared.add(slot.slot)
