"""Subtasks: how a task and its descendants in other mailboxes follow each other.

Each task keeps a copy of the state of every descendant, a *node* (tree.py), so that reading a tree
takes one slot and one grant. Notes (notes.py) keep these copies up to date, and carry orders
downwards. Each note is sent in the commit of its cause. docs/design/tasks.md#subtasks has the
reasons.

    cause                                    note
    a subtask has a new state or question    Report to each ancestor, which stores it as a node
    a subtask waits, or has called a model   Report
    the clean-up of a subtask ends or runs   Report
    a subtask is open, or would expire       Report, every SUBTASK_CHECK_S
    its parent is gone or has completed      Dismiss in reply; only then can the child expire
    a task with children has ended           Cancel to each child, in steps
    it has completed, and space is short     Dismiss to completed children, for their eviction
    a parent has waited for children         Probe to some of them; Lost if one does not exist

A subtask that waits for a worker has an empty STEP row with its mailbox, SUBTASK and its node.

Inside a partition, a note arrives before the call that sends it returns. Two rules follow. A task
sends notes only after it is staged, because a reply can change it. And Dismiss changes no state,
because its task may be in the middle of a change: it only plans a check, which then cancels the
task.
"""

from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from typing import Final

import msgspec
from msgspec.structs import replace

from broker_node.access.control import Need
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox, StorageBackend, TaskOpening
from broker_node.mailbox.state.task_record import OWN_NODE, Task, TaskEvent, TaskRecord
from broker_node.mailbox.tasks.answer_log import put_answer
from broker_node.mailbox.tasks.cleanup_states import cleanup_state
from broker_node.mailbox.tasks.labels import label_as_freed
from broker_node.mailbox.tasks.notes import Cancel, Dismiss, Lost, Probe, Report
from broker_node.mailbox.tasks.task_groups import TaskGroups
from broker_node.mailbox.tasks.task_store import TaskStore, put_row
from broker_node.mailbox.tasks.tree import (
    Node,
    latest_node,
    node_name,
    node_of,
    own_node,
    read_nodes,
)
from broker_node.mailbox.writing.transfers import Transfers
from broker_node.storage.interface import Table
from broker_node.storage.layout import StepRow, TaskRow, step_key
from broker_node.storage.records import with_checksum
from mq9.common.config.bounds import internal_bound
from mq9.common.config.features import SETTLED_CLEANUPS
from mq9.common.config.limits import SUBTASK_CHECK_S, SUBTASK_DEPTH_MAX, SUBTASKS_MAX
from mq9.errors import Mq9Error, StorageError, error
from mq9.protocol.repairs import Compensation
from mq9.protocol.task_states import ENDED, TaskState
from mq9.protocol.usage import Usage

# A step of a cancellation is small, because each child can change all its ancestors in this
# iteration.
_STEP_NODES: Final = internal_bound("mailbox.subtasks.step_nodes", 16)
# After this time, the reclaimer continues a cancellation whose process has ended.
_STEP_RETRY_MS: Final = 1000
_REPORTING_NODES: Final = 16  # The other descendants report within SUBTASK_CHECK_S.
_TOO_MANY: Final = f"{SUBTASKS_MAX} subtasks below one task"
_DELETED: Final = "the task was deleted"


def has_submitted_subtask(mailbox: Mailbox) -> bool:
    """Whether a subtask of any task waits for a worker of the mailbox."""
    start = step_key(mailbox.id, StepRow.SUBTASK, 0, 0)
    stop = step_key(mailbox.id, StepRow.SUBTASK, 1, 0)
    return bool(mailbox.backend.store.keys(Table.STEP, start, stop, 1))


def _releases_children(record: TaskRecord) -> bool:
    """Whether a task releases its completed children at once, so that they can be evicted."""
    is_space_short = record.entry is not None or (
        record.family is not None and record.family.has_crowded_child
    )
    return record.state is TaskState.COMPLETED and is_space_short


def _limit(reason: str) -> Mq9Error:
    """Return LIMIT_EXCEEDED, with a field that tells a worker that no retry can succeed."""
    failure = error("LIMIT_EXCEEDED", reason=reason)
    failure.fields["limit"] = "subtasks"
    return failure


def _nodes_by_parent(mailbox: Mailbox, task: Task) -> dict[int, list[Node]]:
    """Read all durable descendants of a task, grouped by the nodes of their parents."""
    by_parent: dict[int, list[Node]] = {}
    after = 0
    while nodes := read_nodes(mailbox, task.id, after, SUBTASKS_MAX):
        for node in nodes:
            by_parent.setdefault(node.parent, []).append(node)
        after = nodes[-1].id
    return by_parent


class Subtasks:
    """Sends and receives the notes of the parents and children in one partition."""

    def __init__(
        self,
        mailboxes: Mailboxes,
        store: TaskStore,
        transfers: Transfers,
        groups: TaskGroups,
        on_node: Callable[[Mailbox, Task, Node], None],
    ) -> None:
        """`on_node` is called with a staged task and the node of a changed descendant."""
        self._groups = groups
        self._mailboxes = mailboxes
        self._clock = mailboxes.clock
        self._store = store
        self._transfers = transfers
        self._on_node = on_node

    # --- The parent -------------------------------------------------------------------------------

    @staticmethod
    def find(mailbox: Mailbox, parent: Task, child: int) -> Node | None:
        """Return the node of a child that need not start, or None if the parent must submit it.

        After a retry of the parent, each child that has not completed must start again. Raises
        LIMIT_EXCEEDED if the parent cannot have a further child.
        """
        record, node = parent.record, latest_node(mailbox, parent.id, child)
        if node is not None:
            is_of_this_run = node.parent_rerun_id == record.rerun_id
            return node if is_of_this_run or node.state is TaskState.COMPLETED else None
        if len(record.opening.ancestors) >= SUBTASK_DEPTH_MAX:
            raise _limit(f"{SUBTASK_DEPTH_MAX} levels of subtasks")
        if record.family is not None and record.family.descendants >= SUBTASKS_MAX:
            raise _limit(_TOO_MANY)
        return None

    def add(
        self, mailbox: Mailbox, parent: Task, address: bytes, child: int, opening: TaskOpening
    ) -> TaskOpening:
        """Stage the node of a child, and return the opening for its message.

        Call this in the atomic block of that message. A child that runs again keeps its id.
        """
        own, now_ms = parent.record.opening, self._clock.wall_ms()
        old = latest_node(mailbox, parent.id, child)
        node = old or Node(
            id=child,
            parent=own.node,
            key=opening.key,
            address=address,
            task=opening.task,
            created_ms=now_ms,
            updated_ms=now_ms,
        )
        node = replace(node, parent_rerun_id=parent.record.rerun_id)
        self._put(mailbox, parent, old, node)
        if self._transfers.is_remote(address):
            deadlines = filter(None, (parent.record.deadline_ms, own.parent_deadline_ms))
            opening = replace(opening, parent_deadline_ms=min(deadlines, default=0))
        ancestors = (*own.ancestors, (mailbox.address, parent.id))
        return replace(
            opening, task=node.task, ancestors=ancestors, node=child, parent_node=own.node
        )

    def _put(self, mailbox: Mailbox, task: Task, old: Node | None, node: Node) -> None:
        """Replace the node of a descendant, update the counters of the task, and stage both."""
        family = task.record.ensure_family()
        if old is None:
            family.descendants += 1
        node.position = node.position or family.descendants + family.freed
        if node.usage:
            counted = old.usage if old is not None else None
            family.usage = (family.usage or Usage()) + node.usage - (counted or Usage())

        is_child = node.parent == task.record.opening.node
        if is_child and old is not None and old.state not in ENDED:
            family.open_children -= 1
        if is_child and node.state not in ENDED:
            family.open_children += 1

        if old is None or (old.asked_at, old.question) != (node.asked_at, node.question):
            is_asking = bool(node.question)
            family.set_question(node.id, is_open=is_asking)
            if task.record.task_group:
                self._groups.on_subtask_question(mailbox, task, node.id, is_open=is_asking)

        answered = node.answered
        if answered is not None and (old is None or old.answered != answered):
            put_answer(mailbox, task, replace(answered, node=node_name(node.id), agent=node.agent))

        node.add_time(node.state, node.updated_ms)
        put_row(mailbox, task, TaskRow.NODE, node.id, msgspec.msgpack.encode(node))
        self._store.stage(mailbox, task, None)
        self._on_node(mailbox, task, node)

    def on_report(
        self, backend: StorageBackend, address: bytes, mailbox: Mailbox | None, report: Report
    ) -> None:
        """Store the state of a descendant, and dismiss it if it is not needed.

        `mailbox` is None if no mailbox has this address any more.
        """
        reported = report.node

        def dismiss(node: Node, reason: str, *, is_released: bool) -> None:
            # Each ancestor can stop a task, but only its parent can release it.
            if node.via is None and (report.is_child or not is_released):
                note = Dismiss(node.task, reason, is_released=is_released)
                self._transfers.send_note(backend, address, node.address, note)

        task = None if mailbox is None else self._store.find(mailbox, report.task)
        if mailbox is None or task is None or task.record.family is None:
            dismiss(reported, "its parent was deleted", is_released=True)
            return

        family = task.record.family
        old = latest_node(mailbox, task.id, reported.id)
        if old is None and family.freed and reported.state in ENDED:
            # A snapshot has replaced the node, so a late report must not bring it back.
            dismiss(reported, "", is_released=True)
            return
        if old is None and family.descendants >= SUBTASKS_MAX:
            if reported.state not in ENDED:
                dismiss(reported, f"more than {_TOO_MANY}", is_released=False)
            return

        node = _merged(reported, old)
        if node != old:
            family.has_crowded_child |= report.is_child and report.is_crowded
            self._put(mailbox, task, old, node)
        if node.state in ENDED and task.record.state is TaskState.COMPLETED:
            dismiss(node, "", is_released=True)

    def free(self, mailbox: Mailbox, task: Task, children: list[int]) -> None:
        """Forget those of these children that have ended, with their ended descendants.

        The caller has an atomic block, and then stages the task.
        """
        family, own_node_id = task.record.family, task.record.opening.node
        if family is None:
            return
        nodes = filter(None, [latest_node(mailbox, task.id, child) for child in children])
        to_free = [node for node in nodes if node.state in ENDED and node.parent == own_node_id]
        for node in to_free:
            freed_by = task.id if self._transfers.is_remote(node.address) else b""
            note = Dismiss(node.task, "", is_released=True, is_freed=True, freed_by=freed_by)
            self._transfers.send_note(mailbox.backend, mailbox.address, node.address, note)
            family.freed_in |= {node.address}

        # Reading all nodes is needless if the freed children are the whole tree.
        may_have_deeper_nodes = 0 < len(to_free) < family.descendants
        by_parent = _nodes_by_parent(mailbox, task) if may_have_deeper_nodes else {}
        while to_free:
            node = to_free.pop()
            to_free += [child for child in by_parent.get(node.id, ()) if child.state in ENDED]
            put_row(mailbox, task, TaskRow.NODE, node.id, b"")
            family.descendants -= 1
            family.freed += 1

    def probe(self, mailbox: Mailbox, task: Task, node_ids: Iterable[int]) -> None:
        """Ask whether these children of a staged task still exist."""
        for node in filter(None, [latest_node(mailbox, task.id, each) for each in node_ids]):
            note = Probe(node.task, mailbox.address, task.id, node.id)
            self._transfers.send_note(mailbox.backend, mailbox.address, node.address, note)

    def request_reports(self, mailbox: Mailbox, task: Task) -> None:
        """Let some open descendants report to all their ancestors again, first those that ask."""
        if task.record.family is None:
            return
        asking = islice(task.record.family.asked, _REPORTING_NODES)
        nodes = read_nodes(mailbox, task.id, 0, _REPORTING_NODES)
        nodes += filter(None, [latest_node(mailbox, task.id, each) for each in asking])
        places = [
            node.via or (node.address, node.task) for node in nodes if node.state not in ENDED
        ]
        for address, task_id in dict.fromkeys(places):
            note = Probe(task_id, mailbox.address, task.id, OWN_NODE)
            self._transfers.send_note(mailbox.backend, mailbox.address, address, note)

    def is_remote(self, node: Node) -> bool:
        """Whether a descendant is in another cluster."""
        return node.via is not None or self._transfers.is_remote(node.address)

    def ask(self, mailbox: Mailbox, task_id: bytes, nodes: Iterable[Node]) -> None:
        """Let these descendants report again, or learn that they are gone.

        Replies can arrive at once, so the caller must read the task afterwards.
        """
        for node in nodes:
            for named in (OWN_NODE, node.id):  # The first asks for a Report, the second for Lost.
                note = Probe(node.task, mailbox.address, task_id, named)
                self._transfers.send_note(mailbox.backend, mailbox.address, node.address, note)

    def on_lost(self, mailbox: Mailbox, note: Lost) -> None:
        """Count a child as canceled, because it has vanished with its mailbox."""
        task, old = self._store.find(mailbox, note.task), latest_node(mailbox, note.task, note.node)
        if task is None or old is None:
            return
        # A clean-up task has vanished too.
        is_cleaning = old.cleanup is Compensation.OPEN
        node = replace(old, cleanup=Compensation.LOST if is_cleaning else old.cleanup)
        if node.cleanup is None:
            node.cleanup = Compensation.NONE
        if old.state not in ENDED:
            now_ms = self._clock.wall_ms()
            node = replace(
                node,
                state=TaskState.CANCELED,
                updated_ms=now_ms,
                reason=_DELETED,
                is_reason_raised=False,
                question=b"",
                ask=None,
                wait="",
            )
        if node != old:
            self._put(mailbox, task, old, node)

    def _plan_step(self, mailbox: Mailbox, task: Task, after: int | None) -> None:
        """Plan the cancellation of the children after this node; None means that it is complete.

        A step reads durable nodes, so it runs after the commit. A timer starts it at once, and
        the EXPIRY row only matters if this process ends first.
        """
        pause_ms = 1 if after is None else _STEP_RETRY_MS
        task.record.plan_cancellation(after, self._clock.wall_ms() + pause_ms)
        self._store.stage(mailbox, task, None)
        if after is not None:
            mailbox.backend.commit.then(self._on_planned, mailbox, task.id)

    def _on_planned(self, failure: Mq9Error | None, mailbox: Mailbox, task_id: bytes) -> None:
        if failure is None:
            self._mailboxes.timers.at(self._clock.monotonic_s(), self._step, mailbox, task_id)

    def _step(self, mailbox: Mailbox, task_id: bytes) -> None:
        if self._mailboxes.by_id.get(mailbox.id) is not mailbox:
            return
        try:
            task = self._store.find(mailbox, task_id)
            if task is not None:
                self.cancel_next(mailbox, task)
        except StorageError as failure:
            self._mailboxes.report_corruption(mailbox, failure)

    def cancel_next(self, mailbox: Mailbox, task: Task) -> int:
        """Cancel the next children of an ended task, and return the work in rows."""
        record = task.record
        if record.cancel_after is None:
            return 0
        nodes = read_nodes(mailbox, task.id, record.cancel_after, _STEP_NODES)
        with mailbox.backend.commit.atomic():
            self._plan_step(mailbox, task, nodes[-1].id if nodes else None)
            for node in nodes:
                if node.parent != record.opening.node or node.via is not None:
                    continue
                send = partial(
                    self._transfers.send_note, mailbox.backend, mailbox.address, node.address
                )
                # A child that has failed may be running again, with its report on the way.
                if node.state is not TaskState.COMPLETED:
                    send(Cancel(node.task, f"its parent has ended: {record.state}"))
                elif _releases_children(record):
                    send(Dismiss(node.task, "", is_released=True))
        return 1 + len(nodes) * SUBTASK_DEPTH_MAX

    # --- The child --------------------------------------------------------------------------------

    def on_state(self, mailbox: Mailbox, task: Task, event: TaskEvent) -> None:
        """Tell the relatives of a staged task that it has a new state or a new question."""
        record, family = task.record, task.record.family
        if family is not None and record.has_ended:
            # After a retry, a child may be running again before its report has arrived.
            concerns_ended_children = record.rerun_id or _releases_children(record)
            if family.open_children or (concerns_ended_children and family.descendants):
                self._plan_step(mailbox, task, 0)
        if record.opening.ancestors:
            self._list_if_submitted(mailbox, task)
            self._report(mailbox, task, node_of(mailbox, task.id, record, event.event))

    def _list_if_submitted(self, mailbox: Mailbox, task: Task) -> None:
        """Keep the row up to date that `has_submitted_subtask` looks for."""
        key = step_key(mailbox.id, StepRow.SUBTASK, 0, task.record.opening.node)
        batch = mailbox.backend.commit.batch
        if task.record.state is TaskState.SUBMITTED:
            batch.put(Table.STEP, key, with_checksum(key, b""))
        else:
            batch.delete(Table.STEP, key)

    @staticmethod
    def on_left(mailbox: Mailbox, task: Task) -> None:
        """Delete the row of a waiting subtask that goes to another agent."""
        key = step_key(mailbox.id, StepRow.SUBTASK, 0, task.record.opening.node)
        mailbox.backend.commit.batch.delete(Table.STEP, key)

    def report_work(self, mailbox: Mailbox, task: Task) -> None:
        """Tell the ancestors of a staged, working task of a new wait, pause or model usage."""
        if task.record.opening.ancestors and task.record.state is TaskState.WORKING:
            self._report(mailbox, task, node_of(mailbox, task.id, task.record, b""))

    def report_cleanup(self, mailbox: Mailbox, task: Task) -> None:
        """Tell the ancestors of an ended task that its clean-up has a new state.

        A released task reports too, because an ancestor above its parent can still start over.
        """
        if task.record.opening.ancestors and task.record.has_ended:
            self._report(mailbox, task, node_of(mailbox, task.id, task.record, b""))

    def on_probe(
        self, backend: StorageBackend, address: bytes, mailbox: Mailbox | None, note: Probe
    ) -> None:
        """Reply with Lost if the probed task does not exist. `mailbox` is None if it is gone.

        A probe that names no node comes from `request_reports`, and its Lost has no effect.
        """
        task = None if mailbox is None else self._store.find(mailbox, note.task)
        if mailbox is None or task is None:
            self._transfers.send_note(
                backend, address, note.parent_address, Lost(note.parent, note.node)
            )
        elif note.node == OWN_NODE:
            self.check_parent(mailbox, task)

    def on_deleted(self, mailbox: Mailbox, task: Task) -> None:
        """Report a child as canceled whose result is deleted while the parent may need it.

        The child then starts again if the parent does.
        """
        node = node_of(mailbox, task.id, task.record, b"")
        deleted = replace(node, state=TaskState.CANCELED, reason=_DELETED, is_reason_raised=False)
        self._report(mailbox, task, deleted)

    def _report(self, mailbox: Mailbox, task: Task, node: Node) -> None:
        """Send the node to each ancestor, the parent first, without texts that it may not see."""
        # A leader of an earlier release would never report the end of the clean-up.
        if self._mailboxes.owner.feature_level >= SETTLED_CLEANUPS:
            node.cleanup = cleanup_state(self._store, mailbox, task.record)
        for level, (address, ancestor) in enumerate(reversed(task.record.opening.ancestors)):
            check = self._mailboxes.access.other_line(node.address, address)
            shown = node.with_permitted_refusal(check)
            if not self._may_show(task.record.opening, node, address):
                shown = node.without_texts()
            elif self._transfers.is_remote(address):
                # Another cluster learns no names of users, and no text of an exception.
                reason = node.redacted_reason
                shown = replace(shown, answered=None, reason=reason, is_reason_raised=False)
            is_crowded = task.record.entry is not None
            report = Report(ancestor, shown, is_child=level == 0, is_crowded=is_crowded)
            self._transfers.send_note(mailbox.backend, mailbox.address, address, report)

    def _may_show(self, opening: TaskOpening, node: Node, address: bytes) -> bool:
        """Whether the ancestor at this address may get the reason and the question of a node.

        The worker that has submitted the task must still be allowed to read it, and the content
        policy of the other mailbox must accept the texts.
        """
        access = self._mailboxes.access
        if access.refusal(opening.author, [Need("send", node.address)]) is not None:
            return False
        return node.passes(access.other_line(node.address, address))

    def check_parent(self, mailbox: Mailbox, task: Task) -> None:
        """Report to the ancestors, to find out whether the parent still needs the task.

        The child must ask, because a parent tells nobody when it expires, or when its mailbox is
        removed. The report is built from durable rows, so a staged task tries again at once.
        """
        record, is_durable = task.record, not task.staged
        node = replace(own_node(mailbox, task.id, record), id=record.opening.node)
        pause_ms = SUBTASK_CHECK_S * 1000 if is_durable else 1
        with mailbox.backend.commit.atomic():
            record.plan_check(self._clock.wall_ms() + pause_ms)
            self._store.stage(mailbox, task, None)
            if is_durable:
                self._report(mailbox, task, node)

    def on_order(self, mailbox: Mailbox, note: Cancel | Dismiss) -> None:
        """Apply the Cancel or Dismiss of an ancestor to a task."""
        task = self._store.find(mailbox, note.task)
        if task is None:
            return
        record = task.record
        if isinstance(note, Dismiss):
            if note.is_released:
                record.release()
            if note.is_freed and record.opening.ancestors:
                _, parent = record.opening.ancestors[-1]
                label_as_freed(mailbox, task, note.freed_by or parent)
            record.dismiss(note.reason, self._clock.wall_ms())
            self._store.stage(mailbox, task, None)
        elif not record.has_ended:
            self._store.stage(mailbox, task, TaskEvent(TaskState.CANCELED, reason=note.reason))


def _merged(node: Node, old: Node | None) -> Node:
    """Return a reported node, completed with what only the stored one knows."""
    if old is None:
        return node
    if node.via is not None and node.is_older_than(old):
        return old  # The other cluster has repeated its reports.
    has_moved = node.address != old.address
    # This is a late report from its previous mailbox.
    if has_moved and node.generation < old.generation:
        return old
    node = replace(
        node,
        first_address=old.first_address or (old.address if has_moved else b""),
        times=old.times,
        position=old.position,
        parent_rerun_id=old.parent_rerun_id,
        usage=node.usage or old.usage,
        answered=node.answered or old.answered,
    )
    # While other branches of the task run, its reports name the open question without its text.
    if node.question_id and node.question_id == old.question_id and not node.question:
        node = replace(node, question=old.question, ask=old.ask)
    return node
