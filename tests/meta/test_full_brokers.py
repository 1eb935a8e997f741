"""The planner with brokers whose disks are full."""

from __future__ import annotations

from tests.meta.planned import Planned


def test_full_broker_leads_nothing_until_it_has_room() -> None:
    cluster = Planned(3)
    led = cluster.led
    cluster.full = {"b1"}
    cluster.settle()
    assert not cluster.led["b1"]
    cluster.full = set()
    assert not cluster.settle()["copied"]
    assert cluster.led == led


def test_leaders_stay_if_no_other_replica_has_room() -> None:
    cluster = Planned(3)
    cluster.full = {"b0", "b1", "b2"}
    assert not cluster.settle()
