"""Puts subtasks, the parts of their files, and notes into the outbox of a partition."""

from collections.abc import Mapping

from msgspec.structs import replace

from broker_node.core import Partition, Transfer
from broker_node.features.federation.peer import Peer
from broker_node.features.federation.rows import stand_in
from broker_node.features.federation.task_wire import Lane, PeerNote, Start, with_start
from mq9.protocol.headers import files_in, object_in, with_task
from mq9.protocol.options import NEW_TASK
from mq9.protocol.priority import NORMAL


class TaskOutbox:
    """Stages the rows of the lanes. All methods need an atomic block."""

    def __init__(self, partition: Partition, peers: Mapping[str, Peer]) -> None:
        self._partition = partition
        self._peers = peers

    def peer_of(self, address: bytes) -> Peer:
        _, _, cluster = address.rpartition(b"@")
        return self._peers[cluster.decode()]

    def send_start(self, transfer: Transfer, start: Start) -> None:
        """Send the input of a subtask, with its terms in a header."""
        header = with_start(with_task(transfer.header, NEW_TASK), start)
        # A critical subtask must not overtake its own files.
        tier = NORMAL if object_in(header) or files_in(header) else transfer.tier
        self.send(Lane.SUBTASKS, replace(transfer, header=header, tier=tier, opening=None))

    def send_note(self, lane: Lane, address: bytes, note: PeerNote) -> None:
        """Send a note. A full outbox takes it too, because it belongs to accepted work."""
        source = stand_in(self._partition.durable, address)
        self._partition.transfers.send_note_to_peer(source, lane.prefix + address, note)

    def send_if_possible(self, lane: Lane, address: bytes, note: PeerNote) -> None:
        """Send a note whose cause recurs, so that it need not pile up during an outage."""
        if not self._partition.transfers.is_remote(address):
            return  # The cluster has left --peers.
        peer = self.peer_of(address)
        if peer.is_connected and peer.outbox.has_capacity(""):
            self.send_note(lane, address, note)

    def send(self, lane: Lane, transfer: Transfer) -> None:
        """Add a transfer to the queue of this lane for its mailbox."""
        source = stand_in(self._partition.durable, transfer.address)
        queued = replace(transfer, address=lane.prefix + transfer.address)
        self._partition.transfers.stage(source, queued)
