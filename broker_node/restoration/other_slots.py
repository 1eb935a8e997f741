"""Converts the keys of a cluster with another number of slots to those for SLOTS slots.

The id of a mailbox begins with its slot, so each mailbox gets a new id. Rows that single_form.py
combines stay in their old slot. The extensions know the keys of their own tables: see
`Extension.key_rules`.
"""

from collections.abc import Iterable, Iterator
from math import gcd
from typing import Final

import msgspec

from broker_node.access.latest_logins import LOGIN_ROWS
from broker_node.cluster.replication.shard_log import SLOT_TABLES
from broker_node.dispatch.extension import Extension
from broker_node.installed import EXTENSIONS
from broker_node.mailbox.idempotency import ENTRY
from broker_node.mailbox.model import COUNTERS, Definition
from broker_node.restoration.data_files import FileReader, FileWriter
from broker_node.restoration.single_form import is_of_slot
from broker_node.storage.interface import Row, Table
from broker_node.storage.layout import (
    ID_POSITIONS,
    SEQUENCE_BITS,
    ExpiryKind,
    StepRow,
    expiry_key,
    mailbox_id,
    mailbox_key,
    mailbox_range,
    name_in_pin_key,
    pack_u64,
    pin_key,
    reply_key,
    sequence_key,
    slot_of,
    unpack_expiry_key,
    unpack_u64,
)
from broker_node.storage.object_rows import ObjectRow, decode_header
from broker_node.storage.records import moved, verified_payload, with_checksum
from broker_node.storage.timekeeper import TIME_KEY
from mq9.common.config.limits import SLOTS
from mq9.errors import error

_BY_NAME: Final = (Table.MAILBOX, Table.AGENT, Table.AGENT_VECTOR)
_UNCHANGED: Final = (Table.ACCOUNT, Table.AUDIT, Table.TRANSFER)
_COMBINED_LATER: Final = (Table.ARCHIVE, Table.IDS)  # their rows for a whole slot
_definitions: Final = msgspec.msgpack.Decoder(Definition)


def change_slots(
    source: FileReader,
    target: FileWriter,
    slots: int,
    *,
    is_known: bool = True,
    extensions: Iterable[type[Extension]] = EXTENSIONS,
) -> None:
    """Copy the rows of `source` to `target`, with their keys for SLOTS slots.

    `source` has all `slots` of a cluster; if their number is not known, at most so many. Raises
    DATA_DAMAGED, or INVALID_REQUEST for rows of an extension that is not installed.
    """
    keys = _NewKeys(source, slots, gcd(slots, SLOTS) if is_known else 1, extensions)
    for table in SLOT_TABLES:
        for row in source.rows(table):
            for key in keys.of(table, row[0]):
                target.put(table, key, keys.value(table, row, key))
    target.put_payload(Table.META, sequence_key(0), COUNTERS.pack(keys.sequence, keys.mailboxes))
    for row in source.rows(Table.META, *LOGIN_ROWS):
        target.put(Table.META, *row)
    if time := source.payload(Table.META, TIME_KEY):
        target.put_payload(Table.META, TIME_KEY, time)
    target.flush()


def _of_pin(key: bytes) -> bytes:
    name = name_in_pin_key(key)
    if key[8] == StepRow.REPLY:
        return reply_key(name)
    return pin_key(slot_of(name), name, kind=key[8])


class _NewKeys:
    """The `SlotChange` of a restore, which knows the new id of each mailbox.

    `sequence` and `mailboxes` are the new counters.
    """

    def __init__(
        self, source: FileReader, slots: int, step: int, extensions: Iterable[type[Extension]]
    ) -> None:
        counters = [
            COUNTERS.unpack(row)
            for slot in range(slots)
            if (row := source.payload(Table.META, sequence_key(slot)))
        ]
        self.sequence: int = max((last for last, _ in counters), default=0)
        self.mailboxes: int = sum(count for _, count in counters)
        self.step = step
        self._source = source
        self._ids: dict[int, int] = {}
        for key, value in source.rows(Table.MAILBOX):
            self.new_id(_definitions.decode(verified_payload(key, value)).mailbox, key[2:])
        # the parts of a file can stay longer than their mailbox, and must be in the slot of their
        # header
        for slot in range(slots):
            for key, value in source.rows(Table.OBJECT, *mailbox_range(slot << SEQUENCE_BITS)):
                if key[8] == ObjectRow.HEADER:
                    header = decode_header(verified_payload(key, value))
                    self.new_id(header.mailbox, header.address)
        self._rules = {
            table: rule for each in extensions for table, rule in each.key_rules(self).items()
        }

    def addresses(self) -> Iterator[bytes]:
        """Yield the addresses of all mailboxes."""
        return (key[2:] for key, _ in self._source.rows(Table.MAILBOX))

    def new_id(self, old: int, address: bytes = b"") -> int:
        """Return the new id of a mailbox.

        The rows of a removed mailbox only wait for their deletion, so any slot is right for them.
        """
        if old not in self._ids:
            self.sequence += 1
            self._ids[old] = mailbox_id(address, self.sequence)
        return self._ids[old]

    def _with_new_id(self, key: bytes) -> bytes:
        return pack_u64(self.new_id(unpack_u64(key[:8]))) + key[8:]

    def of(self, table: Table, key: bytes) -> Iterator[bytes]:
        """The keys of a row. A new table of the core with another form needs a line here."""
        if table in _UNCHANGED:
            yield key
        elif table in _BY_NAME:
            # the other rows of an agent follow its registration
            name, zero, rest = key[2:].partition(b"\0")
            yield mailbox_key(name) + zero + rest
        elif table == Table.EXPIRY:
            yield self._of_expiry(key)
        elif table in ID_POSITIONS and not is_of_slot(key):
            yield self._with_new_id(key)
        elif table in _COMBINED_LATER:
            yield key
        elif table == Table.STEP:
            yield _of_pin(key)
        elif table == Table.OBJECT:
            yield key[9:11] + key[2:]  # the digest begins with the slot
        elif table in self._rules:
            yield from self._rules[table](key)
        else:
            reason = f"the backup has rows of the table {table.name}, and the extension for them is not installed"
            raise error("INVALID_REQUEST", reason=reason)

    def _of_expiry(self, key: bytes) -> bytes:
        time_ms, kind, target = unpack_expiry_key(key)
        if not is_of_slot(target):
            target = self._with_new_id(target)
        if kind in (ExpiryKind.PIN, ExpiryKind.FORMER_SETTINGS, ExpiryKind.REPLY):
            target = _of_pin(target)
        if kind == ExpiryKind.MAILBOX:
            target = target[:8] + mailbox_key(target[10:])
        return expiry_key(int.from_bytes(target[:2]), time_ms, kind, target)

    def value(self, table: Table, row: Row, key: bytes) -> bytes:
        """The value of a row for its new key."""
        if table == Table.IDS:
            entries = ENTRY.iter_unpack(verified_payload(*row))
            return with_checksum(
                key,
                b"".join(
                    ENTRY.pack(*entry[:3], entry[3] and self.new_id(entry[3])) for entry in entries
                ),
            )
        if table == Table.MAILBOX:
            definition = _definitions.decode(verified_payload(*row))
            return with_checksum(
                key,
                msgspec.msgpack.encode(
                    msgspec.structs.replace(definition, mailbox=self.new_id(definition.mailbox))
                ),
            )
        if table == Table.OBJECT and key[8] == ObjectRow.HEADER:
            header = decode_header(verified_payload(*row))
            return with_checksum(
                key,
                msgspec.msgpack.encode(
                    msgspec.structs.replace(header, mailbox=self.new_id(header.mailbox))
                ),
            )
        return moved(row, key)
