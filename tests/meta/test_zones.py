"""Which zones a cluster cannot lose, and how `mq9 cluster status` shows them."""

import json

import pytest

from broker_node.cli.clusters.cluster_status import ClusterStatus
from meta_service.api.summary import summary
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.zones import slots_needing_zones

CONFIG = meta.ClusterConfig(slots=1, replication_factor=3, min_in_sync=2)


def brokers_in(zones):
    """Return a broker for each letter of `zones`. A dash stands for no zone."""
    return [
        meta.Broker(id=f"b{number}", zone=zone.strip("-"), state=meta.ALIVE)
        for number, zone in enumerate(zones)
    ]


def slot_on(brokers):
    names = [broker.id for broker in brokers]
    return meta.Slot(primary=names[0], replicas=names, isr=names)


@pytest.mark.parametrize(
    ("zones", "needed"),
    [
        ("abc", ""),
        ("---", ""),
        ("a--", ""),
        ("aab", "a"),
        ("aa-", "a"),
        ("aaa", "a"),
        ("ab", "ab"),
        ("aabb", ""),
        ("aaabb", ""),
        ("aaaab", "a"),
    ],
)
def test_a_slot_needs_two_replicas_outside_each_zone(zones, needed):
    brokers = brokers_in(zones)
    assert slots_needing_zones(CONFIG, brokers, [slot_on(brokers)]) == dict.fromkeys(needed, 1)


def test_placement_counts_and_not_the_brokers_of_a_zone():
    brokers = brokers_in("aabc")
    slots = [slot_on(brokers[:3]), slot_on(brokers[:3]), slot_on(brokers[1:]), meta.Slot()]
    assert slots_needing_zones(CONFIG, brokers, slots) == {"a": 2}


def test_a_stopped_replica_is_no_fault_of_the_layout():
    brokers = brokers_in("abc")
    slot = slot_on(brokers)
    slot.isr.pop()
    brokers[-1].state = meta.FENCED
    assert slots_needing_zones(CONFIG, brokers, [slot]) == {}


def test_the_status_names_the_zone_and_stays_healthy(capsys):
    brokers = brokers_in("aab")
    view = meta.Delta(config=CONFIG, brokers=brokers, slots=[slot_on(brokers)])
    status = ClusterStatus(view, summary(CONFIG, view.brokers, view.slots), [], {})

    status.print(as_json=False, with_slots=False, all_groups=False)
    verdict, warning, *_ = capsys.readouterr().out.splitlines()
    assert verdict.startswith("healthy")
    assert warning.startswith("1 slots would accept no messages without the zone a")

    status.print(as_json=True, with_slots=False, all_groups=False)
    shown = json.loads(capsys.readouterr().out)
    assert (shown["problems"], shown["zone_warnings"]) == ([], [warning])
