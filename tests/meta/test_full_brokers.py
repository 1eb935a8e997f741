"""The planner with brokers whose disks are full, and with splits that take long."""

import pytest

from meta_service.late_splits import SPLIT_WAIT_S
from tests.meta.planned import Planned, names


def test_full_broker_leads_nothing_until_it_has_free_space() -> None:
    cluster = Planned(3)
    led = cluster.led
    cluster.full = {"b1"}
    cluster.settle()
    assert not cluster.led["b1"]
    cluster.full = set()
    assert not cluster.settle()["copied"]
    assert cluster.led == led


def test_leaders_stay_if_no_other_replica_has_free_space() -> None:
    cluster = Planned(3)
    cluster.full = {"b0", "b1", "b2"}
    assert not cluster.settle()


def grown_without_splits(before: int, after: int, full: list[str]) -> Planned:
    cluster = Planned(before)
    cluster.full, cluster.can_reshape = set(full), False
    cluster.start(*names(after, before))
    for _ in range(round(SPLIT_WAIT_S) + 5):
        cluster.plan_round()
    return cluster


def test_full_cluster_gives_whole_shards_to_a_new_broker() -> None:
    """Each old broker gets space, which the splits need. Then the cluster reaches the same plan as with free space."""
    cluster = grown_without_splits(3, 4, names(3))
    assert cluster.held["b3"] == 256
    assert max(cluster.held[name] for name in names(3)) <= 171
    cluster.full, cluster.can_reshape = set(), True
    cluster.settle()
    assert set(cluster.held.values()) == {192}


@pytest.mark.parametrize(("before", "after"), [(3, 4), (3, 6), (4, 5), (6, 12)])
def test_copies_begin_and_end_although_no_split_succeeds(before: int, after: int) -> None:
    cluster = grown_without_splits(before, after, [])
    assert any(cluster.held[name] for name in names(after, before))
    cluster.settle()
    assert {len(slot.replicas) for slot in cluster.view.slots.values()} == {3}
    assert (
        sum(cluster.held[name] for name in names(after, before))
        >= 0.6 * 768 * (after - before) / after
    )
    cluster.can_reshape = True
    cluster.settle()
    assert max(cluster.held.values()) <= 1.2 * 768 / after


def test_late_split_takes_no_memory_mailbox_from_its_leader() -> None:
    cluster = Planned(3)
    leaders, cluster.kept, cluster.can_reshape = cluster.shards, set(range(256)), False
    cluster.start("b3")
    cluster.settle()
    assert cluster.held["b3"]
    assert cluster.shards == leaders


def test_no_shard_moves_to_a_full_broker() -> None:
    cluster = Planned(4)
    cluster.full = {"b0"}
    cluster.plan_round()
    held = cluster.held["b0"]
    cluster.drain("b3")
    cluster.settle()
    assert cluster.held["b0"] == held
    cluster.full = set()
    cluster.settle()
    assert (cluster.held["b0"], cluster.held["b3"]) == (256, 0)
