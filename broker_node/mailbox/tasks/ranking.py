"""Decides the rank of a finished task, and keeps its entry in the ledger (ledger.py) up to date."""

from __future__ import annotations

from collections import Counter
from typing import Final

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.tasks.ledger import (
    Entry,
    Rank,
    find_ledger,
    latest_turn,
    replace_entry,
    set_latest_turn,
)
from broker_node.mailbox.tasks.step_log import estimate_older_log
from broker_node.mailbox.tasks.task_store import Task, TaskHead, TaskStore
from mq9.limits import SUBTASK_CHECK_S
from mq9.protocol.task_states import TaskState

_CHECK_MS_MIN: Final = 1000


class Ranking:
    """For one partition. The methods that change something need an atomic block."""

    def __init__(self, mailboxes: Mailboxes, store: TaskStore) -> None:
        self._mailboxes = mailboxes
        self._store = store

    def update(self, mailbox: Mailbox, task: Task) -> None:
        """The head of a task is about to be staged. It has ended, or runs again."""
        head = task.head
        if find_ledger(mailbox) is None:
            return
        if head.entry is None and head.log is not None:
            estimate_older_log(self._mailboxes, mailbox, head.log)
        if head.entry is None and _is_turn(head):
            self._add_turn(mailbox, task)
        old, head.entry = head.entry, self._entry(mailbox, task) if head.has_ended else None
        replace_entry(mailbox, task.id, old, head.entry)

    @staticmethod
    def remove(mailbox: Mailbox, task: Task) -> None:
        """A task with an entry is deleted."""
        if _is_latest_turn(mailbox, task):
            set_latest_turn(mailbox, task.head.opening, None)
        replace_entry(mailbox, task.id, task.head.entry, None)

    def is_needed(self, mailbox: Mailbox, task: Task) -> bool:
        """Whether other work can still depend on this finished task."""
        head = task.head
        is_canceling = head.cancel_after is not None
        return (
            head.has_parent
            or is_canceling
            or bool(head.moved_to)
            or self._store.has_open_cleanup(mailbox, task)
        )

    def rank(self, mailbox: Mailbox, task: Task) -> Rank:
        """That of a finished task."""
        head = task.head
        is_done = head.state is TaskState.COMPLETED and not _is_latest_turn(mailbox, task)
        if is_done and head.can_trim:
            return Rank.STEPS
        return self._rank_of_result(mailbox, task)

    def sizes_by_rank(self, mailbox: Mailbox, task: Task) -> Counter[Rank]:
        """The bytes of a finished task, by the rank at which it loses them."""
        size_bytes, log = self._size_bytes(mailbox, task), task.head.log
        sizes: Counter[Rank] = Counter()
        if self.rank(mailbox, task) is Rank.STEPS and log is not None and log.has_rows:
            sizes[Rank.STEPS] = log.size_bytes
        sizes[self._rank_of_result(mailbox, task)] = size_bytes - sizes[Rank.STEPS]
        return sizes

    def _rank_of_result(self, mailbox: Mailbox, task: Task) -> Rank:
        """The rank of a finished task that cannot be trimmed, or after it has been."""
        head = task.head
        is_done = head.state is TaskState.COMPLETED and not _is_latest_turn(mailbox, task)
        # the next turn must learn of the loss
        is_lost_history = _is_latest_turn(mailbox, task) and not head.can_trim
        if is_lost_history or self.is_needed(mailbox, task):
            return Rank.NEEDED
        return Rank.READ if is_done and (head.read_ms or head.is_released) else Rank.UNREAD

    def _entry(self, mailbox: Mailbox, task: Task) -> Entry:
        head, rank = task.head, self.rank(mailbox, task)
        time_ms = head.updated_ms
        if rank is Rank.READ:  # its caller may still download the files
            time_ms = max(time_ms, head.read_ms)
        elif rank is Rank.NEEDED:
            time_ms = self._next_check_ms(head)
        return Entry(rank, time_ms, self._size_bytes(mailbox, task))

    def _next_check_ms(self, head: TaskHead) -> int:
        """The intervals grow with the age of the task."""
        now_ms, entry = self._mailboxes.clock.wall_ms(), head.entry
        # the other reasons end with a change of this task
        if not (head.has_parent or head.cleanup):
            return 0
        if entry is None or entry.rank is not Rank.NEEDED:
            return max(now_ms + 1, head.updated_ms + _CHECK_MS_MIN)
        if entry.time_ms > now_ms:
            return entry.time_ms
        return now_ms + min(
            max((now_ms - head.updated_ms) // 2, _CHECK_MS_MIN), SUBTASK_CHECK_S * 1000
        )

    def _size_bytes(self, mailbox: Mailbox, task: Task) -> int:
        head = task.head
        files = sum(
            link.size
            for kind in head.files or ()
            for link in self._store.files(mailbox, task, kind)
        )
        steps = head.log.size_bytes if head.log is not None and head.log.has_rows else 0
        return head.size + head.extra_size + (head.object_bytes or 0) + files + steps

    def _add_turn(self, mailbox: Mailbox, task: Task) -> None:
        """The later one of two turns has the history of both."""
        other_id = latest_turn(mailbox, task.head.opening)
        other = self._store.find(mailbox, other_id) if other_id else None
        if other is not None and other.head.updated_ms > task.head.updated_ms:
            return
        set_latest_turn(mailbox, task.head.opening, task.id)
        if other is not None:
            self._store.stage(mailbox, other, None)


def _is_turn(head: TaskHead) -> bool:
    has_history = head.log is not None and head.log.has_checkpoint
    return has_history and bool(head.opening.session) and head.state is TaskState.COMPLETED


def _is_latest_turn(mailbox: Mailbox, task: Task) -> bool:
    return _is_turn(task.head) and latest_turn(mailbox, task.head.opening) == task.id
