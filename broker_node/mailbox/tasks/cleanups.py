"""A task with a step of the kind `cleanup` that ends without a result opens a *clean-up task*, in the same commit.

The first message of this task is a copy of the input of the ended one, with the header mq9-cleanup. Its worker reads the steps of
the ended task, so these stay until the clean-up task has ended too.
"""

from __future__ import annotations

from typing import Final

from broker_node.mailbox.model import Mailbox, TaskOpening
from broker_node.mailbox.reading.attempts import OVERDUE
from broker_node.mailbox.tasks.inputs import Inputs
from broker_node.mailbox.tasks.labels import add_labels
from broker_node.mailbox.tasks.step_log import StepLog, drop_steps
from broker_node.mailbox.tasks.task_store import Task, TaskEvent, TaskHead, TaskStore
from broker_node.mailbox.writing.admission import BROKER, Offer, admit
from broker_node.mailbox.writing.writer import MessageWriter
from broker_node.storage.object_rows import ObjectRow, message_link_key
from mq9.errors import StorageError, error
from mq9.limits import CLEANUP_PAUSE_S
from mq9.protocol.address import new_secret
from mq9.protocol.headers import with_lines, with_task
from mq9.protocol.message import Fetched
from mq9.protocol.options import SendOptions
from mq9.protocol.task_states import TaskState

# then a subtask that runs again looks once more whether its clean-up has ended
_RERUN_PAUSE_MS: Final = 5000


class Cleanups:
    """The clean-up tasks of one partition."""

    def __init__(self, writer: MessageWriter, store: TaskStore, inputs: Inputs) -> None:
        self._writer = writer
        self._mailboxes = writer.mailboxes
        self._objects = writer.mailboxes.large_objects
        self._clock = writer.mailboxes.clock
        self._store = store
        self._inputs = inputs

    def on_unfinished(self, mailbox: Mailbox, task: Task) -> None:
        """The task is being staged with an end other than `completed`."""
        head = task.head
        if head.log is None or not head.log.cleanup or head.cleanup or head.cleanup_of:
            return
        try:
            first = self._inputs.find(mailbox, task, may_have_expired=True)
        except StorageError as failure:
            self._mailboxes.report_damage(mailbox, failure)
            return
        if first is not None:
            head.cleanup = self._open(mailbox, task, first)

    def _open(self, mailbox: Mailbox, ended: Task, first: Fetched) -> bytes:
        """Returns the id of the new task. A full mailbox accepts it too."""
        task_id, now_ms, old = new_secret(), self._clock.wall_ms(), first.message
        header = with_task(with_lines(old.header, b"mq9-cleanup: %b\r\n" % ended.id), task_id)
        options = SendOptions(first.tier, tags=old.tags)
        offer = Offer(
            BROKER, mailbox, mailbox.address, header, old.reply, old.payload, options=options
        )
        self._writer.accept(mailbox, admit(self._mailboxes, offer))
        msg_id = mailbox.last_id
        head = TaskHead(
            state=TaskState.SUBMITTED,
            created_ms=now_ms,
            generation=0,
            opening=TaskOpening(task_id, author=ended.head.opening.author),
            group=ended.head.group,
            messages=[(first.tier, msg_id)],
            cleanup_of=ended.id,
            not_before_ms=_stopped_by_ms(ended.head, now_ms),
        )
        if journal := ended.head.ensure_log().journal:
            head.log = StepLog(journal=journal)
        task = Task(task_id, head)
        if ended.head.labels is not None:
            add_labels(mailbox, task, idempotency_id=b"", tags=old.tags, first_id=msg_id)
        if (link := self._inputs.link_of(mailbox, ended, first)) is not None:
            self._objects.attach(
                mailbox, message_link_key(mailbox.id, msg_id), self._objects.hold(mailbox, link)
            )
        files = [
            self._objects.hold(mailbox, each)
            for each in self._store.files(mailbox, ended, ObjectRow.FILE)
        ]
        self._store.set_files(mailbox, task, ObjectRow.FILE, files)
        self._store.stage(
            mailbox, task, TaskEvent(TaskState.SUBMITTED, tier=first.tier, msg_id=msg_id)
        )
        self._mailboxes.counters.cleanup_tasks += 1
        return task_id

    def hold(self, mailbox: Mailbox, ended: Task, fence: int, *, is_stopping: bool) -> None:
        """The last worker of a task still runs a step, or has stopped. Needs an atomic block."""
        cleanup = self._store.find(mailbox, ended.head.cleanup) if ended.head.cleanup else None
        if cleanup is None or cleanup.head.attempt or ended.head.attempts[-1].fence != fence:
            return
        cleanup.head.not_before_ms = (
            self._clock.wall_ms() + ended.head.attempts[-1].lease_ms if is_stopping else 0
        )
        self._store.stage(mailbox, cleanup, None)
        group = mailbox.groups.get(cleanup.head.group or "")
        if (
            not is_stopping
            and group is not None
            and (delivery := group.separate_by_id().get(cleanup.current)) is not None
        ):
            group.end_delay([delivery])
            self._writer.fetcher.wake(mailbox)

    def check_ended(self, mailbox: Mailbox, task: Task) -> None:
        """Raise UNAVAILABLE while the clean-up of the task needs its steps."""
        if self._store.has_open_cleanup(mailbox, task):
            raise error(
                "UNAVAILABLE",
                reason=f"compensation task {task.head.cleanup.decode()} has not ended; wait, or cancel it",
            )

    def check_retry(self, mailbox: Mailbox, task: Task, *, has_chosen_step: bool) -> None:
        """Raise an error if a retry would repeat work that is not undone, or undo the work of a later run."""
        self.check_ended(mailbox, task)
        if not has_chosen_step and (reason := self._failure(mailbox, task)):
            raise error("INVALID_REQUEST", reason=reason)
        if task.head.cleanup_of:
            ended = self._store.find(mailbox, task.head.cleanup_of)
            if ended is not None and ended.head.cleanup != task.id:
                raise error(
                    "INVALID_REQUEST",
                    reason="the task that this compensation should undo has run again",
                )

    def stop_if_failed(self, mailbox: Mailbox, task: Task) -> None:
        """A worker is about to get a subtask that its parent has started again. It fails if its clean-up has."""
        if not task.head.has_ended and (reason := self._failure(mailbox, task)):
            self._store.change(mailbox, task, TaskEvent(TaskState.FAILED, reason=reason))

    def _failure(self, mailbox: Mailbox, task: Task) -> str:
        cleanup = self._store.find(mailbox, task.head.cleanup) if task.head.cleanup else None
        if cleanup is None or cleanup.head.state not in (TaskState.FAILED, TaskState.REJECTED):
            return ""
        return "its compensation task has failed, so its steps are not undone; retry the compensation first, or retry from a step"

    def pause_ms(self, mailbox: Mailbox, task: Task) -> int:
        """A worker is about to get the task. Returns how long its message must wait for a clean-up, or for the worker before it.

        A parent that runs again starts its subtasks again, whatever their clean-up does. Their steps are dropped only here.
        """
        head, now_ms = task.head, self._clock.wall_ms()
        if self._store.has_open_cleanup(mailbox, task):
            return _RERUN_PAUSE_MS
        if head.cleanup and head.log is not None:
            with mailbox.backend.commit.atomic():
                drop_steps(mailbox, head.log, 1, now_ms)
                self._store.drop_stale_snapshot(mailbox, task)
                head.has_new_keys = True
                head.retire_cleanup()
                self._store.stage(mailbox, task, None)
        return max(head.not_before_ms - now_ms, 0)


def _stopped_by_ms(head: TaskHead, now_ms: int) -> int:
    """Until when a step of the ended task may run; 0: none does. A worker with a journal format reports its end: see `hold`."""
    has_worker = _had_worker(head)
    if head.ensure_log().journal and (has_worker or head.reason.startswith(OVERDUE)):
        return now_ms + head.attempts[-1].lease_ms
    return now_ms + CLEANUP_PAUSE_S * 1000 if has_worker else 0


def _had_worker(head: TaskHead) -> bool:
    """Whether the latest event has ended an attempt without a report of its worker, which would have removed the message."""
    return bool(head.messages and head.attempts) and head.attempts[-1].generation == head.generation
