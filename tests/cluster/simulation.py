"""A cluster in one thread, with a simulated clock, links and meta service. A seed decides everything.

Real are the replicator with its leaders, followers, logs and snapshots, the lease, the group commit, the store contract, and the
rules by which the meta service changes brokers and slots. Simulated are the clock, the links (ordered, with delays, and they can
break at any time), the consensus of the meta service (there is one state, which its rules change), and processes (after a crash
only the store is left, after the loss of a disk nothing). The event loop of a broker can be busy for seconds, while its
heartbeats continue; a paused process sends none.

    python -m tests.cluster.simulation --runs 1000 [--seed 1] [--steps 400]

storage_faults.py adds disks that lose and change data, full_disks.py disks that fill, slow_links.py links that break
again and again, restores.py a meta service that returns to an older state, and jobs.py the planner with all its jobs.
"""

import argparse
import heapq
import logging
import random
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, ClassVar

import pytest
from google.protobuf.message import Message

from broker_node.cluster.membership.lease import short_lease_s
from broker_node.cluster.replication import leader, shard_log, snapshot
from broker_node.cluster.replication.shard_log import SLOT_TABLES
from broker_node.cluster.replication.shard_logs import stored_shards
from broker_node.storage.interface import Batch, Store, Table
from broker_node.storage.layout import pack_u64, slot_range, unpack_u64
from broker_node.storage.memory_store import MemoryStore
from broker_node.storage.records import verified_payload
from meta_service import rules
from meta_service.api.shards import shard_of
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as raft
from meta_service.change import Change, Refused, check, holders
from meta_service.change import View as MetaView
from mq9.common.config.features import FEATURE_LEVEL
from tests.cluster.simulated_broker import LEASE_S, Broker, InvariantError, Link, Partition

SHARDS = 3  # at the start
RESHAPE_CHANCE = 0.15  # before a step
NODES = ("a", "b", "c", "d")
REPLICAS = 3
MIN_IN_SYNC = 2
QUIET_S = 5  # without a change, a cluster has settled
SETTLE_S = 120  # for this
HEARTBEAT_S, SESSION_S = 0.5, 4.0
ALL = 1 << 40


@dataclass
class Simulation:
    """The whole simulated cluster, and what its clients have done."""

    # their messages would double the time of a schedule; failovers.py has them
    has_promises: ClassVar[bool] = False

    seed: int
    replicas: int = REPLICAS
    width: int = 1  # the slots of each shard at the start
    now_s: float = 0.0
    calm_until_s: float = 0.0  # no further faults happen until then
    last_message: int = 0
    # of every message that a client has sent
    slot_of: dict[bytes, int] = field(default_factory=dict)
    written: set[bytes] = field(default_factory=set)  # acknowledged
    removing: set[bytes] = field(default_factory=set)
    removed: set[bytes] = field(default_factory=set)  # acknowledged
    unanswered: Counter[Partition] = field(default_factory=Counter)  # changes without a result
    # that have served each slot
    last_leaders: dict[int, leader.Leader] = field(default_factory=dict)
    counts: dict[str, int] = field(default_factory=dict)  # what has happened how often

    def __post_init__(self) -> None:
        self.random = random.Random(self.seed)
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._event = 0
        self.slots = range(SHARDS * self.width)
        self.stores: dict[str, Store] = {name: self.new_store(name) for name in NODES}
        self.disks = {name: name.encode() for name in NODES}
        self.brokers: dict[str, Broker] = {}  # those that run
        self.links: dict[tuple[str, str], Link] = {}
        # how long the reply to a heartbeat takes
        self.reply_s: tuple[float, ...] = (0.01, 0.01, 0.01, 0.3, 1.5, 3.0)
        # pairs that cannot connect; the meta service is "meta"
        self.partitioned: set[frozenset[str]] = set()
        self.wiped: set[str] = set()  # brokers that have lost their disk and not registered since
        self.corrupt: set[str] = set()  # brokers whose disk may lack what they have acknowledged
        self.heartbeat_s: dict[str, float] = {}
        self.view = MetaView()
        self.rev = 0
        self.run_id = 1  # of the process of the meta service
        self.lost_revs = 0  # a restored service counts so many revisions less than `rev`
        self.changed_rev = 0  # the last command that changed something
        self.min_in_sync = min(MIN_IN_SYNC, self.replicas)
        found = raft.Found(
            cluster_id=b"sim",
            slots=len(self.slots),
            replication_factor=self.replicas,
            min_in_sync=self.min_in_sync,
        )
        self.command(rules.bootstrap, found)
        for name in NODES:
            self.start(name)
        order = [
            [NODES[(slot + place) % len(NODES)] for place in range(self.replicas)]
            for slot in range(SHARDS)
        ]
        assign = raft.Assign()
        for slot, names in zip(self.slots[:: self.width], order, strict=True):
            known = self.view.slots[slot]
            assign.assignments.add(
                slot=slot,
                epoch=known.epoch,
                ver=known.ver,
                replicas=names,
                slots_after=self.width - 1,
            )
        self.command(rules.assign, assign)
        self._fence_silent()

    # --- Time -----------------------------------------------------------------------------------------------------

    def at(self, when_s: float, call: Callable[[], object]) -> None:
        self._event += 1
        heapq.heappush(self._events, (when_s, self._event, call))

    def later(self, call: Callable[[], object]) -> None:
        self.at(self.now_s + self.random.expovariate(50), call)

    def run(self, until_s: float) -> None:
        while self._events and self._events[0][0] <= until_s:
            self.now_s, _, call = heapq.heappop(self._events)
            call()
        self.now_s = until_s

    def count(self, event: str) -> None:
        self.counts[event] = self.counts.get(event, 0) + 1

    # --- The meta service -----------------------------------------------------------------------------------------

    def command(
        self, rule: Callable[[Change, Any], raft.CommandResult], op: Any
    ) -> raft.CommandResult:
        """Commit a command in the meta service. Every broker learns of its effects some time later."""
        self.rev += 1
        change = Change(self.view, self.rev - self.lost_revs, self.run_id)
        try:
            result = rule(change, op)
            change.finish()
            check(change)
        except Refused as refused:
            return raft.CommandResult(outcome=refused.outcome, text=str(refused))
        if change.config_after is not None:
            self.view.config = change.config_after
        self.view.brokers.update(change.brokers)
        self.view.slots.update(change.slots)
        self.view.marks.update(change.marks)
        for name in change.forgotten:
            del self.view.brokers[name]
        for _ in change.compared:
            self.count("compared")
        if not (change.config_after or change.brokers or change.slots):
            return result
        self.changed_rev = self.rev
        for broker in list(self.brokers.values()):
            self._notify(broker)
        return result

    def _notify(self, broker: Broker) -> None:
        """Send the present state to a broker. It ignores a state that is older than the one that it knows."""
        config, session, rev = self.view.config, broker.session, self.rev
        brokers, slots = dict(self.view.brokers), dict(self.view.slots)

        def on_arrived() -> None:
            if not session.incarnation or rev <= session.rev:
                return  # only registered brokers learn of changes
            if not self.reaches_meta(broker.name):
                self.at(self.now_s + 0.2, lambda: broker.run(on_arrived))
                return
            if not self.accepts_view(broker, MetaView(config, brokers, slots)):
                return
            session.config, session.rev = config, rev
            session.brokers.update(brokers)
            newer = [
                slot
                for slot in slots.values()
                if session.slots.get(slot.slot, meta.Slot()).ver < slot.ver
            ]
            session.slots.update({slot.slot: slot for slot in newer})
            broker.replicator.on_slots_changed(newer)
            session.lease.on_applied(rev)
            broker.update_lease()
            self._dial(broker)

        self.at(
            self.now_s + broker.lag_s + self.random.expovariate(50), lambda: broker.run(on_arrived)
        )

    def newest_view(self) -> MetaView:
        """The view that says who has the data."""
        return self.view

    def accepts_view(self, broker: Broker, view: MetaView) -> bool:
        """Whether a running broker applies this view."""
        return True

    def may_register(self, broker: Broker) -> bool:
        return self.reaches_meta(broker.name)

    def reaches_meta(self, name: str) -> bool:
        return frozenset((name, "meta")) not in self.partitioned

    def _fence_silent(self) -> None:
        for name, heartbeat_s in list(self.heartbeat_s.items()):
            broker = self.view.brokers.get(name)
            if (
                broker is not None
                and broker.state != meta.FENCED
                and self.now_s - heartbeat_s > SESSION_S
            ):
                self.count("fenced")
                self.command(rules.fence, raft.Fence(node=name, incarnation=broker.incarnation))
        self.at(self.now_s + 0.2, self._fence_silent)

    # --- Brokers --------------------------------------------------------------------------------------------------

    def new_store(self, name: str) -> Store:
        return MemoryStore()

    def on_commit(self, name: str, batch: Batch) -> None:
        """A broker has stored a batch."""

    def start(self, name: str, *, has_lost_data: bool = False) -> None:
        if name not in self.brokers:
            broker = self.brokers[name] = Broker(self, name)
            broker.session.has_lost_data = has_lost_data
            self._register(broker)

    def _register(self, broker: Broker) -> None:
        """Runs on the event loop of the broker."""
        name, session = broker.name, broker.session
        session.incarnation = 0  # the heartbeats stop
        broker.end_lease()
        if not self.may_register(broker):
            self.at(self.now_s + 0.3, lambda: broker.run(lambda: self._register(broker)))
            return
        broker.replicator.close()  # a new session leads none of the slots of the one before
        request = meta.RegisterRequest(
            node=name,
            disk_id=self.disks[name],
            peer_address=name,
            client_address=name,
            feature_level=FEATURE_LEVEL,
        )
        request.has_lost_data = session.has_lost_data
        result = self.command(rules.register, request)
        if result.outcome != meta.OK:
            self.at(self.now_s + 0.5, lambda: broker.run(lambda: self._register(broker)))
            return
        self.wiped.discard(name)
        session.incarnation, session.has_lost_data = result.incarnation, False
        session.config = self.view.config
        session.brokers = dict(self.view.brokers)
        session.slots = dict(self.view.slots)
        self.heartbeat_s[name] = self.now_s
        for key in [key for key in self.links if name in key]:
            self.close_link(key)
        session.rev = self.rev
        session.lease.begin(session.incarnation, LEASE_S, short_lease_s(LEASE_S, HEARTBEAT_S))
        broker.replicator.on_slots_changed(list(self.view.slots.values()))
        session.lease.on_applied(session.rev)
        self._dial(broker)
        self._heartbeat(broker, session.incarnation)

    def _heartbeat(self, broker: Broker, incarnation: int) -> None:
        """The heartbeat thread of a broker, which does not wait for the event loop."""
        if not broker.is_up or broker.session.incarnation != incarnation:
            return
        if self.now_s < broker.paused_until_s:
            self.at(broker.paused_until_s, lambda: self._heartbeat(broker, incarnation))
            return
        sent_s = self.now_s
        self.at(sent_s + HEARTBEAT_S, lambda: self._heartbeat(broker, incarnation))
        if self.reaches_meta(broker.name):
            self.later(lambda: self._on_heartbeat(broker, incarnation, sent_s))

    def _on_heartbeat(self, broker: Broker, incarnation: int, sent_s: float) -> None:
        """A heartbeat has reached the meta service. The reply can be late, also later than the end of the session."""
        known = self.view.brokers.get(broker.name, meta.Broker())
        is_renewed = known.incarnation == incarnation and known.state != meta.FENCED
        if is_renewed:
            self.heartbeat_s[broker.name] = self.now_s
        rev, length_s = self.changed_rev, self.renewal_s(broker, incarnation)

        def on_reply() -> None:
            if is_renewed:
                broker.session.lease.on_renewed(incarnation, sent_s, rev, length_s)
                broker.run(broker.update_lease)
            else:
                broker.run(
                    lambda: (
                        self._register(broker)
                        if broker.session.incarnation == incarnation
                        else None
                    )
                )

        self.at(max(self.now_s + self.random.choice(self.reply_s), broker.paused_until_s), on_reply)

    def renewal_s(self, broker: Broker, incarnation: int) -> float:
        """The length of the renewal for a heartbeat that arrives now."""
        return LEASE_S

    def kill(self, name: str) -> None:
        broker = self.brokers.pop(name, None)
        if broker is not None:
            broker.is_up = False
            for key in [key for key in self.links if name in key]:
                self.close_link(key)

    def kill_and_wipe(self, name: str) -> None:
        """The disk is lost too."""
        self.kill(name)
        self.stores[name] = self.new_store(name)
        self.disks[name] = name.encode() + str(self.now_s).encode()
        self.wiped.add(name)

    # --- Links ----------------------------------------------------------------------------------------------------

    def can_dial(self, caller: str, receiver: str) -> bool:
        return frozenset((caller, receiver)) not in self.partitioned

    def _dial(self, broker: Broker) -> None:
        for name, other in list(self.brokers.items()):
            key = (broker.name, name)
            if (
                name == broker.name
                or key in self.links
                or not self.can_dial(*key)
                or not other.session.incarnation
                or not self.finds_broker(broker.name, name)
            ):
                continue
            link = Link(self, broker, name, other.session.incarnation)
            link.other = Link(self, other, broker.name, broker.session.incarnation)
            link.other.other = link
            self.links[key] = link
            broker.replicator.on_link_up(link)

    def finds_broker(self, name: str, other: str) -> bool:
        """Whether a broker knows the IP address of another one."""
        return True

    def sending_s(self, link: Link, message: Message) -> float:
        """How long a message occupies this direction of a link."""
        return 0.0

    def close_link(self, key: tuple[str, str]) -> None:
        link = self.links.pop(key, None)
        if link is None:
            return
        link.is_up = link.other.is_up = False
        owner = link.owner
        owner.run(lambda: owner.replicator.on_link_down(link))
        self.at(
            self.now_s + self.random.uniform(0.05, 0.5),
            lambda: owner.run(lambda: self._dial(owner)),
        )

    def partition(self, one: str, other: str) -> None:
        self.partitioned.add(frozenset((one, other)))
        self.close_link((one, other))
        self.close_link((other, one))

    def heal(self) -> None:
        self.partitioned.clear()
        for link in self.links.values():
            link.is_congested = link.other.is_congested = False
        for broker in list(self.brokers.values()):
            broker.run(partial(self._dial, broker))

    # --- Random events --------------------------------------------------------------------------------------------

    def step(self) -> None:
        """One random event."""
        self._reshape()
        chance = self.random.random()
        name = self.random.choice(NODES)
        if chance < 0.7:
            self._write_and_remove()
        elif self.wiped or self.now_s < self.calm_until_s:
            # the guarantees allow one lost disk, and no other fault until it is repaired
            self.start(self.random.choice(NODES))
        elif chance < 0.71:
            self._delay(name)
        elif chance < 0.75:
            self.kill(name)
        elif chance < 0.86:
            self.start(self.random.choice(NODES))
        elif chance < 0.885:
            self.partition(name, self.random.choice([*NODES, "meta"]))
        elif chance < 0.89 and name in self.brokers:
            self.brokers[name].lag_s = self.random.choice((0, 0.5, 1.5, 4.0))
        elif chance < 0.93:
            self.heal()
        elif chance < 0.96 and self.links:
            self.close_link(self.random.choice(sorted(self.links)))
        elif chance < 0.975 and self.links:
            link = self.links[self.random.choice(sorted(self.links))]
            link.is_congested = not link.is_congested
        elif chance < 0.98:
            self._wipe_if_allowed(name)
        else:
            self._move()

    def _delay(self, name: str) -> None:
        """The event loop of a broker is busy, or its process is paused, or it gives up its slots."""
        broker, chance = self.brokers.get(name), self.random.random()
        if broker is None:
            return
        if chance < 0.4:
            self.count("gave up")
            broker.run(broker.session.reregister)
            return
        if chance < 0.5:
            self.count("slow disk")
            broker.sync_s = self.random.choice((0.0, 0.0, 0.3, 1.5))
            return
        self.count("busy")
        broker.busy_until_s = self.now_s + self.random.uniform(0, 1.5 * SESSION_S)
        if chance < 0.75:
            broker.paused_until_s = broker.busy_until_s

    def _write_and_remove(self) -> None:
        slot = self.random.choice(self.slots)
        self.check_one_serves(slot)
        for broker in self.brokers.values():
            partition = broker.partitions.get(slot)
            if (
                partition is None
                or self.now_s < broker.busy_until_s
                or not broker.session.lease_holds()
            ):
                continue
            for _ in range(self.random.randrange(1, 6)):
                if self.random.random() < 0.25 and self.written:
                    keys = [key for key in self.written if self.slot_of[key] == slot]
                    if keys:
                        partition.remove(self.random.choice(sorted(keys)))
                elif self.accepts_messages(broker, slot):
                    partition.write()

    def accepts_messages(self, broker: Broker, slot: int) -> bool:
        """Whether the broker that serves a slot has space for a message."""
        return True

    def _wipe_if_allowed(self, name: str) -> None:
        """Lose a disk, if all other brokers run and have all data."""
        if self.wiped or any(
            len(slot.isr) < REPLICAS for slot in self.view.slots.values() if name in slot.isr
        ):
            return
        if len(self.brokers) < len(NODES) or self.replicas == 1 or self.corrupt:
            return
        self.count("wiped")
        self.heal()
        self.calm_until_s = self.now_s + 3 * SESSION_S
        self.kill_and_wipe(name)

    def _move(self) -> None:
        slot = self.view.slots[self.random.choice(self.slots)]
        if self.random.random() < 0.25:
            self.transfer(slot.slot, self.random.choice(NODES))
            return
        if slot.adding or slot.removing:
            rule: Any = rules.finish_move if self.random.random() < 0.7 else rules.cancel_move
            op: Any = meta.FinishMove if rule is rules.finish_move else meta.CancelMove
            result = self.command(rule, op(slot=slot.slot, epoch=slot.epoch, ver=slot.ver))
            if result.outcome == meta.OK:
                self.count("moves ended")
            return
        if not slot.replicas:
            return  # the meta service is in a state from before the first assignment
        new = [name for name in NODES if name not in slot.replicas]
        old = (
            slot.primary
            if slot.primary and self.random.random() < 0.5
            else self.random.choice(list(slot.replicas))
        )
        start = meta.StartMove(
            slot=slot.slot, epoch=slot.epoch, ver=slot.ver, add=new, remove=[old]
        )
        self.command(rules.start_move, start)

    def _reshape(self) -> None:
        """Sometimes split a shard, or merge it with the next ones."""
        if self.width == 1 or self.random.random() > RESHAPE_CHANCE:
            return
        shards = self.view.shards()
        first, *others = shards[self.random.randrange(len(shards)) :][
            : self.random.choice((1, 2, 2, 3))
        ]
        inner = [] if others else shard_of(first)[1:]
        cuts = sorted(self.random.sample(inner, min(len(inner), self.random.choice((1, 2)))))
        if (broker := self.brokers.get(first.primary)) is not None:
            broker.run(lambda: broker.reshape([each.slot for each in (first, *others)], cuts))

    def transfer(self, slot: int, to: str) -> bool:
        """Elect this broker, if it is in sync. The old leader does not know it at once."""
        known = self.view.slots[slot]
        result = self.command(
            rules.transfer, meta.TransferPrimary(slot=slot, epoch=known.epoch, ver=known.ver, to=to)
        )
        return result.outcome == meta.OK

    # --- Invariants -----------------------------------------------------------------------------------------------

    def check_one_serves(self, slot: int) -> None:
        """Two brokers never serve the same slot."""
        serving = [
            broker.name
            for broker in self.brokers.values()
            if slot in broker.partitions and broker.session.lease_holds()
        ]
        if len(serving) > 1:
            raise InvariantError(f"slot {slot} is served by {serving}")

    def check_acknowledged(self, slot: int, key: bytes, *, is_written: bool) -> None:
        """An acknowledged change is on the disks of all in-sync and eligible replicas, and of enough brokers."""
        self.count("acknowledged")
        if is_written and key in self.removing:
            return  # it may be removed on some brokers already
        excused = self.wiped | self.corrupt
        isr = [name for name in holders(self.newest_view().slots[slot]) if name not in excused]
        for name in isr:
            if (self.stores[name].get(Table.MESSAGE, key) is not None) is not is_written:
                raise InvariantError(
                    f"a change of {key.hex()} in slot {slot} was acknowledged and is not on {name} of {isr}"
                )
        having = [
            name for name, store in self.stores.items() if store.get(Table.MESSAGE, key) is not None
        ]
        if is_written and len(having) + len(excused) < self.min_in_sync:
            raise InvariantError(
                f"{key.hex()} of slot {slot} was acknowledged and is on {having} only"
            )

    def check_complete(self, name: str, slot: int) -> None:
        """A broker that serves a slot has every acknowledged change."""
        keys = set(self.stores[name].keys(Table.MESSAGE, *slot_range(slot), ALL))
        lost = [key for key in self.written - self.removing - keys if self.slot_of[key] == slot]
        if lost:
            raise InvariantError(
                f"slot {slot} on {name} lost {len(lost)} acknowledged writes: {min(lost).hex()}"
            )
        if restored := self.removed & keys:
            raise InvariantError(
                f"slot {slot} on {name}: {len(restored)} removed messages came back"
            )

    def settle(self) -> None:
        """End all faults. Then every slot must be served, and all its replicas must have the same rows."""
        self.calm_down()
        for number in self.slots:
            self._check_slot(number)
        for name, broker in self.brokers.items():
            uncommitted = broker.replicator.uncommitted_bytes
            if uncommitted or any(self.unanswered[each] for each in broker.partitions.values()):
                raise InvariantError(f"{name} has changes without a result at the end")

    def calm_down(self) -> None:
        """End all faults, and wait until nothing changes any more."""
        self.end_faults()
        self._wait_until_quiet()

    def end_faults(self) -> None:
        self.reply_s = (0.01,)
        self.heal()
        for name in NODES:
            self.start(name)
            self.brokers[name].lag_s = self.brokers[name].sync_s = 0

    def _wait_until_quiet(self) -> None:
        quiet_s = 0
        for _ in range(SETTLE_S):
            self.run(self.now_s + 1)
            for slot in self.view.slots.values():
                if slot.adding or slot.removing:
                    self.command(
                        rules.finish_move,
                        meta.FinishMove(slot=slot.slot, epoch=slot.epoch, ver=slot.ver),
                    )
            # a broker that was slow before can still lose its slots
            quiet_s = quiet_s + 1 if self._is_quiet() else 0
            if quiet_s == QUIET_S:
                break

    def _is_quiet(self) -> bool:
        for name, broker in self.view.brokers.items():
            if (
                broker.state == meta.FENCED
                or broker.incarnation != self.brokers[name].session.incarnation
            ):
                return False  # the in-sync sets may contain a session that is about to end
        if any(broker.replicator.releases.waiting for broker in self.brokers.values()):
            return False
        for slot in self.view.shards():
            if not slot.primary or slot.adding or len(slot.isr) < len(slot.replicas):
                return False
            replicator = self.brokers[slot.primary].replicator
            if slot.slot not in replicator.serving or replicator.leaders[slot.slot].pending:
                return False
        return True

    def _check_slot(self, slot: int) -> None:
        view = self.view.slots[slot]
        if not any(slot in broker.partitions for broker in self.brokers.values()):
            raise InvariantError(f"slot {slot} is not served at the end: {view}")
        contents = {name: self._content(name, slot) for name in view.replicas}
        if len(view.isr) < len(view.replicas):
            raise InvariantError(
                f"slot {slot} has {list(view.isr)} in sync of {list(view.replicas)} at the end"
            )
        for name in view.replicas:
            unused = (
                self.stores[name].keys(Table.SLOT_LOG, *slot_range(slot), 1)
                if view.slots_before
                else []
            )
            if unused or shard_of(view) not in stored_shards(self.stores[name]):
                raise InvariantError(f"slot {slot}: {name} has the log of an earlier shard")
            if (
                len(self.stores[name].keys(Table.SLOT_LOG, *slot_range(slot), ALL))
                > shard_log.SHARD_LOG_ENTRIES_MAX
            ):
                raise InvariantError(
                    f"slot {slot}: {name} keeps a long log, although all replicas are in sync"
                )
        first = contents[view.primary]
        for name, content in contents.items():
            if content != first:
                raise InvariantError(
                    f"slot {slot}: {name} differs from {view.primary} in {sorted(content.items() ^ first.items())[:4]}"
                )
        keys = {key for table, key in first if table == Table.MESSAGE}
        self.check_complete(view.primary, slot)
        key = pack_u64(slot << 48 | 1)
        state = first.get((Table.STATE, key))
        count = unpack_u64(verified_payload(key, state)) if state else 0
        if count != len(keys):
            raise InvariantError(f"slot {slot} counts {count} messages and has {len(keys)}")
        for name in NODES:
            if name not in view.replicas and self._content(name, slot):
                raise InvariantError(f"slot {slot}: {name} still has rows of it")

    def _content(self, name: str, slot: int) -> dict[tuple[int, bytes], bytes]:
        store = self.stores[name]
        return {
            (table, key): value
            for table in SLOT_TABLES
            for key, value in store.scan(table, *slot_range(slot), ALL)
        }


class ExceptionHandler(logging.Handler):
    """An exception that the tested code has logged ends the run."""

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info:
            raise InvariantError(record.getMessage()) from record.exc_info[1]


@contextmanager
def small_limits(seed: int) -> Iterator[None]:
    """Two of three schedules run with small limits, so that there are snapshots. Logged exceptions end a run."""
    with pytest.MonkeyPatch.context() as patch:
        if seed % 3:
            patch.setattr(shard_log, "SLOT_LOG_BYTES_MAX", 1500)
            patch.setattr(shard_log, "SLOT_LOG_ENTRIES_MAX", 15)
            patch.setattr(shard_log, "SHARD_LOG_BYTES_MAX", 1200)
            patch.setattr(shard_log, "SHARD_LOG_ENTRIES_MAX", 12)
            patch.setattr(leader, "REPAIR_BYTES_MAX", 20_000 // (seed % 3))
            patch.setattr(snapshot, "COPY_ROWS", 5)
            patch.setattr(snapshot, "COPY_BYTES", 700)
            patch.setattr(leader, "COPY_BYTES", 700)
        logger, handler = logging.getLogger("mq9"), ExceptionHandler()
        patch.setattr(logger, "propagate", False)
        logger.addHandler(handler)
        try:
            yield
        finally:
            logger.removeHandler(handler)


def width_for(seed: int) -> int:
    """In one of four schedules, each slot stays a shard, as during an upgrade."""
    return 3 if seed % 4 else 1


def run(seed: int, steps: int = 300, replicas: int = REPLICAS) -> Simulation:
    """Run one schedule. Raises InvariantError."""
    with small_limits(seed):
        return play(Simulation(seed, replicas, width_for(seed)), steps)


def play(world: Simulation, steps: int) -> Simulation:
    """Let random events happen, and check the result."""
    world.run(2)
    for _ in range(steps):
        world.step()
        world.run(world.now_s + world.random.expovariate(8))
    world.settle()
    return world


def main(run: Callable[[int, int], Simulation] = run, steps: int = 300) -> int:
    """Run many schedules."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--runs", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--steps", type=int, default=steps)
    options = parser.parse_args()
    totals: dict[str, int] = {}
    for seed in range(options.seed, options.seed + options.runs):
        try:
            world = run(seed, options.steps)
        except Exception as failure:
            print(f"seed {seed}: {failure}", file=sys.stderr)  # noqa: T201  # a command line tool
            raise
        for what, count in world.counts.items():
            totals[what] = totals.get(what, 0) + count
    print(f"{options.runs} schedules of {options.steps} steps: nothing lost; {totals}")  # noqa: T201  # a command line tool
    return 0


if __name__ == "__main__":
    sys.exit(main())
