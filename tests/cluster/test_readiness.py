"""When a broker counts as ready, with the real rules and the real controller of the meta service, and the test clock."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from broker_node.cluster.membership.readiness import Readiness
from meta_service import rules
from meta_service.change import Change, Refused, View
from meta_service.controller import plan
from meta_service.shapes import reshapes
from meta_service.state import RULES
from meta_service.targets import Targets
from mq9.features import FEATURE_LEVEL
from mq9.limits import OUT_OF_SYNC_READY_S
from mq9.meta.shards import shards_in
from mq9.testing.clock import ManualClock
from mq9.v1 import meta_pb2 as meta
from mq9.v1 import raft_pb2 as pb
from tests.meta.planned import with_versions

SLOTS = 16


class Seen:
    """The view of one broker."""

    def __init__(self, node: str, view: View) -> None:
        self.node, self.brokers, self.slots = node, view.brokers, view.slots
        self.config: meta.ClusterConfig | None = view.config


class Pods:
    """A cluster whose replicas catch up when the test says so."""

    def __init__(self, replication_factor: int = 3, min_in_sync: int = 2) -> None:
        self.view, self.clock, self.targets = View(), ManualClock(), Targets()
        self.running: dict[str, Readiness] = {}
        found = pb.Found(
            cluster_id=b"c",
            slots=SLOTS,
            replication_factor=replication_factor,
            min_in_sync=min_in_sync,
        )
        self.apply(rules.bootstrap, found)

    def apply(self, rule: Callable[[Change, Any], object], op: object) -> None:
        change = Change(self.view, 1)
        rule(change, op)
        change.finish()
        self.view.config.CopyFrom(change.config_after or self.view.config)
        self.view.brokers.update(change.brokers)
        self.view.slots.update(change.slots)
        for readiness in self.running.values():
            readiness.on_slots_changed(change.slots.values())

    def start(self, names: str, *, disk: bytes = b"disk", **fields: Any) -> None:
        for name in names:
            addresses: dict[str, Any] = {"peer_address": name, "client_address": name, **fields}
            self.apply(
                rules.register,
                meta.RegisterRequest(
                    node=name, disk_id=disk, feature_level=FEATURE_LEVEL, **addresses
                ),
            )
            self.running[name] = Readiness(Seen(name, self.view), self.clock)
            self.running[name].on_slots_changed(self.view.slots.values())

    def stop(self, names: str) -> None:
        for name in names:
            del self.running[name]
            self.apply(
                rules.fence, pb.Fence(node=name, incarnation=self.view.brokers[name].incarnation)
            )

    def set_isr(self, slot: meta.Slot, names: list[str]) -> None:
        brokers = self.view.brokers
        numbers = [brokers[name].incarnation for name in names]
        change = meta.IsrChange(
            slot=slot.slot, epoch=slot.epoch, ver=slot.ver, isr=names, incarnations=numbers
        )
        request = meta.AlterIsrRequest(
            node=slot.primary, incarnation=brokers[slot.primary].incarnation, changes=[change]
        )
        self.apply(rules.alter_isr, request)

    def drop(self, name: str, leader: str) -> int:
        """The slots of one leader continue without this follower. Returns their number."""
        slots = [slot for slot in self.view.slots.values() if slot.primary == leader]
        for slot in shards_in(slots):
            self.set_isr(slot, [each for each in slot.isr if each != name])
        return len(slots)

    def control(self) -> bool:
        """One turn of the leading meta node. False: it had nothing to do."""
        commands = plan(self.view, self.targets)
        for command in commands:
            kind = str(command.WhichOneof("op"))
            with suppress(Refused):  # an earlier command has changed the slot
                self.apply(RULES[kind], getattr(command, kind))
        planned = (
            list(reshapes(self.view, self.targets.get(self.view), ()))
            if self.view.config.rebalance
            else []
        )
        for reshape in planned:
            self.apply(RULES["reshape"], with_versions(reshape, self.view))
        return bool(commands or planned)

    def catch_up(self) -> None:
        """The running replicas compare their logs, and get all entries."""
        for name in self.running:
            positions = [
                meta.SlotPosition(
                    slot=slot.slot, epoch=slot.epoch, position=meta.LogPosition(), waited_ms=60_000
                )
                for slot in self.view.shards()
            ]
            report = meta.PositionsRequest(
                node=name, incarnation=self.view.brokers[name].incarnation, slots=positions
            )
            self.apply(RULES["positions"], report)
        for slot in self.view.shards():
            if slot.primary in self.running:
                self.set_isr(
                    slot, [name for name in (*slot.replicas, *slot.adding) if name in self.running]
                )

    def settle(self) -> None:
        self.catch_up()
        while self.control():
            self.catch_up()

    def ready(self) -> str:
        return "".join(
            sorted(
                name
                for name, readiness in self.running.items()
                if not readiness.problem(self.running)
            )
        )


def cluster_of(names: str, replication_factor: int = 3, min_in_sync: int = 2) -> Pods:
    pods = Pods(replication_factor, min_in_sync)
    pods.start(names)
    pods.settle()
    assert pods.ready() == names
    return pods


def test_new_cluster_is_ready_when_its_slots_are_assigned() -> None:
    pods = Pods()
    pods.start("ab")
    pods.settle()
    assert pods.running["a"].problem() == (
        "16 slots are not assigned to brokers yet: the cluster has too few brokers: a new cluster needs 3 (replication_factor), "
        "and 2 are running; start more brokers with storage"
    )
    pods.start("c")
    assert pods.running["c"].problem() == "16 slots are not assigned to brokers yet"
    pods.settle()
    assert pods.ready() == "abc"


def test_restarted_broker_is_ready_when_it_has_caught_up() -> None:
    pods = cluster_of("abc")
    for name, disk in (("c", b"disk"), ("b", b"a new volume"), ("a", b"disk")):
        others = "abc".replace(name, "")
        pods.stop(name)
        pods.clock.advance(3600)
        assert pods.ready() == others
        pods.start(name, disk=disk)
        assert (pods.ready(), pods.running[name].problem()) == (
            others,
            "16 slots are not in sync on this broker",
        )
        pods.settle()
        assert pods.ready() == "abc"


def test_new_session_of_a_running_broker_starts_out_of_sync() -> None:
    pods = cluster_of("abc")
    paused = pods.running["c"]
    pods.start("c")
    paused.on_slots_changed(())
    assert paused.problem() == "16 slots are not in sync on this broker"


def test_start_of_all_brokers_waits_only_for_the_elections() -> None:
    for names, copies, needed in (
        ("a", 1, 1),
        ("ab", 2, 1),
        ("ab", 2, 2),
        ("abc", 3, 2),
        ("abcde", 3, 2),
    ):
        pods = cluster_of(names, copies, needed)
        pods.stop(names)
        pods.start(names)
        assert pods.ready() == ("" if copies > 1 else "a")
        pods.catch_up()
        assert pods.ready() == names


def test_last_running_broker_stays_ready() -> None:
    pods = cluster_of("abc")
    pods.stop("ab")
    pods.clock.advance(3600)
    assert pods.ready() == "c"


def test_slots_that_wait_for_an_operator_do_not_count() -> None:
    pods = cluster_of("abc", 1, 1)
    pods.stop("a")
    pods.start("a", disk=b"a new volume")
    assert any(slot.lost_disk for slot in pods.view.slots.values())
    assert pods.ready() == "abc"


def test_follower_stays_ready_while_it_drops_out_briefly() -> None:
    pods = cluster_of("abc")
    for _ in range(3):
        pods.drop("c", leader="a")
        pods.clock.advance(OUT_OF_SYNC_READY_S - 1)
        assert pods.ready() == "abc"
        pods.catch_up()
    count = pods.drop("c", leader="a")
    pods.clock.advance(OUT_OF_SYNC_READY_S)
    assert (pods.ready(), pods.running["c"].problem()) == (
        "ab",
        f"{count} slots are not in sync on this broker",
    )


def test_one_broker_stays_ready_if_all_of_them_lag() -> None:
    pods = cluster_of("abc")
    counts = {name: pods.drop(name, leader) for name, leader in ("ab", "bc", "ca")}
    pods.clock.advance(3600)
    assert pods.ready() == min(counts, key=counts.__getitem__)


def test_new_broker_is_ready_after_the_last_move() -> None:
    pods = cluster_of("abc")
    pods.start("d")
    missing = pods.running["d"].problem()
    while True:  # also between two moves
        has_moved = pods.control()
        pods.catch_up()
        if pods.ready() != "abc":
            break
        assert has_moved
    held = sum("d" in slot.isr for slot in pods.view.slots.values())
    pods.settle()
    assert held == sum("d" in slot.isr for slot in pods.view.slots.values()) > 2
    assert (missing, pods.ready()) == (f"{held} slots are not copied to this broker yet", "abcd")


def test_new_broker_does_not_wait_for_moves_that_are_off() -> None:
    pods = cluster_of("abc")
    pods.apply(rules.configure, meta.Configure(rebalance=False))
    pods.start("d")
    assert pods.ready() == "abcd"


def test_new_broker_does_not_wait_for_a_blocked_split() -> None:
    pods = cluster_of("abc")
    pods.stop("c")
    pods.start("d")
    pods.settle()
    assert pods.ready() == "abd"


def test_brokers_stay_ready_while_they_take_over_slots() -> None:
    pods = cluster_of("abcd")
    pods.apply(rules.drain, meta.Drain(node="d"))
    pods.control()
    pods.stop("abcd")
    pods.start("abc")
    pods.catch_up()
    while pods.control():
        assert pods.ready() == "abc"
        pods.catch_up()
    assert not any("d" in slot.replicas for slot in pods.view.slots.values())


def test_first_broker_of_a_server_is_ready_alone() -> None:
    pods = cluster_of("a", 1, 1)
    pods.apply(rules.configure, meta.Configure(replication_factor=3))
    assert (pods.ready(), pods.running["a"].needed_slots()) == ("a", 0)
    pods.start("bc")
    assert (pods.ready(), pods.running["a"].needed_slots()) == ("a", SLOTS)
    pods.control()
    pods.stop("b")
    pods.start("b")
    assert pods.ready() == "a"
    pods.settle()
    assert (pods.ready(), pods.running["a"].needed_slots()) == ("abc", 0)


def test_broker_without_storage_waits_for_no_slot() -> None:
    pods = cluster_of("abc")
    pods.start("x", disk=b"", without_storage=True)
    assert (pods.ready(), pods.running["x"].needed_slots()) == ("abcx", 0)


def test_broker_is_needed_while_a_running_replica_catches_up() -> None:
    pods = cluster_of("abc")
    assert pods.running["c"].needed_slots() == 0
    pods.stop("a")
    # otherwise a stop of all brokers would wait for itself
    assert pods.running["c"].needed_slots() == 0
    pods.start("a", disk=b"a new volume")
    assert [pods.running[name].needed_slots() for name in "abc"] == [0, SLOTS, SLOTS]
    pods.catch_up()
    assert pods.running["c"].needed_slots() == 0
