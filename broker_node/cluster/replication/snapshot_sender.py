"""When the leader of a shard sends which part of a snapshot (snapshot.py): the states SNAPSHOT and FULL in leader.py.

One part is on its way to a replica at a time. The methods that read a part raise DATA_DAMAGED.
"""

from __future__ import annotations

import logging
import math
from typing import TYPE_CHECKING, Final

from broker_node.cluster.replication.replica import Replica, State
from broker_node.cluster.replication.shard_log import Difference
from broker_node.cluster.replication.snapshot import Kind, SnapshotTransfer
from mq9.meta.jobs import COPY, new_job
from mq9.meta.shards import describe_shard
from mq9.v1 import meta_pb2 as meta
from mq9.v1 import peer_pb2 as peer

if TYPE_CHECKING:
    from broker_node.cluster.replication.leader import Leader

log = logging.getLogger("mq9.cluster")

# a replica without room gets the keys of the shard during at most a tenth of the time
KEYS_REST_FACTOR: Final = 9


class SnapshotSender:
    """The snapshots of one leader."""

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self._host = leader.host

    def begin(self, replica: Replica) -> None:
        """Begin a snapshot, if that is possible now. Otherwise `tick` tries again. A replica without room gets only the keys."""
        now_s, is_full = self._host.now_s(), self._leader.lacks_room(replica.node)
        if is_full and (
            now_s < replica.next_keys_s or replica.freed_offset == self._leader.log.last
        ):
            replica.enter(State.FULL, now_s)
            return
        replica.enter(State.UNREACHABLE, now_s)
        # its data becomes incomplete, so it must not count as one
        if replica.node in self._leader.holders():
            self._leader.remove_holder(replica.node)
        elif self._host.may_send_snapshot(replica.node):
            replica.enter(State.SNAPSHOT, now_s)
            replica.probe = next(self._leader.numbers)
            kind = Kind.KEYS if is_full else Kind.SPANS if replica.knows_spans else Kind.ROWS
            copy = self._new_transfer(replica, self._leader.local_durable_offset, kind)
            copy.compares &= not replica.is_empty
            if not is_full:
                log.info(
                    "sending a snapshot of %s to %s, which is too far behind",
                    describe_shard(self._leader.shard),
                    replica.node,
                )
            self.send_part(replica, copy, copy.next_part())

    def begin_changes(self, replica: Replica, changes: Difference) -> None:
        """Send the first part of the changes to a replica that keeps its rows."""
        replica.enter(State.SNAPSHOT, self._host.now_s())
        copy = self._new_transfer(replica, changes.offset, Kind.CHANGES)
        self.send_part(replica, copy, copy.part_with(changes))

    def _new_transfer(self, replica: Replica, offset: int, kind: Kind) -> SnapshotTransfer:
        replica.snapshot = SnapshotTransfer(
            replica.probe, self._leader.epoch, self._leader.log, offset, kind=kind
        )
        replica.snapshot.began_s = self._host.now_s()
        return replica.snapshot

    def resume(self, replica: Replica, position: peer.Position) -> bool:
        """Continue an interrupted snapshot. False: there is none that the replica expects, and has the room for."""
        copy = replica.interrupted
        if (
            copy is None
            or position.copy != copy.number
            or position.part not in {copy.part - 1, copy.part}
        ):
            return False
        if (copy.kind is Kind.KEYS) != self._leader.lacks_room(replica.node):
            return False
        replica.enter(State.SNAPSHOT, self._host.now_s())
        replica.snapshot, replica.probe = copy, copy.number
        if position.part == copy.part:
            self._continue(replica, copy)
        else:
            self.send_part(replica, copy, copy.latest)
        return True

    def send_part(self, replica: Replica, copy: SnapshotTransfer, part: peer.CopyRows) -> None:
        """If the part must wait, `Leader.tick` calls this again."""
        may_send = self._host.link_incarnation(replica.node) and self._host.may_copy(
            copy.limited_bytes
        )
        copy.is_unsent = not (may_send and self._host.send(replica.node, "copies", part))
        self._host.copied_bytes += 0 if copy.is_unsent else len(part.rows)
        replica.since_s = self._host.now_s()

    def on_part_stored(
        self, replica: Replica, snapshot: SnapshotTransfer, ack: peer.AppendAck
    ) -> None:
        """The replica has replied to a part."""
        if (ack.probe, ack.offset) != (snapshot.number, snapshot.part - 1):
            return
        replica.since_s = self._host.now_s()
        snapshot.compares &= not ack.has_no_later_rows
        if not ack.differs:
            self._continue(replica, snapshot)
        elif snapshot.latest.digest:
            self.send_part(replica, snapshot, snapshot.with_rows())

    def _continue(self, replica: Replica, snapshot: SnapshotTransfer) -> None:
        """The replica has stored the newest part."""
        now_s = self._host.now_s()
        snapshot.is_unsent = False
        if (snapshot.kind is Kind.KEYS) != self._leader.lacks_room(replica.node):
            # its room has changed: after the next probe, it gets the other kind
            replica.enter(State.FULL, now_s)
        elif not snapshot.has_read_tables:
            self.send_part(replica, snapshot, snapshot.next_part())
        elif snapshot.kind is Kind.KEYS:
            replica.enter(State.FULL, now_s)
            replica.interrupted, replica.freed_offset = None, snapshot.offset
            replica.next_keys_s = now_s + KEYS_REST_FACTOR * (now_s - snapshot.began_s)
        else:
            self._leader.repair(replica, snapshot.offset, b"")

    # --- For the operator -----------------------------------------------------------------------------------------

    def jobs(self) -> list[meta.Job]:
        """One for each replica that is not in sync."""
        return [
            self._job(replica)
            for replica in self._leader.replicas.values()
            if not replica.is_in_sync
        ]

    def _job(self, replica: Replica) -> meta.Job:
        job = new_job(self._leader.shard, COPY, replica.node)
        job.reason, job.is_expected = self._obstacle(replica)
        copy = replica.snapshot or replica.interrupted
        if copy is not None and copy.kind is not Kind.KEYS:
            job.done_bytes, job.total_bytes = copy.done_bytes, copy.total_bytes
        if copy is not None and job.total_bytes:
            job.remaining_s = math.ceil(
                (self._host.now_s() - copy.began_s) * (job.total_bytes / job.done_bytes - 1)
            )
        return job

    def _obstacle(self, replica: Replica) -> tuple[str, bool]:
        """Why the replica gets nothing now, and whether that is by design."""
        node = replica.node
        if self._leader.lacks_room(node):
            return f"the disk of {node} is full", False
        if not self._host.link_incarnation(node):
            return f"{self._leader.node} has no link to {node}, or the link is too slow", False
        if replica.snapshot is not None:
            return ("the copy rate is limited", True) if replica.snapshot.is_unsent else ("", False)
        if node in self._host.slow_brokers.names:
            return f"{node} is much slower than the other brokers", False
        return (
            ("", False) if self._host.may_send_snapshot(node) else ("other copies come first", True)
        )
