"""The checks of a broker with weight 0 before it joins a cluster.

See docs/design/cluster.md#stateless-brokers.
"""

from pathlib import Path

from broker_node.storage.memory_store import MemoryStore
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.features import WITHOUT_STORAGE
from mq9.common.config.settings import Settings
from mq9.errors import error
from mq9.lmdb_format.lmdb_file import DATA_FILE


def empty_store(settings: Settings) -> MemoryStore:
    """Return the store for a broker that gets no slot.

    Raises INVALID_REQUEST if the data directory has data, which this broker would hide.
    """
    directory = Path(settings.data_dir)
    if any((directory / name).exists() for name in (DATA_FILE, "cluster.json")):
        reason = (
            f"a broker with --weight 0 stores nothing, but {directory} contains data. "
            "Start it with a weight above 0. To give up the data: `mq9 cluster drain --wait`, "
            "stop the broker, and start it with an empty --data-dir"
        )
        raise error("INVALID_REQUEST", reason=reason)
    return MemoryStore()


def check_cluster_level(view: meta.Delta) -> None:
    """Raise UNAVAILABLE while the cluster is too old for brokers without storage.

    The meta service would reject the registration, which would end the start.
    """
    if view.config.feature_level >= WITHOUT_STORAGE:
        return
    if not view.brokers:
        reason = "a broker without storage waits until a broker with storage has joined the cluster"
        raise error("UNAVAILABLE", reason=reason)
    older = ", ".join(
        sorted(broker.id for broker in view.brokers if broker.feature_level < WITHOUT_STORAGE)
    )
    reason = (
        f"a broker without storage needs feature level {WITHOUT_STORAGE}, "
        f"and the cluster has {view.config.feature_level}: "
        f"start {older} with this release, or use `mq9 cluster forget`"
    )
    raise error("UNAVAILABLE", reason=reason)
