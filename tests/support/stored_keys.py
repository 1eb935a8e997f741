"""The keys of a table, for tests that check that nothing stays in the store."""

from broker_node.storage.interface import Store, Table
from broker_node.storage.layout import ExpiryKind, StepRow, unpack_expiry_key


def data_keys(store: Store, table: Table) -> list[bytes]:
    """Return all keys, except those of recorded replies, which outlast the data of their change."""
    keys = store.keys(table, b"", b"\xff" * 64, 1 << 30)
    if table is Table.STEP:
        return [key for key in keys if key[8] != StepRow.REPLY]
    if table is Table.EXPIRY:
        return [key for key in keys if unpack_expiry_key(key)[1] != ExpiryKind.REPLY]
    return keys
