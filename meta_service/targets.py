"""The plan that the meta leader follows (api/shard_plan.py), and how shards differ from it."""

from collections.abc import Container, Iterable

from meta_service.api.data_brokers import planned_places
from meta_service.api.placement import Place
from meta_service.api.shard_plan import ShardPlan, Target, plan_shards
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.change import View
from mq9.common.config.features import SHARDS


class PlanCache:
    """Caches one plan until the brokers or the configuration change.

    A new plan after every step could undo an earlier step.
    """

    def __init__(self) -> None:
        self.unlinked: frozenset[str] = frozenset()  # see `Cuts.unlinked`; the owner sets it
        self._made_for: object = None
        self._plan = ShardPlan()

    def is_current(self, view: View) -> bool:
        """Whether `get` needs no computation."""
        return self._made_for == self._conditions(view)

    def get(self, view: View) -> ShardPlan:
        """Return the plan for this view, and compute it if necessary."""
        if not self.is_current(view):
            self._plan = plan_shards(view.config, self._places(view), view.slots.values())
            self._made_for = self._conditions(view)
        return self._plan

    def _conditions(self, view: View) -> object:
        config = view.config
        return (
            self._places(view),
            config.slots,
            config.replication_factor,
            config.rebalance,
            config.feature_level >= SHARDS,
        )

    def _places(self, view: View) -> dict[str, Place]:
        """Return the brokers that get shards.

        Only serving brokers can get first replicas. So while any slot is unassigned, stopped
        brokers are left out, even if they have other replicas.
        """
        is_assigned = all(slot.replicas for slot in view.slots.values())
        brokers = [
            each for each in view.brokers.values() if is_assigned or view.is_serving(each.id)
        ]
        return planned_places(brokers, view.slots.values(), self.unlinked)


def move_to(
    target: Target, shard: meta.Slot, config: meta.ClusterConfig
) -> tuple[list[str], list[str]]:
    """Return the replicas to add to a shard, and those to remove.

    The move never goes below the replication factor: a drained replica stays while there are too
    few other brokers.
    """
    add = [name for name in target.replicas if name not in shard.replicas]
    unwanted = [name for name in shard.replicas if name not in target.replicas]
    spare = max(0, len(shard.replicas) + len(add) - config.replication_factor)
    return add, unwanted[:spare]


def can_take_replicas(view: View, names: Iterable[str], unfit: Container[str]) -> bool:
    """Whether all these brokers serve, and none is `unfit`, for example because of a full disk."""
    return all(view.is_serving(name) and name not in unfit for name in names)
