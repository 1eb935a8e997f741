"""Makes sure that this broker never works with a view that is older than its data (docs/design/meta-service.md#restores).

If the meta service lacks changes that the broker knows, the broker offers its own view. Until the service has learned it, the
broker does not register, and changes nothing.
"""

from __future__ import annotations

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
from mq9.errors import error
from mq9.meta.client import MetaClient
from mq9.meta.shards import describe_shard
from mq9.meta.versions import is_behind
from mq9.v1 import meta_pb2 as meta

log = logging.getLogger("mq9.cluster")

REBUILD: Final = "if the meta service has lost its data, run `mq9 cluster rebuild`"
_KEEPS_DATA: Final = 'This broker keeps its data: see "Meta nodes" in the operations reference'


def has_data(slots: Iterable[meta.Slot]) -> bool:
    """Whether a cluster has assigned any of its slots."""
    return any(slot.replicas for slot in slots)


def _leave_unused_cluster(store: Store, view: meta.Delta) -> None:
    """Unbind the directory from another cluster that never had data, such as that of empty meta nodes before a rebuild."""
    cluster_id, config = read_id(store, CLUSTER_KEY), view.config
    is_established = config.is_rebuilding or has_data(view.slots)
    if cluster_id in (b"", config.cluster_id) or not is_established or stored_shards(store):
        return
    known = load_view(store)
    if cluster_id == config.founding_id or (known is not None and not has_data(known.shards)):
        log.warning(
            "the data directory leaves the cluster %s, which never had data", cluster_id.hex()
        )
        batch = Batch()
        for key in (CLUSTER_KEY, VIEW_KEY, ACCESS_KEY):
            batch.delete(Table.META, key)
        store.commit(batch)


class ViewCheck:
    """`problem` says why the broker cannot use the meta service; it is empty if the last check has succeeded."""

    def __init__(self, node: str, store: Store | None = None) -> None:
        self.problem = ""
        self._node = node
        self._store = store

    async def at_start(self, client: MetaClient, view: meta.Delta) -> meta.Delta:
        """`teach` with the view on the disk. Also raises INVALID_REQUEST if the disk belongs to another cluster."""
        if self._store is not None:
            _leave_unused_cluster(self._store, view)
        cluster_id = read_id(self._store, CLUSTER_KEY) if self._store is not None else b""
        if self._store is None or not cluster_id:
            return await self.teach(client, view, None)
        if cluster_id != view.config.cluster_id and not view.config.is_rebuilding:
            raise error(
                "INVALID_REQUEST",
                reason=f"the data directory belongs to another cluster; {REBUILD}",
            )
        known = load_view(self._store)
        if (
            known is None
            and not view.config.is_rebuilding
            and (shard := endangered_shard(self._store, self._node, view))
        ):
            self._refuse(
                f"the meta service has an older state than the data of {describe_shard(shard)}. {_KEEPS_DATA}"
            )
        return await self.teach(client, view, known)

    async def teach(
        self, client: MetaClient, view: meta.Delta, known: meta.KnownView | None
    ) -> meta.Delta:
        """The present view, with all changes in `known`. `view` is the result of a linearizable read. Raises UNAVAILABLE."""
        if known is None and view.config.is_rebuilding:
            self._refuse(
                "the meta service is being rebuilt, and waits for a broker that has stored its view of the cluster"
            )
        if (
            known is not None
            and known.config.cluster_id != view.config.cluster_id
            and not view.config.is_rebuilding
        ):
            self._refuse(f"the meta service belongs to another cluster; {REBUILD}")
        if is_behind(view, known):
            result = (await client.admin(meta.AdminRequest(learn=known))).result
            if result.outcome != meta.OK:
                self._refuse(
                    f"the meta service has an older state, and cannot learn this one: {result.text}. {_KEEPS_DATA}"
                )
            log.warning(
                "the meta service had an older state, and has learned the newer one from this broker"
            )
            return await self.teach(client, await client.view(), known)
        self.problem = ""
        return view

    def _refuse(self, reason: str) -> NoReturn:
        self.problem = reason
        raise error("UNAVAILABLE", reason=reason)
