"""The parent's side of a subtask in another cluster (docs/design/federation.md#subtasks).

A *proxy* takes the place of the subtask. It is in the slot of the remote address, so it gets the
transfers and the notes that a local mailbox would get, and the parent needs no special code.

    parent --transfer, notes--> proxy --SUBTASKS, ORDERS--> guests.py --> subtask
    ancestors <-----Report----- proxy <------REPORTS------- guests.py <-- subtask, descendants

A *round* is one submission of the subtask by its parent. Its number rises with each submission, so
that both clusters can ignore a late state or cancellation of an earlier round. In a round, a proxy
is *on its way* until the peer's first report has *arrived*, or until the proxy ends without one.

As in mailbox/tasks/subtasks.py, a proxy is staged before it reports, because a reply can change it.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from broker_node.core import (
    Cancel,
    Dismiss,
    DropCopies,
    Erase,
    Lost,
    Need,
    Node,
    Partition,
    Probe,
    Report,
    Transfer,
)
from broker_node.features.federation.peer import Peer
from broker_node.features.federation.proxy_store import Proxy, ProxyStore
from broker_node.features.federation.rows import digest
from broker_node.features.federation.task_outbox import TaskOutbox
from broker_node.features.federation.task_wire import Lane, PeerNote, Start
from mq9.common.config.limits import SUBTASK_CHECK_S
from mq9.errors import StorageError
from mq9.protocol.task_states import ENDED, TaskState

_LATE: Final = "the deadline has passed"
_SWEEP_PAUSE_S: Final = 0.05


class Proxies:
    """The proxies of one partition. Each change needs an atomic block."""

    def __init__(self, partition: Partition, outbox: TaskOutbox, peers: Mapping[str, Peer]) -> None:
        self.store = ProxyStore(partition, peers)
        self._partition = partition
        self._backend = partition.durable
        self._clock = partition.clock
        self._outbox = outbox
        self._refreshes: dict[str, Iterator[list[Proxy]]] = {}  # the remaining pages, by peer
        self._later(SUBTASK_CHECK_S, self._sweep, self.store.pages())

    def _later(self, pause_s: float, work: Callable[..., None], *args: object) -> None:
        self._partition.timers.at(self._clock.monotonic_s() + pause_s, work, *args)

    # --- From the parent --------------------------------------------------------------------------

    def start(self, transfer: Transfer) -> None:
        """Begin a new round of a subtask, and put its input into the outbox."""
        opening = transfer.opening
        now_ms = self._clock.wall_ms()
        assert opening is not None
        old = self.store.latest(transfer.address, opening.task)
        node = Node(
            id=opening.node,
            parent=opening.parent_node,
            key=opening.key,
            address=transfer.address,
            task=opening.task,
            created_ms=now_ms,
            updated_ms=now_ms,
        )
        # The round is the time, so that it also rises if the earlier proxy has been deleted.
        round_number = now_ms if old is None else max(now_ms, old.round + 1)
        proxy = Proxy(opening, node, round=round_number)
        if transfer.ttl_ms:
            proxy.deadline_ms = now_ms + transfer.delay_ms + transfer.ttl_ms
        parent_ttl_ms = 0
        if opening.parent_deadline_ms:
            parent_ttl_ms = max(opening.parent_deadline_ms - now_ms, 1)
        start = Start(
            task=opening.task.decode(),
            round=proxy.round,
            node=opening.node,
            depth=len(opening.ancestors),
            delay_ms=transfer.delay_ms,
            ttl_ms=transfer.ttl_ms,
            parent_ttl_ms=parent_ttl_ms,
        )
        self._outbox.send_start(transfer, start)
        self._change(proxy)

    def on_order(self, address: bytes, note: Cancel | Dismiss | Probe | Erase) -> None:
        """Apply the note of an ancestor, and pass it on to the peer."""
        proxy = self.store.latest(address, note.task)
        if isinstance(note, Probe):
            self._on_probe(address, proxy, note)
        elif isinstance(note, Cancel):
            self.cancel(address, note.task, note.reason)
        elif isinstance(note, Dismiss) and not note.is_released:
            # The subtask must only stop. The cancellation is deferred, because the ancestor is in
            # the middle of a change, and must get no report now.
            self._later(0, self.cancel, address, note.task, note.reason)
        else:  # The subtask is released or erased.
            if proxy is not None:
                self.store.delete(proxy)
            if isinstance(note, Dismiss) and note.freed_by:
                note = replace(note, freed_by=_alias_of(note.freed_by))
            # The peer applies these notes in any round, so 0 takes the place of its number.
            self._outbox.send_note(Lane.ORDERS, address, PeerNote(0, note))

    def erase_freed(self, address: bytes, parent: bytes) -> None:
        """Let the peer erase the subtasks that snapshots of a parent have replaced.

        A snapshot deletes the proxies of the subtasks that it replaces. The peer tags these
        subtasks with a digest of the parent's id and of the cluster's name, by which the parent's
        deletion finds them.
        """
        note = DropCopies(_alias_of(parent), are_subtasks=True)
        self._outbox.send_note(Lane.ORDERS, address, PeerNote(0, note))

    def cancel(self, address: bytes, task: bytes, reason: str) -> None:
        """Cancel a subtask as soon as possible. One that is still in the outbox never leaves."""
        proxy = self.store.latest(address, task)
        if proxy is None:
            return
        with self._backend.commit.atomic():
            if proxy.is_on_its_way:
                self._give_up(proxy, TaskState.CANCELED, reason)
            elif proxy.has_arrived:
                # A failed subtask may be running again, with its report on the way.
                self._send_cancel(proxy, reason)
                if not proxy.has_ended:
                    self.store.put(replace(proxy, cancel_reason=reason))

    def _send_cancel(self, proxy: Proxy, reason: str) -> None:
        note = PeerNote(proxy.round, Cancel(proxy.node.task, reason))
        self._outbox.send_note(Lane.ORDERS, proxy.node.address, note)

    def _on_probe(self, address: bytes, proxy: Proxy | None, note: Probe) -> None:
        """Answer a parent that asks for the state of its subtask, or ask the peer."""
        if proxy is None:
            lost = Lost(note.parent, note.node)
            self._partition.transfers.send_note(self._backend, address, note.parent_address, lost)
        elif self._is_overdue(proxy) and not proxy.may_have_arrived:
            self._give_up(proxy, TaskState.FAILED, _LATE)
        else:
            self._probe(proxy)

    def _is_overdue(self, proxy: Proxy) -> bool:
        """Whether the deadline has passed without any report."""
        return proxy.is_on_its_way and 0 < proxy.deadline_ms <= self._clock.wall_ms()

    def _probe(self, proxy: Proxy) -> None:
        """Ask the peer for a new report. The address and the id of the parent stay here.

        A probe causes a new report of the subtask, and of up to 32 open descendants. This repairs
        notes that have expired or were lost in a restore. A proxy probes when its parent does,
        after an outage, and after a refused answer.
        """
        is_input_gone = proxy.has_arrived or self._is_overdue(proxy)
        note = PeerNote(proxy.round, Probe(proxy.node.task, b"", b"", 0), is_input_gone)
        self._outbox.send_if_possible(Lane.ORDERS, proxy.node.address, note)

    def refresh(self, address: bytes, task: bytes) -> None:
        """Ask the peer for the state of a subtask."""
        if self._partition.transfers.is_closed:
            return
        with suppress(StorageError), self._backend.commit.atomic():
            if (proxy := self.store.latest(address, task)) is not None:
                self._probe(proxy)

    def refresh_all(self, cluster: str) -> None:
        """Ask a peer for the states of all open subtasks, because it may have been restored."""
        if cluster not in self._refreshes:
            self._later(0, self._refresh_page, cluster)
        self._refreshes[cluster] = self.store.pages()

    def _refresh_page(self, cluster: str) -> None:
        page = None
        with suppress(StorageError), self._backend.commit.atomic():
            page = next(self._refreshes[cluster], None)
            for proxy in page or ():
                is_open_there = proxy.has_arrived and not proxy.has_ended
                is_of_cluster = proxy.node.address.endswith(f"@{cluster}".encode())
                if is_of_cluster and (is_open_there or self._is_overdue(proxy)):
                    self._probe(proxy)
        if page is None:
            del self._refreshes[cluster]
        else:
            self._later(_SWEEP_PAUSE_S, self._refresh_page, cluster)

    # --- From the outbox --------------------------------------------------------------------------

    def is_withdrawn(self, address: bytes, start: Start) -> bool:
        """Whether the input of a subtask need not leave any more."""
        if not self._backend.has_address(address):
            return False  # A restore has put the queue into another slot than its proxies.
        with suppress(StorageError):
            proxy = self.store.durable(address, start.task.encode())
            return proxy is None or proxy.round > start.round or proxy.has_ended
        return False

    def on_leaving(self, address: bytes, start: Start) -> None:
        """Record that the peer may run a subtask, so that its deadline alone does not fail it.

        From now on, only the peer can fail the subtask for its deadline. The batch does not wait
        for this commit, so a crash at this moment can lose the record.
        """
        if not start.ttl_ms or not self._backend.has_address(address):
            return
        with suppress(StorageError), self._backend.commit.atomic():
            proxy = self.store.latest(address, start.task.encode())
            if proxy is not None and proxy.round == start.round and not proxy.may_have_arrived:
                self.store.put(replace(proxy, may_have_arrived=True))

    def on_undelivered(self, address: bytes, start: Start, refusal: str) -> None:
        """End a subtask whose input leaves the outbox. Without a refusal, its time is over."""
        proxy = self.store.latest(address, start.task.encode())
        if proxy is None or proxy.round != start.round or not proxy.is_on_its_way:
            return
        if refusal:
            self._give_up(proxy, TaskState.REJECTED, refusal)
        elif proxy.may_have_arrived:
            self._probe(proxy)  # Only the peer knows whether the work has succeeded.
        else:
            self._give_up(proxy, TaskState.FAILED, _LATE)

    def _give_up(self, proxy: Proxy, state: TaskState, reason: str) -> None:
        """End a subtask of which the peer has not reported. If it still does, it gets Cancel."""
        proxy.cancel_reason = reason
        self._end(proxy, state, reason)

    def _end(self, proxy: Proxy, state: TaskState, reason: str) -> None:
        node = proxy.node.without_texts()
        now_ms = self._clock.wall_ms()
        proxy.node = replace(node, state=state, reason=reason, updated_ms=now_ms, wait="")
        self._change(proxy)

    # --- From the peer ----------------------------------------------------------------------------

    def on_report(self, address: bytes, round_number: int, report: Report, outcome: bytes) -> None:
        """Pass the checked state of a subtask, or of one of its descendants, to the ancestors."""
        proxy = self.store.latest(address, report.task)
        node = report.node
        if proxy is None:
            if report.is_child:
                note = Dismiss(report.task, "its parent was deleted", is_released=True)
                self._outbox.send_if_possible(Lane.ORDERS, address, PeerNote(0, note))
        elif not report.is_child:
            # No descendant may pose as the subtask, or as another child of its parent.
            own = proxy.node
            has_own_id = node.id not in (own.id, own.parent)
            is_further_down = node.parent not in (0, own.parent)
            if has_own_id and is_further_down:
                self._report(proxy, replace(node, via=(address, report.task)))
        elif round_number == proxy.round:
            self._on_state(proxy, node, outcome)

    def _on_state(self, proxy: Proxy, reported: Node, outcome: bytes) -> None:
        """Take the reported state of the subtask. Its place in the tree stays as it is.

        The peer has the last word on an open subtask. Each report has the time at which it was
        sent, which tells the earlier state of a restored peer from a repeated batch. An earlier
        state never replaces an end, on which the parent may have acted.
        """
        old = proxy.node
        if proxy.has_arrived and reported.is_older_than(old):
            return  # The peer has repeated a batch.
        proxy.has_arrived = True
        proxy.outcome = outcome if self.store.has_capacity(proxy, outcome) else b""
        proxy.node = replace(
            reported, id=old.id, parent=old.parent, key=old.key, address=old.address, task=old.task
        )
        if reported.state in ENDED:
            proxy.cancel_reason = None
        elif proxy.cancel_reason is not None:
            self._send_cancel(proxy, proxy.cancel_reason)
        self._change(proxy)

    def on_lost(self, address: bytes, round_number: int, task: bytes) -> None:
        """End a subtask that the peer has never got, or does not have any more."""
        proxy = self.store.latest(address, task)
        if proxy is None or proxy.round != round_number or proxy.has_ended:
            return
        if self._is_overdue(proxy):
            self._give_up(proxy, TaskState.FAILED, _LATE)
        else:
            proxy.has_arrived = False
            self._end(proxy, TaskState.CANCELED, "the task was deleted")

    # --- To the ancestors -------------------------------------------------------------------------

    def _change(self, proxy: Proxy) -> None:
        """Stage a proxy, and then report its state."""
        self.store.put(proxy)
        self._report(proxy, proxy.node)

    def _report(self, proxy: Proxy, node: Node) -> None:
        """Send a node to each ancestor, without texts that it may not see."""
        access = self._partition.mailboxes.access
        source = proxy.node.address
        if node.via is None:  # The proxy has ordered these reports. An equal one changes no row.
            node = replace(node, reported_ms=0)
        # As for a local subtask, the submitter sees the texts while it may send to that mailbox.
        may_read = access.refusal(proxy.opening.author, [Need("send", source)]) is None
        for level, (address, ancestor) in enumerate(reversed(proxy.opening.ancestors)):
            check = None if access.checks is None else access.checks.line_for(address)
            shown = node if may_read and node.passes(check) else node.without_texts()
            is_child = level == 0 and node.via is None
            # `is_crowded` makes the parent release its child as soon as it has completed itself.
            # The release deletes the proxy, and frees the space of its outcome.
            report = Report(ancestor, shown, is_child=is_child, is_crowded=True)
            self._partition.transfers.send_note(self._backend, source, address, report)

    def _sweep(self, pages: Iterator[list[Proxy]]) -> None:
        """Let each proxy ask its parent whether it is still needed, as a local subtask does."""
        page = None
        with suppress(StorageError), self._backend.commit.atomic():
            page = next(pages, None)
            for proxy in page or ():
                if not proxy.has_ended:
                    self._probe(proxy)
                self._report(proxy, proxy.node)
        if page is None:
            self._later(SUBTASK_CHECK_S, self._sweep, self.store.pages())
        else:
            self._later(_SWEEP_PAUSE_S, self._sweep, pages)


def _alias_of(parent: bytes) -> bytes:
    """Return the name of a parent for the peer. Its id would permit access to it."""
    return digest(parent).hex().encode()
