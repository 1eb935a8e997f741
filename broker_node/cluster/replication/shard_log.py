"""The log of a shard: how far a broker has got, and which keys each entry has changed.

An entry contains the rows that one commit of the leader changed in the shard. Entries are numbered
from 1, and the number is the *offset*. The log stores the keys of an entry but not their values, so
no value is stored twice. If a replica lacks the entries after an offset, the leader sends the
present values of all keys that have changed since. After that, the replica has exactly the state of
the leader.

    entry 5 changes M1 and S    A replica has the entries up to 4. The leader reads M1, M2, S and
    entry 6 changes M1 and M2   the last offset, 7. Entry 6 has deleted M1, so its value is None.
    entry 7 changes S           With these three rows, the replica is at offset 7.

The *history* names the epochs of the entries, with the first offset of each. Only one broker leads
in an epoch. Therefore, if two logs have the same epoch at an offset, all their entries up to this
offset are the same (`common_point`).

    history 1: [(1, 1), (2, 7)], last offset 8     epoch 1: entries 1-6, epoch 2: entries 7-8
    history 2: [(1, 1)], last offset 7             epoch 1: entries 1-7
    common point: 6, the last offset of epoch 1 that both have

A log that receives several entries in one message (a repair) stores them as one *joint* entry.

The rows of the log belong to the first slot of the shard. If the shard has more slots, a second
SLOT row has their number.
"""

import struct
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import pairwise, repeat
from typing import Final, NamedTuple

import msgspec

from broker_node.base.loops import pack_slot_row, stage_entry
from broker_node.storage.interface import Batch, Changes, Store, Table
from broker_node.storage.layout import pack_u64, shard_range, slot_range, unpack_u64
from broker_node.storage.records import verified_payload, with_checksum
from meta_service.api.v1 import peer_pb2 as peer
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import (
    SHARD_LOG_BYTES_MAX,
    SHARD_LOG_ENTRIES_MAX,
    SLOT_LOG_BYTES_MAX,
    SLOT_LOG_ENTRIES_MAX,
)
from mq9.errors import StorageError

Rows = Mapping[int, Mapping[bytes, bytes | None]]
Keys = dict[int, list[bytes]]
History = list[tuple[int, int]]  # (epoch, its first offset), ascending

_LOG: Final = struct.Struct(">HQ")  # the key of a SLOT_LOG row: slot, offset
_HISTORY_MAX: Final = 64  # No replica is so far behind that it needs older epochs.
_CHUNK_ROWS, _CHUNK_BYTES = 1000, 64 * 1024  # of the log, in one read
# A start reads the log backwards in steps of this size.
_WINDOW_OFFSETS: Final = internal_bound("cluster.shard_log.window_offsets", 64)
# One new entry removes at most so many surplus entries, so that their number falls in small steps.
_DROPS_MAX: Final = 100
_SLOT: Final = Table.SLOT  # Reading a member of an enum is slow.
# The most that an entry stages in addition: the keys of both rows, and the start of the SLOT row.
_OTHER_BYTES: Final = 27

# Every table whose keys begin with the slot, except the tables of this log.
SLOT_TABLES: Final = tuple(
    table for table in Table if table not in (Table.META, Table.SLOT, Table.SLOT_LOG)
)


class SlotRow(msgspec.Struct, array_like=True):
    """A SLOT row. Stored as a msgpack array: append fields with defaults."""

    last: int = 0
    history: History = []
    # A snapshot is incomplete, so the rows here are not a state of the shard.
    needs_snapshot: bool = False


class LogRow(msgspec.Struct, array_like=True):
    """A SLOT_LOG row: one entry, or several joint ones. Its key contains the last offset."""

    first: int
    keys: Keys


class Difference(NamedTuple):
    """The rows that a replica lacks up to the entry `offset`. A deleted row is None."""

    offset: int
    rows: dict[int, Changes]
    # `offset` is the last stored entry. Otherwise, some values can be those of later entries.
    is_complete: bool


_decode_slot: Final = msgspec.msgpack.Decoder(SlotRow).decode
_decode_log: Final = msgspec.msgpack.Decoder(LogRow).decode
decode_rows: Final = msgspec.msgpack.Decoder(dict[int, dict[bytes, bytes | None]]).decode
decode_keys: Final = msgspec.msgpack.Decoder(Keys).decode
encode: Final = msgspec.msgpack.Encoder().encode


def common_point(
    ours: Sequence[tuple[int, int]],
    our_last: int,
    theirs: Sequence[tuple[int, int]],
    their_last: int,
) -> int:
    """Return the last offset up to which two logs are equal, or 0 without a common epoch."""
    our_ends = _epoch_ends(ours, our_last)
    their_ends = _epoch_ends(theirs, their_last)
    common_epochs = our_ends.keys() & their_ends.keys()
    return max((min(our_ends[epoch], their_ends[epoch]) for epoch in common_epochs), default=0)


def _epoch_ends(history: Sequence[tuple[int, int]], last: int) -> dict[int, int]:
    """Return the last offset of each epoch that has begun by the offset `last`."""
    ends = {epoch: last for epoch, start in history if start <= last}
    for (epoch, _), (_, next_start) in pairwise(history):
        if epoch in ends:
            ends[epoch] = min(last, next_start - 1)
    return ends


def pack_history(history: History) -> list[peer.EpochStart]:
    """Convert a history for a message."""
    return [peer.EpochStart(epoch=epoch, start=start) for epoch, start in history]


def unpack_history(starts: Iterable[peer.EpochStart]) -> History:
    """Return the history in a message."""
    return [(each.epoch, each.start) for each in starts]


def _size_key(slot: int) -> bytes:
    """Return the key of the SLOT row with the number of slots in the shard."""
    return slot_range(slot)[0] + b"\0"


def _read_size(store: Store, slot: int) -> int:
    row = store.get(_SLOT, _size_key(slot))
    return 1 if row is None else unpack_u64(verified_payload(_size_key(slot), row))


def stored_shard(store: Store, slot: int) -> range:
    """Return the shard of the log that begins at this slot.

    If its row is corrupt, the result is this slot alone, and the log will need a snapshot.
    """
    try:
        return range(slot, slot + _read_size(store, slot))
    except StorageError:
        return range(slot, slot + 1)


def stored_epoch(store: Store, slot: int) -> int | None:
    """Return the newest epoch of the log that begins at this slot, without reading its entries.

    Returns None if the data of the shard is missing or incomplete.
    """
    key = slot_range(slot)[0]
    try:
        row = _decode_slot(verified_payload(key, store.get(_SLOT, key) or b""))
    except StorageError, msgspec.MsgspecError:
        return None
    return None if row.needs_snapshot or not row.history else row.history[-1][0]


def _limits(shard: range, *, is_long: bool) -> tuple[int, int]:
    """Return how many entries and bytes a log keeps."""
    entries, size = SLOT_LOG_ENTRIES_MAX * len(shard), SLOT_LOG_BYTES_MAX * len(shard)
    if is_long:
        return entries, size
    return min(entries, SHARD_LOG_ENTRIES_MAX), min(size, SHARD_LOG_BYTES_MAX)


class ShardLog:
    """The log of one shard on this broker. With its staged entries, it can be ahead of the store.

    last             the offset of the newest entry; 0 if there is none
    history          the epochs of the entries; the newest starts at an offset <= last + 1
    epoch            the newest epoch in the history; see also `last_epoch`
    needs_snapshot   the data is incomplete, and only a snapshot repairs it; this is stored

    The keys of the entries from `log_start` to `last` are known, without a gap. The store can have
    older entries too, until `sweep` deletes them.
    """

    def __init__(self, store: Store, shard: range, *, is_new: bool = False) -> None:
        """Read the log, unless it `is_new`."""
        self.store = store
        self.shard = shard
        self.slot = shard.start
        self.appended_bytes = 0  # of all entries since the start of the broker
        self.has_unused_rows = True  # `sweep` may find some.
        self._slot_key = slot_range(self.slot)[0]
        self._entries_max, self._bytes_max = _limits(shard, is_long=False)
        # The size of the row of each offset from `log_start` to `last`. Nothing else of an entry is
        # in memory, because clusters keep millions. A joint entry has its row at its last offset,
        # and 0 at the others.
        self._sizes: deque[int] = deque()
        self._bytes = 0
        stored = SlotRow() if is_new else self._load()
        self.last, self.needs_snapshot = stored.last, stored.needs_snapshot
        self.set_history(stored.history)

    def _load(self) -> SlotRow:
        """Read the position and the newest entries. Corruption counts as incomplete data."""
        try:
            _read_size(self.store, self.slot)  # only to detect corruption
            stored = self._read_row(self.store.get(Table.SLOT, self._slot_key))
            previous = 0
            for last, entry, size in self._entries_after(self._before_tail(stored.last)):
                if entry.first != previous + 1:
                    self._forget_entries()  # The entries before a gap are useless.
                self._add_entry(entry.first, last, size)
                previous = last
            if previous != stored.last:
                self._forget_entries()
        except StorageError, msgspec.MsgspecError, struct.error:
            self._forget_entries()
            return SlotRow(needs_snapshot=True)
        self._shorten()
        return stored

    def _before_tail(self, last: int) -> int:
        """Return the offset after which the stored entries fill this log up to its limits.

        A start does not read the older entries, and `sweep` deletes them.
        """
        _, slot_end = slot_range(self.slot)
        oldest = self.store.keys(Table.SLOT_LOG, self._slot_key, slot_end, 1)
        before_oldest: int = _LOG.unpack(oldest[0])[1] - 1 if oldest else last
        floor = max(last - self._entries_max, before_oldest, 0)
        offset, size = last, 0
        while offset > floor and size < self._bytes_max:
            stop = _LOG.pack(self.slot, offset + 1)
            offset = max(offset - _WINDOW_OFFSETS, floor)
            start = _LOG.pack(self.slot, offset + 1)
            rows = self.store.scan(Table.SLOT_LOG, start, stop, _WINDOW_OFFSETS)
            size += sum(len(row) for _, row in rows)
        return offset

    def set_long(self, is_long: bool) -> None:
        """Choose the limits. A leader keeps a long log while a lagging replica can use it."""
        limits = _limits(self.shard, is_long=is_long)
        if limits != (self._entries_max, self._bytes_max):
            self._entries_max, self._bytes_max = limits
            self._shorten()

    def _shorten(self) -> None:
        """Forget the entries above the limits. There can be millions, so `sweep` deletes them."""
        while len(self._sizes) > 1 and (
            len(self._sizes) > self._entries_max or self._bytes > self._bytes_max
        ):
            self._bytes -= self._sizes.popleft()
            self.has_unused_rows = True

    def set_history(self, history: History) -> None:
        """Replace the history, which the next entry stores.

        Call this also when `needs_snapshot` has changed.
        """
        self.history = history
        self.epoch = history[-1][0] if history else 0
        # The encoded fields of the SLOT row after `last`. Each entry rewrites this row, and saves
        # encoding them again.
        self._row_end = encode(history[-_HISTORY_MAX:]) + encode(self.needs_snapshot)

    def _forget_entries(self) -> None:
        self.has_unused_rows = True
        self._sizes.clear()
        self._bytes = 0

    def _read_row(self, row: bytes | None) -> SlotRow:
        return _decode_slot(verified_payload(self._slot_key, row)) if row else SlotRow()

    def _add_entry(self, first: int, last: int, size: int) -> None:
        if last > first:
            self._sizes.extend(repeat(0, last - first))
        self._sizes.append(size)
        self._bytes += size

    @property
    def log_start(self) -> int:
        """The first offset whose keys are known."""
        return self.last + 1 - len(self._sizes)

    @property
    def last_epoch(self) -> int:
        """The epoch of the entry `last`. Unlike `epoch`, it ignores an epoch without entries."""
        return max((epoch for epoch, start in self.history if start <= self.last), default=0)

    @property
    def is_empty(self) -> bool:
        """Whether this broker has no data of the shard."""
        return not (self.last or self.needs_snapshot)

    # --- Writing ----------------------------------------------------------------------------------

    def append(self, batch: Batch, offset: int, rows: Rows, size_bytes: int = 0) -> None:
        """Stage the rows of the entries up to `offset`, and the log row for them.

        `size_bytes` is about the size of the rows.
        """
        first = self.last + 1
        if first == 1:
            self._stage_size(batch)
        if offset < first:  # a repair that only undoes entries
            batch.update(rows)
            self._stage(batch)
            return
        # One call stages the rows, the SLOT_LOG row and the SLOT row. It returns the size of the
        # SLOT_LOG row.
        size = stage_entry(batch.tables, rows, self.slot, first, offset, self._row_end)
        batch.bytes_staged += size_bytes + size + _OTHER_BYTES + len(self._row_end)
        self._add_entry(first, offset, size)
        self.last = offset
        self.appended_bytes += size_bytes + size
        if len(self._sizes) > self._entries_max or self._bytes > self._bytes_max:
            self._drop_oldest(batch)

    def append_unlogged(self, batch: Batch, rows: Batch) -> None:
        """Stage the next entry of a shard without other replicas.

        Such a shard needs no log, because a new replica begins with a snapshot.
        """
        if self._sizes:
            self._forget_entries()
        if not self.last:
            self._stage_size(batch)
        batch.add(rows)
        self.last += 1
        self._stage(batch)

    def _drop_oldest(self, batch: Batch) -> None:
        """Remove the oldest entries if the log is too large."""
        surplus = min(len(self._sizes) - self._entries_max, _DROPS_MAX)
        while len(self._sizes) > 1 and (surplus > 0 or self._bytes > self._bytes_max):
            self._drop_entry(batch, self.log_start, self._sizes.popleft())
            surplus -= 1

    def _stage(self, batch: Batch) -> None:
        """Stage the SLOT row with the position."""
        batch.put(_SLOT, self._slot_key, pack_slot_row(self.slot, self.last, self._row_end))

    def _stage_size(self, batch: Batch) -> None:
        """Stage the number of slots in the shard. A missing row means one slot."""
        key = _size_key(self.slot)
        if len(self.shard) > 1:
            batch.put(_SLOT, key, with_checksum(key, pack_u64(len(self.shard))))
        else:
            batch.delete(_SLOT, key)

    def begin_epoch(self, epoch: int) -> None:
        """Make the next entry the first one of `epoch`."""
        self.set_history([*self.history[-_HISTORY_MAX:], (epoch, self.last + 1)])

    def _drop_entry(self, batch: Batch, offset: int, size: int) -> None:
        if size:  # Otherwise the offset is inside a joint entry, and has no row.
            self._bytes -= size
            batch.delete(Table.SLOT_LOG, _LOG.pack(self.slot, offset))

    def truncate(self, batch: Batch, offset: int) -> None:
        """Remove the entries after `offset`. The caller restores the rows that they changed."""
        offset = min(self.last, offset)
        for newest in range(self.last, max(offset, self.log_start - 1), -1):
            self._drop_entry(batch, newest, self._sizes.pop())
        self.last = offset
        # If the cut is inside a joint entry, the keys of its remaining offsets are lost. That is a
        # gap, so the entries before it are useless.
        if self._sizes and not self._sizes[-1]:
            self._forget_entries()

    def restart(
        self, batch: Batch, offset: int, *, needs_snapshot: bool, history: History | None = None
    ) -> None:
        """Start an empty log at `offset`.

        If the store has entries after that offset, the caller deletes them before the next entry.
        """
        self._forget_entries()
        self.last, self.needs_snapshot = offset, needs_snapshot
        self.set_history(history or [])
        self._stage(batch)
        self._stage_size(batch)

    def erase(self, batch: Batch) -> None:
        """Remove the last trace of the shard, after the caller has deleted its rows and entries."""
        self.restart(batch, 0, needs_snapshot=False)
        self.delete_position(batch)

    def delete_position(self, batch: Batch) -> None:
        """Delete the SLOT rows."""
        batch.delete(_SLOT, self._slot_key)
        batch.delete(_SLOT, _size_key(self.slot))

    def sweep(self, batch: Batch, count: int) -> bool:
        """Delete up to `count` unused entries, and return whether there were any.

        Unused are the entries before `log_start`, and those of the shards before a merge.
        """
        log_start_key = _LOG.pack(self.slot, self.log_start)
        keys = self.store.keys(Table.SLOT_LOG, self._slot_key, log_start_key, count)
        if not keys:
            keys = self.store.keys(Table.SLOT_LOG, *shard_range(self.shard[1:]), count)
        for key in keys:
            batch.delete(Table.SLOT_LOG, key)
        self.has_unused_rows = bool(keys)
        return self.has_unused_rows

    # --- Reading ----------------------------------------------------------------------------------

    def _entries_after(self, offset: int) -> Iterator[tuple[int, LogRow, int]]:
        """Yield the stored entries after `offset`, each with its last offset and its size."""
        stop = slot_range(self.slot)[1]
        while rows := self.store.scan(
            Table.SLOT_LOG, _LOG.pack(self.slot, offset + 1), stop, _CHUNK_ROWS, _CHUNK_BYTES
        ):
            for key, row in rows:
                offset = _LOG.unpack(key)[1]
                yield offset, _decode_log(verified_payload(key, row)), len(row)

    def keys_after(self, offset: int) -> tuple[Keys, int]:
        """Return the keys that the stored entries after `offset` changed, and the last offset.

        A joint entry that begins earlier adds its other keys.
        """
        keys: dict[int, set[bytes]] = {}
        last = offset
        for end, entry, _ in self._entries_after(offset):
            last = end
            for table, changed in entry.keys.items():
                keys.setdefault(table, set()).update(changed)
        return {table: sorted(changed) for table, changed in keys.items()}, last

    def changes(self, offset: int, also: Keys, bytes_max: int) -> Difference:
        """Return the present values of the rows changed after `offset`, and of those in `also`.

        After `bytes_max`, the result ends with the present entry, and is incomplete. Raises
        DATA_DAMAGED.
        """
        last_stored = self._read_row(self.store.get(_SLOT, self._slot_key)).last
        rows: dict[int, Changes] = {}
        size = self._add_values(rows, also)
        for last, entry, entry_size in self._entries_after(offset):
            if last > last_stored:
                break
            unread = {
                table: [key for key in keys if key not in rows.get(table, ())]
                for table, keys in entry.keys.items()
            }
            size += entry_size + self._add_values(rows, unread)
            if size > bytes_max and last < last_stored:
                return Difference(last, rows, is_complete=False)

        # The writer thread may have committed during these reads, so that the values are from
        # different offsets. Read the keys of the new entries again, until the log stands still.
        offset = max(offset, last_stored)
        while self._read_row(self.store.get(_SLOT, self._slot_key)).last > offset:
            keys, offset = self.keys_after(offset)
            self._add_values(rows, keys)
        return Difference(offset, rows, is_complete=True)

    def _add_values(self, rows: dict[int, Changes], keys: Keys) -> int:
        """Read the present values of `keys` into `rows`, and return their size."""
        places = [
            (table, key)
            for table, changed in zip(map(Table, keys), keys.values(), strict=True)
            for key in changed
        ]
        size = 0
        for (table, key), value in zip(places, self.store.get_many(places), strict=True):
            if value is not None:
                verified_payload(key, value)  # Corrupt records must not reach another broker.
            rows.setdefault(int(table), {})[key] = value
            size += len(key) + len(value or b"")
        return size
