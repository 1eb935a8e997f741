"""Idempotency ids: if a client sends a message again with the same id, the broker stores nothing.

Ids that differ only in their last character share a row, for all mailboxes of a shard: a client numbers its messages with one
counter, whatever their mailbox. So 16 messages with ascending hexadecimal ids need one row. It has one entry for each message:
this character, the msg_id, the time until which the id is known, and the mailbox. Rows are written once per commit, immediately
before it closes. A delayed message has no msg_id yet: its entry contains its negative delay id, or -1 if it has none.

A row becomes full if a client sends the same ids to many mailboxes. Then it has an entry that says so, and further ids are in
rows that belong to their mailbox. Mailboxes in memory have only such rows, because their user pays for them.
While a shard prepares a split or a merge, each of its slots has own rows (id_mover.py).

With access control, an id begins with its owner (`owner_of_ids`), so that the ids of different users have nothing in common. Ids
that were stored without an owner, by an earlier release or without access control, are valid for all users until their time ends.
"""

from __future__ import annotations

import struct
from collections import defaultdict
from contextlib import suppress
from itertools import islice
from typing import Final

from broker_node.mailbox.host import PartitionOwner
from broker_node.mailbox.model import IdRow, Mailbox, StorageBackend
from broker_node.mailbox.writing.older_ids import OlderIds
from broker_node.storage.interface import Table
from broker_node.storage.layout import (
    OF_SHARD,
    SEQUENCE_BITS,
    ExpiryKind,
    has_owner,
    ids_key,
    ids_scope,
    moved_ids_key,
    start_in_ids_key,
    without_owner,
)
from broker_node.storage.records import seal, unseal
from mq9.clock import Clock
from mq9.errors import Mq9Error, StorageError
from mq9.features import DELAY_IDS, OWNED_IDS, SLOT_IDS
from mq9.limits import SLOTS

ENTRY: Final = struct.Struct(">BqQQ")  # the last character of the id, msg_id, until_ms, mailbox
ENTRIES_MAX: Final = 128  # in a row that mailboxes share
_pack_entry: Final = ENTRY.pack
# the key of the entry which says that there are ids in the rows of mailboxes; its time is the last
# one of them
_FULL: Final = 0
_FULL_STEP_MS: Final = 3_600_000  # this time is later than necessary, so that it rarely changes
# a row stays so much longer than its ids, so that the next ones need no further EXPIRY row
_EXPIRY_STEP_MS: Final = 60_000
_IDS, _OF_IDS = Table.IDS, ExpiryKind.IDS  # reading a member of an enum is slow
_RECENT_MAX: Final = 8_192  # rows without changes that stay in memory
_RECENT_IN_SLOT_MAX: Final = 256  # the same for each slot of a shard
_RECENT_STEP: Final = 32  # one of so many rows is removed when there are too many


class IdempotencyIds:
    """The idempotency ids of all mailboxes in one partition."""

    def __init__(self, clock: Clock, owner: PartitionOwner) -> None:
        self._clock = clock
        self._owner = owner
        self._older = OlderIds(clock)

    # --- Finding --------------------------------------------------------------------------------------------------

    def find(
        self, mailbox: Mailbox, idempotency_id: bytes, *, has_delay_id: bool = False
    ) -> tuple[int, bool] | None:
        """The msg_id of the message with this id, and whether it may not be durable yet. None if there is no such message.

        The msg_id of a delayed message is -1, or with `has_delay_id` its negative delay id.
        """
        found = self._find(mailbox, idempotency_id)
        if found is None and self._may_be_elsewhere(mailbox.backend, idempotency_id):
            if has_owner(idempotency_id):
                found = self._find(mailbox, without_owner(idempotency_id))
            found = found or self._older.find(mailbox, idempotency_id)
        return found if found is None or found[0] >= 0 or has_delay_id else (-1, found[1])

    @property
    def has_delay_ids(self) -> bool:
        """Whether all brokers know the ids of delayed messages."""
        return self._owner.feature_level >= DELAY_IDS

    def _may_be_elsewhere(self, backend: StorageBackend, start: bytes) -> bool:
        """Whether ids can be in rows of earlier releases, or have no owner although this one has."""
        return self._older.exist(backend) or (
            has_owner(start) and self._older.has_ownerless(backend)
        )

    def _find(self, mailbox: Mailbox, idempotency_id: bytes) -> tuple[int, bool] | None:
        backend, start = mailbox.backend, idempotency_id[:-1]
        found = self._find_in(self._row(mailbox, start), mailbox, idempotency_id[-1])
        if found is None and backend.are_ids_moving:
            return self._find_in(
                self._shared_row(mailbox, start, backend.ids_kind ^ OF_SHARD),
                mailbox,
                idempotency_id[-1],
            )
        return found

    def _find_in(self, row: IdRow, mailbox: Mailbox, end: int) -> tuple[int, bool] | None:
        entry = row.entries.get(mailbox.id << 8 | end)
        if entry is not None:
            _, msg_id, until_ms, _ = ENTRY.unpack(entry)
            if until_ms > self._clock.wall_ms():
                return msg_id, row.is_changed or row.commits > 0
        if _FULL in row.entries:
            return self._find_in(self._moved_row(mailbox.backend, row, mailbox.id), mailbox, end)
        return None

    # --- Staging --------------------------------------------------------------------------------------------------

    def stage(self, mailbox: Mailbox, idempotency_id: bytes, msg_id: int, until_ms: int) -> None:
        """Store an id with the open batch. `find` returns it until this time."""
        idempotency_id = self._stored(idempotency_id)
        row = self._row(mailbox, idempotency_id[:-1])
        self._stage(mailbox, row, idempotency_id[-1:], msg_id, until_ms)

    def stage_new(
        self, mailbox: Mailbox, start: bytes, ends: bytes, first_id: int, until_ms: int
    ) -> int:
        """`stage` for consecutive messages, whose ids consist of `start` and one character of `ends`.

        Returns how many. A message with the next id exists, or the row is damaged.
        """
        count = 0
        with suppress(StorageError):
            row = self._row(mailbox, self._stored(start))
            entries, mailbox_bits = row.entries, mailbox.id << 8
            may_exist = (
                _FULL in entries
                or self._may_be_elsewhere(mailbox.backend, start)
                or len(set(ends)) < len(ends)
            )
            if (
                may_exist
                or mailbox.backend.are_ids_moving
                or any(mailbox_bits | end in entries for end in ends)
            ):
                while (
                    count < len(ends)
                    and self.find(mailbox, start + ends[count : count + 1]) is None
                ):
                    self._stage(mailbox, row, ends[count : count + 1], first_id + count, until_ms)
                    count += 1
            else:
                self._stage(mailbox, row, ends, first_id, until_ms)
                count = len(ends)
        return count

    def plain_entries(
        self, owner: bytes, until_ms: int, mailbox: Mailbox, start: bytes
    ) -> dict[int, bytes] | None:
        """The entries of the row of these ids, to which the caller adds some. None: it needs `stage_new`."""
        backend = mailbox.backend
        if backend.in_memory is not None or backend.are_ids_moving:
            return None
        try:
            if (owner or backend.older_ids_ms) and self._may_be_elsewhere(backend, owner + start):
                return None
            row = self._row(mailbox, self._stored(owner + start) if owner else start)
        except StorageError:
            return None
        if _FULL in row.entries:
            return None
        self._mark_changed(backend, row, until_ms)
        return row.entries

    def _stored(self, idempotency_id: bytes) -> bytes:
        """The id as all brokers of the cluster find it."""
        return (
            idempotency_id
            if self._owner.feature_level >= OWNED_IDS
            else without_owner(idempotency_id)
        )

    def _stage(
        self, mailbox: Mailbox, row: IdRow, ends: bytes, first_id: int, until_ms: int
    ) -> None:
        backend = mailbox.backend
        if (
            row.is_shared
            and len(row.entries) + len(ends) > ENTRIES_MAX
            and not self._make_room(row, len(ends))
        ):
            row = self._overflow(backend, row, mailbox.id, until_ms)
        mailbox_id = mailbox.id
        mailbox_bits = mailbox_id << 8
        for msg_id, end in enumerate(ends, first_id):
            row.entries[mailbox_bits | end] = _pack_entry(end, msg_id, until_ms, mailbox_id)
        self._mark_changed(backend, row, until_ms)

    def _overflow(
        self, backend: StorageBackend, row: IdRow, mailbox_id: int, until_ms: int
    ) -> IdRow:
        """Note that a shared row is full, and return that of the mailbox."""
        if _end_ms(row, _FULL) < until_ms:
            row.entries[_FULL] = _pack_entry(0, 0, until_ms + _FULL_STEP_MS, 0)
            self._mark_changed(backend, row, until_ms + _FULL_STEP_MS)
        return self._moved_row(backend, row, mailbox_id)

    def _make_room(self, row: IdRow, count: int) -> bool:
        """Remove the entries that have ended. Returns whether the row can have so many more."""
        if _FULL not in row.entries:
            now_ms = self._clock.wall_ms()
            row.entries = {
                key: entry for key, entry in row.entries.items() if ENTRY.unpack(entry)[2] > now_ms
            }
        return len(row.entries) + count <= ENTRIES_MAX

    def _mark_changed(self, backend: StorageBackend, row: IdRow, until_ms: int) -> None:
        """Write the row with the open batch."""
        if until_ms > row.until_ms:  # noqa: PLR1730  # `max` takes longer
            row.until_ms = until_ms
        if not row.is_changed:
            row.is_changed = True
            if not has_owner(row.start):
                # no search for such rows is needed before
                backend.ownerless_ids_ms = until_ms + _EXPIRY_STEP_MS
            backend.recent_id_rows.pop(row.key, None)
            backend.staged_id_rows[row.key] = row
            backend.changed_id_rows.append(row)
            if len(backend.changed_id_rows) == 1:
                backend.commit.then(_on_stored, backend, backend.changed_id_rows)

    def move(self, backend: StorageBackend, key: bytes) -> int:
        """Move the ids of a row to where new ids are stored, in an atomic block. Returns how many entries this writes."""
        assert backend.shard is not None
        source, count = self._load(backend, key, start_in_ids_key(key), is_shared=True), 0
        for name, entry in source.entries.items():
            _, _, until_ms, mailbox_id = ENTRY.unpack(entry)
            slots = (
                backend.shard[:1]
                if backend.ids_kind
                else backend.shard
                if name == _FULL
                else (mailbox_id >> SEQUENCE_BITS,)
            )
            if name != _FULL and mailbox_id >> SEQUENCE_BITS not in backend.shard:
                continue  # the shard was larger, before the meta service returned to an older state
            for slot in slots:
                row = self._moved_row(backend, source, ids_scope(slot), backend.ids_kind)
                if name != _FULL and name not in row.entries and len(row.entries) >= ENTRIES_MAX:
                    row = self._overflow(backend, row, mailbox_id, until_ms)
                if _end_ms(row, name) < until_ms:
                    row.entries[name] = entry
                    self._mark_changed(backend, row, until_ms)
            count += len(slots)
        source.entries = {}
        self._mark_changed(backend, source, self._clock.wall_ms())
        return count

    # --- Rows -----------------------------------------------------------------------------------------------------

    def write(self, backend: StorageBackend) -> None:
        """The open batch closes: put the changed rows into it."""
        rows = backend.changed_id_rows
        if not rows:
            return
        batch, is_old = backend.commit.batch, self._owner.feature_level < SLOT_IDS
        for row in rows:
            row.is_changed = False
            row.commits += 1
            if is_old:
                self._older.write(
                    backend,
                    row.start,
                    [ENTRY.unpack(entry) for key, entry in row.entries.items() if key != _FULL],
                )
                continue
            if not row.entries:
                batch.delete(_IDS, row.key)
                continue
            batch.put(_IDS, row.key, seal(row.key, b"".join(row.entries.values())))
            if row.until_ms > row.expiry_ms:
                # not rounded, so that new EXPIRY rows are on the same page
                row.expiry_ms = row.until_ms + _EXPIRY_STEP_MS
                backend.put_expiry(row.expiry_ms, _OF_IDS, row.key)
        backend.changed_id_rows = []

    def expire(self, backend: StorageBackend, kind: int, row_key: bytes) -> None:
        """Delete a row, unless it has newer entries, which have another EXPIRY row."""
        if kind == ExpiryKind.DEDUP:
            self._older.expire(backend, row_key)
        elif row_key not in backend.staged_id_rows:
            # otherwise, the store does not have the newest entries yet
            row = backend.store.get(Table.IDS, row_key)
            # None: with its mailbox
            if row is None or last_end_ms(unseal(row_key, row)) <= self._clock.wall_ms():
                backend.commit.batch.delete(Table.IDS, row_key)
                backend.recent_id_rows.pop(row_key, None)

    def _row(self, mailbox: Mailbox, start: bytes) -> IdRow:
        """The row of all ids that consist of `start` and one more character."""
        backend = mailbox.backend
        row = backend.latest_id_row
        if row is None or row.start != start:
            if backend.in_memory is not None:
                return self._load(backend, ids_key(mailbox.id, start), start, is_shared=False)
            if backend.are_ids_moving:
                return self._shared_row(mailbox, start, backend.ids_kind)
            row = backend.latest_id_row = self._load(
                backend, ids_key(backend.ids_scope, start, backend.ids_kind), start, is_shared=True
            )
            row.start = start  # `move` may have known only its digest
        return row

    def _shared_row(self, mailbox: Mailbox, start: bytes, kind: int) -> IdRow:
        """That of the shard or of the slot."""
        scope = mailbox.backend.ids_scope if kind else ids_scope(mailbox.slot)
        return self._load(mailbox.backend, ids_key(scope, start, kind), start, is_shared=True)

    def _moved_row(self, backend: StorageBackend, row: IdRow, scope: int, kind: int = 0) -> IdRow:
        """The row for the same ids in another scope."""
        return self._load(
            backend,
            moved_ids_key(row.key, scope, kind),
            row.start,
            is_shared=not scope % (1 << SEQUENCE_BITS),
        )

    def _load(self, backend: StorageBackend, key: bytes, start: bytes, *, is_shared: bool) -> IdRow:
        row = backend.staged_id_rows.get(key) or backend.recent_id_rows.get(key)
        if row is None:
            row = IdRow(start, key, {}, is_shared)
            if (stored := backend.store.get(_IDS, key)) is not None:
                now_ms, found = self._clock.wall_ms(), ENTRY.iter_unpack(unseal(key, stored))
                row.entries = {
                    entry[3] << 8 | entry[0]: _pack_entry(*entry)
                    for entry in found
                    if entry[2] > now_ms
                }
                _keep(backend, row)
        return row


class NewIds:
    """Stages the ids of consecutive messages to different mailboxes, which usually need only one row."""

    def __init__(self, ids: IdempotencyIds, owner: bytes, until_ms: int) -> None:
        self._ids = ids
        self._owner = owner
        self._until_ms = until_ms
        self._start = b""
        self._entries: dict[int, bytes] | None = None

    def add(self, mailbox: Mailbox, idempotency_id: bytes, msg_id: int) -> bool:
        """Stage an id. False: a message with this id exists, or the row is damaged."""
        end, entries = idempotency_id[-1], self._entries
        if entries is None or idempotency_id[:-1] != self._start:
            self._start = idempotency_id[:-1]
            entries = self._entries = self._ids.plain_entries(
                self._owner, self._until_ms, mailbox, self._start
            )
        if entries is None or len(entries) >= ENTRIES_MAX:
            self._entries = None  # `stage_new` can replace them
            return (
                self._ids.stage_new(
                    mailbox, self._owner + self._start, idempotency_id[-1:], msg_id, self._until_ms
                )
                == 1
            )
        key = mailbox.id << 8 | end
        if key in entries:
            return False
        entries[key] = _pack_entry(end, msg_id, self._until_ms, mailbox.id)
        return True


def last_end_ms(entries: bytes) -> int:
    """When the last id of a row ends."""
    return max(int(until_ms) for _, _, until_ms, _ in ENTRY.iter_unpack(entries))


def split_entries(entries: bytes) -> dict[int, bytes]:
    """The entries of a row for all mailboxes, by slot."""
    found: dict[int, bytes] = defaultdict(bytes)
    for entry in ENTRY.iter_unpack(entries):
        is_full = entry[3] == _FULL  # then the mailboxes of any slot can have rows of their own
        for slot in range(SLOTS) if is_full else (entry[3] >> SEQUENCE_BITS,):
            found[slot] += _pack_entry(*entry)
    return found


def _end_ms(row: IdRow, name: int) -> int:
    """When an entry ends; 0 if the row does not have it."""
    return int(ENTRY.unpack(row.entries[name])[2]) if name in row.entries else 0


def _keep(backend: StorageBackend, row: IdRow) -> None:
    """Keep a row without changes in memory, because its client probably sends the next id."""
    recent = backend.recent_id_rows
    recent[row.key] = row
    if len(recent) > (
        _RECENT_MAX if backend.shard is None else _RECENT_IN_SLOT_MAX * len(backend.shard)
    ):
        for key in list(islice(recent, len(recent) // _RECENT_STEP)):
            del recent[key]


def _on_stored(failure: Mq9Error | None, backend: StorageBackend, rows: list[IdRow]) -> None:
    """The commit of these rows has returned. After a failure, the mailboxes are reset."""
    if failure is None:
        for row in rows:
            row.commits -= 1
            if not row.commits and not row.is_changed:
                del backend.staged_id_rows[row.key]
                # else the next id is in another slot
                if backend.shard is None or backend.ids_kind or len(row.entries) > 1:
                    _keep(backend, row)
