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


class Targets:
    """Caches the targets of all slots. After a change of the brokers, it computes only the slots that the
    change can affect."""

    def __init__(self) -> None:
        self._places: dict[str, Place] = {}
        self._replicas = 0
        self._chosen: list[list[str]] = []

    def is_current(self, slots: int, places: dict[str, Place], replicas: int) -> bool:
        """Whether `get` needs no computation."""
        return (len(self._chosen), self._places, self._replicas) == (slots, places, replicas)

    def get(self, slots: int, places: dict[str, Place], replicas: int) -> list[list[str]]:
        """The target of each slot. The caller must not change it."""
        if len(self._chosen) != slots or self._replicas != replicas:
            self._chosen = [target(slot, places, replicas) for slot in range(slots)]
        elif places != self._places:
            before = self._places
            removed = {name for name, place in before.items() if places.get(name) != place}
            added = [(name, place.weight) for name, place in places.items() if before.get(name) != place]
            for slot, chosen in enumerate(self._chosen):
                if not removed.isdisjoint(chosen) or (added and self._may_enter(slot, chosen, added, replicas)):
                    self._chosen[slot] = target(slot, places, replicas)
        self._places, self._replicas = places, replicas
        return self._chosen

    def _may_enter(self, slot: int, chosen: list[str], added: list[tuple[str, int]], replicas: int) -> bool:
        """Whether an added broker may belong to the chosen ones, none of which was removed."""
        zones = {self._places[name].zone or name for name in chosen}
        if len(zones) < replicas:
            return True  # with too few brokers or zones, a new broker may be better although its score is lower
        lowest = min(score(slot, name, self._places[name].weight) for name in chosen)
        return any(score(slot, name, weight) >= lowest for name, weight in added)
