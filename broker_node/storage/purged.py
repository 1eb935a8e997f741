"""Hides the purged messages of a stream until their rows are deleted.

See docs/design/jetstream.md#streams.
"""

import struct
from typing import Final

from broker_node.storage.interface import Row, Store, Table
from broker_node.storage.layout import message_key, purged_key
from broker_node.storage.records import verified_payload
from mq9.protocol.priority import NORMAL

# The last purged sequence, and how many MESSAGE rows there are up to it.
PURGED: Final = struct.Struct(">QQ")


def read_purged(store: Store, mailbox: int) -> tuple[int, int]:
    """Return the two numbers of PURGED, which are 0 if no rows wait. Raises DATA_DAMAGED."""
    key = purged_key(mailbox)
    row = store.get(Table.SUBJECT, key)
    return (0, 0) if row is None else PURGED.unpack(verified_payload(key, row))


class WithoutPurged:
    """Reads the rows of one stream like a `Store`, but skips the messages up to `purged_id`."""

    def __init__(self, store: Store, mailbox: int, purged_id: int) -> None:
        self._store = store
        self._first = message_key(mailbox, NORMAL, purged_id + 1)

    def _start(self, table: Table, start: bytes) -> bytes:
        return max(start, self._first) if table == Table.MESSAGE else start

    def get(self, table: Table, key: bytes) -> bytes | None:
        return self._store.get(table, key) if self._start(table, key) == key else None

    def scan(
        self, table: Table, start: bytes, stop: bytes, limit: int, bytes_max: int = 1 << 62
    ) -> list[Row]:
        return self._store.scan(table, self._start(table, start), stop, limit, bytes_max)

    def keys(self, table: Table, start: bytes, stop: bytes, limit: int) -> list[bytes]:
        return self._store.keys(table, self._start(table, start), stop, limit)
