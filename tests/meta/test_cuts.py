"""Which leaders the meta service selects while brokers cannot reach each other."""

import pytest

from meta_service.api.v1 import meta_pb2 as meta
from meta_service.balancer import QUIET_S, Balancer
from meta_service.change import View
from meta_service.cuts import PATIENCE_S, Cuts
from meta_service.duties import Planner
from mq9.common.config.features import FEATURE_LEVEL


def three_brokers(leaders: str = "abc") -> View:
    config = meta.ClusterConfig(
        cluster_id=b"id", slots=3, replication_factor=3, min_in_sync=2, rebalance=True
    )
    config.feature_level = FEATURE_LEVEL
    brokers = {
        name: meta.Broker(id=name, incarnation=1, state=meta.ALIVE, weight=100) for name in "abc"
    }
    orders = enumerate(("abc", "bca", "cab"))
    slots = {
        slot: meta.Slot(slot=slot, epoch=1, ver=1, primary=leaders[slot], replicas=each, isr=each)
        for slot, each in orders
    }
    return View(config, brokers, slots)


def report(cuts: Cuts, **lost: str) -> None:
    for name in "abc":
        cuts.on_heartbeat(
            meta.HeartbeatRequest(node=name, incarnation=1, lost_brokers=lost.get(name, ""))
        )


def changes(view: View, **lost: str) -> tuple[dict[int, str], list[str]]:
    """The hand-overs, and the brokers that are demoted."""
    cuts = Cuts()
    report(cuts, **lost)
    cuts.update(view, 0.0)
    return {shard.slot: to for shard, to in cuts.hand_overs(view)}, [
        broker.id for broker in cuts.stranded(view)
    ]


def test_third_broker_leads_while_two_have_lost_each_other() -> None:
    assert changes(three_brokers(), a="b", b="a") == ({0: "c", 1: "c"}, [])
    assert changes(three_brokers("ccc"), a="b", b="a") == ({}, [])


def test_broker_that_has_lost_all_others_is_demoted() -> None:
    assert changes(three_brokers(), a="bc", b="a", c="a") == ({}, ["a"])


@pytest.mark.parametrize(
    "lost", [{"b": "a"}, {"b": "a", "c": "a"}, {"a": "bc", "b": "ac", "c": "ab"}], ids=str
)
def test_leaders_stay_without_a_cut_or_a_better_broker(lost: dict[str, str]) -> None:
    assert changes(three_brokers(), **lost) == ({}, [])


def test_successor_is_in_sync_and_stays() -> None:
    view = three_brokers()
    view.slots[0].isr.remove("c")
    assert changes(view, a="b", b="a") == ({1: "c"}, [])
    view.brokers["c"].drain = True
    assert changes(view, a="b", b="a") == ({}, [])


def test_report_ends_with_its_session() -> None:
    view = three_brokers()
    view.brokers["a"].incarnation = 2
    assert changes(view, a="b", b="a") == ({}, [])


def plan_round(
    planner: Planner, view: View, now_s: float, kept: tuple[int, ...] = ()
) -> tuple[dict[int, str], dict[int, str]]:
    """The hand-overs that the brokers are asked for, and the changes without their help."""
    commands = planner.plan_round(view, 1, now_s)
    requests = [meta.HandOverRequest(node=name, incarnation=1, kept=kept) for name in "abc"]
    planned = {
        each.slot: each.to
        for request in requests
        for each in planner.balancer.on_request(request, now_s).slots
    }
    return planned, {
        each.transfer.slot: each.transfer.to for each in commands if each.HasField("transfer")
    }


def test_shard_with_memory_mailboxes_moves_only_if_the_cut_lasts() -> None:
    planner, view = Planner(Balancer()), three_brokers()
    plan_round(planner, view, 0.0, kept=(1,))
    report(planner.balancer.cuts, a="b", b="a")
    assert plan_round(planner, view, 1.0, kept=(1,)) == ({0: "c"}, {})
    assert plan_round(planner, view, 1.0 + PATIENCE_S, kept=(1,)) == ({0: "c"}, {1: "c"})


def test_shards_return_some_time_after_the_cut() -> None:
    planner, view = Planner(Balancer()), three_brokers("ccc")
    report(planner.balancer.cuts, a="b", b="a")
    assert all(plan_round(planner, view, now_s) == ({}, {}) for now_s in range(60))
    report(planner.balancer.cuts)
    assert all(
        plan_round(planner, view, 60 + passed_s) == ({}, {}) for passed_s in range(round(QUIET_S))
    )
    assert plan_round(planner, view, 60 + QUIET_S) == ({0: "a", 1: "b"}, {})
