"""Finds idempotency ids in the rows of earlier releases, and tells whether any lack an owner.

Until feature level 3, the table DEDUP contained the ids of each mailbox: one in each row, or
several that differ only in their last character.

Ids end after at most a day, so both kinds soon disappear, and then must cost a SEND nothing. The
backend therefore has a time for each kind (`older_ids_ms`, `ownerless_ids_ms`). Until that time,
such rows are assumed to exist. Then the store is searched, and the time is extended, or set to 0 if
there are none. With 0, the store is not searched again.
"""

import struct
from typing import Final

from broker_node.mailbox.model import Mailbox, StorageBackend
from broker_node.storage.interface import Table
from broker_node.storage.layout import (
    OF_SHARD,
    dedup_key,
    ids_scope,
    is_shared_ids,
    ownerless_ids_ranges,
    shard_range,
    shared_ids_key,
    without_owner,
)
from broker_node.storage.records import verified_payload
from mq9.common.base.clock import Clock

_ENTRY: Final = struct.Struct(">BqQ")  # the last character of the id, msg_id, until_ms
_SINGLE: Final = struct.Struct(">qQ")  # msg_id, until_ms
_SEARCH_STEP_MS: Final = 60_000  # how often the broker checks whether such rows still exist


def _ownerless_ranges(backend: StorageBackend) -> list[tuple[bytes, bytes]]:
    """Return the key ranges in which IDS rows without an owner can be."""
    if backend.in_memory is not None:
        return [shard_range(backend.shard)]
    of_slots = (
        each for slot in backend.shard or (0,) for each in ownerless_ids_ranges(ids_scope(slot))
    )
    return [*ownerless_ids_ranges(backend.ids_scope, OF_SHARD), *of_slots]


class OlderIds:
    """Reads the DEDUP table, and tracks whether older ids still exist."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock

    def exist(self, backend: StorageBackend) -> bool:
        """Return whether there may be rows of earlier releases."""
        if not backend.older_ids_ms:
            return False
        now_ms = self._clock.wall_ms()
        if backend.older_ids_ms <= now_ms:
            has_rows = backend.store.keys(Table.DEDUP, *shard_range(backend.shard), 1)
            backend.older_ids_ms = now_ms + _SEARCH_STEP_MS if has_rows else 0
        return backend.older_ids_ms > 0

    def has_ownerless(self, backend: StorageBackend) -> bool:
        """Return whether there may be ids without an owner."""
        if not backend.ownerless_ids_ms:
            return False
        now_ms = self._clock.wall_ms()
        if backend.ownerless_ids_ms <= now_ms:
            ranges = _ownerless_ranges(backend)
            has_rows = any(backend.store.keys(Table.IDS, *each, 1) for each in ranges)
            backend.ownerless_ids_ms = now_ms + _SEARCH_STEP_MS if has_rows else 0
        return backend.ownerless_ids_ms > 0

    def find(self, mailbox: Mailbox, idempotency_id: bytes) -> tuple[int, bool] | None:
        """Like `IdempotencyIds.find`, in the DEDUP table, with and without the id's owner."""
        if not self.exist(mailbox.backend):
            return None
        store, now_ms = mailbox.backend.store, self._clock.wall_ms()
        for candidate in dict.fromkeys((idempotency_id, without_owner(idempotency_id))):
            shared_key = shared_ids_key(mailbox.id, candidate[:-1])
            shared_row = store.get(Table.DEDUP, shared_key)
            if shared_row is not None:
                for end, msg_id, until_ms in _ENTRY.iter_unpack(
                    verified_payload(shared_key, shared_row)
                ):
                    if end == candidate[-1] and until_ms > now_ms:
                        return msg_id, False

            single_key = dedup_key(mailbox.id, candidate)
            single_row = store.get(Table.DEDUP, single_key)
            if single_row is not None:
                msg_id, until_ms = _SINGLE.unpack(verified_payload(single_key, single_row))
                if until_ms > now_ms:
                    return msg_id, False
        return None

    def expire(self, backend: StorageBackend, row_key: bytes) -> None:
        """Delete a row if all its entries have ended."""
        row = backend.store.get(Table.DEDUP, row_key)
        if row is None:
            return
        entry_format = _ENTRY if is_shared_ids(row_key) else _SINGLE
        entries = entry_format.iter_unpack(verified_payload(row_key, row))
        if max(until_ms for *_, until_ms in entries) <= self._clock.wall_ms():
            backend.commit.batch.delete(Table.DEDUP, row_key)
