"""The leaders and followers of all shards of this broker, and the commit that they share.

The session reports changes of the shards, and the links deliver messages of other brokers. One commit of the
broker contains the new entries of all leaders and everything that the followers have received. When it is
durable, each leader learns that this broker has stored its entry, and each follower sends its
acknowledgement.

Three things must be true before this broker serves a shard that it leads: its lease is valid, all entries of
the shard are committed, and no former leader can still serve the shard.

A shard has the number of its first slot.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from collections.abc import Callable, Iterable
from functools import cached_property
from typing import Final, NamedTuple, Protocol

from google.protobuf.message import Message

from broker_node.base.callbacks import ignore_result
from broker_node.base.holdings import holds
from broker_node.cluster.replication.copy_rate import CopyRate
from broker_node.cluster.replication.follower import Follower
from broker_node.cluster.replication.host import Session
from broker_node.cluster.replication.leader import Leader
from broker_node.cluster.replication.position_reporter import PositionReporter
from broker_node.cluster.replication.promises import Promises
from broker_node.cluster.replication.releases import Releases, may_release
from broker_node.cluster.replication.room import room_in
from broker_node.cluster.replication.shard_log import ShardLog
from broker_node.cluster.replication.shard_logs import ShardLogs
from broker_node.cluster.replication.slow_brokers import SlowBrokers
from broker_node.cluster.replication.stored_view import StoredView
from broker_node.cluster.view import PeerLink
from broker_node.storage.commit import GroupCommit
from broker_node.storage.interface import Store
from mq9.clock import Clock
from mq9.errors import Mq9Error
from mq9.limits import COPIES_PER_PEER_MAX, PEER_QUEUE_BYTES_MAX
from mq9.meta.data_brokers import data_brokers
from mq9.meta.shards import shard_of, shards_in
from mq9.meta.versions import known_view
from mq9.v1 import meta_pb2 as meta
from mq9.v1 import peer_pb2 as peer

log = logging.getLogger("mq9.cluster")

TICK_S: Final = 0.1
REPAIR_S_PER_TICK: Final = 0.1
OPEN_S_PER_TICK: Final = 0.05
LEFT_OUT_PERIODS_MAX: Final = 10  # seconds without a place in any in-sync set of the other leaders
ALONE_PERIODS_MAX: Final = 5  # seconds without a link to another broker
# a broker that cannot commit gives up its shards no more often than this
HAND_OVER_INTERVAL_S: Final = 30.0
STORE_VIEW_RETRY_S: Final = 5.0  # a disk that has rejected a commit would reject the next one too
_FORWARDED_BYTES_MIN: Final = 4096  # to count less would cost more time than it is worth
_UNKNOWN: Final = meta.Slot()


class Partitions(Protocol):
    """The partitions of the shards that this broker serves (cluster/partitions.py)."""

    def open(self, leader: Leader) -> None: ...

    def close(self, slot: int, *, keeps_memory: bool = False) -> None: ...

    def pause(self, slot: int) -> None: ...

    def drop_memory(self, shard: range) -> None: ...

    def takeover_s(self) -> int: ...


class _FormerLeader(NamedTuple):
    """A broker that may not know yet that it has lost a shard."""

    incarnation: int
    lease_until_s: float  # by the meta service
    promised_until_s: float  # by this broker


@holds(for_requests="uncommitted_bytes _forwarded_bytes")
class Replicator:
    """All shards of this broker. It is the `Host` of its leaders and followers."""

    def __init__(
        self,
        store: Store,
        commit: GroupCommit,
        clock: Clock,
        session: Session,
        partitions: Partitions,
    ) -> None:
        self.store = store
        self.commit = commit
        self.session = session
        self.now_s = clock.monotonic_s
        self.uncommitted_bytes = 0
        self.copied_bytes = 0  # of rows in the snapshots that this broker has sent
        self.slow_brokers = SlowBrokers(session.node)
        self.promises = Promises(session, self.now_s)
        self.rooms: dict[str, peer.Room] = {}
        self.leaders: dict[int, Leader] = {}
        self.followers: dict[int, Follower] = {}
        self.serving: set[int] = set()  # shards whose partition is open
        # the part of `uncommitted_bytes` that the clients of other brokers have sent
        self._forwarded_bytes = 0
        self._stalled_bytes = 0  # the part in shards that are not served, at the last tick
        self._partitions = partitions
        self._has_lease = False
        self._links: dict[str, PeerLink] = {}  # those that this broker opened
        # the states of shards in which this broker has found itself as a replica
        self._memberships: dict[int, meta.Slot] = {}
        # for shards that the view does not have yet
        self._early_probes: dict[int, tuple[PeerLink, peer.Append]] = {}
        self._to_seal: list[Leader] = []  # leaders with staged changes
        # leaders and offsets of their entries in the open commit
        self._sealed: list[tuple[Leader, int]] = []
        # shards whose follower becomes the leader when the open commit is durable
        self._opening: set[int] = set()
        # shards whose change could not be processed yet; every tick tries again
        self._to_recheck: set[int] = set()
        self._reported_unleadable: set[int] = set()
        self._primaries: dict[int, tuple[int, str]] = {}  # shard -> newest epoch, and its primary
        self._former_leaders: dict[int, dict[str, _FormerLeader]] = {}  # by shard and name
        self._next_hand_over_s = 0.0
        self._left_out_periods = 0
        self._alone_periods = 0
        self._repairs: deque[Callable[[], None]] = deque()
        self._repair_s = 0.0  # time for repairs since the last tick
        self._open_s = 0.0  # time for opening shards since the last tick
        self._positions = PositionReporter(self, self.leaders, self._log)
        self._copy_rate = CopyRate()
        self._stored_view = StoredView()
        self._store_view_s = math.inf  # after a failed commit
        self.releases = Releases(self, self._on_released)
        commit.set_hooks(before_seal=self._before_seal, on_failure=self._on_commit_failed)

    # --- For leaders and followers (host.py) ----------------------------------------------------------------------

    def send(self, node: str, kind: str, message: Message) -> bool:
        link = self._links.get(node)
        if link is None or (
            self._lag_bytes(link) > PEER_QUEUE_BYTES_MAX and not self._is_awaited(node, message)
        ):
            return False
        link.send(kind, message)
        return True

    def _lag_bytes(self, link: PeerLink) -> int:
        """What is queued on a link although no commit waits for it: for replicas that are not in sync."""
        return link.replication_bytes - self.uncommitted_bytes

    def _is_awaited(self, node: str, message: Message) -> bool:
        """Whether commits wait for this replica. Then the intake limits its queue, and a long one is no failure."""
        leader = self.leaders.get(message.slot) if isinstance(message, peer.Append) else None
        return leader is not None and node in leader.view.isr

    def link_incarnation(self, node: str) -> int:
        link = self._links.get(node)
        return link.incarnation if link is not None else 0

    def registered_incarnation(self, node: str) -> int:
        broker = self.session.brokers.get(node)
        return broker.incarnation if broker is not None and broker.state != meta.FENCED else 0

    def min_in_sync(self) -> int:
        assert self.session.config is not None, (
            "the state of the cluster contains its configuration"
        )
        return self.session.config.min_in_sync

    def may_send_snapshot(self, node: str) -> bool:
        replicas = (leader.replicas.get(node) for leader in self.leaders.values())
        return (
            sum(replica is not None and replica.snapshot is not None for replica in replicas)
            < COPIES_PER_PEER_MAX
        )

    def may_copy(self, size_bytes: int) -> bool:
        assert self.session.config is not None, (
            "the state of the cluster contains its configuration"
        )
        return self._copy_rate.take(size_bytes, self.session.config.copy_bytes_per_s, self.now_s())

    def run_repair(self, repair: Callable[[], None]) -> None:
        self._repairs.append(repair)
        self._run_repairs()

    def _run_repairs(self) -> None:
        """A repair of a busy shard blocks the event loop for some 0.1 s. Between two repairs, the broker serves its clients."""
        while self._repairs and self._repair_s < REPAIR_S_PER_TICK:
            start_s = self.now_s()
            self._repairs.popleft()()
            self._repair_s += self.now_s() - start_s

    def schedule_seal(self, leader: Leader) -> None:
        self._to_seal.append(leader)
        # after `append`: if the commit is full, `then` closes it at once
        if len(self._to_seal) == 1:
            self._sealed = []
            self.commit.then(self._on_commit, self._sealed)

    # --- The commit of the broker ---------------------------------------------------------------------------------

    def _before_seal(self) -> None:
        leaders, self._to_seal = self._to_seal, []
        if not leaders:
            return
        now_s = self.now_s()
        for leader in leaders:
            if not leader.is_ended:
                self._sealed.append((leader, leader.seal(self.commit.batch, now_s)))
        # the replicas get their entries before the disk may block the loop
        for link in self._links.values():
            link.flush()

    def _on_commit(self, failure: Mq9Error | None, sealed: list[tuple[Leader, int]]) -> None:
        if failure is None:
            now_s = self.now_s()
            for leader, offset in sealed:
                leader.on_local_commit(offset, now_s)
                if leader.slot not in self.serving:
                    self._serve_if_possible(leader)

    def _on_commit_failed(self, failure: Mq9Error) -> None:
        """The disk rejected a commit, and staged entries are lost: give up all shards, and read the logs.

        Replicas may have stored these entries. Then the next leader keeps them. A broker that only follows keeps its
        session if its disk is full: the leaders learn that, and wait until it has room.
        """
        log.error(
            "a commit failed (%s): this broker gives up %d slots", failure.text, len(self.leaders)
        )
        keeps_session = failure.code == "STORAGE_FULL" and not (self.leaders or self._opening)
        self._to_seal = []
        self.close()
        if not keeps_session:
            self.session.reregister()
        epochs = {slot: follower.epoch for slot, follower in self.followers.items()}
        self.followers.clear()
        self._to_recheck.update(
            slot for slot in epochs if self.session.slots[slot].primary != self.session.node
        )
        self.releases.waiting.clear()
        self._stored_view.reset(self.store)
        self._store_view_s = self.now_s() + STORE_VIEW_RETRY_S
        self._logs = ShardLogs(self.store)
        self._follow_shards()
        for slot, epoch in epochs.items():
            self._follower(slot, epoch)

    # --- Serving --------------------------------------------------------------------------------------------------

    def _serve_if_possible(self, leader: Leader) -> None:
        """Open the shard, unless the last ones have taken too long: then `tick` opens it.

        After a takeover, a broker with little processor time needs seconds for all shards, and serves the first ones meanwhile.
        """
        if (
            leader.slot in self.serving
            or leader.is_closed
            or not self._has_lease
            or self._open_s >= OPEN_S_PER_TICK
        ):
            return
        if (
            not leader.is_ready()
            or self._may_others_serve(leader)
            or not self.session.lease_holds()
        ):
            return
        start_s = self.now_s()
        self.serving.add(leader.slot)
        self._partitions.open(leader)
        self._open_s += self.now_s() - start_s

    def _may_others_serve(self, leader: Leader) -> bool:
        """Whether a former leader of the shard may not know yet that it has been replaced.

        It knows when it has stored an entry of the new epoch. Otherwise, the promise of this broker must have ended, and
        also its session, or the lease that it had when the new epoch began.
        """
        former = self._former_leaders.get(leader.slot, {})
        for node, (incarnation, lease_until_s, promised_until_s) in list(former.items()):
            replica = leader.replicas.get(node)
            has_new_epoch = (
                replica is not None
                and replica.incarnation == incarnation
                and replica.match_offset >= leader.epoch_start_offset
            )
            has_lease = self.now_s() < lease_until_s and (
                not incarnation or self.registered_incarnation(node) == incarnation
            )
            if has_new_epoch or not (has_lease or self.now_s() < promised_until_s):
                del former[node]
        return bool(former)

    def close_for_hand_over(self, leader: Leader, *, keeps_memory: bool = False) -> None:
        """Serve a shard no more, but let all changes be committed. `keeps_memory`: this broker will serve its slots again."""
        leader.is_closed = True
        self._close(leader.slot, keeps_memory=keeps_memory)

    def reopen(self, leader: Leader) -> None:
        """The hand-over has ended: serve the shard again if it is still here. Its store must have all changes before."""
        leader.commit.then(self._on_stayed, leader)

    def _on_stayed(self, _: Mq9Error | None, leader: Leader) -> None:
        leader.is_closed = False
        if self.leaders.get(leader.slot) is leader:
            self._serve_if_possible(leader)

    def _stop_serving(self, leader: Leader) -> None:
        """The lease has ended, or entries wait in vain. The memory mailboxes stay until the shard has another epoch."""
        if leader.slot in self.serving:
            self.serving.discard(leader.slot)
            self._partitions.pause(leader.slot)
            # these changes can belong to changes in memory, so they must not be dropped
            if not leader.commit.is_idle:
                self.commit.seal()
            leader.on_partition_closed()

    def _let_others_lead(self, slot: meta.Slot, reason: str) -> None:
        """Give up all shards that this broker leads, if another member of this in-sync set is registered.

        The meta service still receives the heartbeats of the other members. So it may be this broker that the
        others cannot reach. If the next leader cannot commit either, it does the same, and the shard returns.
        """
        others = [
            node
            for node in slot.isr
            if node != self.session.node and self.registered_incarnation(node)
        ]
        if self.session.has_meta_lease() and others and self.now_s() >= self._next_hand_over_s:
            self._next_hand_over_s = self.now_s() + HAND_OVER_INTERVAL_S
            log.warning(
                "slot %d: %s; this broker gives up its slots, and %s can lead",
                slot.slot,
                reason,
                " or ".join(others),
            )
            self.session.reregister()

    def _hand_over_if_alone(self) -> None:
        """Give up all shards if this broker reaches the meta service, but no other broker: their clients need these shards."""
        session = self.session
        names = data_brokers(session.brokers.values(), session.slots.values()) - {session.node}
        others = list(filter(self.registered_incarnation, names))
        is_alone = bool(others) and not any(map(self.link_incarnation, others))
        self._alone_periods = self._alone_periods + 1 if is_alone else 0
        if self._alone_periods > ALONE_PERIODS_MAX:
            self._give_up_slots("this broker reaches no other one", 1)

    def _give_up_slots(self, reason: str, others: int) -> None:
        """Let other brokers lead, if a shard has so many other in-sync replicas."""
        for leader in self.leaders.values():
            if len(leader.view.isr) > others:
                self._let_others_lead(leader.view, reason)
                return

    def _hand_over_if_slow(self) -> None:
        """Give up all shards if this broker is much slower than the others.

        Sometimes only the other leaders can see it: then none of them has this broker in an in-sync set. A takeover
        that needs long makes its broker slow too, so this one must first have been slow for as long.
        """
        node, patience = self.session.node, self._partitions.takeover_s()
        sets = [
            slot.isr
            for slot in self.session.slots.values()
            if slot.primary not in {"", node} and node in slot.replicas
        ]
        is_left_out = bool(sets) and not any(node in isr for isr in sets) and node not in self.rooms
        self._left_out_periods = self._left_out_periods + 1 if is_left_out else 0
        if (
            self.slow_brokers.is_slow_for(node, patience)
            or self._left_out_periods > LEFT_OUT_PERIODS_MAX + patience
        ):
            self._give_up_slots("this broker is much slower than the others", self.min_in_sync())

    def _give_up_entries(self, leader: Leader) -> None:
        """The data here stays complete, because a full disk could not receive a snapshot."""
        log.error(
            "slot %d: a replica has no room for the last entries: the next leader undoes them",
            leader.slot,
        )
        self._end(leader)
        self._positions.withhold(leader.slot, leader.epoch)
        self.session.reregister()

    def _replace_copy(self, leader: Leader, damage: str) -> None:
        """The data here is of no use, and another broker has all committed entries: it leads, and sends a snapshot."""
        log.error(
            "slot %d is damaged here (%s): another broker leads it, and sends a copy",
            leader.slot,
            damage,
        )
        self._end(leader)
        self.followers[leader.slot].invalidate()
        self.session.reregister()

    def _close(self, slot: int, *, keeps_memory: bool = False) -> None:
        if slot in self.serving:
            self.serving.discard(slot)
            self._partitions.close(slot, keeps_memory=keeps_memory)

    def _end(self, leader: Leader) -> None:
        """Another broker may lead the shard. First the partition closes, so that requests follow the shard."""
        if self.leaders.get(leader.slot) is leader:
            del self.leaders[leader.slot]
            self.followers[leader.slot] = Follower(self, leader.log, leader.epoch)
            self._close(leader.slot)
        leader.end()

    def on_lease_changed(self, holds: bool) -> None:
        """The lease ended, or is valid again. Without it no shard is served, but replication continues."""
        self._has_lease = holds
        for leader in list(self.leaders.values()):
            if holds:
                self._serve_if_possible(leader)
            else:
                self._stop_serving(leader)

    # --- Changes of shards -----------------------------------------------------------------------------------------

    def on_slots_changed(self, slots: Iterable[meta.Slot]) -> None:
        """These slots are new or have changed."""
        self._store_view()
        slots = list(slots)
        shards = [slot for slot in shards_in(slots) if slot.replicas]
        if not all(map(self._logs.fits, shards)):
            self._follow_shards()
        for slot in shards:
            self._on_slot_changed(slot)
        for slot in slots:
            self._positions.on_slot_changed(slot)
        self._positions.report()
        probes, self._early_probes = self._early_probes, {}
        for link, probe in probes.values():
            self.on_appends(link, [probe])

    def _store_view(self) -> None:
        session, self._store_view_s = self.session, math.inf
        assert session.config is not None, "the state of the cluster contains its configuration"
        known = known_view(session.config, session.brokers.values(), session.slots.values())
        self.promises.on_view_changed(known)
        if self._stored_view.stage(self.commit.batch, known):
            self.commit.then(ignore_result)

    @cached_property
    def _logs(self) -> ShardLogs:
        """Read at their first use, because the data of a single server is converted before."""
        return ShardLogs(self.store)

    def _follow_shards(self) -> None:
        """Shards were split or merged, or are new here. The next commit stores their logs."""
        with self.commit.atomic():
            for number in self._logs.follow(
                self.commit.batch, shards_in(self.session.slots.values())
            ):
                if number in self.leaders:
                    self._end(self.leaders[number])
                if number in self.followers:
                    self.followers.pop(number).end()
                self._opening.discard(number)
                self._to_recheck.discard(number)
                self.releases.remove(number)

    def _on_slot_changed(self, slot: meta.Slot) -> None:
        self._note_primary(slot)
        number, node = slot.slot, self.session.node
        self.releases.remove(number)
        leader = self.leaders.get(number)
        if leader is not None and (slot.epoch > leader.epoch or slot.primary != node):
            self._end(leader)
            leader = None
        if leader is None and (slot.primary != node or slot.epoch != slot.origin_epoch + 1):
            self._partitions.drop_memory(shard_of(slot))
        follower = self.followers.get(number)
        if follower is not None:
            follower.observe_epoch(slot.epoch)
        if slot.primary == node:
            if leader is not None:
                leader.on_slot_changed(slot)
                self._serve_if_possible(leader)
            elif not self._is_view_of_session():
                self._to_recheck.add(number)
            elif (
                number not in self._opening
                and self._follower(number, slot.epoch).epoch <= slot.epoch
            ):
                self._opening.add(number)
                # after everything that the follower has staged
                self.commit.then(self._become_leader, number)
        elif node in (*slot.replicas, *slot.adding, *slot.isr):
            self._follower(number, slot.epoch)
        elif follower is not None or not self._log(number).is_empty:
            self.releases.add(self._follower(number, slot.epoch))

    def _note_primary(self, slot: meta.Slot) -> None:
        """Remember former leaders: this broker must not serve the shard while one of them may."""
        epoch, primary = self._primaries.get(slot.slot, (0, ""))
        if slot.epoch <= epoch:
            return
        # the leader has served all slots before it has split or merged them
        if slot.origin_epoch > epoch:
            epoch, primary = slot.origin_epoch, ""
            self._former_leaders.pop(slot.slot, None)
        self._primaries[slot.slot] = (slot.epoch, slot.primary)
        until_s = self.now_s() + (slot.hold_ms / 1000 or self.session.lease_s)
        former = self._former_leaders.setdefault(slot.slot, {})
        if primary and primary != self.session.node:
            broker = self.session.brokers.get(primary)
            incarnation = broker.incarnation if broker is not None else 0
            former[primary] = _FormerLeader(
                incarnation, until_s, self.promises.given_until_s(primary)
            )
        if slot.epoch > epoch + 1:
            # This broker missed an epoch, and does not know its leader.
            former[""] = _FormerLeader(0, until_s, self.promises.given_until_s(""))

    def _log(self, slot: int) -> ShardLog:
        return self._logs.by_slot[slot]

    def _follower(self, slot: int, epoch: int) -> Follower:
        if slot not in self.followers:
            self.followers[slot] = Follower(self, self._log(slot), epoch)
        return self.followers[slot]

    def _is_view_of_session(self) -> bool:
        """Whether the view and the session agree on the incarnation of this broker.

        After a registration, the change of the view can arrive before the reply, or later. Until then, it is unknown
        whether this process or an earlier one is to lead a shard.
        """
        return self.registered_incarnation(self.session.node) == self.session.incarnation

    def _become_leader(self, failure: Mq9Error | None, number: int) -> None:
        if number not in self._opening:
            return  # the replicator has closed
        self._opening.remove(number)
        slot = self.session.slots.get(number)
        if (
            failure is not None
            or slot is None
            or slot.primary != self.session.node
            or number in self.leaders
        ):
            return
        if not self._is_view_of_session():
            self._to_recheck.add(number)
            return
        follower = self._follower(number, slot.epoch)
        if follower.epoch > slot.epoch or follower.log.epoch >= slot.epoch:
            # there is a newer epoch already, or an earlier process of this broker has led in this
            # one
            return
        if follower.log.needs_snapshot:
            if number not in self._reported_unleadable:
                self._reported_unleadable.add(number)
                log.error("this broker cannot lead slot %d: its data is incomplete", number)
            self._let_others_lead(slot, "the data here is incomplete")
            self._to_recheck.add(number)
            return
        del self.followers[number]
        leader = self.leaders[number] = Leader(self, slot, follower.log)
        former = self._former_leaders.get(number, {}).values()
        leader.promised_until_s = max((each.promised_until_s for each in former), default=-math.inf)
        leader.begin()

    def _on_released(self, follower: Follower) -> None:
        if self.followers.get(follower.slot) is follower and follower.log.is_empty:
            del self.followers[follower.slot]

    # --- Links and messages ---------------------------------------------------------------------------------------

    def on_link_up(self, link: PeerLink) -> None:
        """This broker opened a link."""
        self._links[link.node] = link
        for leader in self.leaders.values():
            leader.on_link_up(link.node)

    def on_link_down(self, link: PeerLink) -> None:
        """A link that this broker opened has closed."""
        if self._links.get(link.node) is link:
            del self._links[link.node]
            for leader in self.leaders.values():
                leader.on_link_down(link.node)

    def on_room(self, node: str, room: peer.Room) -> None:
        """A broker has so much room on its disk."""
        if room == peer.ENOUGH_ROOM:
            self.rooms.pop(node, None)
        else:
            self.rooms[node] = room

    def on_appends(self, link: PeerLink, messages: Iterable[peer.Append]) -> None:
        """Leaders on another broker sent entries, repairs and probes."""
        for message in messages:
            if (
                message.origin_epoch
                and message.origin_epoch
                > self.session.slots.get(message.slot, _UNKNOWN).origin_epoch
            ):
                self._early_probes[message.slot] = link, message
            elif (follower := self._follower_for(message.slot, message.epoch)) is not None:
                follower.on_append(link, message)
            else:
                self._reject_leader(link, message.slot)
        self.commit.then(_flush, link)  # after the acknowledgements of these messages

    def _reject_leader(self, link: PeerLink, slot: int) -> None:
        """Tell the other broker if this one leads the shard by now."""
        if slot in self.leaders:
            ack = peer.AppendAck(
                slot=slot, epoch=self.leaders[slot].epoch, incarnation=self.session.incarnation
            )
            ack.result = peer.AppendAck.STALE_EPOCH
            link.send("acks", ack)

    def on_copies(self, link: PeerLink, messages: Iterable[peer.CopyRows]) -> None:
        """Leaders on another broker sent parts of snapshots."""
        for message in messages:
            follower = self._follower_for(message.slot, message.epoch)
            if follower is not None:
                follower.on_snapshot_part(link, message)

    def on_acks(self, link: PeerLink, messages: Iterable[peer.AppendAck]) -> None:
        """Followers on another broker replied."""
        for message in messages:
            if (leader := self.leaders.get(message.slot)) is not None:
                if leader.on_ack(link.node, message):
                    self._end(leader)
                elif leader.slot not in self.serving:
                    self._serve_if_possible(leader)

    def on_releases(self, link: PeerLink, messages: Iterable[peer.Release]) -> None:
        """Another broker asks whether it may delete its data of shards, or has replied to this question."""
        for message in messages:
            if message.is_confirmed:
                self.releases.on_confirmed(message)
            elif (leader := self.leaders.get(message.slot)) is not None and may_release(
                leader, link.node, message
            ):
                message.is_confirmed = True
                link.send("releases", message)

    def _follower_for(self, slot: int, epoch: int) -> Follower | None:
        """The follower for a message of a leader in `epoch`.

        None: this broker leads in the same or a newer epoch, or it is no replica of the shard.
        """
        leader = self.leaders.get(slot)
        if leader is not None:
            if epoch <= leader.epoch:
                return None
            self._end(leader)
        known, node = self.session.slots.get(slot), self.session.node
        if known is None:
            return None
        if known is not self._memberships.get(slot):  # reading a state takes long
            if not self._logs.fits(known):
                return None
            if node in known.replicas or node in known.adding:
                self._memberships[slot] = known
            elif known.epoch <= epoch:
                # the shard has moved away, or this broker does not know of its move yet: the leader
                # tries again
                return None
        return self.followers.get(slot) or self._follower(slot, max(epoch, known.epoch))

    # --- Time -----------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Called every TICK_S."""
        self._repair_s = self._open_s = 0.0
        self.on_room(self.session.node, room_in(self.store.stat()))
        if self.now_s() >= self._store_view_s:
            self._store_view()
        self._run_repairs()
        self.promises.tick(self._links)
        if self.leaders and self.slow_brokers.update(self.now_s(), self.min_in_sync()):
            self._hand_over_if_alone()
            self._hand_over_if_slow()
        for leader in list(self.leaders.values()):
            if leader.tick():
                self._stop_serving(leader)
                # clients can delete when another leader has undone these entries
                if leader.waits_for_room():
                    self._give_up_entries(leader)
                elif not any(map(self.link_incarnation, leader.view.isr)):
                    self._let_others_lead(leader.view, "no other replica can be reached")
            self._serve_if_possible(leader)
            if leader.damage is not None and not leader.is_ended and leader.has_intact_replica():
                self._replace_copy(leader, leader.damage.text)
        self._stalled_bytes = sum(
            each.pending_bytes for each in self.leaders.values() if each.slot not in self.serving
        )
        slots, self._to_recheck = self._to_recheck, set()
        for slot in slots:
            self._on_slot_changed(self.session.slots[slot])
        if self._logs.sweep(self.commit.batch):
            self.commit.then(ignore_result)
        self.releases.tick()
        self._positions.report()

    @property
    def staged_bytes(self) -> int:
        """Bytes that are staged, or sealed and not committed. At a limit, clients are not read."""
        return self.commit.staged_bytes + self.uncommitted_bytes

    @property
    def load_bytes(self) -> int:
        """What the clients of this broker wait for here. While a replica catches up, its queue slows them down too."""
        load_bytes = self.uncommitted_bytes - self._forwarded_bytes - self._stalled_bytes
        for link in self._links.values():
            load_bytes = max(load_bytes, self._lag_bytes(link))
        return max(load_bytes, 0)

    def count_as_forwarded(self, size_bytes: int) -> None:
        """The requests of another broker have just staged so much. That broker limits them, so they are no load of this one."""
        if size_bytes >= _FORWARDED_BYTES_MIN and self._to_seal:
            self._forwarded_bytes += size_bytes
            self._to_seal[-1].commit.then(self._on_forwarded_committed, size_bytes)

    def _on_forwarded_committed(self, _: Mq9Error | None, size_bytes: int) -> None:
        self._forwarded_bytes -= size_bytes

    def close(self) -> None:
        """Stop leading all shards. The broker closes its commit after that."""
        self._opening.clear()
        for leader in list(self.leaders.values()):
            self._end(leader)


def _flush(_: Mq9Error | None, link: PeerLink) -> None:
    link.flush()
