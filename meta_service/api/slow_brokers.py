"""Describes the verdicts of the meta service on slow brokers (meta_service/health.py)."""

from collections.abc import Iterable

from meta_service.api.shards import shard_of
from meta_service.api.v1 import meta_pb2 as meta


def slow_text(verdict: meta.SlowBroker) -> str:
    """Return one sentence for operators, with the next step."""
    if verdict.is_hung:
        return f"the disk of {verdict.node} hangs: a commit has taken {verdict.wait_s:.0f} s"
    return (
        f"{verdict.node} is slow: others have waited {verdict.wait_s * 1000:.0f} ms for it, and "
        f"{verdict.peers_wait_s * 1000:.0f} ms for its peers; check its disk, network and CPU"
    )


def lagging_replicas(slot: meta.Slot, verdicts: Iterable[meta.SlowBroker]) -> list[str]:
    """Return the replicas of a slot that are neither in sync nor on standby."""
    first = shard_of(slot).start
    standby = {each.node for each in verdicts if first in each.standby_shards}
    return [name for name in slot.replicas if name not in slot.isr and name not in standby]
