"""The targets of all slots (mq9/meta/placement.py), which the leading meta node needs several times a second."""

from __future__ import annotations

from mq9.meta.placement import Place, score, target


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
