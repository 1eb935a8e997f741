"""The plan (mq9/meta/shard_plan.py) that the leading meta node follows, and how a shard differs from it."""

from __future__ import annotations

from collections.abc import Container, Iterable

from meta_service.change import View
from mq9.features import SHARDS
from mq9.meta.placement import Place, places_of
from mq9.meta.shard_plan import ShardPlan, Target, plan_shards
from mq9.v1 import meta_pb2 as meta


class Targets:
    """Keeps one plan until the brokers or the configuration change, so that no step undoes an earlier one."""

    def __init__(self) -> None:
        self._made_for: object = None
        self._plan = ShardPlan()

    def is_current(self, view: View) -> bool:
        """Whether `get` needs no computation."""
        return self._made_for == _conditions(view)

    def get(self, view: View) -> ShardPlan:
        """The plan for this view."""
        if not self.is_current(view):
            self._plan, self._made_for = (
                plan_shards(view.config, _places(view), view.slots.values()),
                _conditions(view),
            )
        return self._plan


def _conditions(view: View) -> object:
    config = view.config
    return (
        _places(view),
        config.slots,
        config.replication_factor,
        config.rebalance,
        config.feature_level >= SHARDS,
    )


def _places(view: View) -> dict[str, Place]:
    """A fenced broker gets no first replicas. Later it keeps its share: it may be back soon, with nearly all data."""
    is_assigned = all(slot.replicas for slot in view.slots.values())
    return places_of(
        broker for broker in view.brokers.values() if is_assigned or broker.state != meta.FENCED
    )


def move_to(
    target: Target, shard: meta.Slot, config: meta.ClusterConfig
) -> tuple[list[str], list[str]]:
    """The replicas to add, and those to remove. A drained one stays while there are too few others."""
    add = [name for name in target.replicas if name not in shard.replicas]
    spare = len(shard.replicas) + len(add) - config.replication_factor
    return add, [name for name in shard.replicas if name not in target.replicas][: max(0, spare)]


def can_take_replicas(view: View, names: Iterable[str], full: Container[str]) -> bool:
    """Whether all these brokers serve, and have room on their disks."""
    return all(view.is_serving(name) and name not in full for name in names)
