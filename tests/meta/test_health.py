"""Which brokers the meta leader finds slow, and where the cluster then does without them."""

import pytest

from meta_service.api.shard_plan import ShardPlan
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.balancer import Balancer
from meta_service.duties import Planner
from meta_service.health import DEBT_S_MAX, HOLD_S_MIN, REPAID_PER_S, Health
from meta_service.standby import Standby
from tests.meta.test_cuts import plan_round, three_brokers

STEP_S = 0.25
FAST_S = 0.004
RECOVERY_S = DEBT_S_MAX / REPAID_PER_S


class Judged:
    """Three brokers, which all see the same waits."""

    def __init__(self, health: Health | None = None) -> None:
        self.view = three_brokers()
        self.health = health or Health()
        self.now_s = 0.0
        self.reports = {name: meta.HealthReport() for name in "abc"}

    def run(self, seconds: float, **waits_s: float) -> list[str]:
        for _ in range(round(seconds / STEP_S)):
            for name, report in self.reports.items():
                report.waits_s.update(
                    {other: waits_s.get(other, FAST_S) for other in "abc" if other != name}
                )
                self.health.on_heartbeat(
                    meta.HeartbeatRequest(node=name, incarnation=1, health=report)
                )
            self.now_s += STEP_S
            self.health.update(self.view, self.now_s)
        return list(self.health.slow)

    def standby(self, unfit: str = "") -> Standby:
        return Standby(self.view, self.health, unfit)

    def spare_shards(self, unfit: str = "") -> list[int]:
        [verdict] = self.standby(unfit).verdicts(ShardPlan())
        return list(verdict.spare_shards)


@pytest.fixture
def slow_a() -> Judged:
    judged = Judged()
    assert judged.run(6, a=1.0) == ["a"]
    return judged


@pytest.mark.parametrize(("wait_s", "patience_s"), [(0.035, 29), (0.054, 18), (0.6, 4.5), (9, 12)])
def test_longer_waits_are_tolerated_for_less_time(wait_s: float, patience_s: float) -> None:
    judged = Judged()
    assert judged.run(patience_s - 1, a=wait_s) == []
    assert judged.run(2, a=wait_s) == ["a"]


@pytest.mark.parametrize(
    "waits_s",
    [{"a": 0.025}, {"a": 0.25, "b": 0.1, "c": 0.1}, {"a": 2, "b": 2}, {"a": 9, "b": 9, "c": 9}],
    ids=str,
)
def test_nobody_is_much_slower_than_its_peers(waits_s: dict[str, float]) -> None:
    assert Judged().run(120, **waits_s) == []


def test_one_observer_cannot_accuse_others() -> None:
    judged = Judged()
    judged.run(1)
    accusation = meta.HealthReport(waits_s={"b": 5, "c": FAST_S})
    judged.health.on_heartbeat(meta.HeartbeatRequest(node="a", incarnation=1, health=accusation))
    del judged.reports["a"]
    assert judged.run(60) == []


@pytest.mark.parametrize(("stall_s", "period_s"), [(3, 10), (1, 5), (3, 16), (0.25, 1)])
def test_verdict_on_repeated_stalls_does_not_flap(stall_s: float, period_s: float) -> None:
    judged, verdicts = Judged(), []
    while judged.now_s < 300:
        verdicts += [judged.run(stall_s, a=1.0), judged.run(period_s - stall_s)]
    assert verdicts == sorted(verdicts)
    assert verdicts[-1] == ["a"]


def test_rare_stalls_are_no_illness() -> None:
    judged = Judged()
    assert not any(judged.run(4, a=2.0) or judged.run(30) for _ in range(10))


def test_one_long_stall_is_no_illness() -> None:
    judged = Judged()
    assert not any(judged.run(1, a=stalled_s) for stalled_s in range(1, 15))


def test_relapse_lasts_longer(slow_a: Judged) -> None:
    assert slow_a.run(RECOVERY_S - 1) == ["a"]
    assert slow_a.run(2) == []
    assert slow_a.run(5, a=1.0) == ["a"]
    assert slow_a.run(HOLD_S_MIN - 2) == ["a"]
    assert slow_a.run(2) == []


def test_broker_with_many_agents_gets_more_time() -> None:
    judged = Judged()
    judged.reports["a"].takeover_s = 20
    assert judged.run(23, a=1.0) == []
    assert judged.run(2, a=1.0) == ["a"]


@pytest.mark.parametrize(("seconds", "hung"), [(0.5, []), (1.5, ["a"])])
def test_commit_must_be_stuck_in_several_heartbeats(seconds: float, hung: list[str]) -> None:
    """The first heartbeat after a freeze can name a commit that is about to end."""
    judged = Judged()
    judged.reports["a"].stuck_s = 3
    judged.run(seconds)
    assert [broker.id for broker in judged.standby().hung_leaders()] == hung


def test_slow_broker_hands_over_and_is_spare(slow_a: Judged) -> None:
    assert [(shard.slot, to) for shard, to in slow_a.standby().hand_overs()] == [(0, "b")]
    assert slow_a.spare_shards() == [0, 1, 2]


@pytest.mark.parametrize("reason", ["unfit", "stopping", "drained", "fenced", "min_in_sync"])
def test_slow_broker_stays_without_two_healthy_ones(slow_a: Judged, reason: str) -> None:
    slow_a.reports["c"].is_stopping = reason == "stopping"
    slow_a.run(1, a=1.0)
    slow_a.view.brokers["c"].drain = reason == "drained"
    slow_a.view.brokers["c"].state = meta.FENCED if reason == "fenced" else meta.ALIVE
    slow_a.view.config.min_in_sync = 3 if reason == "min_in_sync" else 1
    unfit = "c" if reason == "unfit" else ""
    assert slow_a.spare_shards(unfit) == []
    assert slow_a.standby(unfit).hand_overs() == []


def test_older_broker_is_not_relied_on(slow_a: Judged) -> None:
    slow_a.health.on_heartbeat(meta.HeartbeatRequest(node="c", incarnation=1))
    del slow_a.reports["c"]
    assert slow_a.run(1, a=1.0) == ["a"]
    assert slow_a.spare_shards() == []


@pytest.mark.parametrize(
    ("zones", "is_spare"), [("xxx", True), ("xyz", True), ("xxy", True), ("xyy", False)]
)
def test_confirmed_data_stays_in_two_zones(slow_a: Judged, zones: str, is_spare: bool) -> None:
    for name, zone in zip("abc", zones, strict=True):
        slow_a.view.brokers[name].zone = zone
    assert bool(slow_a.spare_shards()) is is_spare


@pytest.mark.parametrize(("wait_s", "imposed"), [(0.06, {}), (0.5, {0: "b"})])
def test_only_a_long_wait_costs_memory_mailboxes(wait_s: float, imposed: dict[int, str]) -> None:
    planner = Planner(Balancer())
    judged = Judged(planner.balancer.health)
    for _ in range(2):
        plan_round(planner, judged.view, 0.0, kept=(0,))
    judged.run(20, a=wait_s)
    judged.run(2, a=0.5)  # a spike
    assert plan_round(planner, judged.view, 1.0, kept=(0,)) == ({}, imposed)


@pytest.mark.parametrize(("isr", "successor"), [("abc", "c"), ("ab", "b")])
def test_slow_broker_is_the_last_choice_for_a_full_one(isr: str, successor: str) -> None:
    planner = Planner(Balancer())
    judged = Judged(planner.balancer.health)
    judged.view.config.min_in_sync = 1
    judged.view.slots[0].isr[:] = judged.view.slots[0].replicas[:] = isr
    judged.run(6, b=1.0)
    request = meta.HandOverRequest(node="a", incarnation=1, is_full=True)
    planned = {}
    for now_s in range(15):
        planner.plan_round(judged.view, 1, now_s)
        planned |= {
            each.slot: each.to for each in planner.balancer.on_request(request, now_s).slots
        }
    assert planned[0] == successor
