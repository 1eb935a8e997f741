"""Leads one shard in one epoch: sends each entry to the replicas, and decides when it is committed.

What the leader does for a replica depends on the state of the replica:

    state and meaning         event                          action           next state
    UNREACHABLE: no link      a link is there                send a probe     PROBE
    PROBE: must reply with    PROBED                         send a repair    REPLICATE
      its position            PROBED, but too far behind     send a snapshot  SNAPSHOT
                              no reply for PROBE_RETRY_S     send a probe     PROBE
    SNAPSHOT: gets a copy     PART_STORED for the last part  send a repair    REPLICATE
    REPLICATE: gets each      ACCEPTED                       raise `match_offset`
      entry when it is made   MISMATCH                       send a probe     PROBE
    FULL: no free space       space, or after FULL_RETRY_S   send a probe     PROBE
    any state                 closed or full link                             UNREACHABLE
                              FAILED                                          UNREACHABLE
                              FAILED, and it has no free space                FULL

A *repair* contains the present values of all rows in which the replica differs. During a snapshot,
the data of the replica is incomplete, so a member of the in-sync set leaves the set first.

The invariant: every *holder* has every committed entry, because the meta service may make any of
them the next leader. The holders are the in-sync set and the eligible replicas. Two rules keep this
true although the leader learns late of what the meta service has decided:

- An entry is committed when every member of the in-sync set has stored it, this broker included,
  and the set has the required size. Commits wait for a broker from the request to add it until the
  leader sees that the meta service has removed it. Only confirmed members count towards the size.
- A replica that has left the set is still *eligible*. So the leader has it removed from that list
  before the next commit, and before a snapshot.

A slow replica is on *standby* where the meta service says so (meta_service/standby.py): it gets
each entry, but stays out of the set while the other members work. tests/cluster/scenarios shows, as
text that the tests run, what brokers send to each other when a replica returns.
"""

import logging
import math
from collections import deque
from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager
from itertools import count
from typing import Final

import msgspec

from broker_node.base.callbacks import ignore_result
from broker_node.base.latency import Cause
from broker_node.cluster.replication.free_space import count_with_space
from broker_node.cluster.replication.host import Host
from broker_node.cluster.replication.replica import Replica, State
from broker_node.cluster.replication.shard_commit import ShardCommit, outcome_unknown
from broker_node.cluster.replication.shard_log import (
    Difference,
    Rows,
    ShardLog,
    common_point,
    decode_keys,
    encode,
    pack_history,
    unpack_history,
)
from broker_node.cluster.replication.snapshot import copy_history
from broker_node.cluster.replication.snapshot_sender import SnapshotSender
from broker_node.cluster.view import ReplicaState
from broker_node.storage.commit import Completion, complete
from broker_node.storage.interface import Batch, Table
from meta_service.api.shards import shard_of
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import peer_pb2 as peer
from mq9.common.config.bounds import internal_bound
from mq9.common.config.features import WITHHELD_POSITIONS
from mq9.common.config.limits import (
    COPY_BYTES,
    REPAIR_BYTES_MAX,
    REPLICA_LAG_S_MAX,
    SHORTAGE_WAIT_S,
    UNCOMMITTED_S_MAX,
)
from mq9.errors import StorageError

log = logging.getLogger("mq9.cluster")

PROBE_RETRY_S: Final = 1.0
# A message waits for the running commit, and then for its own. So a slow disk gets so many times
# its wait, before a probe is repeated or a member is removed.
COMMIT_WAITS: Final = 3
SNAPSHOT_RETRY_S: Final = 10.0  # without a reply to a part
UNREACHABLE_LAG_S_MAX: Final = 0.3  # A member without a link delays commits no longer than this.
FULL_RETRY_S: Final = 3.0  # between two probes of a replica without free space
_FULL_RETRY_FACTOR_MAX: Final = 10  # Repeated rejections multiply that time by up to this factor.
ISR_RETRY_S: Final = 0.5  # between two requests to change the in-sync set
# No single SEND or change of a plain task has so many rows: see `Leader.is_busy`.
BUSY_ROWS_MIN: Final = internal_bound("cluster.leader.busy_rows", 16)
NEAR_COMMIT_S_MAX: Final = 0.005  # If no entry commits faster, a replica is distant or slow.

# Each entry needs these members, and reading a member of an enum is slow.
_GROUP, _TRASH = Table.GROUP, Table.TRASH
_REPLICATE: Final = State.REPLICATE
_REPLICA_WAIT: Final = Cause.REPLICA
_ACCEPTED: Final = peer.AppendAck.ACCEPTED


class PendingEntry(msgspec.Struct):
    """An entry that is not committed yet, with the completions that wait for it."""

    offset: int
    waiting: list[Completion]
    rows: Rows
    size_bytes: int
    closed_s: float
    stored_s: float = math.inf  # On this broker. From then on, it waits only for the replicas.


class Leader:
    """The replication of one shard in one epoch.

    Invariant: committed <= replicated_offset <= local_durable_offset <= log.last.
    """

    def __init__(self, host: Host, view: meta.Slot, shard_log: ShardLog) -> None:
        self.host = host
        self.node = host.session.node
        self.view = view  # the newest state of the shard in the meta service; always of this epoch
        self.slot = view.slot
        self.shard = shard_of(view)
        self.epoch = view.epoch
        self.log = shard_log
        self.commit = ShardCommit(self)  # changes that are not in an entry yet
        self.epoch_start_offset = shard_log.last + 1  # the first entry of the epoch
        self.local_durable_offset = 0  # This broker has stored the entries up to here.
        # The whole in-sync set has stored them up to here, even if it is too small to commit.
        self.replicated_offset = 0
        self.committed = 0  # Clients have their replies up to here.
        self.pending: deque[PendingEntry] = deque()  # all entries after `committed`
        self.pending_bytes = 0
        self.replicas: dict[str, Replica] = {}  # by name, without this broker
        self.pending_isr_change: meta.IsrChange | None = None  # requested; the result is unknown
        self.isr_change_sent_s = 0.0
        self.is_ended = False
        self.is_closed = False  # The shard is not served, for a hand-over, a split or a merge.
        # A former leader may rely on a promise of this broker until then (promises.py).
        self.promised_until_s = -math.inf
        # The error of the first record of the shard that could not be read.
        self.corruption: StorageError | None = None
        self.numbers = count(1)  # of probes and snapshots
        self.snapshots = SnapshotSender(self)
        self._members: list[Replica] = []  # the replicas that must store an entry to commit it
        self._quickest_commit_s = math.inf  # of an entry, with the present members
        self._last_awaited = ""  # the last member that an entry has waited for, for latency reports
        # Copies of facts in `view`: see `_update_members`.
        self._isr_size = self._ver = 0
        self._has_eligible = False
        # The version of the shard in which this leader has asked to remove the eligible replicas.
        self._released_ver = 0
        self._short_since_s = math.inf  # Since then, fewer replicas run than a commit needs.
        self._update_replicas()

    def begin(self) -> None:
        """Make the empty first entry of the epoch, and ask the replicas for their positions.

        The commit of this entry proves that the leader has all acknowledged data, and fences its
        predecessor.
        """
        self.log.begin_epoch(self.epoch)
        self.commit.then(ignore_result)
        for replica in self.replicas.values():
            self._probe(replica)

    def end(self) -> None:
        """Stop leading. Waiting clients learn that the outcome of their requests is unknown."""
        if self.is_ended:
            return
        self.is_ended = True
        self.log.set_long(False)
        self._fail_pending()
        self._add_pending_bytes(-self.pending_bytes)
        self.pending.clear()
        self.commit.end()

    def on_partition_closed(self) -> None:
        """Fail the waiting clients, as `end` does, but keep their entries, which can still commit.

        The next partition stages its changes in a new ShardCommit.
        """
        self._fail_pending()
        self.commit.end()
        self.commit = ShardCommit(self)

    def _fail_pending(self) -> None:
        self._measure_replica_wait(self.host.now_s())
        failure = outcome_unknown()
        for entry in list(self.pending):
            complete(entry.waiting, failure)
            entry.waiting.clear()

    def is_ready(self) -> bool:
        """Whether all entries are committed, including the epoch's first, as serving requires."""
        return not self.is_ended and not self.pending and self.committed >= self.epoch_start_offset

    # --- Entries ----------------------------------------------------------------------------------

    def is_busy(self) -> bool:
        """Whether new changes should wait until all entries are committed.

        Each entry costs every replica a message and a sync. If one entry already serves several
        requests, fewer entries save more time than the wait takes, unless a replica is distant.
        """
        if not (self.pending and self._members) or self._quickest_commit_s > NEAR_COMMIT_S_MAX:
            return False
        return sum(map(len, self.pending[-1].rows.values())) >= BUSY_ROWS_MIN

    def close_batch(self, batch: Batch, now_s: float) -> int:
        """Make one entry of everything that is staged, send it, and return its offset.

        The entry goes into `batch`, the next commit of this broker. The replicas get it before that
        commit, so that all disks sync at the same time.
        """
        staged, waiting = self.commit.take()
        shard_log = self.log
        # Even an empty entry counts, so that a stopping broker waits for it.
        size_bytes = staged.bytes_staged or 1
        # Tables without changes are left out. Usually there are none, which saves the copy.
        rows: Rows = staged.tables
        if not all(rows.values()):
            rows = {table: changes for table, changes in rows.items() if changes}
        previous = shard_log.last
        offset = previous + 1
        self.pending.append(PendingEntry(offset, waiting, rows, size_bytes, now_s))
        self._add_pending_bytes(size_bytes)
        if not self.replicas:
            shard_log.append_unlogged(batch, staged)
            return offset
        shard_log.append(batch, offset, rows, size_bytes)
        message = self._append_message(previous, offset, encode(rows))
        for replica in self.replicas.values():
            if replica.state is _REPLICATE:
                self._send_entry(replica, message)
        return offset

    def _append_message(self, previous: int, offset: int, rows: bytes) -> peer.Append:
        return peer.Append(
            slot=self.slot,
            epoch=self.epoch,
            ver=self._ver,
            previous=previous,
            offset=offset,
            rows=rows,
            committed=self.committed,
        )

    def _send_entry(self, replica: Replica, message: peer.Append) -> None:
        if not self.host.send(replica.node, "appends", message):
            # `tick` sends a probe when the link has capacity again.
            replica.enter(State.UNREACHABLE, self.host.now_s())
        elif replica.match_offset >= message.previous:
            replica.behind_since_s = self.host.now_s()  # It had everything until now.

    def _add_pending_bytes(self, size_bytes: int) -> None:
        self.pending_bytes += size_bytes
        self.host.uncommitted_bytes += size_bytes

    def on_local_commit(self, offset: int, now_s: float) -> None:
        """Note that this broker has stored the entries up to `offset`."""
        self.local_durable_offset = offset
        if self.pending and offset >= self.pending[0].offset:
            self.pending[offset - self.pending[0].offset].stored_s = now_s
        self._advance()

    def _advance(self) -> None:
        """Commit the entries that the whole in-sync set has stored, if the set is large enough."""
        if self.is_ended:
            return
        stored = self.local_durable_offset
        for replica in self._members:
            if replica.match_offset <= self.committed:
                self._last_awaited = replica.node
                return  # This is the usual case for all replies to an entry but the last.
            stored = min(stored, replica.match_offset)
        self.replicated_offset = max(self.replicated_offset, stored)
        if stored <= self.committed or self._isr_size < self.host.min_in_sync():
            return
        if self._has_eligible:
            self._release_eligible()  # The reply of the meta service leads back to this method.
            return
        self.committed = stored
        pending, now_s = self.pending, self.host.now_s()
        self._measure_replica_wait(now_s)
        if pending:
            self._quickest_commit_s = min(self._quickest_commit_s, now_s - pending[0].closed_s)
        while pending and pending[0].offset <= stored:
            entry = pending.popleft()
            self._add_pending_bytes(-entry.size_bytes)
            rows = entry.rows
            if _GROUP in rows or _TRASH in rows:
                self.host.session.on_floors_changed((rows.get(_GROUP, {}), rows.get(_TRASH, {})))
            complete(entry.waiting, None)
        if not pending:
            self.commit.release()

    def _measure_replica_wait(self, now_s: float) -> None:
        """Record how long the oldest entry has waited for replicas, now that it ends."""
        if self.replicas and self.pending:
            stored_s = min(self.pending[0].stored_s, now_s)
            self.host.commit.latency.add(_REPLICA_WAIT, stored_s, now_s, self._last_awaited)

    # --- Replicas ---------------------------------------------------------------------------------

    def _update_replicas(self) -> None:
        """Track the brokers that the view names, and keep what is known about the earlier ones."""
        nodes = {*self.view.replicas, *self.view.adding, *self.view.isr} - {self.node}
        now_s = self.host.now_s()
        # Until its position is known, a new replica is assumed to need the whole log.
        before_log = self.log.log_start - 1
        self.replicas = {
            node: self.replicas.get(node) or Replica(node, now_s, now_s, needed_offset=before_log)
            for node in sorted(nodes)
        }
        self._update_members()

    def _update_members(self) -> None:
        """Copy what each entry needs from `view` and `pending_isr_change`, after either changes.

        Reading these protobuf messages for each entry would take long.
        """
        isr = set(self.view.isr)
        # The meta service may have applied a pending change already, so both sets count.
        requested = self.pending_isr_change.isr if self.pending_isr_change is not None else ()
        recalled = (node for node, replica in self.replicas.items() if replica.is_recalled)
        members = isr.union(requested, recalled)
        self._members = [self.replicas[node] for node in members - {self.node}]
        self._quickest_commit_s = math.inf
        self._isr_size = len(isr)
        self._ver = self.view.ver
        self._has_eligible = bool(self.view.eligible)
        for replica in self.replicas.values():
            replica.is_in_sync = replica.node in isr

    def on_link_up(self, node: str) -> None:
        """Probe the replica to which this broker has opened a link."""
        if node in self.replicas:
            self._probe(self.replicas[node])

    def on_link_down(self, node: str) -> None:
        """Stop sending to a replica whose link has closed. Messages on their way may be lost."""
        if node in self.replicas:
            self.replicas[node].enter(State.UNREACHABLE, self.host.now_s())

    def _probe(self, replica: Replica) -> None:
        """Request the position of the replica."""
        incarnation = self.host.link_incarnation(replica.node)
        if not incarnation:
            replica.enter(State.UNREACHABLE, self.host.now_s())
            return
        if incarnation != replica.incarnation:
            # The broker has restarted, and may have lost data: nothing known about it is valid.
            replica.incarnation, replica.match_offset = incarnation, 0
            replica.is_complete, replica.common_offset = False, 0
            replica.interrupted = replica.snapshot = None
        replica.probe = next(self.numbers)
        last = self.log.last
        probe = self._append_message(last, last, b"")
        probe.probe, probe.origin_epoch = replica.probe, self.view.origin_epoch
        probe.incarnation = self.host.session.incarnation
        probe.history.extend(pack_history(self.log.history))
        is_sent = self.host.send(replica.node, "appends", probe)
        replica.enter(State.PROBE if is_sent else State.UNREACHABLE, self.host.now_s())

    def on_ack(self, node: str, ack: peer.AppendAck) -> bool:
        """Process the reply of a replica. Return whether the replica knows a newer epoch."""
        replica = self.replicas.get(node)
        if replica is None or self.is_ended or ack.incarnation != replica.incarnation:
            return False
        if ack.epoch != self.epoch:
            return ack.result == peer.AppendAck.STALE_EPOCH and ack.epoch > self.epoch
        if ack.result == _ACCEPTED:
            self._on_accepted(replica, ack.offset, self.host.now_s())
        elif ack.result == peer.AppendAck.PROBED:  # or PART_STORED, which is the same number
            with self._reading_for(replica):
                if replica.snapshot is not None:
                    self.snapshots.on_part_stored(replica, replica.snapshot, ack)
                else:
                    self._on_probed(replica, ack)
        elif ack.result == peer.AppendAck.MISMATCH and replica.state is State.REPLICATE:
            self._probe(replica)
        elif ack.result == peer.AppendAck.FAILED:
            if replica.state is State.REPLICATE:
                replica.rejections += 1
            next_state = State.FULL if self.lacks_space(node) else State.UNREACHABLE
            replica.enter(next_state, self.host.now_s())
        return False

    @contextmanager
    def _reading_for(self, replica: Replica) -> Iterator[None]:
        """Guard the reads that update a replica. Corruption stops them, and is reported."""
        try:
            yield
        except StorageError as failure:
            replica.enter(State.UNREACHABLE, self.host.now_s())
            self.report_corruption(failure)

    def _on_accepted(self, replica: Replica, offset: int, now_s: float) -> None:
        if replica.state is not _REPLICATE or offset <= replica.match_offset:
            return
        replica.match_offset, replica.rejections = offset, 0
        replica.behind_since_s = now_s
        self._advance()
        if not replica.is_in_sync:
            self._expand_isr(replica)

    def _on_probed(self, replica: Replica, ack: peer.AppendAck) -> None:
        """Decide how a replica catches up, now that it has reported its position."""
        if replica.state is not State.PROBE or ack.probe != replica.probe:
            return
        position = ack.position
        history = unpack_history(position.history)
        replica.is_complete = not position.needs_snapshot
        replica.is_empty = replica.is_complete and not position.offset
        if self.snapshots.resume(replica, position):
            return

        common = common_point(self.log.history, self.log.last, history, position.offset)
        replica.common_offset = common
        is_left_out = self._is_left_out(replica.node) and replica not in self._members
        # The replica has all tables from a copy of this epoch, and lacks only later changes.
        lacks_only_changes = history == copy_history(self.epoch)
        if lacks_only_changes and not self.lacks_space(replica.node):
            no_changes_yet = Difference(position.offset, {}, is_complete=False)
            self.snapshots.begin_changes(replica, no_changes_yet)
        elif position.needs_snapshot or ack.offset != common or is_left_out:
            # `ack.keys` are relative to `ack.offset`, so a repair needs the same common point.
            self.snapshots.begin(replica)
        else:
            self.repair(replica, common, ack.keys)

    def repair(self, replica: Replica, common: int, keys: bytes) -> None:
        """Call `_catch_up` as soon as this broker has time for it.

        Nothing happens if the replica was probed again or lost meanwhile.
        """
        probe = replica.probe

        def run() -> None:
            is_current = (
                not self.is_ended
                and self.replicas.get(replica.node) is replica
                and replica.probe == probe
            )
            if is_current and replica.state in {State.PROBE, State.SNAPSHOT}:
                with self._reading_for(replica):
                    self._catch_up(replica, common, keys)

        self.host.run_repair(run)

    def _catch_up(self, replica: Replica, common: int, keys: bytes) -> None:
        """Bring a replica up to date whose entries equal the leader's up to `common`.

        `keys` are the encoded keys that the replica has changed after that offset. The replica gets
        one repair if the changes are few enough, and otherwise parts of a snapshot.
        """
        diverged_keys = decode_keys(keys) if keys else {}
        if common > self.local_durable_offset and diverged_keys:
            return  # The disk of this broker is behind for a moment. `tick` sends another probe.
        if common + 1 < self.log.log_start:
            self.snapshots.begin(replica)  # The log does not reach back far enough.
            return

        transfer = replica.snapshot
        # Between two parts, the data of a replica is incomplete, which a holder must never be.
        needs_one_step = replica.node in self.holders()
        if transfer is not None:
            bytes_max = transfer.changes_bytes
        elif needs_one_step:
            bytes_max = REPAIR_BYTES_MAX
        else:
            bytes_max = COPY_BYTES

        changes = self.log.changes(common, diverged_keys, bytes_max)
        if changes.is_complete:
            self._send_repair(replica, common, changes)
        elif transfer is not None:
            self.snapshots.send_part(replica, transfer, transfer.part_with(changes))
        elif needs_one_step or self.lacks_space(replica.node):
            self.snapshots.begin(replica)
        else:
            self.snapshots.begin_changes(replica, changes)

    def _send_repair(self, replica: Replica, common: int, changes: Difference) -> None:
        """Send the repair, and then the later entries, which were not stored when it was read."""
        offset = changes.offset
        message = self._append_message(common, offset, encode(changes.rows))
        message.repair, message.probe = True, replica.probe
        history = [(epoch, start) for epoch, start in self.log.history if start <= offset]
        message.history.extend(pack_history(history))
        replica.enter(State.REPLICATE, self.host.now_s())
        self._send_entry(replica, message)
        for entry in self.pending:
            if entry.offset > offset and replica.state is State.REPLICATE:
                message = self._append_message(entry.offset - 1, entry.offset, encode(entry.rows))
                self._send_entry(replica, message)
        replica.behind_since_s = self.host.now_s()

    # --- Space ------------------------------------------------------------------------------------

    def has_capacity(self) -> bool:
        """Whether enough members of the in-sync set can store new messages."""
        short_of_space, isr = self.host.space_levels, self.view.isr
        if not short_of_space:
            return True
        return count_with_space(short_of_space, isr) >= min(self.host.min_in_sync(), len(isr))

    def waits_for_space(self) -> bool:
        """Whether a holder has every committed entry, and has had no space for the next ones.

        That holder can then become the leader and undo the entries, so that clients can delete.
        """
        # Before its first commit, the leader does not know which entries are committed. Then the
        # election must be able to check the holder, which depends on the recorded feature level.
        knows_committed = self.committed >= self.epoch_start_offset
        config = self.host.session.config
        election_checks = config is not None and config.feature_level >= WITHHELD_POSITIONS
        if not (knows_committed or election_checks):
            return False
        for replica in self.replicas.values():
            has_rejected_entries = replica.state is State.FULL and replica.rejections > 0
            has_all_committed = (
                replica.is_complete
                and max(replica.match_offset, replica.common_offset) >= self.committed
            )
            if has_rejected_entries and has_all_committed and replica.node in self.holders():
                return True
        return False

    def lacks_space(self, node: str) -> bool:
        """Whether a broker must get no more messages than necessary."""
        return self.host.space_levels.get(node) == peer.NO_ROOM

    def _is_left_out(self, node: str) -> bool:
        """Whether a replica has no free space, and the shard accepts new messages without it."""
        return (
            self.lacks_space(node)
            and count_with_space(self.host.space_levels, self.view.isr) >= self.host.min_in_sync()
        )

    # --- The in-sync set --------------------------------------------------------------------------

    def on_slot_changed(self, view: meta.Slot) -> None:
        """Adopt a new state of the shard from the meta service, in the same epoch."""
        if view.ver <= self.view.ver:
            return
        if view.ver > self.view.ver + 1:
            # This broker has missed changes. A broker that is being added may have left the shard
            # in between, and deleted its data, so it must be probed again.
            for replica in map(self.replicas.get, view.adding):
                if replica is not None and replica.state in {State.REPLICATE, State.PROBE}:
                    replica.match_offset = 0
                    replica.enter(State.UNREACHABLE, self.host.now_s())
        self.view = view
        if self.pending_isr_change is not None and self.pending_isr_change.ver < view.ver:
            self.pending_isr_change = None
        self._update_replicas()
        for replica in self.replicas.values():
            if replica.state is State.UNREACHABLE:
                self._probe(replica)
        self._advance()

    def on_isr_result(self, change: meta.IsrChange, result: meta.SlotResult | None) -> None:
        """Process the reply of the meta service to a request for another in-sync set.

        With None, the result is unknown. The change then stays pending, and `tick` repeats it.
        """
        if self.is_ended or self.pending_isr_change is not change:
            return
        if result is None:
            self.isr_change_sent_s = self.host.now_s() - ISR_RETRY_S
            return
        if result.outcome != meta.OK:
            log.info(
                "slot %d: the meta service rejected the in-sync set %s: %s",
                self.slot,
                list(change.isr),
                result.text,
            )
        self.isr_change_sent_s = self.host.now_s()
        if result.slot.epoch == self.epoch and result.slot.ver > self.view.ver:
            self.on_slot_changed(result.slot)
        elif result.outcome != meta.OK and result.slot.ver == change.ver:
            # Only a rejection in the version of the request shows that no copy of it was applied.
            self.pending_isr_change = None
            self._update_members()
        self._advance()

    def holders(self) -> list[str]:
        """Return the brokers on which the meta service relies to have every committed entry."""
        return [*self.view.isr, *self.view.eligible]

    def remove_holder(self, holder: str) -> None:
        """Request that a replica is no holder any more, unless another request is recent."""
        self._request_isr((node for node in self.view.isr if node != holder), ineligible={holder})

    def _release_eligible(self) -> None:
        """Ask to drop the eligible replicas, because an entry is ready to commit without them.

        Clients wait for this, so the first request in a version skips the usual pause.
        """
        if self.pending_isr_change is None and self._released_ver != self._ver:
            self._released_ver, self.isr_change_sent_s = self._ver, -math.inf
        self._request_isr(self.view.isr, ineligible=self.view.eligible)

    def _request_isr(self, isr: Iterable[str], ineligible: Container[str] = ()) -> bool:
        """Request another in-sync set. Other holders stay eligible, unless they are `ineligible`.

        Returns False, and does nothing, if the last request is recent or has no result yet.
        """
        if self.pending_isr_change is not None:
            return False
        if self.host.now_s() - self.isr_change_sent_s < ISR_RETRY_S:
            return False
        members = sorted(isr)
        eligible = [
            node for node in self.holders() if node not in members and node not in ineligible
        ]
        incarnations = [self._incarnation_of(node) for node in members]
        self.pending_isr_change = meta.IsrChange(
            slot=self.slot,
            epoch=self.epoch,
            ver=self.view.ver,
            isr=members,
            incarnations=incarnations,
            eligible=eligible,
        )
        self._update_members()
        self._send_isr_change(self.pending_isr_change)
        return True

    def _incarnation_of(self, node: str) -> int:
        """Return the incarnation that was last probed, or else the registered one."""
        if node == self.node:
            return self.host.session.incarnation
        return self.replicas[node].incarnation or self.host.registered_incarnation(node)

    def _send_isr_change(self, change: meta.IsrChange) -> None:
        self.isr_change_sent_s = self.host.now_s()
        self.host.session.request_isr(change, self.on_isr_result)

    def _expand_isr(self, replica: Replica) -> None:
        """Add a replica that has the epoch's first entry, and every entry that may be committed.

        This does not wait for the rest of the set, because an unreachable member can be replaced
        only in this way.
        """
        if self._is_dispensable(replica.node):
            return
        if replica.match_offset < max(self.epoch_start_offset, self.replicated_offset):
            return
        if self.host.registered_incarnation(replica.node) != replica.incarnation:
            return  # `match_offset` is not about the process that the meta service knows.
        if self.host.now_s() < self.promised_until_s:
            return  # A new member could become the leader, and may have promised nothing.
        self._request_isr([*self.view.isr, replica.node])

    def _shrink_isr(self, now_s: float) -> None:
        """Remove members that delay commits too long or too often, if enough members remain."""
        isr = list(self.view.isr)
        for node in list(isr):
            replica = self.replicas.get(node)
            if replica is None or len(isr) <= self.host.min_in_sync():
                continue
            if self._delays_commits(replica, now_s) or self._is_dispensable(node):
                isr.remove(node)
        if len(isr) < len(self.view.isr) and self._request_isr(isr):
            log.info(
                "slot %d continues with the in-sync set %s instead of %s",
                self.slot,
                isr,
                list(self.view.isr),
            )

    def _delays_commits(self, replica: Replica, now_s: float) -> bool:
        """Whether an entry has waited for this replica for too long."""
        gets_no_entries = replica.state in {State.UNREACHABLE, State.FULL}
        # If the disk here is just as slow, commits would gain nothing without the replica.
        patience_s = max(REPLICA_LAG_S_MAX, COMMIT_WAITS * self.host.commit.wait_s())
        lag_s_max = UNREACHABLE_LAG_S_MAX if gets_no_entries else patience_s
        lag_s = now_s - max(replica.behind_since_s, self._oldest_pending_s(now_s))
        return replica.match_offset < self.log.last and lag_s > lag_s_max

    def _is_dispensable(self, node: str) -> bool:
        """Whether a replica is slow or full, and the other members are enough and all work.

        The meta service checks the other members too, but its verdict can be a second old.
        """
        verdict = self.host.session.slow_brokers.get(node)
        is_spare = verdict is not None and self.slot in verdict.spare_shards
        if not (is_spare or self._is_left_out(node)):
            return False
        others = [self.replicas[other] for other in self.view.isr if other not in {node, self.node}]
        are_enough = len(others) + 1 >= self.host.min_in_sync()  # The leader counts too.
        now_s = self.host.now_s()
        return are_enough and all(
            other.state is State.REPLICATE and not self._delays_commits(other, now_s)
            for other in others
        )

    def _oldest_pending_s(self, now_s: float) -> float:
        """Return when the oldest uncommitted entry was made, or `now_s` if there is none."""
        return self.pending[0].closed_s if self.pending else now_s

    # --- Time -------------------------------------------------------------------------------------

    def tick(self) -> bool:
        """Retry what has had no result, and return whether entries wait in vain.

        They do after UNCOMMITTED_S_MAX, or if too few brokers have run for SHORTAGE_WAIT_S.
        """
        now_s = self.host.now_s()
        if self._is_settled(now_s):
            self._short_since_s = math.inf
            self.log.set_long(False)
            return False
        self._choose_log_length()
        if self.pending_isr_change is not None and now_s - self.isr_change_sent_s >= ISR_RETRY_S:
            self._send_isr_change(self.pending_isr_change)
        for replica in self.replicas.values():
            self._retry(replica, now_s)
        self._update_recalled(now_s)
        self._shrink_isr(now_s)
        if self._has_eligible:
            self._advance()

        running = 1 + sum(bool(self.host.registered_incarnation(node)) for node in self.replicas)
        if running < self.host.min_in_sync():
            self._short_since_s = min(self._short_since_s, now_s)
        else:
            self._short_since_s = math.inf
        # After this time, the replies to clients name the shortage as their cause.
        is_short_of_replicas = now_s >= self._short_since_s + SHORTAGE_WAIT_S
        if is_short_of_replicas and self.pending:
            return True
        return self.is_stalled()

    def is_stalled(self) -> bool:
        """Whether an entry has waited for so long that its clients have got an error."""
        now_s = self.host.now_s()
        return now_s - self._oldest_pending_s(now_s) > UNCOMMITTED_S_MAX

    def confirms_nothing(self) -> bool:
        """Like `is_stalled`, but also if a hung commit keeps changes from becoming an entry."""
        is_behind_hung_commit = self.host.commit.stuck_s() > UNCOMMITTED_S_MAX
        return self.is_stalled() or (is_behind_hung_commit and not self.commit.is_idle)

    def _choose_log_length(self) -> None:
        """Keep a long log while it has all entries that a lagging replica lacks.

        Once the log has lost one of them, that replica needs a snapshot anyway.
        """
        for replica in self.replicas.values():
            replica.update_needed_offset()
        lagging = (
            replica
            for replica in self.replicas.values()
            if replica.state is not _REPLICATE or not replica.is_in_sync
        )
        is_useful = any(replica.needed_offset + 1 >= self.log.log_start for replica in lagging)
        self.log.set_long(is_useful)

    def _is_probe_due(self, replica: Replica, now_s: float) -> bool:
        incarnation = self.host.link_incarnation(replica.node)  # 0: there is no link
        age_s, wait_s = now_s - replica.since_s, self.host.waits_s.get(replica.node, 0.0)
        match replica.state:
            case State.UNREACHABLE:
                return bool(incarnation)
            case State.PROBE:
                # A new probe voids the reply to the last one.
                return age_s > max(PROBE_RETRY_S, COMMIT_WAITS * wait_s)
            case State.SNAPSHOT:
                return age_s > SNAPSHOT_RETRY_S
            case State.REPLICATE:
                # Entries for a hung disk would only fill the memory of that broker.
                hangs = wait_s > UNCOMMITTED_S_MAX and replica not in self._members
                return hangs or incarnation != replica.incarnation
            case State.FULL:
                # The time grows, because each rejected commit disturbs all shards of that broker.
                factor = min(max(replica.rejections - 1, 1), _FULL_RETRY_FACTOR_MAX)
                return age_s > FULL_RETRY_S * factor or not self.lacks_space(replica.node)

    def _retry(self, replica: Replica, now_s: float) -> None:
        """Take the next step for a replica that no message will cause."""
        if self._is_probe_due(replica, now_s):
            self._probe(replica)
        elif replica.snapshot is not None and replica.snapshot.is_unsent:
            self.snapshots.send_part(replica, replica.snapshot, replica.snapshot.latest)
        elif replica.state is State.REPLICATE:
            if self._is_left_out(replica.node) and replica not in self._members:
                replica.enter(State.FULL, now_s)
            elif replica.node not in self.view.isr:
                self._expand_isr(replica)

    def _is_settled(self, now_s: float) -> bool:
        """Whether there is nothing to retry. This is usual, and saves the rest of `tick`."""
        if now_s - self._oldest_pending_s(now_s) > REPLICA_LAG_S_MAX:
            return False  # An entry is late.
        if self.pending_isr_change is not None or self._isr_size != 1 + len(self.replicas):
            return False  # The in-sync set is changing, or lacks a replica.
        if self.host.session.slow_brokers or self.host.space_levels:
            return False  # A broker is slow, or short of space.
        return all(
            replica.state is State.REPLICATE
            and replica.incarnation == self.host.link_incarnation(replica.node)
            for replica in self.replicas.values()
        )

    # --- Standby ----------------------------------------------------------------------------------

    def has_on_standby(self, node: str) -> bool:
        """Whether a slow replica is outside the in-sync set, although it keeps up."""
        replica = self.replicas.get(node)
        is_slow = node in self.host.session.slow_brokers
        return is_slow and replica is not None and self._keeps_up_outside(replica)

    def _keeps_up_outside(self, replica: Replica) -> bool:
        """Whether a replica outside the in-sync set stores entries soon enough to be a member."""
        if replica.is_in_sync or replica.state is not State.REPLICATE:
            return False
        if replica.match_offset < self.epoch_start_offset:
            return False
        is_behind = replica.match_offset < self.log.last
        silent_s = self.host.now_s() - replica.behind_since_s if is_behind else 0.0
        return max(silent_s, self.host.waits_s.get(replica.node, math.inf)) <= REPLICA_LAG_S_MAX

    def _update_recalled(self, now_s: float) -> None:
        """Let commits wait for the replicas that should join the in-sync set, and keep up.

        A replica joins when it has every committed entry. Under steady load, one that is a little
        slower than the members would never get there.
        """
        has_changed = False
        for node, replica in self.replicas.items():
            is_recalled = (
                self._keeps_up_outside(replica)
                and not self._is_dispensable(node)
                and not self._delays_commits(replica, now_s)
            )
            has_changed |= is_recalled != replica.is_recalled
            replica.is_recalled = is_recalled
        if has_changed:
            self._update_members()
            self._advance()

    def is_copying_to(self, node: str) -> bool:
        """Whether this replica is getting a snapshot."""
        replica = self.replicas.get(node)
        return replica is not None and replica.state is State.SNAPSHOT

    # --- Corruption -------------------------------------------------------------------------------

    def report_corruption(self, failure: StorageError) -> None:
        """Note an unreadable record. The replicator hands the shard over to an intact replica."""
        if self.corruption is not None:
            return
        self.corruption = failure
        if not self.has_intact_replica():
            log.error(
                "slot %d is damaged here (%s), and no other broker has an intact copy",
                self.slot,
                failure.text,
            )

    def replica_states(self) -> list[ReplicaState]:
        """Return the state of each replica, for monitoring."""
        states = []
        for replica in self.replicas.values():
            lag = max(self.committed - replica.match_offset, 0)
            is_reachable = replica.state is not State.UNREACHABLE
            is_behind = lag > 0 or not is_reachable
            behind_s = self.host.now_s() - replica.behind_since_s if is_behind else 0.0
            states.append(
                ReplicaState(replica.node, replica.is_in_sync, is_reachable, lag, behind_s)
            )
        return states

    def has_intact_replica(self) -> bool:
        """Whether another broker has shown that it has all committed entries.

        Membership in the in-sync set is no proof: a broker that gave the shard up because of
        corruption stays in the set until it is removed, but stores nothing.
        """
        isr, holders = self.view.isr, self.holders()
        for node, replica in self.replicas.items():
            if node in isr and replica.match_offset >= self.epoch_start_offset:
                return True  # It has stored an entry of this epoch, and so all earlier ones.
            # The corruption can be in the very repair that a holder needs before it can store such
            # an entry. So its reply to a probe counts too, while the same process runs.
            is_complete_holder = node in holders and replica.is_complete
            if is_complete_holder and self.host.link_incarnation(node) == replica.incarnation:
                return True
        return False
