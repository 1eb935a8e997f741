"""Stores the floors of consumer groups, as a copy for operators.

A group has acknowledged every message of a mailbox's tier up to its floor. Floors only grow, so a
repeated or late command does no harm. A command must name the current epoch of the slot. That
excludes a former leader, whose last acknowledgements were never replicated. A loss of data deletes
the floors of its slots.

    offsets: slot u16 | mailbox u64 | consumer u32 | tier u8  ->  floor u64
"""

import struct
from collections.abc import Iterable, Iterator, Mapping

from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.disk import OFFSETS, Disk, Snapshot
from mq9.common.config import limits

_KEY = struct.Struct(">HQIB")
_MAILBOX = struct.Struct(">HQ")
_SLOT = struct.Struct(">H")
_FLOOR = struct.Struct(">Q")


def commit(
    disk: Disk, slots: Mapping[int, meta.Slot], request: meta.CommitOffsetsRequest
) -> pb.CommandResult:
    """Raise floors. The result names the slots that were skipped because of another epoch."""
    result = pb.CommandResult(outcome=meta.OK)
    for each in request.slots:
        slot = slots.get(each.slot)
        if slot is None or slot.epoch != each.epoch:
            result.stale_slots.append(each.slot)
            continue
        for mailbox in each.forget:
            start = _MAILBOX.pack(each.slot, mailbox)
            # This is longer than a key, and so sorts after all keys of the mailbox.
            stop = start + b"\xff" * (_KEY.size - _MAILBOX.size + 1)
            disk.delete_range(OFFSETS, start, stop)
        for floor in each.floors:
            key = _KEY.pack(each.slot, floor.mailbox, floor.consumer, floor.tier & 0xFF)
            current = disk.get(OFFSETS, key)
            if current is None or _FLOOR.unpack(current)[0] < floor.floor:
                disk.put(OFFSETS, key, _FLOOR.pack(floor.floor))
    return result


def forget(disk: Disk, slots: Iterable[int]) -> None:
    """Delete the floors of slots that have lost entries.

    Their mailboxes will reuse message ids, so the floors would be too high.
    """
    for slot in sorted(slots):
        disk.delete_range(OFFSETS, *_range(slot))


def _range(slot: int) -> tuple[bytes, bytes | None]:
    """Return the first key of a slot, and the first key after it."""
    stop = _SLOT.pack(slot + 1) if slot < limits.META_SLOTS_MAX else None
    return _SLOT.pack(slot), stop


def floors(snapshot: Snapshot, slot: int) -> Iterator[meta.Floor]:
    """Yield all floors of a slot."""
    for key, value in snapshot.rows(OFFSETS, *_range(slot)):
        _, mailbox, consumer, tier = _KEY.unpack(key)
        yield meta.Floor(
            mailbox=mailbox, consumer=consumer, tier=tier, floor=_FLOOR.unpack(value)[0]
        )
