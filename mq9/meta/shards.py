"""Shards: ranges of slots with one leader, epoch, log and partition (docs/design/cluster.md#shards).

The meta service has a record for each slot. Those of one shard are equal, except for their place in it.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

from mq9.v1 import meta_pb2 as meta

_LOG_END: Final = struct.Struct(">HHQQ")


def shard_of(slot: meta.Slot) -> range:
    """The numbers of all slots in the shard of this one."""
    return range(slot.slot - slot.slots_before, slot.slot + slot.slots_after + 1)


def shards_in(slots: Iterable[meta.Slot]) -> list[meta.Slot]:
    """One record for each shard: that of its first slot."""
    return [slot for slot in slots if not slot.slots_before]


def describe_shard(shard: range) -> str:
    """For messages: `slot 7`, or `slots 0-84`."""
    return f"slot {shard.start}" if len(shard) == 1 else f"slots {shard.start}-{shard[-1]}"


def origin_of(log_ends: Iterable[tuple[range, int, int]]) -> bytes:
    """A digest of shards, each with the epoch and the offset of its last entry. Equal digests mean equal rows."""
    packed = b"".join(
        _LOG_END.pack(shard.start, shard.stop, epoch, offset) for shard, epoch, offset in log_ends
    )
    return blake2b(packed, digest_size=16).digest()
