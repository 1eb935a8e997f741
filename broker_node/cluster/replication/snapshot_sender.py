"""Decides when a leader sends which part of a snapshot: the states SNAPSHOT and FULL in leader.py.

snapshot.py reads the parts. Only one part at a time is on its way to a replica. The methods that
read a part raise DATA_DAMAGED.
"""

import logging
import math
from typing import TYPE_CHECKING, Final

from broker_node.cluster.replication.replica import Replica, State
from broker_node.cluster.replication.shard_log import Difference
from broker_node.cluster.replication.snapshot import SnapshotKind, SnapshotTransfer
from meta_service.api.jobs import COPY, new_job
from meta_service.api.shards import describe_shard
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import peer_pb2 as peer

if TYPE_CHECKING:
    from broker_node.cluster.replication.leader import Leader

log = logging.getLogger("mq9.cluster")

# A replica without space rests this many times as long as it took to get the keys of the shard, so
# these copies take at most a tenth of the time.
KEYS_REST_FACTOR: Final = 9
# Between two parts for a replica whose history must go first. The copy never stops for that: some
# of the deletions may reach the replica only at its end.
FREEING_SPACE_S: Final = 0.5


class SnapshotSender:
    """Sends the snapshots of one leader."""

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self._host = leader.host

    def begin(self, replica: Replica) -> None:
        """Begin a snapshot if that is possible now. Otherwise, `Leader.tick` probes again later.

        A replica without free space gets only the keys, from which it learns what to delete.
        """
        now_s, is_full = self._host.now_s(), self._leader.lacks_space(replica.node)
        if is_full:
            has_all_deletions = replica.freed_offset == self._leader.log.last
            if now_s < replica.next_keys_s or has_all_deletions:
                replica.enter(State.FULL, now_s)
                return
        replica.enter(State.UNREACHABLE, now_s)
        if replica.node in self._leader.holders():
            # Its data will be incomplete, so the meta service must stop relying on it first.
            self._leader.remove_holder(replica.node)
            return
        if not self._host.may_send_snapshot(replica.node):
            return

        replica.enter(State.SNAPSHOT, now_s)
        replica.probe = next(self._leader.numbers)
        kind = SnapshotKind.KEYS if is_full else SnapshotKind.SPANS
        transfer = self._new_transfer(replica, self._leader.local_durable_offset, kind)
        if replica.is_empty:
            transfer.compares = False
        if not is_full:
            log.info(
                "sending a snapshot of %s to %s, which is too far behind",
                describe_shard(self._leader.shard),
                replica.node,
            )
        self.send_part(replica, transfer, transfer.next_part())

    def begin_changes(self, replica: Replica, changes: Difference) -> None:
        """Send the first part of the changes to a replica that keeps its rows."""
        replica.enter(State.SNAPSHOT, self._host.now_s())
        transfer = self._new_transfer(replica, changes.offset, SnapshotKind.CHANGES)
        self.send_part(replica, transfer, transfer.part_with(changes))

    def _new_transfer(self, replica: Replica, offset: int, kind: SnapshotKind) -> SnapshotTransfer:
        replica.snapshot = SnapshotTransfer(
            replica.probe, self._leader.epoch, self._leader.log, offset, kind=kind
        )
        replica.snapshot.began_s = self._host.now_s()
        return replica.snapshot

    def resume(self, replica: Replica, position: peer.Position) -> bool:
        """Continue an interrupted snapshot, if the replica expects it. Return whether it does."""
        transfer = replica.interrupted
        if transfer is None or position.copy != transfer.number:
            return False
        has_latest_part = position.part == transfer.part
        lacks_only_latest_part = position.part == transfer.part - 1
        if not (has_latest_part or lacks_only_latest_part):
            return False
        if not self._fits_space(replica, transfer):
            return False
        replica.enter(State.SNAPSHOT, self._host.now_s())
        replica.snapshot, replica.probe = transfer, transfer.number
        if has_latest_part:
            self._send_next(replica, transfer)
        else:
            self.send_part(replica, transfer, transfer.latest)
        return True

    def _fits_space(self, replica: Replica, transfer: SnapshotTransfer) -> bool:
        """Whether the kind is still right: keys for a replica without space, and else values."""
        has_only_keys = transfer.kind is SnapshotKind.KEYS
        return has_only_keys == self._leader.lacks_space(replica.node)

    def send_part(self, replica: Replica, copy: SnapshotTransfer, part: peer.CopyRows) -> None:
        """Send a part, or mark it as unsent, so that `Leader.tick` calls this again."""
        # `may_copy` counts the part as sent, so it is asked only if there is a link.
        has_link = self._host.link_incarnation(replica.node) != 0
        is_early = self._host.now_s() < copy.sent_s + FREEING_SPACE_S
        has_values = copy.kind is not SnapshotKind.KEYS and not part.digest
        waits_for_space = has_values and is_early and replica.node in self._host.freeing_space
        may_send = has_link and not waits_for_space and self._host.may_copy(copy.limited_bytes)
        is_sent = may_send and self._host.send(replica.node, "copies", part)
        copy.is_unsent = not is_sent
        if is_sent:
            copy.sent_s = self._host.now_s()
            self._host.copied_bytes += len(part.rows)
        replica.since_s = self._host.now_s()

    def on_part_stored(
        self, replica: Replica, snapshot: SnapshotTransfer, ack: peer.AppendAck
    ) -> None:
        """Process the reply to a part: send the next part, or the rows after a wrong digest."""
        if (ack.probe, ack.offset) != (snapshot.number, snapshot.part - 1):
            return  # The reply is not about the newest part.
        replica.since_s = self._host.now_s()
        if ack.has_no_later_rows:
            snapshot.compares = False
        if not ack.differs:
            self._send_next(replica, snapshot)
        elif snapshot.latest.digest:
            self.send_part(replica, snapshot, snapshot.with_rows())

    def _send_next(self, replica: Replica, snapshot: SnapshotTransfer) -> None:
        """Take the next step, now that the replica has stored the newest part."""
        now_s = self._host.now_s()
        snapshot.is_unsent = False
        if not self._fits_space(replica, snapshot):
            # Its free space has changed. After the next probe, it gets the other kind.
            replica.enter(State.FULL, now_s)
        elif not snapshot.has_read_tables:
            self.send_part(replica, snapshot, snapshot.next_part())
        elif snapshot.kind is SnapshotKind.KEYS:
            replica.enter(State.FULL, now_s)
            replica.interrupted, replica.freed_offset = None, snapshot.offset
            replica.next_keys_s = now_s + KEYS_REST_FACTOR * (now_s - snapshot.began_s)
        else:
            self._leader.repair(replica, snapshot.offset, b"")

    # --- For the operator -------------------------------------------------------------------------

    def jobs(self) -> list[meta.Job]:
        """Return a job for each replica that is not in sync."""
        return [
            self._job(replica)
            for replica in self._leader.replicas.values()
            if not replica.is_in_sync
        ]

    def _job(self, replica: Replica) -> meta.Job:
        job = new_job(self._leader.shard, COPY, replica.node)
        job.reason, job.is_expected = self._obstacle(replica)
        transfer = replica.snapshot or replica.interrupted
        if transfer is None or transfer.kind is SnapshotKind.KEYS:
            return job
        job.done_bytes, job.total_bytes = transfer.done_bytes, transfer.total_bytes
        if job.total_bytes:
            elapsed_s = self._host.now_s() - transfer.began_s
            job.remaining_s = math.ceil(elapsed_s * (job.total_bytes / job.done_bytes - 1))
        return job

    def _obstacle(self, replica: Replica) -> tuple[str, bool]:
        """Return why the replica gets nothing now (or ""), and whether that is by design."""
        node = replica.node
        if self._leader.lacks_space(node):
            return f"the disk of {node} is full", False
        if not self._host.link_incarnation(node):
            return f"{self._leader.node} has no link to {node}, or the link is too slow", False
        if replica.snapshot is not None and node in self._host.freeing_space:
            return f"history is being deleted for the disk of {node}", True
        if replica.snapshot is not None:
            return ("the copy rate is limited", True) if replica.snapshot.is_unsent else ("", False)
        if node in self._host.session.slow_brokers:
            return f"{node} is much slower than the other brokers", False
        if not self._host.may_send_snapshot(node):
            return "other copies come first", True
        return "", False
