"""Writes the rows of all slots of a cluster as a single server has them.

This is the inverse of membership/conversion.py.

    EXPIRY     keys begin with their slot                    -> with slot 0
    ARCHIVE    unused objects are listed in their slot       -> in slot 0
    ACCOUNT    one row for each account in each slot         -> one row for each account
    AUDIT      a log for each slot                           -> one log, in the order of the times
    IDS        rows for all mailboxes of a slot              -> rows for all mailboxes
    TRANSFER   messages between slots, and their numbers     -> only messages that have not arrived;
                                                                the server stores them
    META       one row of mailbox counters for each slot     -> one row

All other rows stay as they are.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from heapq import merge
from itertools import groupby
from typing import Final

import msgspec

from broker_node.access.latest_logins import LOGIN_ROWS
from broker_node.cluster.replication.shard_log import SLOT_TABLES
from broker_node.mailbox.accounts import AccountRow
from broker_node.mailbox.audit_log import copy_row, time_of_row
from broker_node.mailbox.idempotency import ENTRIES_MAX, ENTRY, last_end_ms
from broker_node.mailbox.model import COUNTERS, Transfer
from broker_node.restoration.data_files import FileReader, FileWriter
from broker_node.storage.interface import Row, Table
from broker_node.storage.layout import (
    SEQUENCE_KEY,
    Direction,
    ExpiryKind,
    account_key,
    expiry_key,
    ids_scope,
    mailbox_range,
    pack_u64,
    sequence_key,
    slot_of,
    slot_range,
    transfer_key,
    unpack_audit_key,
    unpack_expiry_key,
    unpack_transfer_key,
    unpack_u64,
)
from broker_node.storage.records import moved, verified_payload
from broker_node.storage.timekeeper import TIME_KEY
from mq9.common.config.limits import SLOTS

_COMBINED: Final = (Table.ACCOUNT, Table.AUDIT, Table.IDS, Table.TRANSFER)
_accounts: Final = msgspec.msgpack.Decoder(AccountRow)
_transfers: Final = msgspec.msgpack.Decoder(Transfer)


def is_of_slot(key: bytes) -> bool:
    """Whether a row belongs to its whole slot, in a table whose keys begin with a mailbox id."""
    return not any(key[2:8])


def write_single(source: FileReader, target: FileWriter, slots: int) -> None:
    """Write the rows of `source` to `target` in the form of a single server.

    `source` has all `slots` of a cluster. Raises DATA_DAMAGED.
    """
    for table in SLOT_TABLES:
        for row in source.rows(table) if table not in _COMBINED else ():
            if key := _single_key(table, row[0]):
                target.put(table, key, moved(row, key))
    _combine_ids(source, target, slots)
    _combine_audit_logs(source, target, slots)
    _combine_accounts(source, target)
    _keep_undelivered(source, target)
    counters = [
        COUNTERS.unpack(found)
        for slot in range(slots)
        if (found := source.payload(Table.META, sequence_key(slot)))
    ]
    sequence, mailboxes = (
        max((last for last, _ in counters), default=0),
        sum(count for _, count in counters),
    )
    target.put_payload(Table.META, SEQUENCE_KEY, COUNTERS.pack(sequence, mailboxes))
    for row in source.rows(Table.META, *LOGIN_ROWS):
        target.put(Table.META, *row)
    if time := source.payload(Table.META, TIME_KEY):
        target.put_payload(Table.META, TIME_KEY, time)
    target.flush()


def _single_key(table: Table, key: bytes) -> bytes:
    """Return the key of a row on a single server; empty if the row is not needed there."""
    if table == Table.EXPIRY:
        # `_put_ids` writes new ones
        return b"" if unpack_expiry_key(key)[1] == ExpiryKind.IDS else b"\0\0" + key[2:]
    return b"\0\0" + key[2:] if table == Table.ARCHIVE and is_of_slot(key) else key


def _combine_ids(source: FileReader, target: FileWriter, slots: int) -> None:
    """Copy the idempotency ids, and merge the rows of all slots for one start of ids.

    If a merged row would be too large, each mailbox gets a row of its own.
    """
    for key, value in source.rows(Table.IDS):
        if not is_of_slot(key):
            _put_ids(target, key, verified_payload(key, value))
    shared = [source.rows(Table.IDS, *mailbox_range(ids_scope(slot))) for slot in range(slots)]
    for start, rows in groupby(merge(*shared, key=_start_of_ids), key=_start_of_ids):
        found = [entry for row in rows for entry in ENTRY.iter_unpack(verified_payload(*row))]
        entries = [entry for entry in found if entry[3]]
        # see `_FULL` in idempotency.py
        full_ms = max((until_ms for _, _, until_ms, mailbox in found if not mailbox), default=0)
        if len(entries) > ENTRIES_MAX:
            _put_in_mailboxes(source, target, start, entries)
            entries, full_ms = [], max(until_ms for _, _, until_ms, _ in found)
        entries += [(0, 0, full_ms, 0)] if full_ms else []
        _put_ids(
            target,
            pack_u64(ids_scope(None)) + start,
            b"".join(ENTRY.pack(*entry) for entry in entries),
        )


def _start_of_ids(row: Row) -> bytes:
    return row[0][8:]


def _put_in_mailboxes(
    source: FileReader, target: FileWriter, start: bytes, entries: list[tuple[int, ...]]
) -> None:
    by_mailbox: dict[int, list[tuple[int, ...]]] = defaultdict(list)
    for entry in entries:
        by_mailbox[entry[3]].append(entry)
    for mailbox, some in by_mailbox.items():
        key = pack_u64(mailbox) + start
        some.extend(ENTRY.iter_unpack(source.payload(Table.IDS, key)))
        newest = {
            entry[0]: ENTRY.pack(*entry) for entry in sorted(some, key=lambda entry: entry[2])
        }
        _put_ids(target, key, b"".join(newest.values()))


def _put_ids(target: FileWriter, key: bytes, entries: bytes) -> None:
    if entries:
        target.put_payload(Table.IDS, key, entries)
        target.put_payload(
            Table.EXPIRY, expiry_key(0, last_end_ms(entries), ExpiryKind.IDS, key), b""
        )


def _combine_audit_logs(source: FileReader, target: FileWriter, slots: int) -> None:
    """Merge the audit logs of all slots into one log, in the order of their times.

    The offsets begin after those of partition 0. So a reader that continues there gets events
    again, and skips none.
    """
    offset = max(
        (unpack_audit_key(key)[1] + 1 for key, _ in source.rows(Table.AUDIT, *slot_range(0))),
        default=0,
    )
    size = 0
    for old in merge(
        *(source.rows(Table.AUDIT, *slot_range(slot)) for slot in range(slots)), key=time_of_row
    ):
        row, offset = copy_row(verified_payload(*old), 0, offset, size)
        target.put(Table.AUDIT, *row)
        size += sum(map(len, row))


def _combine_accounts(source: FileReader, target: FileWriter) -> None:
    sums: dict[str, AccountRow] = {}
    for row in source.rows(Table.ACCOUNT):
        account = _accounts.decode(verified_payload(*row))
        sums.setdefault(account.name, AccountRow(account.name, account.groups)).add(
            account.mailboxes, account.size_bytes
        )
    for name, total in sums.items():
        target.put_payload(Table.ACCOUNT, account_key(name, None), msgspec.msgpack.encode(total))


def _keep_undelivered(source: FileReader, target: FileWriter) -> None:
    """Copy the transfers that their targets have not stored.

    The rows get new numbers, and are also right for a cluster that takes the data before a single
    server has run.

    The server stores them when it starts, since that needs its settings and its audit log.
    """
    numbers: Counter[tuple[int, int]] = Counter()
    for old_slot, payload in _undelivered(source):
        other = slot_of(_transfers.decode(payload).address)
        # only with another number of slots, both can be the same
        slot = (old_slot + (old_slot % SLOTS == other)) % SLOTS
        numbers[slot, other] += 1
        target.put_payload(
            Table.TRANSFER, transfer_key(slot, Direction.OUT, other, numbers[slot, other]), payload
        )
    for (slot, other), last in numbers.items():
        target.put_payload(
            Table.TRANSFER, transfer_key(slot, Direction.LAST_OUT, other, 0), pack_u64(last)
        )


def _undelivered(source: FileReader) -> Iterator[tuple[int, bytes]]:
    """The slot and the row of each message that its target has not stored.

    The source deletes its row some time after that.
    """
    for key, value in source.rows(Table.TRANSFER):
        slot, direction, other, number = unpack_transfer_key(key)
        if direction == Direction.OUT:
            last_in = source.payload(
                Table.TRANSFER, transfer_key(other, Direction.LAST_IN, slot, 0)
            )
            if not last_in or number > unpack_u64(last_in):
                yield slot, verified_payload(key, value)
