"""The states of a replica rebuild, and their text (docs/design/cluster.md#replica-rebuilds)."""

from typing import Final

from meta_service.api.v1 import meta_pb2 as meta

OFF: Final = "off"  # the cluster has no time after which it rebuilds replicas
WAITING: Final = "waiting"  # that time has not passed yet
RUNNING: Final = "running"
BLOCKED: Final = "blocked"  # a shard needs an operator
DONE: Final = "done"  # the broker has no replicas left
REBUILD_STATES: Final = (OFF, WAITING, RUNNING, BLOCKED, DONE)


def rebuild_text(broker: meta.MissingBroker) -> str:
    """Say what the cluster does about the replicas of a missing broker, or why it does nothing."""
    if broker.rebuild == WAITING:
        return f"{broker.text} (missing for {broker.missing_s} s)"
    return broker.text
