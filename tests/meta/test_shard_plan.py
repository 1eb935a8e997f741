"""The planner brings every cluster to few, balanced shards, copies little for that, and then does nothing."""

import random
from collections import Counter

import pytest

from meta_service.api.placement import (
    Place,
    leader_shares,
    places_of,
    replica_shares,
    target,
    zone_of,
)
from meta_service.api.shard_plan import SHARDS_PER_BROKER_MAX, TOLERANCE_MAX
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.balancer import CHOSEN_S
from meta_service.change import View
from mq9.common.config.features import SHARDS
from tests.meta.planned import Planned, names


def assert_at_rest(cluster: Planned) -> None:
    config, places = cluster.view.config, places_of(cluster.view.brokers.values())
    copies, zones = (
        config.replication_factor,
        {name: zone_of(name, place) for name, place in places.items()},
    )
    assert len(cluster.shards) <= (1 if len(places) == copies else SHARDS_PER_BROKER_MAX) * len(
        places
    )
    for shard in cluster.view.shards():
        assert (len(shard.replicas), len(shard.isr), shard.primary) == (
            copies,
            copies,
            shard.replicas[0],
        )
        assert len({zones[name] for name in shard.replicas}) == min(copies, len({*zones.values()}))
    led, held = leader_shares(places, config.slots), replica_shares(places, config.slots, copies)
    for counts, shares in ((cluster.led, led), (cluster.held, held)):
        assert all(
            abs(counts[name] - share) <= TOLERANCE_MAX * share + 1 for name, share in shares.items()
        ), (counts, shares)
    cluster.change_meta_leader()
    assert not cluster.settle(), "the next leader of the meta service agrees"


def test_shares_follow_weights_as_far_as_zones_allow() -> None:
    places = {"a": Place(100, "x"), "b": Place(300, "x"), "c": Place(100, "y"), "d": Place(100, "")}
    assert leader_shares(places, 60) == {"a": 10, "b": 30, "c": 10, "d": 10}
    assert replica_shares(places, 60, 2) == {"a": 15, "b": 45, "c": 30, "d": 30}
    assert replica_shares({**places, "d": Place(100, "x")}, 60, 3) == {
        "a": 30,
        "b": 60,
        "c": 60,
        "d": 30,
    }


@pytest.mark.parametrize("brokers", range(1, 13))
def test_a_new_cluster_needs_one_command(brokers: int) -> None:
    cluster = Planned(brokers, min(3, brokers))
    assert cluster.done == {"assign": 1}
    assert Counter(cluster.shards.values()) == dict.fromkeys(
        names(brokers), 1 if brokers < 6 else 2
    )
    assert_at_rest(cluster)


@pytest.mark.parametrize(
    ("before", "after", "shards"), [(3, 4, 9), (4, 3, 3), (3, 6, 12), (6, 12, 24)]
)
def test_only_the_share_of_new_or_drained_brokers_is_copied(
    before: int, after: int, shards: int
) -> None:
    cluster = Planned(before)
    cluster.start(*names(after, before))
    cluster.drain(*names(before, after))
    assert cluster.settle()["copied"] == 3 * 256 * abs(after - before) / max(before, after)
    assert len(cluster.shards) == shards
    assert_at_rest(cluster)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("brokers", "copies", "copied_max"), [(1, 1, 0), (3, 3, 0), (6, 3, 0.45), (4, 1, 0.7)]
)
def test_an_old_cluster_merges_after_its_upgrade(
    brokers: int, copies: int, copied_max: float
) -> None:
    cluster = Planned(brokers, copies, level=SHARDS - 1)
    places = places_of(cluster.view.brokers.values())
    cluster.start(*names(brokers, 1))
    assert cluster.settle().keys() <= {"transfer"}
    assert all(
        list(slot.replicas) == target(slot.slot, places, copies)
        for slot in cluster.view.slots.values()
    )
    cluster.start("b0")
    done = cluster.settle()
    assert done["copied"] <= copied_max * copies * 256
    assert done["reshape"] == len(cluster.shards) <= 3 * brokers
    assert_at_rest(cluster)


@pytest.mark.parametrize(("brokers", "successors"), [(3, 1), (8, 2)])
def test_shards_return_also_under_a_new_meta_leader(brokers: int, successors: int) -> None:
    cluster = Planned(brokers)
    before = cluster.shards
    cluster.stop("b1")
    cluster.change_meta_leader()
    assert not cluster.settle()
    assert (
        len({leader for shard, leader in cluster.shards.items() if before[shard] == "b1"})
        == successors
    )
    cluster.start("b1")
    cluster.change_meta_leader()
    assert (cluster.settle(), cluster.shards) == ({"transfer": successors}, before)


@pytest.mark.parametrize(
    ("kept", "staying", "shards"),
    [({100}, 1, 5), ({100, 103, 170}, 5, 6), ({*range(86, 171, 4)}, 85, 3)],
)
def test_a_few_kept_slots_do_not_hold_their_shard(
    kept: set[int], staying: int, shards: int
) -> None:
    cluster = Planned(3)
    before = cluster.shards
    cluster.start("b1")
    cluster.kept = kept
    cluster.settle()
    assert (cluster.led["b1"], len(cluster.shards)) == (85 - staying, shards)
    assert {cluster.view.slots[slot].primary for slot in kept} == {"b2"}
    cluster.kept = set()
    cluster.settle()
    assert cluster.shards == before


def test_no_merge_takes_a_kept_slot_from_its_worker() -> None:
    cluster = Planned(2, 1, slots=64, level=SHARDS - 1)
    before = {slot: cluster.view.slots[slot].primary for slot in range(12)}
    cluster.start(*names(2))
    cluster.kept = {*before}
    assert cluster.settle()["copied"]
    assert {slot: cluster.view.slots[slot].primary for slot in before} == before


def test_a_split_is_offered_until_the_broker_can_do_it() -> None:
    cluster = Planned(3)
    cluster.can_reshape = False
    cluster.start("b3")
    cluster.plan_round()
    first = cluster.ask("b0")
    assert first.reshapes
    assert ([cluster.plan_round() for _ in range(5)], cluster.ask("b0").reshapes) == (
        [False] * 5,
        first.reshapes,
    )


@pytest.mark.parametrize(("brokers", "copies"), [(3, 1), (4, 3), (5, 3)])
def test_a_drain_needs_no_split(brokers: int, copies: int) -> None:
    cluster = Planned(brokers, copies)
    cluster.can_reshape = False
    cluster.drain("b1")
    cluster.settle()
    assert "b1" not in cluster.held


def test_the_choice_of_an_operator_lasts_for_a_while() -> None:
    cluster = Planned(3)
    slot = cluster.view.slots[7]
    cluster.planner.balancer.on_transfer(slot, cluster.now_s)
    cluster.apply("transfer", meta.TransferPrimary(slot=7, epoch=slot.epoch, ver=slot.ver, to="b2"))
    assert not any(cluster.plan_round() for _ in range(int(CHOSEN_S) - 1))
    assert cluster.plan_round()


def test_without_rebalance_only_an_operator_changes_leaders() -> None:
    cluster = Planned(3)
    cluster.apply("configure", meta.Configure(rebalance=False))
    cluster.start("b1", "b3")
    assert not cluster.settle()
    cluster.planner.balancer.balance_now(cluster.now_s)
    assert (cluster.settle(), sorted(cluster.led.values())) == ({"transfer": 1}, [85, 85, 86])


def test_a_planner_at_rest_does_not_read_the_view() -> None:
    cluster = Planned(3)
    unreadable = View.__new__(View)
    cluster.ask("b0")
    assert cluster.planner.plan_round(unreadable, cluster.rev, cluster.now_s + 3600) == []


def change_at_random(seed: int) -> None:
    rng = random.Random(seed)
    copies, zones = (
        rng.choice((1, 2, 3, 3)),
        rng.choice(([""], [""], ["x", "y"], ["x", "y", "z"], ["", "x", "y"])),
    )
    cluster = Planned(rng.randint(copies, 6), copies, slots=rng.choice((3, 32, 100, 256)))
    for _ in range(8):
        places, kind = sorted(places_of(cluster.view.brokers.values())), rng.random()
        if kind < 0.5:  # a new broker, or a known one with other settings
            for name in rng.sample(names(12), rng.randint(1, 3)):
                cluster.start(name, zone=rng.choice(zones), weight=rng.choice((50, 100, 100, 300)))
        elif kind < 0.8 and len(places) > cluster.view.config.replication_factor:
            cluster.drain(rng.choice(places))
        elif kind < 0.9:
            cluster.apply(
                "drain", meta.Drain(node=rng.choice(list(cluster.view.brokers)), cancel=True)
            )
        else:
            cluster.apply(
                "configure", meta.Configure(replication_factor=rng.randint(1, min(4, len(places))))
            )
        if rng.random() < 0.3:  # the next change comes in the middle of this one
            for _ in range(rng.randrange(5)):
                cluster.plan_round()
        else:
            cluster.settle(rng)
            assert_at_rest(cluster)


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 20))]
)
def test_random_changes_come_to_rest(seed: int) -> None:
    change_at_random(seed)


@pytest.mark.long
def test_many_random_changes_come_to_rest() -> None:
    for seed in range(20, 200):
        change_at_random(seed)


@pytest.mark.long
def test_a_cluster_grows_to_hundreds_of_brokers() -> None:
    cluster, before = Planned(3, slots=4096), 3
    for after in (20, 100, 101, 102, 300, 301):
        cluster.start(*names(after, before))
        assert cluster.settle()["copied"] <= 1.25 * 3 * 4096 * (after - before) / after
        assert len(cluster.shards) <= 4 * after
        assert_at_rest(cluster)
        before = after
