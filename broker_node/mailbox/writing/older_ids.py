"""Idempotency ids in the rows of earlier releases, and those without an owner, which are valid for all users.

Until feature level 3, the table DEDUP contained the ids of each mailbox: one in each row, or several that differ only in their
last character. While a cluster contains such brokers, each new id gets a row, which all releases can read. Ids end after at most
a day.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Final

from broker_node.mailbox.model import Mailbox, StorageBackend
from broker_node.storage.interface import Table
from broker_node.storage.layout import (
    OF_SHARD,
    ExpiryKind,
    dedup_key,
    ids_scope,
    is_shared_ids,
    ownerless_ids_ranges,
    shard_range,
    shared_ids_key,
    without_owner,
)
from broker_node.storage.records import seal, unseal
from mq9.clock import Clock

_ENTRY: Final = struct.Struct(">BqQ")  # the last character of the id, msg_id, until_ms
_SINGLE: Final = struct.Struct(">qQ")  # msg_id, until_ms
_SEARCH_STEP_MS: Final = 60_000  # how often the broker looks whether such rows still exist


def _ownerless_ranges(backend: StorageBackend) -> list[tuple[bytes, bytes]]:
    if backend.in_memory is not None:
        return [shard_range(backend.shard)]
    of_slots = (
        each for slot in backend.shard or (0,) for each in ownerless_ids_ranges(ids_scope(slot))
    )
    return [*ownerless_ids_ranges(backend.ids_scope, OF_SHARD), *of_slots]


class OlderIds:
    """Finds these ids. The attributes of `StorageBackend` say when to look for rows again: never if there are none."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock

    def exist(self, backend: StorageBackend) -> bool:
        """Whether there may be rows of earlier releases."""
        if backend.older_ids_ms and backend.older_ids_ms <= (now_ms := self._clock.wall_ms()):
            has_rows = backend.store.keys(Table.DEDUP, *shard_range(backend.shard), 1)
            backend.older_ids_ms = now_ms + _SEARCH_STEP_MS if has_rows else 0
        return backend.older_ids_ms > 0

    def has_ownerless(self, backend: StorageBackend) -> bool:
        """Whether there may be ids without an owner."""
        if backend.ownerless_ids_ms and backend.ownerless_ids_ms <= (
            now_ms := self._clock.wall_ms()
        ):
            ranges = _ownerless_ranges(backend)
            has_rows = any(backend.store.keys(Table.IDS, *each, 1) for each in ranges)
            backend.ownerless_ids_ms = now_ms + _SEARCH_STEP_MS if has_rows else 0
        return backend.ownerless_ids_ms > 0

    def find(self, mailbox: Mailbox, idempotency_id: bytes) -> tuple[int, bool] | None:
        """See `IdempotencyIds.find`."""
        if not self.exist(mailbox.backend):
            return None
        store, now_ms = mailbox.backend.store, self._clock.wall_ms()
        for each in dict.fromkeys((idempotency_id, without_owner(idempotency_id))):
            row_key = shared_ids_key(mailbox.id, each[:-1])
            row = store.get(Table.DEDUP, row_key)
            for end, msg_id, until_ms in (
                _ENTRY.iter_unpack(unseal(row_key, row)) if row is not None else ()
            ):
                if end == each[-1] and until_ms > now_ms:
                    return msg_id, False
            row_key = dedup_key(mailbox.id, each)
            row = store.get(Table.DEDUP, row_key)
            if row is not None:
                msg_id, until_ms = _SINGLE.unpack(unseal(row_key, row))
                if until_ms > now_ms:
                    return msg_id, False
        return None

    def write(
        self, backend: StorageBackend, start: bytes, entries: Iterable[tuple[int, int, int, int]]
    ) -> None:
        """Stage ids for brokers of earlier releases: (last character, msg_id, until_ms, mailbox) for each."""
        backend.older_ids_ms = self._clock.wall_ms() + _SEARCH_STEP_MS
        batch = backend.commit.batch
        for end, msg_id, until_ms, mailbox in entries:
            row_key = dedup_key(mailbox, start + bytes((end,)))
            batch.put(Table.DEDUP, row_key, seal(row_key, _SINGLE.pack(msg_id, until_ms)))
            backend.put_expiry(until_ms, ExpiryKind.DEDUP, row_key)

    def expire(self, backend: StorageBackend, row_key: bytes) -> None:
        """Delete a row whose entries have ended."""
        row = backend.store.get(Table.DEDUP, row_key)
        if row is not None:
            entries = (_ENTRY if is_shared_ids(row_key) else _SINGLE).iter_unpack(
                unseal(row_key, row)
            )
            if max(until_ms for *_, until_ms in entries) <= self._clock.wall_ms():
                backend.commit.batch.delete(Table.DEDUP, row_key)
