"""Reads slots from the data of a stopped broker, in a form that does not depend on its shards (docs/design/cluster.md#shards)."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator

from broker_node.cluster.replication.shard_log import SLOT_TABLES
from broker_node.mailbox.writing.idempotency import ENTRY, last_end_ms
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
from broker_node.storage.records import seal, unseal
from mq9.errors import StorageError

log = logging.getLogger("mq9.cluster")

Read = Callable[[Table, bytes, bytes], Iterable[Row]]  # the rows with start <= key < stop
_Entry = tuple[int, ...]  # see ENTRY


def ranges_of(slot: int) -> list[tuple[Table, bytes, bytes]]:
    """Table, start and stop of all rows of a slot, without the log."""
    counters = sequence_key(slot)
    return [(table, *slot_range(slot)) for table in SLOT_TABLES] + [
        (Table.META, counters, counters + b"\0")
    ]


def rows_of(
    read: Read, shard: range, slots: Collection[int]
) -> Iterator[tuple[Table, bytes, bytes]]:
    """The rows of some slots of a shard. Each slot gets its part of the shared ids. A later row replaces one with its key."""
    for slot in sorted(slots):
        shared_start, shared_stop = ids_range(ids_scope(slot), OF_SHARD)
        for table, start, stop in ranges_of(slot):
            for part in (
                ((start, shared_start), (shared_stop, stop))
                if table == Table.IDS
                else ((start, stop),)
            ):
                yield from ((table, *row) for row in read(table, *part))
    for shared in read(Table.IDS, *ids_range(ids_scope(shard.start), OF_SHARD)) if slots else ():
        for slot, entries in _by_slot(shared, slots).items():
            key = moved_ids_key(shared[0], ids_scope(slot))
            entries.extend(
                entry for own in read(Table.IDS, key, key + b"\0") for entry in _entries(own)
            )
            newest = {
                (entry[0], entry[3]): ENTRY.pack(*entry)
                for entry in sorted(entries, key=lambda entry: entry[2])
            }
            payload = b"".join(newest.values())
            expiry = expiry_key(slot, last_end_ms(payload), ExpiryKind.IDS, key)
            yield Table.IDS, key, seal(key, payload)
            yield Table.EXPIRY, expiry, seal(expiry, b"")


def _by_slot(shared: Row, slots: Collection[int]) -> dict[int, list[_Entry]]:
    found = defaultdict(list)
    for entry in _entries(shared):
        # 0: the row is full, so the mailboxes of any slot can have rows of their own
        mailbox = entry[3]
        for slot in (mailbox >> SEQUENCE_BITS,) if mailbox else slots:
            if slot in slots:
                found[slot].append(entry)
    return found


def _entries(row: Row) -> Iterable[_Entry]:
    try:
        return ENTRY.iter_unpack(unseal(*row))
    except StorageError as failure:
        log.warning("some idempotency keys are lost: %s", failure.text)
        return ()
