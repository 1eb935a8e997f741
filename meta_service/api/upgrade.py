"""How far an upgrade is: pure functions of the meta service's messages."""

from collections.abc import Mapping

from meta_service.api.v1 import meta_pb2 as meta


def level_of(broker: meta.Broker, heartbeats: Mapping[str, meta.HeartbeatRequest]) -> int:
    """Return the feature level of the release that a broker runs, as far as it is known."""
    heartbeat = heartbeats.get(broker.id)
    if heartbeat is None or heartbeat.incarnation != broker.incarnation:
        return broker.feature_level
    return max(broker.feature_level, heartbeat.feature_level)


def upgrade_text(
    view: meta.Delta,
    heartbeats: Mapping[str, meta.HeartbeatRequest],
    meta_levels: Mapping[str, int],
) -> str:
    """Say what the feature level waits for; empty if no process is ahead of the cluster."""
    levels = {each.id: level_of(each, heartbeats) for each in view.brokers}
    newest = max((*levels.values(), *meta_levels.values()), default=0)
    if newest <= view.config.feature_level or not levels:
        return ""
    older = {
        "meta nodes": {name for name, level in meta_levels.items() if level < newest},
        "brokers": {name for name, level in levels.items() if level < newest},
    }
    awaited = " and ".join(
        f"{kind} {', '.join(sorted(names))}" for kind, names in older.items() if names
    )
    return f"feature level {newest} waits until {awaited or 'all meta nodes'} run the new release"
