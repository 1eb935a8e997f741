"""The tasks of one partition that have a relative or a conversation in another cluster.

The core hands over each input of a subtask, and each note, that has a remote address. Those of a
parent go to the subtask's proxy (proxies.py). Those of a guest (guests.py) name their proxy as
`TASK.ROUND`, and go into the lane REPORTS.
"""

from collections.abc import Mapping

import msgspec

from broker_node.core import (
    ANONYMOUS,
    Cancel,
    Dismiss,
    Done,
    DropCopies,
    Erase,
    Lost,
    Need,
    Partition,
    Probe,
    Report,
    Transfer,
    decode_note,
    spawn,
)
from broker_node.features.federation.peer import Peer
from broker_node.features.federation.proxies import Proxies
from broker_node.features.federation.replies import Fields, ask
from broker_node.features.federation.task_outbox import TaskOutbox
from broker_node.features.federation.task_wire import HISTORY, Lane, PeerNote
from broker_node.features.federation.wire import NO_ID, Answered, Call, without_cluster
from mq9.common.config.peers import ClusterNames
from mq9.errors import Mq9Error, RequestError, error
from mq9.protocol.replies import success


class RemoteTasks:
    """The `RemoteRelatives` of the transfers of one partition."""

    def __init__(
        self, partition: Partition, names: ClusterNames, peers: Mapping[str, Peer]
    ) -> None:
        self.names = names
        self.outbox = TaskOutbox(partition, peers)
        self.proxies = Proxies(partition, self.outbox, peers)
        self._partition = partition
        self._peers = peers

    def unlinked_clusters(self) -> set[str]:
        """Return the names of the peers that this broker cannot reach."""
        return {name for name, peer in self._peers.items() if not peer.is_connected}

    def on_transfer(self, transfer: Transfer) -> None:
        """Take the input of a subtask, or a note, in an atomic block."""
        if not transfer.note:
            self.proxies.start(transfer)
            return
        note = decode_note(transfer.note)
        if isinstance(note, Cancel | Dismiss | Probe | Erase):
            self.proxies.on_order(transfer.address, note)
        elif isinstance(note, DropCopies) and note.are_subtasks:
            self.proxies.erase_freed(transfer.address, note.task)
        elif isinstance(note, Report) and note.task:
            self._send_report(transfer.address, note)
        elif isinstance(note, Lost):
            task, _, round_number = note.task.partition(b".")
            lost = PeerNote(int(round_number), Lost(task, 0))
            self.outbox.send_note(Lane.REPORTS, transfer.address, lost)

    def _send_report(self, address: bytes, report: Report) -> None:
        """Send the report of a guest (guests.py), or of one of its descendants, to its proxy."""
        task, _, round_number = report.task.partition(b".")
        # The id of a descendant would permit access to it.
        node = msgspec.structs.replace(report.node, task=b"", via=None)
        node.reported_ms = self._partition.clock.wall_ms()
        note = PeerNote(int(round_number), Report(task, node, report.is_child))
        self.outbox.send_note(Lane.REPORTS, address, note)

    def answer(self, address: bytes, task: bytes, header: bytes, body: bytes, done: Done) -> None:
        """Send a TASK.ANSWER to a remote subtask, as the user who has submitted it."""
        proxy = self.proxies.store.latest(address, task)
        if proxy is None:
            raise error("TASK_NOT_FOUND", task=task.decode())
        author = proxy.opening.author
        if refusal := self._partition.mailboxes.access.refusal(author, [Need("send", address)]):
            raise error("FORBIDDEN", reason=refusal.reason)
        sender = ANONYMOUS.principal.name if author is None else author.name
        argument = b"%b.%b" % (without_cluster(address), task)
        call = Call(NO_ID, "TASK.ANSWER", argument, body, header, sender)

        def on_result(result: Fields | Mq9Error) -> None:
            if isinstance(result, RequestError):  # The peer may not know the question any more.
                self.proxies.refresh(address, task)
            done(result if isinstance(result, Mq9Error) else None)

        spawn(ask(self.outbox.peer_of(address), sender, call), on_result)

    def use_history(self, session: bytes, account: str, body: bytes, done: Answered) -> None:
        """Read or append conversation entries in the session of a peer (conversations.py)."""

        def on_result(result: Fields | Mq9Error) -> None:
            if isinstance(result, Mq9Error):
                done(result, b"")
                return
            if "session" in result:
                result["session"] = session.decode()
            done(None, success(**result))

        name = without_cluster(session)
        sender = ANONYMOUS.principal.name
        call = Call(NO_ID, HISTORY, name, body, sender=sender)
        spawn(ask(self.outbox.peer_of(session), account, call), on_result)

    def close(self) -> None:
        self.proxies.store.close()
