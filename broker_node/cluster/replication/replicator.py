"""The leaders and followers of all shards of this broker, and the commit that they share.

The session reports changes of the shards, and the links deliver messages of other brokers. One
commit of the broker contains the new entries of all leaders and everything that the followers have
received, so one fsync serves all shards. When it is durable, each leader learns that this broker
has stored its entry, and each follower sends its acknowledgement.

To *lead* a shard is not yet to *serve* it, which means to have its partition open for clients.
Three things must be true before that:

- The lease of this broker is valid.
- All entries of the shard are committed.
- No former leader can still serve the shard (`_may_others_serve`).

A broker gives up its shards by registering again: its old session ends, and the meta service
chooses new leaders for all of them.

A shard has the number of its first slot, and `meta.Slot` is the state of a shard in the view.
"""

import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from itertools import chain
from typing import Final, NamedTuple, Protocol

from google.protobuf.message import Message

from broker_node.base.callbacks import ignore_result
from broker_node.base.holdings import holds
from broker_node.cluster.replication.copy_rate import CopyRate
from broker_node.cluster.replication.follower import Follower
from broker_node.cluster.replication.free_space import space_level_of
from broker_node.cluster.replication.host import Session
from broker_node.cluster.replication.leader import Leader
from broker_node.cluster.replication.position_reporter import PositionReporter
from broker_node.cluster.replication.promises import Promises
from broker_node.cluster.replication.releases import MovedShardDeletions, may_release
from broker_node.cluster.replication.shard_log import ShardLog
from broker_node.cluster.replication.shard_logs import ShardLogs
from broker_node.cluster.replication.stored_view import StoredView
from broker_node.cluster.view import PeerLink
from broker_node.storage.commit import GroupCommit
from broker_node.storage.interface import Store
from meta_service.api.data_brokers import data_brokers
from meta_service.api.shards import shard_of, shards_in
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import peer_pb2 as peer
from meta_service.api.versions import known_view
from mq9.common.base.clock import Clock
from mq9.common.config.limits import COPIES_PER_PEER_MAX, PEER_QUEUE_BYTES_MAX
from mq9.errors import Mq9Error

log = logging.getLogger("mq9.cluster")

TICK_S: Final = 0.1
REPAIR_S_PER_TICK: Final = 0.1
OPEN_S_PER_TICK: Final = 0.05
# Ticks without a link to another broker. A busy event loop needs longer for a link, and has fewer.
ALONE_TICKS_MAX: Final = 60
# A broker that cannot commit gives up its shards no more often than this.
HAND_OVER_INTERVAL_S: Final = 30.0
STORE_VIEW_RETRY_S: Final = 5.0  # A disk that has rejected a commit would reject the next one too.
_FORWARDED_BYTES_MIN: Final = 4096  # Counting fewer bytes would cost more time than it is worth.
_UNKNOWN_SHARD: Final = meta.Slot()
# The name for a former leader whose epoch this broker has missed. For promises, it means "any".
_UNKNOWN_LEADER: Final = ""


class Partitions(Protocol):
    """The partitions of the shards that this broker serves (cluster/partitions.py)."""

    def open(self, leader: Leader) -> None: ...

    def close(self, slot: int, *, keeps_memory: bool = False) -> None: ...

    def pause(self, slot: int) -> None: ...

    def drop_memory(self, shard: range) -> None: ...


class _FormerLeader(NamedTuple):
    """A broker that may not know yet that it has lost a shard."""

    incarnation: int  # 0 if it is unknown
    lease_until_s: float  # the end of its lease from the meta service
    promised_until_s: float  # the end of the promise that this broker has given it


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
        self.waits_s: Mapping[str, float] = {}
        self.promises = Promises(session, self.now_s)
        self.space_levels: dict[str, peer.Room] = {}
        self.freeing_space: set[str] = set()
        self.leaders: dict[int, Leader] = {}
        self.followers: dict[int, Follower] = {}
        self.serving: set[int] = set()  # shards whose partition is open
        # The part of `uncommitted_bytes` that the clients of other brokers have sent.
        self._forwarded_bytes = 0
        self._stalled_bytes = 0  # the part in shards that were not served at the last tick
        self._partitions = partitions
        self._has_lease = False
        self._links: dict[str, PeerLink] = {}  # the links that this broker has opened
        # For each shard, the last state that named this broker as a replica: see `_follower_for`.
        self._memberships: dict[int, meta.Slot] = {}
        # Probes for shards whose split or merge is not in the view yet.
        self._early_probes: dict[int, tuple[PeerLink, peer.Append]] = {}
        self._with_open_batch: list[Leader] = []  # leaders with staged changes
        # The leaders with an entry in the open commit, and the offsets of these entries.
        self._new_entries: list[tuple[Leader, int]] = []
        # Shards whose follower becomes the leader when the open commit is durable.
        self._opening: set[int] = set()
        # Shards whose change could not be processed yet. Every tick tries again.
        self._to_recheck: set[int] = set()
        self._reported_unleadable: set[int] = set()  # so that each is logged once
        self._primaries: dict[int, tuple[int, str]] = {}  # shard -> newest epoch, and its leader
        self._former_leaders: dict[int, dict[str, _FormerLeader]] = {}  # by shard and name
        self._next_hand_over_s = 0.0
        self._alone_ticks = 0
        self._repairs: deque[Callable[[], None]] = deque()
        self._repair_s = 0.0  # time spent on repairs since the last tick
        self._open_s = 0.0  # time spent on opening shards since the last tick
        self._positions = PositionReporter(self, self.leaders, self._log)
        self._copy_rate = CopyRate()
        self._stored_view = StoredView()
        self._store_view_s = math.inf  # when to store the view again, after a failed commit
        self.releases = MovedShardDeletions(self, self._on_released)
        commit.set_hooks(
            before_batch_close=self._before_batch_close, on_failure=self._on_commit_failed
        )

    # --- For leaders and followers (host.py) ------------------------------------------------------

    def send(self, node: str, kind: str, message: Message) -> bool:
        link = self._links.get(node)
        if link is None:
            return False
        if self._lag_bytes(link) > PEER_QUEUE_BYTES_MAX and not self._is_awaited(node, message):
            return False
        link.send(kind, message)
        return True

    def _lag_bytes(self, link: PeerLink) -> int:
        """Return the bytes queued on a link that no commit waits for, as for lagging replicas."""
        return link.replication_bytes - self.uncommitted_bytes

    def _is_awaited(self, node: str, message: Message) -> bool:
        """Whether commits wait for this message.

        The intake then limits the queue of the link, so a long queue is no failure.
        """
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
        running = sum(replica is not None and replica.snapshot is not None for replica in replicas)
        return running < COPIES_PER_PEER_MAX

    def may_copy(self, size_bytes: int) -> bool:
        assert self.session.config is not None, (
            "the state of the cluster contains its configuration"
        )
        return self._copy_rate.take(size_bytes, self.session.config.copy_bytes_per_s, self.now_s())

    def run_repair(self, repair: Callable[[], None]) -> None:
        self._repairs.append(repair)
        self._run_repairs()

    def _run_repairs(self) -> None:
        """Run waiting repairs until the time for this tick is used up.

        The repair of a busy shard blocks the event loop for about 0.1 s, and clients must be served
        in between.
        """
        while self._repairs and self._repair_s < REPAIR_S_PER_TICK:
            start_s = self.now_s()
            self._repairs.popleft()()
            self._repair_s += self.now_s() - start_s

    def schedule_batch_close(self, leader: Leader) -> None:
        self._with_open_batch.append(leader)
        # The first leader schedules the commit. This must follow `append`, because `then` closes a
        # full commit at once.
        if len(self._with_open_batch) == 1:
            self._new_entries = []
            self.commit.then(self._on_commit, self._new_entries)

    # --- The commit of the broker -----------------------------------------------------------------

    def _before_batch_close(self) -> None:
        """Add one entry for each leader with staged changes to the batch that is being closed."""
        leaders, self._with_open_batch = self._with_open_batch, []
        if not leaders:
            return
        now_s = self.now_s()
        links = self._links.values()
        for link in links:
            link.is_flush_due = True
        try:
            for leader in leaders:
                if not leader.is_ended:
                    self._new_entries.append((leader, leader.close_batch(self.commit.batch, now_s)))
        finally:
            # The replicas get their entries before the disk may block the loop.
            for link in links:
                link.flush()

    def _on_commit(self, failure: Mq9Error | None, new_entries: list[tuple[Leader, int]]) -> None:
        if failure is not None:
            return  # `_on_commit_failed` has ended all leaders.
        now_s = self.now_s()
        for leader, offset in new_entries:
            leader.on_local_commit(offset, now_s)
            if leader.slot not in self.serving:
                self._serve_if_possible(leader)

    def _on_commit_failed(self, failure: Mq9Error) -> None:
        """Give up all shards and read the logs again, because staged entries are lost.

        Replicas may have stored these entries, and then the next leader keeps them. A broker that
        only follows keeps its session if its disk is full: the leaders learn that, and wait until
        it has free space.
        """
        log.error(
            "a commit failed (%s): this broker gives up %d slots", failure.text, len(self.leaders)
        )
        only_follows = not self.leaders and not self._opening
        keeps_session = failure.code == "STORAGE_FULL" and only_follows
        self._with_open_batch = []
        self.close()
        if not keeps_session:
            self.session.reregister()

        # The logs in memory are ahead of the store, so the followers are replaced. They keep their
        # epochs, which must never decrease.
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

    # --- Serving ----------------------------------------------------------------------------------

    def _serve_if_possible(self, leader: Leader) -> None:
        """Open the partition of a shard, if the conditions in the module docstring hold.

        After a takeover, a broker with little processor time needs seconds to open all shards. So
        each tick has a budget for that, and the first shards are served meanwhile.
        """
        if leader.slot in self.serving or leader.is_closed or not self._has_lease:
            return
        if self._open_s >= OPEN_S_PER_TICK:
            return  # The next tick tries again.
        if not leader.is_ready() or self._may_others_serve(leader):
            return
        if not self.session.lease_holds():
            return  # `_has_lease` can be outdated while the event loop is busy.
        start_s = self.now_s()
        self.serving.add(leader.slot)
        self._partitions.open(leader)
        self._open_s += self.now_s() - start_s

    def _may_others_serve(self, leader: Leader) -> bool:
        """Whether a former leader of the shard may not know yet that it has been replaced.

        A former leader is harmless, and is forgotten, in two cases. Either it has stored an entry
        of the new epoch, and so knows. Or it has no right to serve left: the promise of this broker
        has ended, and so has its session, or the lease that it had when the new epoch began.
        """
        former = self._former_leaders.get(leader.slot, {})
        for node, (incarnation, lease_until_s, promised_until_s) in list(former.items()):
            replica = leader.replicas.get(node)
            has_new_epoch = (
                replica is not None
                and replica.incarnation == incarnation
                and replica.match_offset >= leader.epoch_start_offset
            )
            may_have_session = not incarnation or self.registered_incarnation(node) == incarnation
            has_lease = may_have_session and self.now_s() < lease_until_s
            may_serve = has_lease or self.now_s() < promised_until_s
            if has_new_epoch or not may_serve:
                del former[node]
        return bool(former)

    def close_for_hand_over(self, leader: Leader, *, keeps_memory: bool = False) -> None:
        """Stop serving a shard, but let all its changes be committed.

        With `keeps_memory`, the memory mailboxes stay, as this broker will serve the slots again.
        """
        leader.is_closed = True
        self._close(leader.slot, keeps_memory=keeps_memory)

    def reopen(self, leader: Leader) -> None:
        """Serve a shard again if a hand-over has left it here, once its changes are committed."""
        leader.commit.then(self._on_hand_over_ended, leader)

    def _on_hand_over_ended(self, _: Mq9Error | None, leader: Leader) -> None:
        leader.is_closed = False
        if self.leaders.get(leader.slot) is leader:
            self._serve_if_possible(leader)

    def _stop_serving(self, leader: Leader) -> None:
        """Pause a shard, because the lease has ended or its entries wait in vain.

        Its memory mailboxes stay until the shard has another epoch.
        """
        if leader.slot not in self.serving:
            return
        self.serving.discard(leader.slot)
        self._partitions.pause(leader.slot)
        # Staged changes can belong to changes in the memory that stays, so they become an entry
        # instead of being dropped.
        if not leader.commit.is_idle:
            leader.commit.close_batch()
        leader.on_partition_closed()

    def _let_others_lead(self, slot: meta.Slot, reason: str) -> None:
        """Give up all shards, if another member of the in-sync set of this shard is registered.

        The meta service still receives the heartbeats of the other members, so the fault may be
        with this broker. If the next leader cannot commit either, it does the same, and the shard
        returns.
        """
        others = [
            node
            for node in slot.isr
            if node != self.session.node and self.registered_incarnation(node)
        ]
        if not self.session.has_meta_lease() or not others:
            return
        if self.now_s() < self._next_hand_over_s:
            return
        self._next_hand_over_s = self.now_s() + HAND_OVER_INTERVAL_S
        log.warning(
            "slot %d: %s; this broker gives up its slots, and %s can lead",
            slot.slot,
            reason,
            " or ".join(others),
        )
        self.session.reregister()

    def _hand_over_if_alone(self) -> None:
        """Give up all shards if this broker reaches the meta service, but no other data broker.

        The clients of the other brokers need these shards too.
        """
        self._alone_ticks = self._alone_ticks + 1 if self.leaders and self._is_alone() else 0
        if self._alone_ticks <= ALONE_TICKS_MAX:
            return
        for leader in self.leaders.values():
            if len(leader.view.isr) > 1:
                self._let_others_lead(leader.view, "this broker reaches no other one")
                return

    def _is_alone(self) -> bool:
        """Whether other data brokers run, and this one has a link to none of them."""
        session = self.session
        if any(node in self._links for each in self.leaders.values() for node in each.view.isr):
            return False  # This is usual, and saves the look at all slots.
        names = data_brokers(session.brokers.values(), session.slots.values()) - {session.node}
        others = list(filter(self.registered_incarnation, names))
        return bool(others) and not any(map(self.link_incarnation, others))

    def _give_up_entries(self, leader: Leader) -> None:
        """Let a full replica win the next election, so that it undoes the entries that it lacks.

        This broker only withholds its position. Its data stays complete, because a full disk could
        not receive a snapshot.
        """
        log.error(
            "slot %d: a replica has no room for the last entries: the next leader undoes them",
            leader.slot,
        )
        self._end(leader)
        self._positions.withhold(leader.slot, leader.epoch)
        self.session.reregister()

    def _replace_copy(self, leader: Leader, corruption: str) -> None:
        """Give up a corrupt copy. A broker with all committed entries leads and replaces it."""
        log.error(
            "slot %d is damaged here (%s): another broker leads it, and sends a copy",
            leader.slot,
            corruption,
        )
        self._end(leader)
        self.followers[leader.slot].invalidate()
        self.session.reregister()

    def _close(self, slot: int, *, keeps_memory: bool = False) -> None:
        if slot in self.serving:
            self.serving.discard(slot)
            self._partitions.close(slot, keeps_memory=keeps_memory)

    def _end(self, leader: Leader) -> None:
        """Turn a leader into a follower. The partition closes first, so requests find the shard."""
        if self.leaders.get(leader.slot) is leader:
            del self.leaders[leader.slot]
            self.followers[leader.slot] = Follower(self, leader.log, leader.epoch)
            self._close(leader.slot)
        leader.end()

    def on_lease_changed(self, holds: bool) -> None:
        """Serve or pause all shards. Replication continues without a lease."""
        self._has_lease = holds
        for leader in list(self.leaders.values()):
            if holds:
                self._serve_if_possible(leader)
            else:
                self._stop_serving(leader)

    # --- Changes of shards ------------------------------------------------------------------------

    def on_slots_changed(self, slots: Iterable[meta.Slot]) -> None:
        """Follow a change of the view, in which these slots are new or have changed."""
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
        """Stage the view, before anything that this broker does because of it (stored_view.py)."""
        session = self.session
        self._store_view_s = math.inf
        assert session.config is not None, "the state of the cluster contains its configuration"
        known = known_view(session.config, session.brokers.values(), session.slots.values())
        self.promises.on_view_changed(known)
        if self._stored_view.stage(self.commit.batch, known):
            self.commit.then(ignore_result)

    @cached_property
    def _logs(self) -> ShardLogs:
        """The logs, read at their first use: the data of a single server is converted before."""
        return ShardLogs(self.store)

    def _follow_shards(self) -> None:
        """Stage logs for split, merged or new shards, and end all use of the logs they replace."""
        with self.commit.atomic():
            shards = shards_in(self.session.slots.values())
            for number in self._logs.follow(self.commit.batch, shards):
                if number in self.leaders:
                    self._end(self.leaders[number])
                if number in self.followers:
                    self.followers.pop(number).end()
                self._opening.discard(number)
                self._to_recheck.discard(number)
                self.releases.remove(number)

    def _on_slot_changed(self, slot: meta.Slot) -> None:
        """Take the role that the view gives this broker in a shard: leader, follower, or none."""
        self._note_primary(slot)
        number, node = slot.slot, self.session.node
        is_primary = slot.primary == node
        self.releases.remove(number)

        leader = self.leaders.get(number)
        if leader is not None and (slot.epoch > leader.epoch or not is_primary):
            self._end(leader)
            leader = None
        # Memory mailboxes outlive their epoch only if the same broker leads the first epoch after
        # a split or a merge.
        keeps_memory = is_primary and slot.epoch == slot.origin_epoch + 1
        if leader is None and not keeps_memory:
            self._partitions.drop_memory(shard_of(slot))
        follower = self.followers.get(number)
        if follower is not None:
            follower.observe_epoch(slot.epoch)

        if leader is not None:  # This broker still leads, in the same epoch.
            leader.on_slot_changed(slot)
            self._serve_if_possible(leader)
        elif is_primary:
            self._prepare_to_lead(slot)
        elif node in (*slot.replicas, *slot.adding, *slot.isr):
            self._follower(number, slot.epoch)
        elif follower is not None or not self._log(number).is_empty:
            self.releases.add(self._follower(number, slot.epoch))

    def _prepare_to_lead(self, slot: meta.Slot) -> None:
        """Become the leader of a shard once everything that its follower has staged is durable."""
        number = slot.slot
        if not self._is_view_of_session():
            self._to_recheck.add(number)
            return
        if number in self._opening:
            return
        if self._follower(number, slot.epoch).epoch > slot.epoch:
            return  # The follower has heard of a newer epoch than the view.
        self._opening.add(number)
        self.commit.then(self._become_leader, number)

    def _note_primary(self, slot: meta.Slot) -> None:
        """Remember former leaders: this broker must not serve the shard while one of them may."""
        epoch, primary = self._primaries.get(slot.slot, (0, ""))
        if slot.epoch <= epoch:
            return
        if slot.origin_epoch > epoch:
            # The shard was split or merged. Its leader served all these slots before, so no earlier
            # leader can still do so.
            epoch, primary = slot.origin_epoch, ""
            self._former_leaders.pop(slot.slot, None)
        self._primaries[slot.slot] = (slot.epoch, slot.primary)

        # If the meta service names no time to hold the shard back, a whole lease is assumed.
        hold_s = slot.hold_ms / 1000 if slot.hold_ms else self.session.lease_s
        until_s = self.now_s() + hold_s
        former = self._former_leaders.setdefault(slot.slot, {})
        if primary and primary != self.session.node:
            broker = self.session.brokers.get(primary)
            incarnation = broker.incarnation if broker is not None else 0
            promised_until_s = self.promises.given_until_s(primary)
            former[primary] = _FormerLeader(incarnation, until_s, promised_until_s)
        if slot.epoch > epoch + 1:
            # This broker has missed an epoch, and does not know its leader.
            promised_until_s = self.promises.given_until_s(_UNKNOWN_LEADER)
            former[_UNKNOWN_LEADER] = _FormerLeader(0, until_s, promised_until_s)

    def _log(self, slot: int) -> ShardLog:
        return self._logs.by_slot[slot]

    def _follower(self, slot: int, epoch: int) -> Follower:
        """Return the follower of a shard. A missing one is created, in `epoch`."""
        if slot not in self.followers:
            self.followers[slot] = Follower(self, self._log(slot), epoch)
        return self.followers[slot]

    def _is_view_of_session(self) -> bool:
        """Whether the view and the session agree on the incarnation of this broker.

        After a registration, the change of the view can arrive before the reply, or later. Until
        both are there, it is unknown whether this process or an earlier one is to lead a shard.
        """
        return self.registered_incarnation(self.session.node) == self.session.incarnation

    def _become_leader(self, failure: Mq9Error | None, number: int) -> None:
        """Replace the follower by a leader, if the view still says so after the commit."""
        if number not in self._opening:
            return  # The replicator has closed, or the shard was split or merged.
        self._opening.remove(number)
        if failure is not None or number in self.leaders:
            return
        slot = self.session.slots.get(number)
        if slot is None or slot.primary != self.session.node:
            return
        if not self._is_view_of_session():
            self._to_recheck.add(number)
            return
        follower = self._follower(number, slot.epoch)
        if follower.epoch > slot.epoch:
            return  # There is a newer epoch already.
        if follower.log.epoch >= slot.epoch:
            return  # An earlier process of this broker has led in this epoch.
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

    # --- Links and messages -----------------------------------------------------------------------

    def on_link_up(self, link: PeerLink) -> None:
        """Use a link that this broker has opened."""
        self._links[link.node] = link
        for leader in self.leaders.values():
            leader.on_link_up(link.node)

    def on_link_down(self, link: PeerLink) -> None:
        """Stop using a link that this broker opened, unless a newer one has replaced it."""
        if self._links.get(link.node) is link:
            del self._links[link.node]
            for leader in self.leaders.values():
                leader.on_link_down(link.node)

    def on_space_level(self, node: str, space_level: peer.Room) -> None:
        """Note how much free space a broker has on its disk."""
        if space_level == peer.ENOUGH_ROOM:
            self.space_levels.pop(node, None)
        else:
            self.space_levels[node] = space_level

    def on_appends(self, link: PeerLink, messages: Iterable[peer.Append]) -> None:
        """Pass entries, repairs and probes from the leaders on another broker to the followers."""
        for message in messages:
            # Only probes have an origin, so entries skip the look-up in the view.
            if message.origin_epoch and self._is_ahead_of_view(message):
                self._early_probes[message.slot] = link, message
                continue
            follower = self._follower_for(message.slot, message.epoch)
            if follower is not None:
                follower.on_append(link, message)
            else:
                self._reject_leader(link, message.slot)
        # Stored entries flush the link themselves (`Follower.on_durable`). Probes stage no rows.
        if not self.commit.batch.bytes_staged:
            self.commit.then(_flush, link)  # This runs after the replies to these messages.

    def _is_ahead_of_view(self, probe: peer.Append) -> bool:
        """Whether a probe is for a shard whose split or merge this broker has not seen yet."""
        return probe.origin_epoch > self.session.slots.get(probe.slot, _UNKNOWN_SHARD).origin_epoch

    def _reject_leader(self, link: PeerLink, slot: int) -> None:
        """Reply STALE_EPOCH if this broker leads the shard by now."""
        if slot not in self.leaders:
            return
        ack = peer.AppendAck(
            slot=slot,
            epoch=self.leaders[slot].epoch,
            result=peer.AppendAck.STALE_EPOCH,
            incarnation=self.session.incarnation,
        )
        link.send("acks", ack)

    def on_copies(self, link: PeerLink, messages: Iterable[peer.CopyRows]) -> None:
        """Pass parts of snapshots from the leaders on another broker to the followers."""
        for message in messages:
            follower = self._follower_for(message.slot, message.epoch)
            if follower is not None:
                follower.on_snapshot_part(link, message)

    def on_acks(self, link: PeerLink, messages: Iterable[peer.AppendAck]) -> None:
        """Pass the replies of the followers on another broker to the leaders."""
        for message in messages:
            leader = self.leaders.get(message.slot)
            if leader is None:
                continue
            knows_newer_epoch = leader.on_ack(link.node, message)
            if knows_newer_epoch:
                self._end(leader)
            elif leader.slot not in self.serving:
                self._serve_if_possible(leader)

    def on_releases(self, link: PeerLink, messages: Iterable[peer.Release]) -> None:
        """Process questions whether a shard's data may be deleted, and replies (releases.py)."""
        for message in messages:
            if message.is_confirmed:
                self.releases.on_confirmed(message)
                continue
            leader = self.leaders.get(message.slot)
            if leader is not None and may_release(leader, link.node, message):
                message.is_confirmed = True
                link.send("releases", message)

    def _follower_for(self, slot: int, epoch: int) -> Follower | None:
        """Return the follower for a message of a leader in `epoch`. An older leader here ends.

        Returns None if this broker leads in the same or a newer epoch, or is no replica.
        """
        leader = self.leaders.get(slot)
        if leader is not None:
            if epoch <= leader.epoch:
                return None
            self._end(leader)
        known, node = self.session.slots.get(slot), self.session.node
        if known is None:
            return None
        # Reading the fields of a state takes long, so a state that has passed is not checked again.
        if known is not self._memberships.get(slot):
            if not self._logs.fits(known):
                return None
            if node in known.replicas or node in known.adding:
                self._memberships[slot] = known
            elif known.epoch <= epoch:
                # The shard has moved away, or this broker does not know of its move here yet. The
                # leader tries again.
                return None
        return self.followers.get(slot) or self._follower(slot, max(epoch, known.epoch))

    # --- Time -------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Do the periodic work of all shards. The broker calls this every TICK_S."""
        self._repair_s = self._open_s = 0.0
        self.on_space_level(self.session.node, space_level_of(self.store.stat()))
        if self.now_s() >= self._store_view_s:
            self._store_view()
        self._run_repairs()
        self.promises.tick(self._links)
        self._hand_over_if_alone()
        for leader in list(self.leaders.values()):
            waits_in_vain = leader.tick()
            if waits_in_vain:
                self._on_stalled(leader)
            self._serve_if_possible(leader)
            if (
                leader.corruption is not None
                and not leader.is_ended
                and leader.has_intact_replica()
            ):
                self._replace_copy(leader, leader.corruption.text)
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

    def _on_stalled(self, leader: Leader) -> None:
        """Pause a shard whose entries wait in vain, and give it up if another leader would help."""
        self._stop_serving(leader)
        if leader.waits_for_space():
            # Clients can delete again when another leader has undone these entries.
            self._give_up_entries(leader)
        elif not any(map(self.link_incarnation, leader.view.isr)):
            # A connected replica is merely slow, and would lead slowly too.
            self._let_others_lead(leader.view, "no other replica can be reached")

    @property
    def staged_bytes(self) -> int:
        """Bytes that are staged, or closed but not committed. At a limit, clients are not read."""
        return self.commit.staged_bytes + self.uncommitted_bytes

    @property
    def load_bytes(self) -> int:
        """The bytes that this broker's clients wait for, or a longer queue of a lagging replica."""
        load_bytes = self.uncommitted_bytes - self._forwarded_bytes - self._stalled_bytes
        for link in self._links.values():
            if link.replication_bytes:  # Usually nothing is queued, which saves two calls.
                load_bytes = max(load_bytes, self._lag_bytes(link))
        return max(load_bytes, 0)

    def count_as_forwarded(self, size_bytes: int) -> None:
        """Note that requests from another broker have just staged so many bytes.

        That broker limits them, so they do not count in `load_bytes` until they are committed.
        """
        if size_bytes < _FORWARDED_BYTES_MIN:
            return
        for leader in chain(reversed(self._with_open_batch), self.leaders.values()):
            if not leader.commit.is_idle:  # Held changes are not in `_with_open_batch`.
                self._forwarded_bytes += size_bytes
                leader.commit.then(self._on_forwarded_committed, size_bytes)
                return

    def _on_forwarded_committed(self, _: Mq9Error | None, size_bytes: int) -> None:
        self._forwarded_bytes -= size_bytes

    def close(self) -> None:
        """Stop leading all shards. The broker closes its commit after that."""
        self._opening.clear()
        for leader in list(self.leaders.values()):
            self._end(leader)


def _flush(_: Mq9Error | None, link: PeerLink) -> None:
    link.flush()
