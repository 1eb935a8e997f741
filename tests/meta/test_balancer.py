"""The plan for the leaders: who gets slots, when, and how many at a time."""

from collections import Counter

from meta_service.api.shard_plan import ShardPlan
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.balancer import (
    HAND_OVER_S,
    QUIET_S,
    SHARDS_PER_BROKER,
    SILENT_S,
    STABLE_S,
    Balancer,
)
from meta_service.change import View

SLOTS = 60


class Cluster:
    """Three brokers that are replicas of all slots. `a` leads them. All brokers but those in `silent` ask for their plan."""

    def __init__(self) -> None:
        self.now_s = 100.0
        self.balancer = Balancer()
        self.view = View(meta.ClusterConfig(cluster_id=b"c", rebalance=True, min_in_sync=2))
        self.silent: set[str] = set()
        self.kept: dict[str, list[int]] = {}
        self.proposed: list[meta.TransferPrimary] = []
        for number, name in enumerate("abc", 1):
            self.view.brokers[name] = meta.Broker(
                id=name, incarnation=number, weight=100, state=meta.ALIVE
            )
        for number in range(SLOTS):
            self.view.slots[number] = meta.Slot(
                slot=number, epoch=1, ver=1, primary="a", replicas=list("abc"), isr=list("abc")
            )

    def lead(self, number: int, to: str) -> None:
        slot = meta.Slot()
        slot.CopyFrom(self.view.slots[number])
        slot.primary, slot.epoch, slot.ver = to, slot.epoch + 1, slot.ver + 1
        self.view.slots[number] = slot

    def restart(self, name: str) -> None:
        broker = meta.Broker()
        broker.CopyFrom(self.view.brokers[name])
        broker.incarnation += 10
        self.view.brokers[name] = broker

    def ask(self, name: str) -> list[meta.HandOver]:
        incarnation = self.view.brokers[name].incarnation
        request = meta.HandOverRequest(
            node=name, incarnation=incarnation, kept=self.kept.get(name, [])
        )
        return list(self.balancer.on_request(request, self.now_s).slots)

    def heartbeat(self, name: str, *, awaits_plan: bool = True) -> bool:
        """Return whether the reply says that the broker need not ask."""
        incarnation = self.view.brokers[name].incarnation
        request = meta.HeartbeatRequest(node=name, incarnation=incarnation, awaits_plan=awaits_plan)
        return self.balancer.on_heartbeat(request, self.now_s)

    def run(self, seconds: float, *, helps: bool = True) -> Counter[str]:
        """Let time pass. Brokers hand over what the plan says, if they help. Returns how many slots each broker leads."""
        for _ in range(round(seconds * 2)):
            self.now_s += 0.5
            self.proposed += self.balancer.update(self.view, ShardPlan(), self.now_s)
            for name in self.view.brokers.keys() - self.silent:
                planned = self.ask(name)
                assert len(planned) <= SHARDS_PER_BROKER
                for each in planned if helps else ():
                    self.lead(each.slot, each.to)
        return self.led

    @property
    def led(self) -> Counter[str]:
        return Counter(slot.primary for slot in self.view.slots.values())


def test_leaders_are_distributed_slowly_after_a_quiet_time() -> None:
    cluster = Cluster()
    assert cluster.run(QUIET_S - 1) == {"a": SLOTS}
    assert cluster.run(3)["a"] >= SLOTS - 5 * SHARDS_PER_BROKER
    assert cluster.run(30) == {"a": 20, "b": 20, "c": 20}
    epochs = sum(slot.epoch - 1 for slot in cluster.view.slots.values())
    cluster.run(60)
    assert epochs == sum(slot.epoch - 1 for slot in cluster.view.slots.values()) == 40, (
        "no slot has moved without need"
    )


def test_a_broker_that_restarts_again_and_again_gets_nothing() -> None:
    cluster = Cluster()
    cluster.run(1)
    for _ in range(6):
        cluster.restart("c")
        cluster.run(QUIET_S + 5)
    led = cluster.led
    assert led["a"] == led["b"] == SLOTS // 2 - led["c"] // 2, "the others do not wait for it"
    before = led["c"]
    cluster.restart("c")
    assert cluster.run(5 * QUIET_S)["c"] == before
    assert cluster.run(STABLE_S + 60) == {"a": 20, "b": 20, "c": 20}


def test_a_broker_that_falls_behind_gets_nothing() -> None:
    cluster = Cluster()
    for number in range(12):
        # it leaves an in-sync set every few seconds, and returns
        for slot, isr in ((number, "ab"), (number, "abc")):
            del cluster.view.slots[slot].isr[:]
            cluster.view.slots[slot].isr.extend(isr)
            cluster.run(QUIET_S / 3)
    assert cluster.led["c"] == 0
    assert cluster.led["b"] > 0
    assert cluster.run(60)["c"] == 20


def test_a_slot_that_clients_need_at_its_leader_stays() -> None:
    cluster = Cluster()
    cluster.kept["a"] = list(range(0, SLOTS, 2))
    assert cluster.run(120) == {"a": 30, "b": 15, "c": 15}
    assert all(
        slot.primary == "a" for number, slot in cluster.view.slots.items() if number % 2 == 0
    )


def test_an_operator_does_not_wait_and_can_turn_it_off() -> None:
    cluster = Cluster()
    cluster.view.config.rebalance = False
    assert cluster.run(100) == {"a": SLOTS}
    cluster.balancer.balance_now(cluster.now_s)
    assert cluster.run(15) == {"a": 20, "b": 20, "c": 20}
    assert cluster.proposed == []


def test_an_older_leader_keeps_its_slots_until_an_operator_asks() -> None:
    cluster = Cluster()
    cluster.silent = {"a"}
    assert cluster.run(100) == {"a": SLOTS}
    assert cluster.proposed == []
    cluster.balancer.balance_now(cluster.now_s)
    changes = cluster.balancer.update(cluster.view, ShardPlan(), cluster.now_s)
    assert len(changes) == SHARDS_PER_BROKER
    assert {change.to for change in changes} == {"b", "c"}


def test_a_new_leader_has_time_to_help_the_operator() -> None:
    """Its first question can come after the request. Without its help, clients would lose their leases."""
    cluster = Cluster()
    cluster.balancer.balance_now(cluster.now_s)
    assert cluster.balancer.update(cluster.view, ShardPlan(), cluster.now_s) == []
    assert max(cluster.run(SILENT_S).values()) < SLOTS
    assert cluster.proposed == []


def test_required_changes_happen_without_help() -> None:
    """A drained broker hands its slots over. If it does not, the caller proposes the change."""
    cluster = Cluster()
    cluster.run(1, helps=False)
    slot = cluster.view.slots[0]
    assert cluster.balancer.hand_over(slot, "b", cluster.now_s)
    assert [(each.slot, each.to) for each in cluster.ask("a")] == [(0, "b")]
    cluster.run(HAND_OVER_S + 1, helps=False)
    assert not cluster.balancer.hand_over(slot, "b", cluster.now_s), "it had enough time"
    cluster.kept["a"] = [1]
    cluster.ask("a")
    assert not cluster.balancer.hand_over(cluster.view.slots[1], "b", cluster.now_s), (
        "it has refused"
    )
    assert cluster.balancer.hand_over(cluster.view.slots[2], "b", cluster.now_s)
    assert not cluster.balancer.hand_over(
        cluster.view.slots[2], "b", cluster.now_s + SILENT_S + 1
    ), "it has stopped"


def test_operator_gets_a_hand_over_of_a_busy_shard() -> None:
    cluster = Cluster()
    cluster.run(QUIET_S + 30)
    slot = next(each for each in cluster.view.slots.values() if each.primary == "b")
    cluster.kept["b"] = [slot.slot]
    cluster.run(1)

    def plan(to: str) -> bool:
        transfer = meta.TransferPrimary(slot=slot.slot, epoch=slot.epoch, ver=slot.ver, to=to)
        return cluster.balancer.plan_transfer(cluster.view, transfer, cluster.now_s)

    assert (plan("b"), plan("unknown"), plan("a")) == (False, False, True)
    cluster.run(1)
    cluster.kept.clear()
    cluster.run(30)
    assert cluster.view.slots[slot.slot].primary == "a"
    assert not cluster.proposed


def plan_transfer(cluster: Cluster, slot: int) -> bool:
    transfer = meta.TransferPrimary(slot=slot, epoch=1, ver=1, to="b")
    return cluster.balancer.plan_transfer(cluster.view, transfer, cluster.now_s)


def test_transfer_waits_for_a_broker_that_has_asked_too_early() -> None:
    cluster = Cluster()
    cluster.silent = {"a"}
    assert not plan_transfer(cluster, 0)
    assert cluster.ask("a") == []
    assert plan_transfer(cluster, 0)
    cluster.run(1)
    assert [each.slot for each in cluster.ask("a")] == [0]


def test_transfer_waits_for_an_expected_broker_only_for_a_time() -> None:
    cluster = Cluster()
    cluster.silent = {"a"}
    cluster.balancer.expect(cluster.view.brokers, cluster.now_s)
    assert plan_transfer(cluster, 0)
    cluster.run(SILENT_S + 1)
    assert not plan_transfer(cluster, 1)
    assert cluster.ask("a") == []


def test_declined_transfer_comes_first_and_leaves_no_mark() -> None:
    cluster = Cluster()
    cluster.run(QUIET_S + 1, helps=False)
    last = cluster.view.slots[SLOTS - 1]
    transfer = meta.TransferPrimary(slot=last.slot, epoch=last.epoch, ver=last.ver, to="b")
    assert cluster.balancer.plan_transfer(cluster.view, transfer, cluster.now_s)
    assert cluster.ask("a")[0].slot == last.slot

    cluster.run(HAND_OVER_S + 1, helps=False)
    cluster.lead(last.slot, "b")
    assert cluster.balancer.hand_over(cluster.view.slots[last.slot], "c", cluster.now_s)


def test_heartbeats_replace_requests_until_there_is_a_plan() -> None:
    cluster = Cluster()
    cluster.run(1)
    cluster.now_s += SILENT_S
    assert not cluster.heartbeat("a", awaits_plan=False)
    assert not cluster.balancer.hand_over(cluster.view.slots[0], "b", cluster.now_s)
    assert cluster.heartbeat("a")
    assert cluster.balancer.hand_over(cluster.view.slots[0], "b", cluster.now_s)
    assert not cluster.heartbeat("a")


def test_broker_must_ask_unless_this_leader_has_its_empty_report() -> None:
    cluster = Cluster()
    cluster.silent, cluster.kept = {"a"}, {"b": [1]}
    cluster.run(1)
    assert [cluster.heartbeat(name) for name in "abc"] == [False, False, True]
    cluster.restart("c")
    assert not cluster.heartbeat("c")
