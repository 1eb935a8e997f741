"""A model of brokers that restart, with the real rules and controller of the meta service."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from broker_node.cluster.membership.readiness import Readiness
from meta_service import rules
from meta_service.api.shards import shards_in
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.change import Change, Refused, View
from meta_service.controller import plan
from meta_service.shapes import reshapes
from meta_service.state import RULES
from meta_service.targets import PlanCache
from mq9.common.config.features import FEATURE_LEVEL
from mq9.testing.clock import ManualClock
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
        self.view, self.clock, self.targets = View(), ManualClock(), PlanCache()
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
        """One planning round of the leading meta node. False: it had nothing to do."""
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
    """A settled cluster in which all these brokers are ready."""
    pods = Pods(replication_factor, min_in_sync)
    pods.start(names)
    pods.settle()
    assert pods.ready() == names
    return pods
