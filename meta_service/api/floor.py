"""Which processes may run together while the recorded feature level is below FLOOR.

Brokers use all features up to FLOOR, whatever level the cluster has recorded. Those of FLOOR itself
follow the recorded level, and would misread that work like all older ones. So below FLOOR, either
all running brokers are above it, or none is. These are pure functions of the meta service's
messages. See docs/design/meta-service.md#the-floor.
"""

from collections.abc import Iterable, Mapping
from typing import Final

from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.features import FLOOR, FLOOR_RELEASE

REMEDY: Final = (
    f"Upgrade the whole cluster to release {FLOOR_RELEASE} first, until `mq9 cluster status` shows "
    f"feature level {FLOOR}. Or stop all its processes, and then start them with this release"
)


def older_brokers(brokers: Iterable[meta.Broker]) -> list[str]:
    """Return the brokers that have a session, and follow the recorded level."""
    return sorted(
        each.id for each in brokers if each.state != meta.FENCED and each.feature_level <= FLOOR
    )


def older_meta_nodes(leader: meta.StatusReply) -> list[str]:
    """Return the meta nodes that would admit an older broker, or record a new one like it.

    A new leader rejects the peers below FLOOR, so these do not count.
    """
    if leader.feature_level <= FLOOR:
        return [leader.node]
    return sorted(name for name, level in leader.peer_levels.items() if level == FLOOR)


def floor_text(level: int, meta_nodes: list[str], brokers: list[str]) -> str:
    """Say why no broker of this release can join a cluster at `level`; empty without names."""
    older = {"meta nodes": meta_nodes, "brokers": brokers}
    names = " and ".join(f"{kind} {', '.join(each)}" for kind, each in older.items() if each)
    if not names:
        return ""
    return (
        f"the cluster has feature level {level}, at which this release cannot work beside the "
        f"older {names}. {REMEDY}"
    )


def floor_problem(view: meta.Delta, meta_levels: Mapping[str, int]) -> str:
    """Say what keeps an upgrade that has begun from continuing; empty if nothing does.

    `meta_levels` has 0 for a node whose level is unknown.
    """
    has_begun = max(meta_levels.values(), default=0) > FLOOR
    if view.config.feature_level >= FLOOR or not has_begun:
        return ""
    meta_nodes = sorted(name for name, level in meta_levels.items() if 0 < level <= FLOOR)
    return floor_text(view.config.feature_level, meta_nodes, older_brokers(view.brokers))
