"""Computes the share of each broker from weights and zones. shard_plan.py turns them into shards.

Below the feature level SHARDS, `target` places each slot, as the older brokers and meta nodes of
such a cluster expect. It uses rendezvous hashing: a slot belongs to the brokers with the highest
scores. These are weighted as in "Weighted Distributed Hash Tables" (Schindelhauer, Schomaker,
2005): -weight / ln(u) with u uniform in (0, 1).
"""

import heapq
import math
import struct
from array import array
from collections.abc import Iterable, Mapping
from functools import lru_cache
from hashlib import shake_256
from typing import NamedTuple

from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.limits import META_BROKERS_MAX, META_SLOTS_MAX


class Place(NamedTuple):
    """The properties of a broker that matter for placement."""

    weight: int
    zone: str


@lru_cache(maxsize=META_BROKERS_MAX)
def _draws(broker: str) -> array[float]:
    """Return a broker's unweighted score for every slot: -1 / ln(u), with u from its hash."""
    words = struct.unpack(
        f">{META_SLOTS_MAX}Q", shake_256(broker.encode()).digest(8 * META_SLOTS_MAX)
    )
    # The top 53 bits of a word fill a float. Adding a half keeps u above 0.
    return array("d", [-1 / math.log(((word >> 11) + 0.5) / 2**53) for word in words])


def places_of(brokers: Iterable[meta.Broker]) -> dict[str, Place]:
    """Return the brokers that may get slots: all with storage, unless drained or lost."""
    return {
        broker.id: Place(broker.weight, broker.zone)
        for broker in brokers
        if not (broker.drain or broker.is_lost or broker.without_storage)
    }


def zone_of(name: str, place: Place) -> str:
    """Return a key for the broker's zone. A broker without a zone is a zone of its own."""
    return f"zone {place.zone}" if place.zone else f"broker {name}"


def leader_shares(places: Mapping[str, Place], slots: int) -> dict[str, float]:
    """Return how many slots each broker should lead."""
    return _divide(slots, {name: (place.weight, 0, slots) for name, place in places.items()})


def replica_shares(places: Mapping[str, Place], slots: int, replicas: int) -> dict[str, float]:
    """Return how many slots each broker should hold.

    The copies are divided among the zones first, and then among the brokers of each zone. A zone
    gets at most one copy of each slot. With fewer zones than replicas, it gets at least one.
    """
    zones: dict[str, list[str]] = {}
    for name, place in places.items():
        zones.setdefault(zone_of(name, place), []).append(name)
    claims = {}
    for zone, names in zones.items():
        weight = sum(places[name].weight for name in names)
        if len(zones) >= replicas:
            claims[zone] = (weight, 0, slots)
        else:
            claims[zone] = (weight, slots, slots * len(names))
    shares: dict[str, float] = {}
    for zone, total in _divide(slots * replicas, claims).items():
        shares |= _divide(total, {name: (places[name].weight, 0, slots) for name in zones[zone]})
    return shares


def _divide(total: float, claims: Mapping[str, tuple[int, int, int]]) -> dict[str, float]:
    """Divide `total` by weight, within limits. Each claim is a weight, a minimum and a maximum.

    Each round fixes the shares that must stay at a limit, and divides the rest again.
    """
    weights = sum(weight for weight, _, _ in claims.values())
    plain = {name: total * weight / weights for name, (weight, _, _) in claims.items()}
    limited = {name: min(max(plain[name], low), high) for name, (_, low, high) in claims.items()}
    # If the limits have raised the sum, the other shares must shrink, so those at their minimum
    # stay there. Otherwise the other shares must grow, so those at their maximum stay there.
    is_raised = math.fsum(limited.values()) > total
    final = {
        name: share
        for name, share in limited.items()
        if share != plain[name] and (share > plain[name]) == is_raised
    }
    if not final:
        # Multiples of 2**-20 add up exactly, whatever the order of the additions.
        return {name: round(share * 2**20) / 2**20 for name, share in limited.items()}
    return final | _divide(
        total - sum(final.values()),
        {name: claim for name, claim in claims.items() if name not in final},
    )


def target(slot: int, places: Mapping[str, Place], replicas: int) -> list[str]:
    """Return the brokers that should have the slot, best first.

    Each zone gets at most one replica, as long as there are enough zones. The caller decides
    whether fenced brokers are among `places`. The result is shorter than `replicas` if there are
    not enough brokers.
    """
    ranked = [(-place.weight * _draws(name)[slot], name) for name, place in places.items()]
    heapq.heapify(ranked)  # only the first few are needed
    chosen: list[str] = []
    same_zone: list[str] = []
    zones: set[str] = set()
    while ranked and len(chosen) < replicas:
        _, name = heapq.heappop(ranked)
        zone = places[name].zone
        if zone in zones:
            same_zone.append(name)
            continue
        chosen.append(name)
        if zone:  # a broker without a zone is a zone of its own
            zones.add(zone)
    return chosen + same_zone[: replicas - len(chosen)]
