"""Gives the rows of a cluster with another number of slots the keys that they have with SLOTS slots.

The id of a mailbox begins with its slot, so each mailbox gets a new id. Rows that single_form.py combines stay in their old slot.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import gcd
from typing import Final

import msgspec

from broker_node.cluster.replication.slot_log import SLOT_TABLES
from broker_node.features.federation.rows import Kind, digest
from broker_node.features.schedules.store import unpack_entry
from broker_node.mailbox.model import COUNTERS, QUEUE_PREFIX, Definition
from broker_node.mailbox.writing.idempotency import ENTRY
from broker_node.restoration.data_files import FileReader, FileWriter, moved
from broker_node.restoration.single_form import is_of_slot
from broker_node.storage.interface import Row, Table
from broker_node.storage.layout import (
    ID_POSITIONS,
    SEQUENCE_BITS,
    ExpiryKind,
    expiry_key,
    mailbox_id,
    mailbox_key,
    mailbox_range,
    pack_u64,
    sequence_key,
    slot_of,
    unpack_expiry_key,
    unpack_u64,
)
from broker_node.storage.object_rows import ObjectRow, decode_head
from broker_node.storage.records import seal, unseal
from broker_node.storage.timekeeper import TIME_KEY
from mq9.limits import SLOTS

_BY_NAME: Final = (Table.MAILBOX, Table.AGENT, Table.AGENT_VECTOR)
_UNCHANGED: Final = (Table.ACCOUNT, Table.AUDIT, Table.TRANSFER)
_DIGEST: Final = slice(3, 19)  # in the keys of PEER and MQTT_SESSION
_definitions: Final = msgspec.msgpack.Decoder(Definition)


def change_slots(source: FileReader, target: FileWriter, slots: int, *, is_known: bool = True) -> None:
    """`source` has all `slots` of a cluster; if their number is not known, at most so many. Raises DATA_DAMAGED."""
    keys = _NewKeys(source, slots, gcd(slots, SLOTS) if is_known else 1)
    for table in SLOT_TABLES:
        for row in source.rows(table):
            for key in keys.of(table, row[0]):
                target.put(table, key, keys.value(table, row, key))
    target.put_payload(Table.META, sequence_key(0), COUNTERS.pack(keys.sequence, keys.mailboxes))
    if time := source.payload(Table.META, TIME_KEY):
        target.put_payload(Table.META, TIME_KEY, time)
    target.flush()


class _NewKeys:
    """Knows the new id of each mailbox. `sequence` and `mailboxes` are the new counters."""

    def __init__(self, source: FileReader, slots: int, step: int) -> None:
        """The old and the new slot of a name differ by a multiple of `step`."""
        counters = [COUNTERS.unpack(row) for slot in range(slots) if (row := source.payload(Table.META, sequence_key(slot)))]
        self.sequence: int = max((last for last, _ in counters), default=0)
        self.mailboxes: int = sum(count for _, count in counters)
        self._step = step
        self._ids: dict[int, int] = {}
        self._slots: dict[bytes, int] = {}  # by the digest of an address, for the marks of federation
        has_peers = any(True for _ in source.rows(Table.PEER))
        for key, value in source.rows(Table.MAILBOX):
            self._id(_definitions.decode(unseal(key, value)).mailbox, key[2:])
            if has_peers:
                self._slots[digest(key[2:])] = slot_of(key[2:])
        for slot in range(slots):  # the parts of a file can stay longer than their mailbox, and must be in the slot of their head
            for key, value in source.rows(Table.OBJECT, *mailbox_range(slot << SEQUENCE_BITS)):
                if key[8] == ObjectRow.HEAD:
                    head = decode_head(unseal(key, value))
                    self._id(head.mailbox, head.address)

    def _id(self, old: int, address: bytes = b"") -> int:
        """The rows of a removed mailbox only wait for their deletion, so any slot is right for them."""
        if old not in self._ids:
            self.sequence += 1
            self._ids[old] = mailbox_id(address, self.sequence)
        return self._ids[old]

    def _with_new_id(self, key: bytes) -> bytes:
        return pack_u64(self._id(unpack_u64(key[:8]))) + key[8:]

    def of(self, table: Table, key: bytes) -> Iterator[bytes]:
        """The keys of a row. A new table of another form needs a line here."""
        if table in _UNCHANGED:
            yield key
        elif table in _BY_NAME:
            name, zero, rest = key[2:].partition(b"\0")  # the other rows of an agent follow its registration
            yield mailbox_key(name) + zero + rest
        elif table == Table.EXPIRY:
            yield self._of_expiry(key)
        elif table in ID_POSITIONS:
            yield self._of_slot_row(table, key) if is_of_slot(key) else self._with_new_id(key)
        elif table == Table.MQTT_SESSION:
            yield slot_of(QUEUE_PREFIX + key[_DIGEST].hex().encode()).to_bytes(2) + key[2:]
        elif table == Table.PEER:
            yield self._of_peer(key)
        else:
            assert table == Table.KAFKA_OFFSET, f"the slot of rows of {table.name} is unknown"
            # No row has the name of the group. Each slot that it may have gets a copy, and unused copies expire.
            for slot in range(int.from_bytes(key[:2]) % self._step, SLOTS, self._step):
                yield slot.to_bytes(2) + key[2:]

    def _of_expiry(self, key: bytes) -> bytes:
        time_ms, kind, target = unpack_expiry_key(key)
        if not is_of_slot(target):
            target = self._with_new_id(target)
        if kind == ExpiryKind.MAILBOX:
            target = target[:8] + mailbox_key(target[10:])
        return expiry_key(int.from_bytes(target[:2]), time_ms, kind, target)

    def _of_slot_row(self, table: Table, key: bytes) -> bytes:
        if table == Table.OBJECT:
            return key[9:11] + key[2:]  # the digest begins with the slot
        if table == Table.SCHEDULE:
            entry = unpack_entry(key)
            new = pack_u64(self._id(entry.mailbox))
            return new[:2] + key[2 : len(key) - len(entry.name) - len(new)] + new + entry.name
        return key

    def _of_peer(self, key: bytes) -> bytes:
        """A queue of the outbox works in any slot, and needs only a key that no other one has."""
        slot = int.from_bytes(key[:2])
        if key[2] == Kind.MARK:
            return self._slots.get(key[-len(digest(b"")) :], slot % SLOTS).to_bytes(2) + key[2:]
        if slot < SLOTS:
            return key
        return (slot % SLOTS).to_bytes(2) + key[2:3] + digest(key[:2] + key[_DIGEST]) + key[_DIGEST.stop :]

    def value(self, table: Table, row: Row, key: bytes) -> bytes:
        """The value of a row for its new key."""
        if table == Table.IDS:
            entries = ENTRY.iter_unpack(unseal(*row))
            return seal(key, b"".join(ENTRY.pack(*entry[:3], entry[3] and self._id(entry[3])) for entry in entries))
        if table == Table.MAILBOX:
            definition = _definitions.decode(unseal(*row))
            return seal(key, msgspec.msgpack.encode(msgspec.structs.replace(definition, mailbox=self._id(definition.mailbox))))
        if table == Table.OBJECT and key[8] == ObjectRow.HEAD:
            head = decode_head(unseal(*row))
            return seal(key, msgspec.msgpack.encode(msgspec.structs.replace(head, mailbox=self._id(head.mailbox))))
        return moved(row, key)
