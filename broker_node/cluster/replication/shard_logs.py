"""The logs of all shards on one broker, and how they follow when shards split or merge.

The rows of the slots stay as they are. A new log has no entries: its position only says which rows
the broker has. Its offset is above those of the old logs, so their entries can be deleted later, in
small steps. See docs/design/cluster.md#shards.
"""

from collections.abc import Iterable
from typing import Final

from broker_node.cluster.replication.shard_log import ShardLog, stored_shard
from broker_node.storage.interface import Batch, Store, Table
from broker_node.storage.layout import slot_range
from meta_service.api.shards import origin_of, shard_of
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import META_SLOTS_MAX

_SWEPT_ROWS_MAX: Final = internal_bound("cluster.shard_logs.swept_rows", 1000)  # in one step


def stored_shards(store: Store) -> list[range]:
    """Return the shards that have a log in this store, in their order."""
    keys = store.keys(Table.SLOT, *slot_range(None), 2 * META_SLOTS_MAX)  # up to two rows each
    first_slots = sorted({int.from_bytes(key[:2]) for key in keys})
    return [stored_shard(store, slot) for slot in first_slots]


class ShardLogs:
    """The logs by the first slot of their shard. A shard without data here has an empty log."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.by_slot = {shard.start: ShardLog(store, shard) for shard in stored_shards(store)}

    def fits(self, slot: meta.Slot) -> bool:
        """Whether there is a log for exactly this shard."""
        known = self.by_slot.get(slot.slot)
        return known is not None and known.shard == shard_of(slot)

    def follow(self, batch: Batch, shards: Iterable[meta.Slot]) -> list[int]:
        """Stage a log for each shard of the cluster. Return the first slots of the ended logs."""
        log_of_slot = {slot: log for log in self.by_slot.values() for slot in log.shard}
        changes: list[tuple[meta.Slot, list[ShardLog]]] = []  # a shard, and the logs it replaces
        for slot in shards:
            if not self.fits(slot):
                covering = (log_of_slot[each] for each in shard_of(slot) if each in log_of_slot)
                changes.append((slot, list(dict.fromkeys(covering))))
        ended = sorted({log.slot for _, old in changes for log in old})
        for number in ended:
            self.by_slot.pop(number).delete_position(batch)
        for slot, old in changes:
            new = self.by_slot[slot.slot] = ShardLog(self._store, shard_of(slot), is_new=True)
            if not all(log.is_empty for log in old):
                _continue_logs(batch, slot, old, new)
        return ended

    def sweep(self, batch: Batch) -> bool:
        """Delete some entries that no log needs, and return whether there were any."""
        return any(
            log.has_unused_rows and log.sweep(batch, _SWEPT_ROWS_MAX)
            for log in self.by_slot.values()
        )


def _continue_logs(batch: Batch, slot: meta.Slot, old: list[ShardLog], new: ShardLog) -> None:
    """Stage the position of a new log. It is complete if complete old logs cover all its slots."""
    complete = [log for log in old if not (log.is_empty or log.needs_snapshot)]
    slots_with_rows = {number for log in complete for number in log.shard}
    if len(complete) == len(old) and slots_with_rows.issuperset(new.shard):
        epoch, offset = _position(slot, old)
        new.restart(batch, offset, needs_snapshot=False, history=[(epoch, offset)])
    else:
        new.restart(batch, 0, needs_snapshot=True)


def _position(slot: meta.Slot, old: list[ShardLog]) -> tuple[int, int]:
    """Return the epoch and the offset of the log that replaces these complete ones."""
    origin = origin_of((log.shard, log.last_epoch, log.last) for log in old)
    offset = max(log.last for log in old) + 1
    if origin == slot.origin:
        return slot.origin_epoch, offset
    # These logs differ from the leader's at the split or merge. The offset then stands for their
    # state: longer logs give a higher one, and 24 bits of the digest separate logs of equal length.
    total_length = sum(log.last for log in old) % 2**32
    offset += (total_length << 24) | int.from_bytes(origin[:3])
    return max(log.last_epoch for log in old), offset
