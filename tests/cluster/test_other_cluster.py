"""A broker starts, and finds another cluster than the one in its data directory."""

import pytest

from broker_node.cluster.membership.disk_identity import CLUSTER_KEY, join, read_id
from broker_node.cluster.membership.view_check import ViewCheck
from broker_node.cluster.replication.stored_view import StoredView, load_view
from broker_node.storage.interface import Batch
from broker_node.storage.memory_store import MemoryStore
from meta_service.api.client import MetaClient
from meta_service.api.v1 import meta_pb2 as meta
from mq9.errors import Mq9Error

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize(
    ("old_replicas", "new_replicas", "cluster_after"),
    [("", "b", b""), ("b", "b", b"old"), ("", "", b"old")],
)
async def test_only_an_unused_cluster_is_left_for_a_used_one(
    old_replicas: str, new_replicas: str, cluster_after: bytes
) -> None:
    store, batch = MemoryStore(), Batch()
    join(store, b"old")
    known = meta.KnownView(
        version=meta.ViewVersion(number=1),
        config=meta.ClusterConfig(cluster_id=b"old"),
        shards=[meta.Slot(replicas=old_replicas)],
    )
    StoredView().stage(batch, known)
    store.commit(batch)
    view = meta.Delta(
        config=meta.ClusterConfig(cluster_id=b"new"), slots=[meta.Slot(replicas=new_replicas)]
    )
    start = ViewCheck("a", store).at_start(MetaClient(["unused"]), view)
    if cluster_after:
        with pytest.raises(Mq9Error, match="belongs to another cluster"):
            await start
    else:
        await start
    assert read_id(store, CLUSTER_KEY) == cluster_after
    assert (load_view(store) is not None) is bool(cluster_after)
