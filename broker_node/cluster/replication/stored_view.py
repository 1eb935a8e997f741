"""Keeps this broker's newest view on disk, to protect the data against a stale meta service.

A view is staged before everything that the broker does because of it. So the rows on the disk are
never newer than the stored view. See docs/design/meta-service.md#restores.
"""

import logging
from typing import Final

from google.protobuf.message import DecodeError

from broker_node.cluster.replication.shard_log import stored_epoch
from broker_node.cluster.replication.shard_logs import stored_shards
from broker_node.storage.interface import Batch, Store, Table
from broker_node.storage.records import verified_payload, with_checksum
from meta_service.api.shards import shard_of, shards_in
from meta_service.api.v1 import meta_pb2 as meta
from mq9.errors import StorageError

log = logging.getLogger("mq9.cluster")

VIEW_KEY: Final = b"view"  # META: a KnownView without its access document
ACCESS_KEY: Final = b"view_access"  # META: that document, which is large and seldom changes


class StoredView:
    """Stages the two rows of the view, each only when it has changed."""

    def __init__(self) -> None:
        # What was staged last.
        self._version = meta.ViewVersion()
        self._access: str | None = None

    def stage(self, batch: Batch, known: meta.KnownView | None) -> bool:
        """Stage a view if it is new, and return whether it is. Clears its access document."""
        if known is None or known.version == self._version:
            return False
        self._version = known.version
        if known.config.access != self._access:
            self._access = known.config.access
            batch.put(Table.META, ACCESS_KEY, with_checksum(ACCESS_KEY, self._access.encode()))
        known.config.ClearField("access")
        batch.put(Table.META, VIEW_KEY, with_checksum(VIEW_KEY, known.SerializeToString()))
        return True

    def reset(self, store: Store) -> None:
        """Return to what the store has, after a failed commit.

        Forgetting everything would give a disk without free space the same large document again.
        """
        stored = load_view(store)
        if stored is None:
            self._version, self._access = meta.ViewVersion(), None
        else:
            self._version, self._access = stored.version, stored.config.access


def load_view(store: Store) -> meta.KnownView | None:
    """Return the stored view, or None if it is missing or corrupt. Other brokers have it too."""
    try:
        view, access = store.get_many([(Table.META, VIEW_KEY), (Table.META, ACCESS_KEY)])
        if view is None or access is None:
            return None
        known = meta.KnownView.FromString(verified_payload(VIEW_KEY, view))
        known.config.access = verified_payload(ACCESS_KEY, access).decode()
    except (StorageError, DecodeError, UnicodeDecodeError) as failure:
        log.warning("the stored view of the cluster cannot be read: %s", failure)
        return None
    return known


def endangered_shard(store: Store, node: str, view: meta.Delta) -> range | None:
    """Return a shard whose data the broker could lose by following `view`, if there is one.

    This is the check for a store without a view. A shard is in danger if its log here is newer than
    `view`, and the broker could not use its rows in that view.
    """
    logs = {shard: stored_epoch(store, shard.start) for shard in stored_shards(store)}
    epochs = {slot: epoch for shard, epoch in logs.items() if epoch is not None for slot in shard}
    for record in shards_in(view.slots):
        shard = shard_of(record)
        is_newer = any(epochs.get(slot, 0) > record.epoch for slot in shard)
        is_replica = node in (*record.replicas, *record.adding)
        is_usable = is_replica and all(slot in epochs for slot in shard)
        if is_newer and not is_usable:
            return shard
    return None
