"""What a broker with weight 0 checks before it joins a cluster (docs/design/cluster.md#stateless-brokers)."""

from __future__ import annotations

from pathlib import Path

from broker_node.storage.memory_store import MemoryStore
from mq9.errors import error
from mq9.features import WITHOUT_STORAGE
from mq9.lmdb_format.lmdb_file import DATA_FILE
from mq9.settings import Settings
from mq9.v1 import meta_pb2 as meta


def empty_store(settings: Settings) -> MemoryStore:
    """The store of this broker, which gets no slot. Raises INVALID_REQUEST if the data directory has data that it would hide."""
    directory = Path(settings.data_dir)
    if any((directory / name).exists() for name in (DATA_FILE, "cluster.json")):
        raise error(
            "INVALID_REQUEST",
            reason=f"a broker with --weight 0 stores nothing, but {directory} contains data. Start it with a weight above 0. "
            "To give up the data: `mq9 cluster drain --wait`, stop the broker, and start it with an empty --data-dir",
        )
    return MemoryStore()


def check_cluster_level(view: meta.Delta) -> None:
    """Raises UNAVAILABLE while an older meta node could read weight 0 as the default weight, and give this broker slots."""
    if view.config.feature_level >= WITHOUT_STORAGE:
        return
    if not view.brokers:
        raise error(
            "UNAVAILABLE",
            reason="a broker without storage waits until a broker with storage has joined the cluster",
        )
    older = ", ".join(
        sorted(broker.id for broker in view.brokers if broker.feature_level < WITHOUT_STORAGE)
    )
    reason = f"a broker without storage needs feature level {WITHOUT_STORAGE}, and the cluster has {view.config.feature_level}"
    raise error(
        "UNAVAILABLE",
        reason=f"{reason}: upgrade all meta nodes, then start {older} with the new release",
    )
