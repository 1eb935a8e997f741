"""Reads slots from the data of a stopped broker, in a form that does not depend on its shards.

All rows belong to one slot, except the rows of idempotency ids that the slots of a shard share.
These are divided among their slots. See docs/design/cluster.md#shards.
"""

import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator

from broker_node.cluster.replication.shard_log import SLOT_TABLES
from broker_node.mailbox.idempotency import ENTRY, last_end_ms
from broker_node.storage.interface import Row, Table
from broker_node.storage.layout import (
    OF_SHARD,
    SEQUENCE_BITS,
    ExpiryKind,
    expiry_key,
    ids_range,
    ids_scope,
    moved_ids_key,
    sequence_key,
    slot_range,
)
from broker_node.storage.records import verified_payload, with_checksum
from mq9.errors import StorageError

log = logging.getLogger("mq9.cluster")

Read = Callable[[Table, bytes, bytes], Iterable[Row]]  # the rows with start <= key < stop
# An unpacked ENTRY: the last character of the id, msg_id, until_ms and the mailbox.
_Entry = tuple[int, ...]


def ranges_of(slot: int) -> list[tuple[Table, bytes, bytes]]:
    """Return the table, start and stop of all key ranges of a slot, without its log."""
    counters = sequence_key(slot)
    return [(table, *slot_range(slot)) for table in SLOT_TABLES] + [
        (Table.META, counters, counters + b"\0")
    ]


def rows_of(
    read: Read, shard: range, slots: Collection[int]
) -> Iterator[tuple[Table, bytes, bytes]]:
    """Yield the rows of some slots of a shard. A later row replaces an earlier one with its key."""
    for slot in sorted(slots):
        yield from _own_rows(read, slot)
    if not slots:
        return
    for shared in read(Table.IDS, *ids_range(ids_scope(shard.start), OF_SHARD)):
        shared_key, _ = shared
        for slot, entries in _entries_by_slot(shared, slots).items():
            key = moved_ids_key(shared_key, ids_scope(slot))
            for own in read(Table.IDS, key, key + b"\0"):  # The slot may have such a row already.
                entries.extend(_entries(own))
            payload = _pack_newest(entries)
            expiry = expiry_key(slot, last_end_ms(payload), ExpiryKind.IDS, key)
            yield Table.IDS, key, with_checksum(key, payload)
            yield Table.EXPIRY, expiry, with_checksum(expiry, b"")


def _own_rows(read: Read, slot: int) -> Iterator[tuple[Table, bytes, bytes]]:
    """Yield the rows of a slot, without the ids that it stores for its whole shard."""
    shared_start, shared_stop = ids_range(ids_scope(slot), OF_SHARD)
    for table, start, stop in ranges_of(slot):
        parts = [(start, stop)]
        if table == Table.IDS:
            parts = [(start, shared_start), (shared_stop, stop)]
        for part in parts:
            yield from ((table, *row) for row in read(table, *part))


def _pack_newest(entries: list[_Entry]) -> bytes:
    """Pack entries into the payload of a row. Of those for the same id, the last to end is kept."""
    newest: dict[tuple[int, int], bytes] = {}
    for last_character, msg_id, until_ms, mailbox in sorted(entries, key=lambda entry: entry[2]):
        newest[last_character, mailbox] = ENTRY.pack(last_character, msg_id, until_ms, mailbox)
    return b"".join(newest.values())


def _entries_by_slot(shared: Row, slots: Collection[int]) -> dict[int, list[_Entry]]:
    """Divide the entries of a shared row among these slots, and drop those of other slots."""
    found: defaultdict[int, list[_Entry]] = defaultdict(list)
    for entry in _entries(shared):
        _, _, _, mailbox = entry
        if mailbox == 0:
            # This marks a full row, so the mailboxes of any slot can have rows of their own.
            for slot in slots:
                found[slot].append(entry)
        elif (slot := mailbox >> SEQUENCE_BITS) in slots:
            found[slot].append(entry)
    return found


def _entries(row: Row) -> Iterable[_Entry]:
    try:
        return ENTRY.iter_unpack(verified_payload(*row))
    except StorageError as failure:
        log.warning("some idempotency keys are lost: %s", failure.text)
        return ()
