"""Shards: ranges of slots with one leader, epoch, log and partition.

The meta service has a record for each slot. The records of one shard are equal, except for the
fields that give their place in it. See docs/design/cluster.md#shards.
"""

import struct
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

from meta_service.api.v1 import meta_pb2 as meta

_LOG_END: Final = struct.Struct(">HHQQ")


def shard_of(slot: meta.Slot) -> range:
    """Return the numbers of all slots in this slot's shard."""
    return range(slot.slot - slot.slots_before, slot.slot + slot.slots_after + 1)


def shards_in(slots: Iterable[meta.Slot]) -> list[meta.Slot]:
    """Return the record of each shard's first slot, which stands for the shard."""
    return [slot for slot in slots if not slot.slots_before]


def describe_shard(shard: range) -> str:
    """Name a shard for a message: `slot 7`, or `slots 0-84`."""
    return f"slot {shard.start}" if len(shard) == 1 else f"slots {shard.start}-{shard[-1]}"


def origin_of(log_ends: Iterable[tuple[range, int, int]]) -> bytes:
    """Return a digest of shards, each given with the epoch and the offset of its last entry.

    Replicas with equal digests have equal rows.
    """
    packed = b"".join(
        _LOG_END.pack(shard.start, shard.stop, epoch, offset) for shard, epoch, offset in log_ends
    )
    return blake2b(packed, digest_size=16).digest()
