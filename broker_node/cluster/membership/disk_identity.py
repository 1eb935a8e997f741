"""The ids in the data directory of a broker: its own, and that of the cluster it belongs to."""

import secrets
from typing import Final

from broker_node.storage.interface import Batch, Store, Table
from broker_node.storage.layout import SEQUENCE_KEY
from broker_node.storage.records import verified_payload, with_checksum
from mq9.errors import error

# Keys in the table META.
DISK_KEY: Final = b"disk_id"  # 16 random bytes
CLUSTER_KEY: Final = b"cluster_id"
MOMENT_KEY: Final = b"moment"  # the moment of the backup, from a restore until the next start


def disk_id(store: Store) -> bytes:
    """Return the id of the directory. A new directory gets one.

    A broker that returns with another id has lost its data. Raises INVALID_REQUEST for the
    directory of a single broker, because no cluster knows its mailboxes.
    """
    known = read_id(store, DISK_KEY)
    if known:
        return known
    if store.get(Table.META, SEQUENCE_KEY) is not None:
        reason = (
            "the data directory is that of a single broker; a member of a cluster needs its own"
        )
        raise error("INVALID_REQUEST", reason=reason)
    new = secrets.token_bytes(16)
    _write(store, DISK_KEY, new)
    return new


def join(store: Store, cluster_id: bytes) -> None:
    """Bind the directory to this cluster. Raises INVALID_REQUEST if it belongs to another one."""
    known = read_id(store, CLUSTER_KEY)
    if not known:
        _write(store, CLUSTER_KEY, cluster_id)
    elif known != cluster_id:
        raise error("INVALID_REQUEST", reason="the data directory belongs to another cluster")


def take_moment(store: Store) -> bytes:
    """Remove and return the moment of the backup. It is empty unless a restore came just before."""
    if moment := read_id(store, MOMENT_KEY):
        batch = Batch()
        batch.delete(Table.META, MOMENT_KEY)
        store.commit(batch)
    return moment


def check_single(store: Store) -> None:
    """Raise INVALID_REQUEST if a single server must not use this directory.

    With the data of a cluster member, the other replicas would not get its changes.
    """
    if read_id(store, CLUSTER_KEY):
        reason = (
            "the data directory is that of a member of a cluster; --node-id and --meta are missing"
        )
        raise error("INVALID_REQUEST", reason=reason)
    if read_id(store, DISK_KEY):
        reason = (
            "the data is converted for `mq9 server --workers N`; start the server with this option"
        )
        raise error("INVALID_REQUEST", reason=reason)


def read_id(store: Store, key: bytes) -> bytes:
    """Return the id that is stored under one of these keys; empty if there is none."""
    row = store.get(Table.META, key)
    return verified_payload(key, row) if row is not None else b""


def _write(store: Store, key: bytes, value: bytes) -> None:
    batch = Batch()
    batch.put(Table.META, key, with_checksum(key, value))
    store.commit(batch)
