"""Converts the data of a single broker for the first member of a new cluster.

That member leads all slots. A single broker has some rows for all slots together. In a cluster,
these rows must be able to move with their slot:

    EXPIRY     keys begin with slot 0          -> with the slot of the mailbox
    ACCOUNT    one row for each account        -> one row for each account in each slot
    AUDIT      one log, that of slot 0         -> a log for each slot, with equal parts of the rows
    IDS        rows for all mailboxes          -> rows for all mailboxes of a slot
    META       one row of mailbox counters     -> one row for each slot

All other rows stay as they are, because the ids of mailboxes contain the slot. SLOT rows make a log
without entries, so that a replica gets all rows. One transaction contains everything: after a crash
or on a full disk, the data is still that of a single broker.
"""

import logging
import secrets
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final

import msgspec

from broker_node.cluster.membership.disk_identity import CLUSTER_KEY, DISK_KEY, read_id
from broker_node.cluster.replication.shard_log import SlotRow, encode
from broker_node.mailbox.accounts import AccountRow
from broker_node.mailbox.audit_log import copy_row
from broker_node.mailbox.idempotency import last_end_ms, split_entries
from broker_node.mailbox.model import COUNTERS, Definition
from broker_node.storage.interface import Batch, Row, Table
from broker_node.storage.layout import (
    SEQUENCE_KEY,
    ExpiryKind,
    account_key,
    expiry_key,
    ids_scope,
    pack_u64,
    sequence_key,
    slot_range,
    unpack_expiry_key,
)
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.records import unpack_state, verified_payload, with_checksum
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import SLOTS
from mq9.errors import StorageError, error
from mq9.protocol.address import OWN_LETTERS

log = logging.getLogger("mq9.cluster")

_ROWS: Final = internal_bound("cluster.conversion.rows", 10_000)  # in one batch
_BYTES: Final = 16 * 1024 * 1024
_FIRST_OFFSET: Final = 1  # of the logs
_ALL_MAILBOXES: Final = pack_u64(ids_scope(None))  # begins the IDS rows that all mailboxes share

_definitions: Final = msgspec.msgpack.Decoder(Definition)
_accounts: Final = msgspec.msgpack.Decoder(AccountRow)


def needs_conversion(store: LmdbStore) -> bool:
    """Return True for the data of a single broker, and False if it is converted already.

    Raises INVALID_REQUEST for a member of a cluster.
    """
    if read_id(store, CLUSTER_KEY):
        raise error(
            "INVALID_REQUEST",
            reason=f"{store.directory} is the data directory of one member of a cluster",
        )
    return not read_id(store, DISK_KEY)


def convert(store: LmdbStore, disk_id: bytes = b"", cluster_id: bytes = b"") -> None:
    """Convert the data, if it `needs_conversion`.

    With `cluster_id`, the same transaction makes it the data of a member, which the cluster knows
    by `disk_id`. Raises STORAGE_FULL or STORAGE_FAILED; then nothing has changed.
    """
    ids = Batch()
    ids.put(Table.META, DISK_KEY, with_checksum(DISK_KEY, disk_id or secrets.token_bytes(16)))
    if cluster_id:
        ids.put(Table.META, CLUSTER_KEY, with_checksum(CLUSTER_KEY, cluster_id))
    changes: Iterable[Batch] = _changes(store) if needs_conversion(store) else ()
    store.commit_together(chain(changes, [ids]))


def _changes(store: LmdbStore) -> Iterator[Batch]:
    """Yield all changes of rows. Until they are committed, `store` returns the old rows."""
    yield from _move_expiry(store)
    yield from _distribute_ids(store)
    yield from _distribute_audit_log(store)
    batch = Batch()
    _count_mailboxes(store, batch)
    for slot in range(SLOTS):
        begin_log(batch, slot)
    yield batch


def begin_log(batch: Batch, slot: int) -> None:
    """Stage the log of a slot whose rows are older than its cluster."""
    key = slot_range(slot)[0]
    batch.put(
        Table.SLOT, key, with_checksum(key, encode(SlotRow(_FIRST_OFFSET, [(0, _FIRST_OFFSET)])))
    )


def _chunks(store: LmdbStore, table: Table) -> Iterator[list[Row]]:
    """Yield all rows of a table, in lists of a limited size."""
    start, stop = slot_range(None)
    while rows := store.scan(table, start, stop, _ROWS, _BYTES):
        yield rows
        start = rows[-1][0] + b"\0"


def _intact_payload(key: bytes, value: bytes | None) -> bytes | None:
    """Return the payload of a record, or None if the record is missing or corrupt."""
    try:
        return verified_payload(key, value) if value is not None else None
    except StorageError as failure:
        log.warning("the conversion ignores a record: %s; run `mq9 verify`", failure.text)
        return None


def _move_expiry(store: LmdbStore) -> Iterator[Batch]:
    """Move each expiry row to the slot of its target."""
    for rows in _chunks(store, Table.EXPIRY):
        batch = Batch()
        for key, value in rows:
            if _intact_payload(key, value) is None:  # A corrupt key may name any message.
                continue
            time_ms, kind, target = unpack_expiry_key(key)
            batch.delete(Table.EXPIRY, key)
            # `_distribute_ids` writes new expiry rows for the ids that all mailboxes share.
            is_of_shared_ids = kind == ExpiryKind.IDS and target.startswith(_ALL_MAILBOXES)
            if not is_of_shared_ids:
                new = expiry_key(_slot_of_key(target), time_ms, kind, target)
                batch.put(Table.EXPIRY, new, with_checksum(new, b""))
        yield batch


def _distribute_ids(store: LmdbStore) -> Iterator[Batch]:
    """Give each slot the idempotency ids of its mailboxes."""
    for rows in _chunks(store, Table.IDS):
        batch = Batch()
        for key, value in rows:
            payload = _intact_payload(key, value) if key.startswith(_ALL_MAILBOXES) else None
            if payload is None:
                continue  # The row belongs to one mailbox, or is corrupt.
            batch.delete(Table.IDS, key)  # This comes first, because slot 0 may use the key again.
            for slot, entries in split_entries(payload).items():
                new = pack_u64(ids_scope(slot)) + key[len(_ALL_MAILBOXES) :]
                batch.put(Table.IDS, new, with_checksum(new, entries))
                row = expiry_key(slot, last_end_ms(entries), ExpiryKind.IDS, new)
                batch.put(Table.EXPIRY, row, with_checksum(row, b""))
        yield batch


def _distribute_audit_log(store: LmdbStore) -> Iterator[Batch]:
    """Spread the audit rows over all slots, so that no single broker gets all of them."""
    offsets, sizes, slot = [0] * SLOTS, [0] * SLOTS, 0
    for rows in _chunks(store, Table.AUDIT):
        batch = Batch()
        for key, value in rows:
            batch.delete(Table.AUDIT, key)  # This comes first: slot 0 may use the key again.
            payload = _intact_payload(key, value)
            if payload is not None:
                row, offsets[slot] = copy_row(payload, slot, offsets[slot], sizes[slot])
                batch.put(Table.AUDIT, *row)
                sizes[slot] += sum(map(len, row))
                slot = (slot + 1) % SLOTS
        yield batch


def _count_mailboxes(store: LmdbStore, batch: Batch) -> None:
    """Stage the number of mailboxes in each slot, in total and for each account."""
    groups: dict[str, tuple[str, ...]] = {}  # of each account
    for rows in _chunks(store, Table.ACCOUNT):
        for key, value in rows:
            batch.delete(Table.ACCOUNT, key)
            payload = _intact_payload(key, value)
            if payload is not None:
                account = _accounts.decode(payload)
                groups[account.name] = account.groups
    mailboxes = [0] * SLOTS
    accounts: dict[tuple[int, str], AccountRow] = {}
    for rows in _chunks(store, Table.MAILBOX):
        for key, value in rows:
            slot = _slot_of_key(key)
            mailboxes[slot] += 1
            payload = _intact_payload(key, value)
            definition = _definitions.decode(payload) if payload is not None else None
            if definition is not None and definition.account:
                name = definition.account
                row = accounts.setdefault((slot, name), AccountRow(name, groups.get(name, ())))
                # The own dead letters of a mailbox count only with their bytes.
                row.add(0 if key.endswith(OWN_LETTERS) else 1, _size_of(store, definition.mailbox))
    for (slot, name), row in accounts.items():
        key = account_key(name, slot)
        batch.put(Table.ACCOUNT, key, with_checksum(key, msgspec.msgpack.encode(row)))
    counters = store.get(Table.META, SEQUENCE_KEY)
    last_sequence = (
        COUNTERS.unpack(verified_payload(SEQUENCE_KEY, counters))[0] if counters is not None else 0
    )
    batch.delete(Table.META, SEQUENCE_KEY)
    for slot, count in enumerate(mailboxes):
        key = sequence_key(slot)
        batch.put(Table.META, key, with_checksum(key, COUNTERS.pack(last_sequence, count)))


def _size_of(store: LmdbStore, mailbox: int) -> int:
    """Return the bytes of all messages in a mailbox; 0 if its state is missing or corrupt."""
    key = pack_u64(mailbox)
    value = store.get(Table.STATE, key)
    if value is None or _intact_payload(key, value) is None:
        return 0
    return unpack_state(key, value).size


def _slot_of_key(key: bytes) -> int:
    """Return the slot in a key that begins with it, or with the id of a mailbox."""
    return int.from_bytes(key[:2])
