"""Decides the rank of a finished task, and keeps its entry in the ledger (ledger.py) up to date.

A *turn* is a task with a session, but only completed turns with a checkpoint count here. The latest
one of a conversation can hold its history, so it ranks as unread. If an earlier release has evicted
its steps, its record stays, so that a lost history does not look like a new conversation.
"""

from typing import Final

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import Entry, Rank, Task, TaskRecord
from broker_node.mailbox.tasks.ledger import (
    find_ledger,
    latest_turn,
    replace_entry,
    set_latest_turn,
)
from broker_node.mailbox.tasks.step_log import estimate_older_log
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.storage.object_rows import ObjectRow
from mq9.common.config.limits import SUBTASK_CHECK_S
from mq9.protocol.task_states import TaskState

_CHECK_MS_MIN: Final = 1000


class Ranking:
    """Ranks the finished tasks of one partition. Changes need an atomic block."""

    def __init__(self, mailboxes: Mailboxes, store: TaskStore) -> None:
        self._mailboxes = mailboxes
        self._store = store

    def update(self, mailbox: Mailbox, task: Task) -> None:
        """Update the entry of a task that has ended or runs again, before its record is staged."""
        record = task.record
        if find_ledger(mailbox) is None:
            return
        if record.entry is None and record.log is not None:
            estimate_older_log(self._mailboxes, mailbox, record.log)
        if record.entry is None and _is_turn(record):
            self._add_turn(mailbox, task)
        old = record.entry
        new = self._entry(mailbox, task) if record.has_ended else None
        record.rerank(new)
        replace_entry(mailbox, task.id, old, new)

    @staticmethod
    def remove(mailbox: Mailbox, task: Task) -> None:
        """Remove the entry of a deleted task."""
        if _is_latest_turn(mailbox, task):
            set_latest_turn(mailbox, task.record.opening, None)
        replace_entry(mailbox, task.id, task.record.entry, None)

    def is_needed(self, mailbox: Mailbox, task: Task) -> bool:
        """Whether other work can still depend on this finished task."""
        record = task.record
        is_canceling = record.cancel_after is not None
        return (
            record.has_parent
            or is_canceling
            or bool(record.moved_to)
            or self._store.has_open_cleanup(mailbox, task)
        )

    def rank(self, mailbox: Mailbox, task: Task) -> Rank:
        """Return the rank of a finished task."""
        record = task.record
        is_done = record.state is TaskState.COMPLETED and not _is_latest_turn(mailbox, task)
        if is_done and (record.can_trim or has_input_files(record)):
            return Rank.STEPS
        return self._rank_of_result(mailbox, task)

    def evictable_bytes(self, mailbox: Mailbox, task: Task) -> int:
        """Return how many bytes a finished task can lose."""
        if self._rank_of_result(mailbox, task) is Rank.READ:
            return self._size_bytes(mailbox, task)
        if self.rank(mailbox, task) is not Rank.STEPS:
            return 0
        log = task.record.log
        steps = log.size_bytes if log is not None and log.has_rows else 0
        return steps + sum(link.size for link in self._store.files(mailbox, task, ObjectRow.FILE))

    def _rank_of_result(self, mailbox: Mailbox, task: Task) -> Rank:
        """Return the rank that a finished task has once nothing can be trimmed."""
        record = task.record
        is_done = record.state is TaskState.COMPLETED and not _is_latest_turn(mailbox, task)
        # The next turn must learn that the history is lost.
        is_lost_history = _is_latest_turn(mailbox, task) and not record.can_trim
        if is_lost_history or self.is_needed(mailbox, task):
            return Rank.NEEDED
        # A parent releases the result that it has used, and a clean-up task has no caller.
        is_delivered = record.read_ms or record.is_released or record.cleanup_of
        return Rank.READ if is_done and is_delivered else Rank.UNREAD

    def _entry(self, mailbox: Mailbox, task: Task) -> Entry:
        record, rank = task.record, self.rank(mailbox, task)
        time_ms = record.updated_ms
        if rank is Rank.READ:  # The caller may still be downloading the files.
            time_ms = max(time_ms, record.read_ms)
        elif rank is Rank.NEEDED:
            time_ms = self._next_check_ms(record)
        return Entry(rank, time_ms, self._size_bytes(mailbox, task))

    def _next_check_ms(self, record: TaskRecord) -> int:
        """Return when to check again whether a task is needed; 0 means never.

        The intervals grow with the age of the task.
        """
        now_ms, entry = self._mailboxes.clock.wall_ms(), record.entry
        # The other reasons to keep a task end with a change of this task, which ranks it again.
        if not (record.has_parent or record.cleanup):
            return 0
        if entry is None or entry.rank is not Rank.NEEDED:
            return max(now_ms + 1, record.updated_ms + _CHECK_MS_MIN)
        if entry.time_ms > now_ms:
            return entry.time_ms
        half_age_ms = (now_ms - record.updated_ms) // 2
        return now_ms + min(max(half_age_ms, _CHECK_MS_MIN), SUBTASK_CHECK_S * 1000)

    def _size_bytes(self, mailbox: Mailbox, task: Task) -> int:
        record = task.record
        files = sum(
            link.size
            for kind in record.files or ()
            for link in self._store.files(mailbox, task, kind)
        )
        steps = record.log.size_bytes if record.log is not None and record.log.has_rows else 0
        return record.size + record.extra_size + (record.object_bytes or 0) + files + steps

    def _add_turn(self, mailbox: Mailbox, task: Task) -> None:
        """Make a task the latest turn, unless another one has ended later.

        The later one of two turns has the history of both, so the earlier one is ranked again.
        """
        other_id = latest_turn(mailbox, task.record.opening)
        other = self._store.find(mailbox, other_id) if other_id else None
        if other is not None and other.record.updated_ms > task.record.updated_ms:
            return
        set_latest_turn(mailbox, task.record.opening, task.id)
        if other is not None:
            self._store.stage(mailbox, other, None)


def has_input_files(record: TaskRecord) -> bool:
    """Whether a task holds the files of its input. A result has links of its own."""
    return record.files is not None and ObjectRow.FILE in record.files


def _is_turn(record: TaskRecord) -> bool:
    has_history = record.log is not None and record.log.has_checkpoint
    return has_history and bool(record.opening.session) and record.state is TaskState.COMPLETED


def _is_latest_turn(mailbox: Mailbox, task: Task) -> bool:
    return _is_turn(task.record) and latest_turn(mailbox, task.record.opening) == task.id
