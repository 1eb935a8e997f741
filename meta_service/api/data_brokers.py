"""The brokers that count when a decision needs a majority, or the consent of all.

Anybody who can reach the meta service can register a broker, with any mistake in its network,
its address or its clock. If registering gave it a vote, a few such brokers would outvote the
ones that serve. So only *data brokers* count: those that hold a replica of a shard. A broker
becomes one by receiving a whole copy, which proves that its links work.

See docs/design/cluster.md#data-brokers.
"""

from collections.abc import Container, Iterable

from meta_service.api.placement import Place, places_of
from meta_service.api.shards import shards_in
from meta_service.api.v1 import meta_pb2 as meta


def data_brokers(brokers: Iterable[meta.Broker], slots: Iterable[meta.Slot]) -> frozenset[str]:
    """Return the names of the brokers that count, whether they run or not.

    A broker that is still receiving its first copy does not count yet. A new cluster has no
    replicas, and until it has, all brokers with storage count.
    """
    if holding := _holding_replicas(slots):
        return holding
    return frozenset(broker.id for broker in brokers if not broker.without_storage)


def planned_places(
    brokers: Iterable[meta.Broker], slots: Iterable[meta.Slot], unlinked: Container[str] = ()
) -> dict[str, Place]:
    """Return the brokers among which the shards are divided.

    A broker with replicas keeps its share while it is stopped or unreachable, until it is lost: it
    may be back soon, with nearly all data. An empty broker has a share only while it runs and is
    not in `unlinked`. Otherwise the shards would wait for it, and so would another broker's drain.
    """
    holding = _holding_replicas(slots)

    def has_share(broker: meta.Broker) -> bool:
        is_usable = broker.state != meta.FENCED and broker.id not in unlinked
        return is_usable or broker.id in holding

    return places_of(filter(has_share, brokers))


def _holding_replicas(slots: Iterable[meta.Slot]) -> frozenset[str]:
    # During a move, a new replica is in sync or eligible before `replicas` names it.
    return frozenset(
        name
        for shard in shards_in(slots)
        for name in (*shard.replicas, *shard.isr, *shard.eligible)
    )
