"""Plans which shards the cluster should have, and on which brokers: a pure function of the view.

The plan begins with the present shards, and changes as little as it can, because each change costs
a split or a copy. The first replica of a shard counts as its leader, and stopped brokers count as
present, so a failover does not change the plan. A plan that has been reached stays the same.

A draft of the plan passes through these stages (docs/design/cluster.md#placement):

1. Give each shard the right number of replicas, in enough zones.
2. Balance the slots that the brokers lead, and then the slots that they hold. Each step passes
   slots from one broker to another, until every broker is within a tolerance of its share.
3. Split shards that are so large that one broker would inherit too much from a failed leader.
4. Merge neighbours that have the same leader and replicas.

If too many shards remain, neighbours are merged at the cost of copies, and the stages run again.
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice, pairwise
from typing import Final, NamedTuple

from meta_service.api.placement import Place, leader_shares, replica_shares, target, zone_of
from meta_service.api.shards import shard_of, shards_in
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.features import SHARDS

# The fraction by which a broker may miss its share grows with the number of brokers. With exact
# shares, each new broker would cut a piece from every other one.
TOLERANCE_PER_BROKER: Final = 0.015
TOLERANCE_MAX: Final = 0.2
SHARDS_PER_BROKER_MAX: Final = 6  # on average; with more, merges are worth a copy
SHARDS_PER_BROKER_MERGED: Final = 2  # what these merges leave; balancing cuts some of them again
SPREAD_BROKERS: Final = 6  # from this size on, several brokers take over from a failed one
SPREAD_SHARE: Final = 0.75  # for that, the largest shard has this part of the share of its leader
PARTNERS: Final = 8  # brokers that are compared for one step of balancing


class Target(NamedTuple):
    """A shard as it should be. The first replica leads, and the second succeeds it on failure."""

    slots: range
    replicas: tuple[str, ...]


class ShardPlan(NamedTuple):
    """The target of each slot."""

    targets: Sequence[Target] = ()
    # The plan copies data only to get fewer shards, and no new broker waits for that.
    is_optional: bool = False

    def next_leader(self, slot: meta.Slot) -> str:
        """Return the planned leader if the slot can be handed over to it now; otherwise empty."""
        if not slot.primary or slot.adding or slot.removing:
            return ""
        replicas = self.targets[slot.slot].replicas
        if not replicas:
            return ""
        planned = replicas[0]
        return planned if planned != slot.primary and planned in slot.isr else ""


def follows_plan(config: meta.ClusterConfig) -> bool:
    """Whether the plan also decides the leaders and the ends of the shards."""
    return config.rebalance and config.feature_level >= SHARDS


def plan_shards(
    config: meta.ClusterConfig, places: Mapping[str, Place], slots: Iterable[meta.Slot]
) -> ShardPlan:
    """Return the plan for these brokers. With too few brokers, its shards lack replicas."""
    if config.feature_level < SHARDS or not places:
        # Each slot is a shard of its own, placed by rendezvous hashing.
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
        """Return a broker's excess in units of its tolerance: from -1 to 1 if it is balanced."""
        return self.excess[name] / self.tolerance[name]

    def has_capacity(self, name: str, size: int) -> bool:
        return self.excess[name] + size <= self.tolerance[name]

    def gain(self, giver: str, taker: str, size: int) -> float:
        """Return how much passing `size` slots from `giver` to `taker` improves the balance.

        The imbalance is the sum of excess ** 2 / tolerance over all brokers. Each step must lower
        it, so balancing ends. The result is rounded, so that float noise never counts as a gain.
        """
        gap = 2 * self.relative(giver) - 2 * self.relative(taker)
        return round(size * (gap - size * self._slope(giver, taker)), 6)

    def best_size(self, giver: str, taker: str) -> int:
        """Return the number of slots that brings one of the two brokers to its share.

        It is at least a tolerance, to avoid tiny shards, but never more than makes the two equal.
        """
        surplus = max(self.excess[giver], self.tolerance[giver])
        deficit = max(-self.excess[taker], self.tolerance[taker])
        equalizing = (self.relative(giver) - self.relative(taker)) / self._slope(giver, taker)
        return max(1, round(min(surplus, deficit, equalizing)))

    def _slope(self, giver: str, taker: str) -> float:
        """Return by how much one slot narrows the gap between the two relative excesses."""
        return 1 / self.tolerance[giver] + 1 / self.tolerance[taker]


class _Draft:
    """A plan while it is being made.

    No order depends on a set, so that every process gets the same result.
    """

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
        # The pieces of each broker. The inner dict serves as an ordered set.
        self._pieces_of: dict[str, dict[_Piece, None]] = {name: {} for name in self._zones}
        # The slots that each broker has or is getting, as an int in which bit i stands for slot i.
        self._stored = dict.fromkeys(self._zones, 0)
        for slot in shards_in(slots):
            names = [
                name
                for name in (*slot.replicas, *slot.adding)
                if name in places and name not in slot.removing
            ]
            self._add(shard_of(slot), names)
            for name in names:
                self._stored[name] |= _bits(shard_of(slot))

    def plan(self) -> ShardPlan:
        """Run the stages, and return the finished plan."""
        # A broker counts as new if it holds less than half of its share.
        has_new_broker = any(
            self._held.excess[name] < -share / 2 for name, share in self._held.shares.items()
        )
        does_everyone_hold_all = self._copies == len(self._zones)
        is_new_cluster = not all(slot.replicas for slot in self._slots)
        if does_everyone_hold_all or is_new_cluster:
            self._give_one_range_each()
        self._complete_and_balance()
        has_too_many = len(self._pieces) > SHARDS_PER_BROKER_MAX * len(self._zones)
        if has_too_many:
            self._merge_with_copies()
            self._complete_and_balance()
        by_slot = [each for each in self._targets() for _ in each.slots]
        return ShardPlan(by_slot, is_optional=has_too_many and not has_new_broker)

    def _complete_and_balance(self) -> None:
        self._complete_replicas()
        self._balance(self._led)
        self._balance(self._held)
        self._split_large()
        self._merge_equal()

    def _targets(self) -> Iterator[Target]:
        """Yield the pieces as targets, so that one leader's shards have different successors."""
        # How many slots each follower would inherit from each leader so far.
        inherited: Counter[tuple[str, str]] = Counter()
        for piece in self._in_order():
            leader = piece.replicas[0]
            # Among equals, the next name after the leader's comes first, as in a ring.
            ranked = sorted(
                (inherited[leader, name], name < leader, name) for name in piece.replicas[1:]
            )
            followers = [name for _, _, name in ranked]
            if followers:
                inherited[leader, followers[0]] += len(piece.slots)
            yield Target(piece.slots, (leader, *followers))

    # --- Pieces -----------------------------------------------------------------------------------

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
        """Add `slots` to the loads of these replicas. A negative number removes them."""
        if replicas:
            self._led.excess[replicas[0]] += slots
        for name in replicas:
            self._held.excess[name] += slots

    def _in_order(self) -> list[_Piece]:
        return [self._pieces[start] for start in sorted(self._pieces)]

    def _missing(self, slots: range, names: Iterable[str]) -> int:
        """Return how many slots would have to be copied until all these brokers had `slots`."""
        bits = _bits(slots)
        return sum(len(slots) - (self._stored[name] & bits).bit_count() for name in names)

    def _fits_zones(self, names: list[str]) -> bool:
        """Whether these replicas, with those that they still lack, can be in enough zones."""
        zones = len({self._zones[name] for name in names})
        lacking = self._copies - len(names)
        return zones + lacking >= self._zones_needed

    def _choose(self, ranked: Iterable[str]) -> list[str]:
        """Return the first brokers in `ranked` that together can be the replicas of one shard."""
        chosen: list[str] = []
        for name in ranked:
            if len(chosen) == self._copies:
                break
            if name not in chosen and self._fits_zones([*chosen, name]):
                chosen.append(name)
        return chosen

    # --- Replicas ---------------------------------------------------------------------------------

    def _give_one_range_each(self) -> None:
        """Start again with one range of slots for each leader.

        This costs no copy in a new cluster, or if every broker has all slots. Each range lies near
        the slots that its broker led, so that few slots change their leader.
        """
        led: dict[str, list[int]] = {name: [] for name in self._zones}
        for piece in self._in_order():
            self._remove(piece)
            if piece.replicas:
                led[piece.replicas[0]] += piece.slots

        def middle_slot(name: str) -> int:
            slots = led[name]
            return slots[len(slots) // 2] if slots else len(self._slots) // 2

        # The shares are rounded down, and the spare slots go to the largest remainders.
        shares = self._led.shares
        spare = len(self._slots) - sum(map(int, shares.values()))
        rounded_up = sorted(led, key=lambda name: -(shares[name] % 1))[:spare]
        start = 0
        for name in sorted(led, key=middle_slot):
            size = int(shares[name]) + (1 if name in rounded_up else 0)
            if size:
                self._add(range(start, start + size), [name])
                start += size
        self._split_large()

    def _complete_replicas(self) -> None:
        """Give each piece the right number of replicas, in enough zones. Large pieces go first."""
        pieces = self._in_order()
        for place, piece in sorted(enumerate(pieces), key=lambda each: -len(each[1].slots)):
            if len(piece.replicas) == self._copies and self._fits_zones(piece.replicas):
                continue
            self._remove(piece)
            neighbourhood = pieces[max(0, place - 1) : place + 2]
            ranked = self._rank_replicas(piece, neighbourhood)
            pieces[place] = self._add(piece.slots, self._choose(ranked))

    def _rank_replicas(self, piece: _Piece, neighbourhood: list[_Piece]) -> list[str]:
        """Return all brokers, in the order in which they should become replicas of a piece.

        Its present replicas come first, because they need no copy. Next are those of similar
        neighbours, which can lead to a merge, and then the brokers with the lowest load.
        """
        ranked = [*piece.replicas[:1], *sorted(piece.replicas[1:], key=self._held.relative)]
        is_new = not self._slots[piece.slots.start].replicas
        if not is_new:
            similar = [each for each in neighbourhood if set(piece.replicas) <= set(each.replicas)]
            ranked += [
                name
                for each in similar
                for name in each.replicas
                if self._held.has_capacity(name, len(piece.slots))
            ]
        return ranked + sorted(self._zones, key=self._held.relative)

    # --- Balance ----------------------------------------------------------------------------------

    def _balance(self, load: _Load) -> None:
        while step := self._next_step(load):
            self._remove(step.piece)
            self._add(step.piece.slots[-step.size :], step.replicas)
            if rest := step.piece.slots[: -step.size]:
                self._add(rest, step.piece.replicas)

    def _next_step(self, load: _Load) -> _Step | None:
        """Return the best step for the broker furthest from its share; None if no step helps."""
        names = sorted(self._zones, key=load.relative)
        for name in sorted(names, key=lambda name: -abs(load.relative(name))):
            if abs(load.relative(name)) <= 1:
                break  # This broker and all that follow are within their tolerance.
            # Each pair is a giver and a taker. The partner furthest on the other side comes first.
            as_giver = ((name, other) for other in names)
            as_taker = ((other, name) for other in reversed(names))
            pairs = as_giver if load.excess[name] > 0 else as_taker
            # The generator is lazy: it stops when enough partners have offered a step.
            offers = (list(self._steps(load, *pair)) for pair in pairs if load.gain(*pair, 1) > 0)
            steps = [step for offer in islice(filter(None, offers), PARTNERS) for step in offer]
            if steps:
                return max(steps, key=lambda step: step.value)
        return None

    def _steps(self, load: _Load, giver: str, taker: str) -> Iterator[_Step]:
        """Yield the ways to pass slots from `giver` to `taker`.

        A step's value is its gain, divided by four for each cost: a cut, a copy of the slots, and
        the removal of the present leader.
        """
        best_size = load.best_size(giver, taker)
        # A piece up to this size can move uncut without pushing a broker beyond its tolerance.
        whole_max = min(
            load.excess[giver] + load.tolerance[giver], load.tolerance[taker] - load.excess[taker]
        )
        balances_leaders = load is self._led
        for piece in self._pieces_of[giver]:
            # Leaders are balanced with the pieces that the giver leads, and replicas with the rest.
            is_led_by_giver = piece.replicas[0] == giver
            if is_led_by_giver != balances_leaders:
                continue
            replicas = self._replaced(piece, giver, taker)
            if not replicas:
                continue
            size = len(piece.slots)
            if size > whole_max or load.gain(giver, taker, size) <= 0:
                size = min(size, best_size)
            slots = piece.slots[-size:]
            is_cut = slots != piece.slots
            copies = (self._missing(slots, replicas) - self._missing(slots, piece.replicas)) / size
            leader = self._slots[slots.start].primary
            removes_leader = leader in piece.replicas and leader not in replicas
            costs = int(is_cut) + copies + int(removes_leader)
            yield _Step(load.gain(giver, taker, size) / 4**costs, piece, size, replicas)

    def _replaced(self, piece: _Piece, giver: str, taker: str) -> list[str]:
        """Return the replicas after `taker` has taken the role of `giver`; empty if it cannot.

        A former leader stays a replica if the zones permit it.
        """
        if giver == piece.replicas[0]:
            return self._choose(
                [taker, giver, *sorted(piece.replicas[1:], key=self._held.relative)]
            )
        replicas = [taker if name == giver else name for name in piece.replicas]
        return replicas if taker not in piece.replicas and self._fits_zones(replicas) else []

    # --- Sizes ------------------------------------------------------------------------------------

    def _size_max(self, leader: str) -> int:
        """Return the most slots that one shard of this leader may have."""
        is_spread = len(self._zones) >= SPREAD_BROKERS and self._copies > 1
        if not is_spread:
            return len(self._slots)
        return max(1, int(SPREAD_SHARE * self._led.shares[leader]))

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
        """Merge the neighbours that have the same leader and replicas, which costs no copy."""
        left, *others = self._in_order()
        for right in others:
            leader, both = left.replicas[0], range(left.slots.start, right.slots.stop)
            is_alike = leader == right.replicas[0] and set(left.replicas) == set(right.replicas)
            if is_alike and len(both) <= self._size_max(leader):
                self._remove(left, right)
                left = self._add(both, left.replicas)
            else:
                left = right

    def _merge_with_copies(self) -> None:
        """Merge the neighbours that need the fewest copies, a quarter of them in each round."""
        wanted = SHARDS_PER_BROKER_MERGED * len(self._zones)
        while len(self._pieces) > wanted:
            spare = len(self._pieces) - wanted
            pairs = sorted(pairwise(self._in_order()), key=lambda pair: self._merge_cost(*pair))
            for left, right in pairs[: min(spare, len(pairs) // 4 + 1)]:
                # An earlier merge of this round may have used one of the two.
                if all(self._pieces.get(each.slots.start) is each for each in (left, right)):
                    self._remove(left, right)
                    both, replicas = self._merged(left, right)
                    self._add(both, sorted(replicas, key=self._led.relative))

    def _merged(self, left: _Piece, right: _Piece) -> tuple[range, list[str]]:
        """Return the slots of two neighbours, and those of their replicas that lack the least."""
        both, names = range(left.slots.start, right.slots.stop), (*left.replicas, *right.replicas)
        return both, self._choose(
            sorted(names, key=lambda name: (self._missing(both, [name]), self._held.relative(name)))
        )

    def _merge_cost(self, left: _Piece, right: _Piece) -> float:
        """Return the number of slot copies that a merge adds, plus a small penalty for its size.

        The size counts because balancing would cut a large shard again.
        """
        both, replicas = self._merged(left, right)
        copies_before = sum(self._missing(each.slots, each.replicas) for each in (left, right))
        return self._missing(both, replicas) - copies_before + len(both) / 4


def _bits(slots: range) -> int:
    """Return an int in which exactly the bits of these slots are set."""
    return (1 << slots.stop) - (1 << slots.start)
