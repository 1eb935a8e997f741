"""A cluster with the real rules and the real planner. Its brokers have no data, and do at once what they are asked for."""

import random
from collections import Counter
from typing import Any

from meta_service.api.shards import shard_of
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.balancer import QUIET_S_MAX, Balancer
from meta_service.change import Change, Refused, View, check
from meta_service.duties import Planner
from meta_service.state import RULES
from mq9.common.config.features import SHARDS


def names(stop: int, start: int = 0) -> list[str]:
    return [f"b{number}" for number in range(start, stop)]


def with_versions(reshape: meta.Reshape, view: View) -> meta.Reshape:
    """The command that a leader makes of a planned split or merge."""
    ends = [
        meta.ShardEnd(slot=each.slot, epoch=each.epoch, ver=view.slots[each.slot].ver)
        for each in reshape.shards
    ]
    return meta.Reshape(shards=ends, cuts=reshape.cuts)


class Planned:
    """Begins with these brokers, and with all shards in their places."""

    def __init__(
        self, brokers: int, copies: int = 3, slots: int = 256, level: int = SHARDS
    ) -> None:
        self.view, self.rev, self.now_s = View(), 0, 0.0
        # the commands of each kind, and the slots that were "copied"
        self.done: Counter[str] = Counter()
        self.kept: set[int] = set()
        self.full: set[str] = set()
        self.lagging: set[str] = set()  # These brokers join no in-sync set.
        self.can_reshape = self.can_copy = True
        self.reports: list[meta.Job] = []
        self.change_meta_leader()
        self.apply(
            "found",
            pb.Found(cluster_id=b"c", slots=slots, replication_factor=copies, min_in_sync=1),
        )
        self.start(*names(brokers), feature_level=level)
        self.settle()

    def change_meta_leader(self) -> None:
        self.planner = Planner(Balancer())

    def apply(self, kind: str, op: Any) -> None:
        change = Change(self.view, self.rev + 1)
        try:
            RULES[kind](change, op)
        except Refused as refused:
            # another command of the same round has changed the shard
            if refused.outcome != meta.STALE:
                raise
            return
        check(change)
        change.finish()
        self.rev += 1
        self.view.config = change.config_after or self.view.config
        self.view.brokers.update(change.brokers)
        self.view.slots.update(change.slots)
        self.done[kind] += 1
        if kind == "start_move":
            self.done["copied"] += len(op.add) * len(change.slots)

    def start(self, *nodes: str, **fields: Any) -> None:
        for name in nodes:
            old = self.view.brokers.get(name, meta.Broker())
            values = {"feature_level": SHARDS, "zone": old.zone, "weight": old.weight, **fields}
            self.apply(
                "register",
                meta.RegisterRequest(node=name, peer_address=name, client_address=name, **values),
            )
            self._catch_up()

    def stop(self, name: str) -> None:
        self.apply("fence", pb.Fence(node=name, incarnation=self.view.brokers[name].incarnation))

    def drain(self, *nodes: str) -> None:
        for name in nodes:
            self.apply("drain", meta.Drain(node=name))

    def ask(self, name: str) -> meta.HandOverReply:
        request = meta.HandOverRequest(
            node=name, incarnation=self.view.brokers[name].incarnation, kept=self.kept
        )
        request.is_full = name in self.full
        request.jobs.extend(self.reports)
        return self.planner.balancer.on_request(request, self.now_s)

    def plan_round(self) -> bool:
        """One second. Returns whether the view has changed."""
        rev, self.now_s = self.rev, self.now_s + 1
        for command in self.planner.plan_round(self.view, self.rev, self.now_s):
            kind = str(command.WhichOneof("op"))
            self.apply(kind, getattr(command, kind))
        for reply in map(self.ask, filter(self.view.is_serving, self.view.brokers)):
            for each in reply.slots:
                if each.to in (slot := self.view.slots[each.slot]).isr:
                    self.apply(
                        "transfer",
                        meta.TransferPrimary(
                            slot=each.slot, epoch=each.epoch, ver=slot.ver, to=each.to
                        ),
                    )
            for reshape in reply.reshapes if self.can_reshape else ():
                if all(self.view.slots[each.slot].mod_rev <= rev for each in reshape.shards):
                    self.apply("reshape", with_versions(reshape, self.view))
        self._catch_up()
        return self.rev != rev

    def _catch_up(self) -> None:
        brokers = self.view.brokers
        for slot in self.view.shards() if self.can_copy else ():
            if len(slot.isr) == len(slot.replicas) + len(slot.adding) or not self.view.is_serving(
                slot.primary
            ):
                continue
            isr = [name for name in (*slot.replicas, *slot.adding) if self.view.is_serving(name)]
            isr = [name for name in isr if name in slot.isr or name not in self.lagging]
            if {*isr} != {*slot.isr}:
                request = meta.AlterIsrRequest(
                    node=slot.primary, incarnation=brokers[slot.primary].incarnation
                )
                numbers = [brokers[name].incarnation for name in isr]
                request.changes.add(
                    slot=slot.slot, epoch=slot.epoch, ver=slot.ver, isr=isr, incarnations=numbers
                )
                self.apply("alter_isr", request)

    def settle(self, rng: random.Random | None = None) -> Counter[str]:
        """Run until nothing changes, and return what was done. With `rng`, the meta service often gets another leader."""
        self.done, quiet = Counter(), 0
        for _ in range(5000):
            quiet = 0 if self.plan_round() else quiet + 1
            if quiet == 2:
                self.now_s += QUIET_S_MAX
            elif quiet == 5:
                return self.done.copy()
            elif rng and not quiet and rng.random() < 0.2:
                self.change_meta_leader()
        raise AssertionError(f"the shards do not come to rest: {self.done}")

    @property
    def shards(self) -> dict[range, str]:
        return {shard_of(slot): slot.primary for slot in self.view.shards()}

    @property
    def led(self) -> Counter[str]:
        return Counter(slot.primary for slot in self.view.slots.values())

    @property
    def held(self) -> Counter[str]:
        return Counter(name for slot in self.view.slots.values() for name in slot.replicas)
