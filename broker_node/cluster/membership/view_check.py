"""Makes sure that this broker never works with a view that is older than its data.

If the meta service lacks changes that the broker knows, the broker offers its own view. Until the
service has learned it, the broker does not register, and changes nothing.
See docs/design/meta-service.md#restores.
"""

import logging
from collections.abc import Iterable
from typing import Final, NoReturn

from broker_node.cluster.membership.disk_identity import CLUSTER_KEY, read_id
from broker_node.cluster.replication.shard_logs import stored_shards
from broker_node.cluster.replication.stored_view import (
    ACCESS_KEY,
    VIEW_KEY,
    endangered_shard,
    load_view,
)
from broker_node.storage.interface import Batch, Store, Table
from meta_service.api.client import MetaClient
from meta_service.api.shards import describe_shard
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.versions import is_behind
from mq9.errors import error

log = logging.getLogger("mq9.cluster")

REBUILD: Final = "if the meta service has lost its data, run `mq9 cluster rebuild`"
_KEEPS_DATA: Final = 'This broker keeps its data: see "Meta nodes" in the operations reference'


def has_data(slots: Iterable[meta.Slot]) -> bool:
    """Return whether a cluster has assigned any of its slots."""
    return any(slot.replicas for slot in slots)


def _leave_unused_cluster(store: Store, view: meta.Delta) -> None:
    """Unbind the directory from another cluster that never had data.

    Empty meta nodes create such a cluster before a rebuild, for example.
    """
    cluster_id, config = read_id(store, CLUSTER_KEY), view.config
    is_bound_elsewhere = cluster_id not in (b"", config.cluster_id)
    is_established = config.is_rebuilding or has_data(view.slots)
    if not is_bound_elsewhere or not is_established or stored_shards(store):
        return
    known = load_view(store)
    was_unused = known is not None and not has_data(known.shards)
    if cluster_id != config.founding_id and not was_unused:
        return
    log.warning("the data directory leaves the cluster %s, which never had data", cluster_id.hex())
    batch = Batch()
    for key in (CLUSTER_KEY, VIEW_KEY, ACCESS_KEY):
        batch.delete(Table.META, key)
    store.commit(batch)


class ViewCheck:
    """Compares the view of the meta service with what this broker knows.

    `problem` says why the broker cannot use the meta service. It is empty if the last check has
    succeeded.
    """

    def __init__(self, node: str, store: Store | None = None) -> None:
        self.problem = ""
        self._node = node
        self._store = store

    async def at_start(self, client: MetaClient, view: meta.Delta) -> meta.Delta:
        """Call `teach` with the view that is stored on the disk.

        Also raises INVALID_REQUEST if the disk belongs to another cluster.
        """
        store = self._store
        if store is None:
            return await self.teach(client, view, None)
        _leave_unused_cluster(store, view)
        cluster_id = read_id(store, CLUSTER_KEY)
        if not cluster_id:
            return await self.teach(client, view, None)
        if cluster_id != view.config.cluster_id and not view.config.is_rebuilding:
            reason = f"the data directory belongs to another cluster; {REBUILD}"
            raise error("INVALID_REQUEST", reason=reason)

        known = load_view(store)
        if known is None and not view.config.is_rebuilding:
            # Without a stored view, only the logs can show that the meta service is behind.
            shard = endangered_shard(store, self._node, view)
            if shard:
                self._refuse(
                    "the meta service has an older state than the data of "
                    f"{describe_shard(shard)}. {_KEEPS_DATA}"
                )
        return await self.teach(client, view, known)

    async def teach(
        self, client: MetaClient, view: meta.Delta, known: meta.KnownView | None
    ) -> meta.Delta:
        """Let the meta service learn what it lacks of `known`, and return its present view.

        `view` must be the result of a linearizable read. Raises UNAVAILABLE.
        """
        if view.config.is_rebuilding:
            if known is None:
                self._refuse(
                    "the meta service is being rebuilt, "
                    "and waits for a broker that has stored its view of the cluster"
                )
        elif known is not None and known.config.cluster_id != view.config.cluster_id:
            self._refuse(f"the meta service belongs to another cluster; {REBUILD}")
        if not is_behind(view, known):
            self.problem = ""
            return view

        result = (await client.admin(meta.AdminRequest(learn=known))).result
        if result.outcome != meta.OK:
            self._refuse(
                "the meta service has an older state, and cannot learn this one: "
                f"{result.text}. {_KEEPS_DATA}"
            )
        log.warning(
            "the meta service had an older state, and has learned the newer one from this broker"
        )
        return await self.teach(client, await client.view(), known)

    def _refuse(self, reason: str) -> NoReturn:
        self.problem = reason
        raise error("UNAVAILABLE", reason=reason)
