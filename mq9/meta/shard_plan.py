"""Which shards the cluster should have, and on which brokers: a pure function of the view (docs/design/cluster.md#placement).

The plan begins with the present shards, and changes as little as it can. The first replica of a shard counts as its leader, and
stopped brokers count as present, so a failover does not change the plan. A plan that is reached stays the same.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice, pairwise
from typing import Final, NamedTuple

from mq9.features import SHARDS
from mq9.meta.placement import Place, leader_shares, replica_shares, target, zone_of
from mq9.meta.shards import shard_of
from mq9.v1 import meta_pb2 as meta

# of a share. With exact shares, each new broker would cut a piece from every other one
TOLERANCE_PER_BROKER: Final = 0.015
TOLERANCE_MAX: Final = 0.2
SHARDS_PER_BROKER_MAX: Final = 6  # on average; with more, merges are worth a copy
SHARDS_PER_BROKER_MERGED: Final = 2  # what these merges leave; balancing cuts some of them again
SPREAD_BROKERS: Final = 6  # from this size on, several brokers take over from a failed one
SPREAD_SHARE: Final = 0.75  # for that, the largest shard has this part of the share of its leader
PARTNERS: Final = 8  # brokers that are compared for one step of balancing


class Target(NamedTuple):
    """A shard as it should be. The first replica leads it, and the second one takes over after a failure."""

    slots: range
    replicas: tuple[str, ...]


class ShardPlan(NamedTuple):
    """The target of each slot."""

    targets: Sequence[Target] = ()
    # it copies data to get fewer shards, and no new broker waits for that
    is_optional: bool = False

    def next_leader(self, slot: meta.Slot) -> str:
        """The planned leader of a slot, if another broker leads it, and could hand it over; otherwise empty."""
        if not slot.primary or slot.adding or slot.removing:
            return ""
        return next(
            (
                name
                for name in self.targets[slot.slot].replicas[:1]
                if name != slot.primary and name in slot.isr
            ),
            "",
        )


def follows_plan(config: meta.ClusterConfig) -> bool:
    """Whether the plan also decides the leaders and the ends of the shards."""
    return config.rebalance and config.feature_level >= SHARDS


def plan_shards(
    config: meta.ClusterConfig, places: Mapping[str, Place], slots: Iterable[meta.Slot]
) -> ShardPlan:
    """The plan for these brokers. With too few of them, its shards have fewer replicas than the configuration says."""
    if config.feature_level < SHARDS or not places:
        chosen = (
            tuple(target(slot, places, config.replication_factor)) for slot in range(config.slots)
        )
        return ShardPlan(
            [Target(range(slot, slot + 1), names) for slot, names in enumerate(chosen)]
        )
    return _Draft(config, places, sorted(slots, key=lambda slot: slot.slot)).plan()


@dataclass(slots=True, eq=False)
class _Piece:
    """A shard of the draft."""

    slots: range
    replicas: list[str]


class _Step(NamedTuple):
    """The last `size` slots of a piece get other replicas, or another leader."""

    value: float
    piece: _Piece
    size: int
    replicas: list[str]


class _Load:
    """How many slots each broker leads, or holds, beyond its share."""

    def __init__(self, shares: Mapping[str, float]) -> None:
        part = min(TOLERANCE_MAX, TOLERANCE_PER_BROKER * len(shares))
        self.shares = shares
        self.excess = {name: -share for name, share in shares.items()}
        self.tolerance = {name: max(0.99, part * share) for name, share in shares.items()}

    def relative(self, name: str) -> float:
        """Between -1 and 1 for a broker that is balanced."""
        return self.excess[name] / self.tolerance[name]

    def has_room(self, name: str, size: int) -> bool:
        return self.excess[name] + size <= self.tolerance[name]

    def gain(self, giver: str, taker: str, size: int) -> float:
        """How much a step lowers the sum of the squared excesses. Each step must lower it, so balancing ends."""
        return round(
            size
            * (
                2 * self.relative(giver)
                - 2 * self.relative(taker)
                - size * self._slope(giver, taker)
            ),
            6,
        )

    def best_size(self, giver: str, taker: str) -> int:
        """The slots that bring one of both to its share; more if that would be a very small shard."""
        wanted = min(
            max(self.excess[giver], self.tolerance[giver]),
            max(-self.excess[taker], self.tolerance[taker]),
        )
        return max(
            1,
            round(
                min(
                    wanted,
                    (self.relative(giver) - self.relative(taker)) / self._slope(giver, taker),
                )
            ),
        )

    def _slope(self, giver: str, taker: str) -> float:
        return 1 / self.tolerance[giver] + 1 / self.tolerance[taker]


class _Draft:
    """A plan while it is made. No order depends on a set, so that every process gets the same result."""

    def __init__(
        self, config: meta.ClusterConfig, places: Mapping[str, Place], slots: list[meta.Slot]
    ) -> None:
        self._slots = slots
        self._zones = {name: zone_of(name, places[name]) for name in sorted(places)}
        self._copies = min(config.replication_factor, len(places))
        self._zones_needed = min(self._copies, len({*self._zones.values()}))
        self._led = _Load(leader_shares(places, len(slots)))
        self._held = _Load(replica_shares(places, len(slots), self._copies))
        self._pieces: dict[int, _Piece] = {}  # by first slot
        self._pieces_of: dict[str, dict[_Piece, None]] = {name: {} for name in self._zones}
        # a bit for each slot that the broker has, or is getting
        self._stored = dict.fromkeys(self._zones, 0)
        for slot in (slot for slot in slots if not slot.slots_before):
            names = [
                name
                for name in (*slot.replicas, *slot.adding)
                if name in places and name not in slot.removing
            ]
            self._add(shard_of(slot), names)
            for name in names:
                self._stored[name] |= _bits(shard_of(slot))

    def plan(self) -> ShardPlan:
        has_new_broker = any(
            self._held.excess[name] < -share / 2 for name, share in self._held.shares.items()
        )
        if self._copies == len(self._zones) or not all(slot.replicas for slot in self._slots):
            self._give_one_range_each()
        self._complete_and_balance()
        has_too_many = len(self._pieces) > SHARDS_PER_BROKER_MAX * len(self._zones)
        if has_too_many:
            self._merge_with_copies()
            self._complete_and_balance()
        return ShardPlan(
            [each for each in self._targets() for _ in each.slots],
            has_too_many and not has_new_broker,
        )

    def _complete_and_balance(self) -> None:
        self._complete_replicas()
        self._balance(self._led)
        self._balance(self._held)
        self._split_large()
        self._merge_equal()

    def _targets(self) -> Iterator[Target]:
        """The shards of one leader get different successors."""
        taken: Counter[tuple[str, str]] = Counter()
        for piece in self._in_order():
            leader = piece.replicas[0]
            followers = [
                name
                for *_, name in sorted(
                    (taken[leader, name], name < leader, name) for name in piece.replicas[1:]
                )
            ]
            taken.update({(leader, name): len(piece.slots) for name in followers[:1]})
            yield Target(piece.slots, (leader, *followers))

    # --- Pieces ---------------------------------------------------------------------------------------------------

    def _add(self, slots: range, replicas: list[str]) -> _Piece:
        piece = self._pieces[slots.start] = _Piece(slots, replicas)
        for name in replicas:
            self._pieces_of[name][piece] = None
        self._count(replicas, len(slots))
        return piece

    def _remove(self, *pieces: _Piece) -> None:
        for piece in pieces:
            del self._pieces[piece.slots.start]
            for name in piece.replicas:
                del self._pieces_of[name][piece]
            self._count(piece.replicas, -len(piece.slots))

    def _count(self, replicas: list[str], slots: int) -> None:
        for load, names in ((self._led, replicas[:1]), (self._held, replicas)):
            for name in names:
                load.excess[name] += slots

    def _in_order(self) -> list[_Piece]:
        return [self._pieces[start] for start in sorted(self._pieces)]

    def _missing(self, slots: range, names: Iterable[str]) -> int:
        """How many copies of slots these brokers need."""
        bits = _bits(slots)
        return sum(len(slots) - (self._stored[name] & bits).bit_count() for name in names)

    def _fits_zones(self, names: list[str]) -> bool:
        """Whether these replicas, with those that they still lack, can be in enough zones."""
        return (
            len({self._zones[name] for name in names}) + self._copies - len(names)
            >= self._zones_needed
        )

    def _choose(self, ranked: Iterable[str]) -> list[str]:
        """The first brokers that can be the replicas of one shard."""
        chosen: list[str] = []
        for name in ranked:
            if (
                len(chosen) < self._copies
                and name not in chosen
                and self._fits_zones([*chosen, name])
            ):
                chosen.append(name)
        return chosen

    # --- Replicas -------------------------------------------------------------------------------------------------

    def _give_one_range_each(self) -> None:
        """This costs no copy in a new cluster, or if every broker has all slots. Each range is near those that its broker led."""
        led: dict[str, list[int]] = {name: [] for name in self._zones}
        for piece in self._in_order():
            self._remove(piece)
            if piece.replicas:
                led[piece.replicas[0]] += piece.slots
        shares, start = self._led.shares, 0
        spare = len(self._slots) - sum(map(int, shares.values()))
        rounded_up = sorted(led, key=lambda name: -(shares[name] % 1))[:spare]
        for name in sorted(
            led,
            key=lambda name: led[name][len(led[name]) // 2] if led[name] else len(self._slots) // 2,
        ):
            if size := int(shares[name]) + (name in rounded_up):
                start = self._add(range(start, start + size), [name]).slots.stop
        self._split_large()

    def _complete_replicas(self) -> None:
        """Give each piece the right number of replicas, in enough zones. Those of its neighbours can lead to a merge."""
        pieces = self._in_order()
        for place, piece in sorted(enumerate(pieces), key=lambda each: -len(each[1].slots)):
            if len(piece.replicas) == self._copies and self._fits_zones(piece.replicas):
                continue
            self._remove(piece)
            staying = [*piece.replicas[:1], *sorted(piece.replicas[1:], key=self._held.relative)]
            similar = [
                each
                for each in pieces[max(0, place - 1) : place + 2]
                if {*staying} <= {*each.replicas}
            ]
            near = [
                name
                for each in similar
                for name in each.replicas
                if self._held.has_room(name, len(piece.slots))
            ]
            is_new = not self._slots[piece.slots.start].replicas
            ranked = [
                *staying,
                *(() if is_new else near),
                *sorted(self._zones, key=self._held.relative),
            ]
            pieces[place] = self._add(piece.slots, self._choose(ranked))

    # --- Balance --------------------------------------------------------------------------------------------------

    def _balance(self, load: _Load) -> None:
        while step := self._next_step(load):
            self._remove(step.piece)
            self._add(step.piece.slots[-step.size :], step.replicas)
            if rest := step.piece.slots[: -step.size]:
                self._add(rest, step.piece.replicas)

    def _next_step(self, load: _Load) -> _Step | None:
        """The best step for the broker that is furthest from its share."""
        names = sorted(self._zones, key=load.relative)
        for name in sorted(names, key=lambda name: -abs(load.relative(name))):
            if abs(load.relative(name)) <= 1:
                break
            pairs = (
                [(name, other) for other in names]
                if load.excess[name] > 0
                else [(other, name) for other in reversed(names)]
            )
            offers = (list(self._steps(load, *pair)) for pair in pairs if load.gain(*pair, 1) > 0)
            if steps := [
                step for offer in islice(filter(None, offers), PARTNERS) for step in offer
            ]:
                return max(steps, key=lambda step: step.value)
        return None

    def _steps(self, load: _Load, giver: str, taker: str) -> Iterator[_Step]:
        """The ways to pass slots on. A cut, a copy, and the removal of the present leader each lower the value."""
        best = load.best_size(giver, taker)
        whole_max = min(
            load.excess[giver] + load.tolerance[giver], load.tolerance[taker] - load.excess[taker]
        )
        for piece in self._pieces_of[giver]:
            if (piece.replicas[0] == giver) != (load is self._led) or not (
                replicas := self._replaced(piece, giver, taker)
            ):
                continue
            size = len(piece.slots)
            if size > whole_max or load.gain(giver, taker, size) <= 0:
                size = min(size, best)
            slots = piece.slots[-size:]
            copies = (self._missing(slots, replicas) - self._missing(slots, piece.replicas)) / size
            leader = self._slots[slots.start].primary
            costs = (
                (slots != piece.slots)
                + copies
                + (leader in piece.replicas and leader not in replicas)
            )
            yield _Step(load.gain(giver, taker, size) / 4**costs, piece, size, replicas)

    def _replaced(self, piece: _Piece, giver: str, taker: str) -> list[str]:
        """The replicas after the taker has got the role of the giver; empty if it cannot. A former leader stays if it can."""
        if giver == piece.replicas[0]:
            return self._choose(
                [taker, giver, *sorted(piece.replicas[1:], key=self._held.relative)]
            )
        replicas = [taker if name == giver else name for name in piece.replicas]
        return replicas if taker not in piece.replicas and self._fits_zones(replicas) else []

    # --- Sizes ----------------------------------------------------------------------------------------------------

    def _size_max(self, leader: str) -> int:
        is_spread = len(self._zones) >= SPREAD_BROKERS and self._copies > 1
        return (
            max(1, int(SPREAD_SHARE * self._led.shares[leader])) if is_spread else len(self._slots)
        )

    def _split_large(self) -> None:
        for piece in self._in_order():
            size = len(piece.slots)
            parts = math.ceil(size / self._size_max(piece.replicas[0]))
            self._remove(piece)
            for part in range(parts):
                self._add(
                    piece.slots[size * part // parts : size * (part + 1) // parts], piece.replicas
                )

    def _merge_equal(self) -> None:
        left, *others = self._in_order()
        for right in others:
            leader, both = left.replicas[0], range(left.slots.start, right.slots.stop)
            if (leader, {*left.replicas}) == (right.replicas[0], {*right.replicas}) and len(
                both
            ) <= self._size_max(leader):
                self._remove(left, right)
                left = self._add(both, left.replicas)
            else:
                left = right

    def _merge_with_copies(self) -> None:
        """Merge the neighbours that need the fewest copies, a quarter of them in each round."""
        while (spare := len(self._pieces) - SHARDS_PER_BROKER_MERGED * len(self._zones)) > 0:
            pairs = sorted(pairwise(self._in_order()), key=lambda pair: self._merge_cost(*pair))
            for left, right in pairs[: min(spare, len(pairs) // 4 + 1)]:
                if all(self._pieces.get(each.slots.start) is each for each in (left, right)):
                    self._remove(left, right)
                    both, replicas = self._merged(left, right)
                    self._add(both, sorted(replicas, key=self._led.relative))

    def _merged(self, left: _Piece, right: _Piece) -> tuple[range, list[str]]:
        both, names = range(left.slots.start, right.slots.stop), (*left.replicas, *right.replicas)
        return both, self._choose(
            sorted(names, key=lambda name: (self._missing(both, [name]), self._held.relative(name)))
        )

    def _merge_cost(self, left: _Piece, right: _Piece) -> float:
        """The further copies. The size counts a little, because balancing would cut a large shard again."""
        both, replicas = self._merged(left, right)
        return (
            self._missing(both, replicas)
            - sum(self._missing(each.slots, each.replicas) for each in (left, right))
            + len(both) / 4
        )


def _bits(slots: range) -> int:
    return (1 << slots.stop) - (1 << slots.start)
