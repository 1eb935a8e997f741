"""Summarizes a view of the cluster for operators and metrics, and balances leaders without a plan.

All functions are pure.
"""

from collections import Counter
from collections.abc import Container, Iterable
from dataclasses import dataclass, field

from meta_service.api.shards import shard_of, shards_in
from meta_service.api.v1 import meta_pb2 as meta


@dataclass(slots=True)
class Share:
    """The number of slots that a broker leads, follows in sync, and has without being in sync."""

    leads: int = 0
    follows: int = 0
    lags: int = 0

    @property
    def holds(self) -> int:
        return self.leads + self.follows + self.lags


@dataclass(slots=True)
class Summary:
    """The slots in each condition. A slot may be in several conditions."""

    shares: dict[str, Share] = field(default_factory=dict)
    without_primary: list[int] = field(default_factory=list)
    under_replicated: list[int] = field(default_factory=list)  # a replica is not in sync
    # fewer in-sync replicas than the replication factor, also if no broker was given the others
    below_replication_factor: list[int] = field(default_factory=list)
    # no leader, or fewer in-sync replicas than a write needs
    not_writable: list[int] = field(default_factory=list)
    lost: list[int] = field(default_factory=list)  # no leader until an operator decides
    moving: list[int] = field(default_factory=list)


def summary(
    config: meta.ClusterConfig, brokers: Iterable[meta.Broker], slots: Iterable[meta.Slot]
) -> Summary:
    """Return each broker's share of the slots, and the slots in each condition."""
    result = Summary(
        {broker.id: Share() for broker in sorted(brokers, key=lambda broker: broker.id)}
    )
    for slot in sorted(slots, key=lambda slot: slot.slot):
        conditions = {
            "without_primary": not slot.primary,
            "under_replicated": any(name not in slot.isr for name in slot.replicas),
            "below_replication_factor": len(slot.isr) < config.replication_factor,
            "not_writable": not slot.primary or len(slot.isr) < config.min_in_sync,
            "lost": bool(slot.lost_disk),
            "moving": bool(slot.adding or slot.removing),
        }
        for condition, holds in conditions.items():
            if holds:
                getattr(result, condition).append(slot.slot)
        for name in {*slot.replicas, *slot.adding}:
            share = result.shares.setdefault(name, Share())
            if name == slot.primary:
                share.leads += 1
            elif name in slot.isr:
                share.follows += 1
            else:
                share.lags += 1
    return result


def shortage(
    config: meta.ClusterConfig, brokers: Iterable[meta.Broker], slots: Iterable[meta.Slot]
) -> str:
    """Return the cause and the remedy if too few brokers run for a slot to accept messages.

    The result is empty if all these slots have enough brokers.
    """
    running = {
        broker.id: broker
        for broker in brokers
        if broker.state != meta.FENCED and not broker.without_storage
    }
    for slot in slots:
        if not slot.replicas:
            count = sum(not broker.drain for broker in running.values())
            needed = config.replication_factor
            rule = f"a new cluster needs {needed} (replication_factor)"
            remedy = "start more brokers with storage"
        else:
            count = sum(name in running for name in (*slot.replicas, *slot.adding))
            needed = config.min_in_sync
            stopped = ", ".join(sorted(name for name in slot.replicas if name not in running))
            rule = f"a write needs {needed} replicas (min_in_sync)"
            remedy = f"start {stopped or 'more brokers with storage'}"
        if count < needed:
            verb = "is" if count == 1 else "are"
            return f"the cluster has too few brokers: {rule}, and {count} {verb} running; {remedy}"
    return ""


def balancing_transfers(
    brokers: Iterable[meta.Broker], slots: Iterable[meta.Slot], fixed: Container[int] = ()
) -> list[tuple[meta.Slot, str]]:
    """Return shards with new leaders, so that each broker leads slots in proportion to its weight.

    This is for clusters that do not follow shard_plan.py. It transfers only whole shards, and few
    of them. The shards in `fixed` count towards the load, but keep their leader.
    """
    weights = {broker.id: max(1, broker.weight) for broker in brokers if broker.state == meta.ALIVE}
    led = Counter(dict.fromkeys(weights, 0))
    movable = [slot for slot in slots if slot.primary and not (slot.adding or slot.removing)]
    led.update(slot.primary for slot in movable if slot.primary in weights)
    if _is_balanced(led, weights):
        return []
    transfers = []
    for slot in shards_in(movable):
        if slot.primary not in weights or slot.slot in fixed:
            continue
        size = len(shard_of(slot))
        if to := _better_leader(slot, led, weights):
            led[slot.primary] -= size
            led[to] += size
            transfers.append((slot, to))
    return transfers


def _is_balanced(led: Counter[str], weights: dict[str, int]) -> bool:
    """Whether no pair of brokers meets the condition in `_better_leader`.

    This is the usual case, and the check saves a look at every shard.
    """
    if not weights:
        return True
    lowest_with_one_more = min((led[name] + 1) / weights[name] for name in led)
    highest_with_one_less = max((led[name] - 1) / weights[name] for name in led)
    return lowest_with_one_more > highest_with_one_less


def _better_leader(slot: meta.Slot, led: Counter[str], weights: dict[str, int]) -> str:
    """Return the in-sync replica that should lead the shard instead; empty if there is none."""
    size = len(shard_of(slot))
    successors = (name for name in slot.isr if name in weights and name != slot.primary)
    loads = [((led[name] + size) / weights[name], name) for name in successors]
    if not loads:
        return ""
    load, to = min(loads)
    # The new leader must not lead more than the old one afterwards. Otherwise the two would swap
    # the slot without end.
    return to if load <= (led[slot.primary] - size) / weights[slot.primary] else ""
