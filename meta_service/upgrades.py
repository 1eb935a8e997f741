"""Ends an upgrade in which brokers had the new release before the last meta node.

Such a broker is recorded with the feature level of the meta nodes at its registration. Its
heartbeats name its real level. See docs/design/deployment.md#upgrades.
"""

from collections.abc import Mapping

from meta_service.api.upgrade import level_of
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.change import View


def plan_raise(
    view: View, heartbeats: Mapping[str, meta.HeartbeatRequest], meta_level: int
) -> pb.RaiseLevel | None:
    """Return the command that raises the feature level, once all processes support a higher one.

    Until then, the log gets nothing that an older meta node cannot apply, so every process can
    return to its earlier release.
    """
    if meta_level <= view.config.feature_level:
        return None
    brokers = view.brokers.values()
    level = min(meta_level, min((level_of(each, heartbeats) for each in brokers), default=0))
    if level <= view.config.feature_level:
        return None
    return pb.RaiseLevel(level=level, incarnations=[each.incarnation for each in brokers])
