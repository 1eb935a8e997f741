"""Whether a cluster survives the loss of a zone: pure functions of the meta service's view."""

from collections import Counter
from collections.abc import Iterable

from meta_service.api.v1 import meta_pb2 as meta


def slots_needing_zones(
    config: meta.ClusterConfig, brokers: Iterable[meta.Broker], slots: Iterable[meta.Slot]
) -> dict[str, int]:
    """Return the zones whose loss would stop writes, each with the number of affected slots.

    A slot needs a zone if fewer than `min_in_sync` of its replicas are outside of it. All placed
    replicas count, running or not: a stopped broker is reported as a missing replica, and is no
    fault of the layout. Brokers without `--zone` belong to no zone.
    """
    zone_of_broker = {broker.id: broker.zone for broker in brokers if broker.zone}
    needing: Counter[str] = Counter()
    for slot in slots:
        replicas_by_zone = Counter(
            zone_of_broker[name] for name in slot.replicas if name in zone_of_broker
        )
        for zone, replicas_inside in replicas_by_zone.items():
            replicas_outside = len(slot.replicas) - replicas_inside
            if replicas_outside < config.min_in_sync:
                needing[zone] += 1
    return dict(sorted(needing.items()))


def zone_warnings(view: meta.Delta) -> list[str]:
    """Return one sentence for each zone whose loss would stop writes."""
    return [
        f"{slots} slots would accept no messages without the zone {zone}: "
        f"each needs {view.config.min_in_sync} replicas in other zones"
        for zone, slots in slots_needing_zones(view.config, view.brokers, view.slots).items()
    ]
