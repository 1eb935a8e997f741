"""On which brokers the slots should be: pure functions. The slot table says where they are, and only commands
change it.

Rendezvous hashing: each pair of slot and broker has a score, and a slot belongs to the brokers with the
highest scores. When a broker joins or leaves, only the slots that it wins or had move. Scores are weighted as
in "Weighted Distributed Hash Tables" (Schindelhauer, Schomaker, 2005): -weight / ln(u) with u uniform in (0,
1), so that shares are proportional to weights.
"""

from __future__ import annotations

import heapq
import math
import struct
from array import array
from collections.abc import Iterable, Mapping
from functools import lru_cache
from hashlib import shake_256
from typing import NamedTuple

from mq9.limits import META_BROKERS_MAX, META_SLOTS_MAX
from mq9.v1 import meta_pb2 as meta


class Place(NamedTuple):
    """The properties of a broker that matter for placement."""

    weight: int
    zone: str


@lru_cache(maxsize=META_BROKERS_MAX)
def _draws(broker: str) -> array[float]:
    """-1 / ln(u) for every slot."""
    words = struct.unpack(f">{META_SLOTS_MAX}Q", shake_256(broker.encode()).digest(8 * META_SLOTS_MAX))
    return array("d", [-1 / math.log(((word >> 11) + 0.5) / 2**53) for word in words])


def score(slot: int, broker: str, weight: int) -> float:
    """The slot belongs to the brokers with the highest scores. `weight` is relative to the weights of other
    brokers."""
    return weight * _draws(broker)[slot]


def places_of(brokers: Iterable[meta.Broker]) -> dict[str, Place]:
    """The brokers that may get slots: all with storage but the drained ones."""
    return {broker.id: Place(broker.weight, broker.zone) for broker in brokers if not (broker.drain or broker.without_storage)}


def target(slot: int, places: Mapping[str, Place], replicas: int) -> list[str]:
    """The brokers that should have the slot, best first: at most one per zone, while there are enough zones.

    The caller decides whether fenced brokers are among `places`. The result is shorter than `replicas` if
    there are not enough brokers.
    """
    ranked = [(-score(slot, name, place.weight), name) for name, place in places.items()]
    heapq.heapify(ranked)  # only the first few are needed
    chosen: list[tuple[float, str]] = []
    same_zone: list[tuple[float, str]] = []
    zones: set[str] = set()
    while ranked and len(chosen) < replicas:
        best = heapq.heappop(ranked)
        zone = places[best[1]].zone
        if zone in zones:
            same_zone.append(best)
            continue
        chosen.append(best)
        if zone:  # a broker without a zone is a zone of its own
            zones.add(zone)
    return [name for _, name in [*chosen, *same_zone[: replicas - len(chosen)]]]
