"""References: what stays of a task in the mailbox that it has left.

Callers know a task by its first mailbox, so they find the reference, and follow its `moved_to`.
For them, the reference has ended as `rejected`. A parent and a task group must not see this end:

    the task is       its reference                                 at its new mailbox, the task
    a subtask         has no ancestors, and passes their notes on   reports to its ancestors
    in a task group   counts there with the state `followed`        sends each state to the group

A reference stays as long as its task exists, and a task as long as its group does. Each finds that
out with a Probe when its own time is over.
"""

from contextlib import suppress

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import OWN_NODE, MemberState, Task, TaskEvent, TaskRecord
from broker_node.mailbox.tasks.notes import Lost, MemberMoved, Note, Probe
from broker_node.mailbox.tasks.subtasks import Subtasks
from broker_node.mailbox.tasks.task_groups import TaskGroups
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.mailbox.writing.transfers import Transfers
from broker_node.mailbox.writing.writer import MessageWriter
from mq9.common.config.limits import SUBTASK_CHECK_S
from mq9.errors import NotFound
from mq9.protocol.task_states import ENDED, TaskState


class References:
    """Maintains the references of one partition. All methods need an atomic block."""

    def __init__(
        self,
        writer: MessageWriter,
        store: TaskStore,
        transfers: Transfers,
        groups: TaskGroups,
        subtasks: Subtasks,
    ) -> None:
        self._store = store
        self._transfers = transfers
        self._groups = groups
        self._subtasks = subtasks
        self._clock = writer.mailboxes.clock
        self._deleter = writer.deleter

    def leave(self, mailbox: Mailbox, task: Task, address: bytes) -> None:
        """Turn a task into a reference, because its messages are on their way to this address."""
        if task.record.opening.ancestors:
            self._subtasks.on_left(mailbox, task)
        task.record.become_reference(address, self._clock.wall_ms())
        self._store.stage(
            mailbox, task, TaskEvent(TaskState.REJECTED, reason="another agent has the task")
        )

    def take_back(self, mailbox: Mailbox, task_id: bytes) -> TaskRecord | None:
        """Delete and return the reference of an arriving task that has been here before."""
        task = self._store.find(mailbox, task_id)
        if task is None or not task.record.moved_to:
            return None
        record = task.record
        if record.followed is not None:
            self._follow(
                mailbox, task, MemberState(TaskState.SUBMITTED, record.followed.generation)
            )
            if record.member_state.state is not TaskState.SUBMITTED:
                record.leave_task_group()  # The group has refused the retry.
            record.stop_following()  # Otherwise, the group would count the deletion as an end.
        self._store.delete(mailbox, task, ignore_result)
        for _, msg_id in record.messages:  # The task brings its messages along.
            with suppress(NotFound):
                self._deleter.delete(mailbox, msg_id, ignore_result)
        return record

    def resume(self, mailbox: Mailbox, task: Task, reference: TaskRecord) -> None:
        """Give a task that has returned the place of its reference in a task group."""
        task.record.join_task_group(reference.task_group, reference.index)
        self._store.stage(mailbox, task, None)

    def pass_on(self, mailbox: Mailbox, note: Note) -> bool:
        """Send a note after its task, and return False if the task has not left."""
        task = self._store.find(mailbox, note.task)
        if task is None or not (task.record.moved_to and task.record.is_routed):
            return False
        self._send(mailbox, task.record.moved_to, note)
        return True

    # --- Task groups ------------------------------------------------------------------------------

    def tell_group(self, mailbox: Mailbox, task: Task) -> None:
        """Send the new state or question of a member to the mailbox of its task group."""
        record = task.record
        if record.opening.group_address != mailbox.address:
            note = MemberMoved(task.id, MemberState(record.state, record.generation))
            self._send(mailbox, record.opening.group_address, note)

    def on_member_moved(self, mailbox: Mailbox, note: MemberMoved) -> None:
        """Count the state that a member has at another agent.

        The notes of different mailboxes can overtake each other, so the generation decides.
        """
        task = self._store.find(mailbox, note.task)
        if task is None or task.record.followed is None:
            return
        if note.now.generation > task.record.followed.generation:
            self._follow(mailbox, task, note.now)
            self._store.stage(mailbox, task, None)

    def on_deleted(self, mailbox: Mailbox, task: Task) -> None:
        """Count an open member as canceled, because its group cannot follow it any more."""
        followed = task.record.followed
        if followed is not None and followed.state not in ENDED:
            self._follow(mailbox, task, MemberState(TaskState.CANCELED, followed.generation))

    def _follow(self, mailbox: Mailbox, task: Task, now: MemberState) -> None:
        previous = task.record.member_state.state
        group = self._groups.find(mailbox, task.record.task_group)
        # The other mailbox does not know that no task of a canceled group may run again.
        if group is not None and not (group.is_canceled and previous in ENDED):
            task.record.follow(now)
            self._groups.on_state(mailbox, task, previous)

    # --- Expiry -----------------------------------------------------------------------------------

    def keep_if_linked(self, mailbox: Mailbox, task: Task) -> bool:
        """Keep a routed task that would expire, if a record in another mailbox may still need it.

        That record is the task at its next agent, or the reference in its task group. A Probe asks
        whether it still exists. Returns whether the task stays.
        """
        record = task.record
        group_address = b"" if record.task_group else record.opening.group_address
        address = record.moved_to or group_address
        if record.is_released or address in (b"", mailbox.address) or self._is_remote(address):
            return False
        record.plan_check(self._clock.wall_ms() + 1000 * SUBTASK_CHECK_S)
        self._store.stage(mailbox, task, None)
        self._send(mailbox, address, Probe(task.id, mailbox.address, task.id, OWN_NODE))
        return True

    def on_lost(self, mailbox: Mailbox, note: Lost) -> None:
        """Let a task expire, because the record that it has probed does not exist."""
        task = self._store.find(mailbox, note.task)
        if task is None or not task.record.has_ended:
            return
        self.on_deleted(mailbox, task)
        task.record.release()
        # A task group deletes its members itself.
        task.record.plan_check(0 if task.record.task_group else self._clock.wall_ms() + 1)
        self._store.stage(mailbox, task, None)

    def _send(self, mailbox: Mailbox, address: bytes, note: Note) -> None:
        if not self._is_remote(address):
            self._transfers.send_note(mailbox.backend, mailbox.address, address, note)

    def _is_remote(self, address: bytes) -> bool:
        """Whether the address belongs to another cluster, which gets no notes."""
        outbox = self._transfers.outbox
        return outbox is not None and outbox.is_remote(address)
