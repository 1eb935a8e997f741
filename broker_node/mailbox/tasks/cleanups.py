"""Clean-up tasks, which run the compensation for a task that has ended without a result.

A task with a step of the kind `cleanup` opens its clean-up task in the commit that ends it. The
first message of the new task is a copy of the input, with the header mq9-cleanup. Its worker reads
the steps of the ended task, so these stay until the clean-up task has ended too.

The last worker of the ended task may still be running a step. So the clean-up task is withheld
until that worker reports that it has stopped, or until its lease would have ended.
"""

from __future__ import annotations

from typing import Final

from broker_node.mailbox.model import Mailbox, TaskOpening
from broker_node.mailbox.reading.attempts import OVERDUE
from broker_node.mailbox.state.task_record import StepLog, Task, TaskEvent, TaskRecord
from broker_node.mailbox.tasks.inputs import Inputs
from broker_node.mailbox.tasks.labels import add_labels
from broker_node.mailbox.tasks.step_log import drop_steps
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.mailbox.writing.admission import BROKER, Offer, admit
from broker_node.mailbox.writing.writer import MessageWriter
from broker_node.storage.object_rows import ObjectRow, message_link_key
from mq9.common.config.limits import CLEANUP_PAUSE_S
from mq9.errors import StorageError, error
from mq9.protocol.address import new_secret
from mq9.protocol.headers import with_lines, with_task
from mq9.protocol.message import Fetched
from mq9.protocol.options import SendOptions
from mq9.protocol.task_states import TaskState

# After this time, a subtask that runs again checks once more whether its clean-up has ended.
_RERUN_PAUSE_MS: Final = 5000


class Cleanups:
    """Opens the clean-up tasks of one partition, and orders them with retries."""

    def __init__(self, writer: MessageWriter, store: TaskStore, inputs: Inputs) -> None:
        self._writer = writer
        self._mailboxes = writer.mailboxes
        self._objects = writer.mailboxes.large_objects
        self._clock = writer.mailboxes.clock
        self._store = store
        self._inputs = inputs

    def on_unfinished(self, mailbox: Mailbox, task: Task) -> None:
        """Open the clean-up of a task that is being staged with an end other than `completed`."""
        record = task.record
        if record.log is None or not record.log.cleanup or record.cleanup or record.cleanup_of:
            return
        try:
            first = self._inputs.find(mailbox, task, may_have_expired=True)
        except StorageError as failure:
            self._mailboxes.report_corruption(mailbox, failure)
            return
        if first is not None:
            record.record_cleanup(self._open(mailbox, task, first))

    def _open(self, mailbox: Mailbox, ended: Task, first: Fetched) -> bytes:
        """Open the clean-up task, and return its id. A full mailbox accepts it too."""
        task_id, now_ms, old = new_secret(), self._clock.wall_ms(), first.message
        header = with_task(with_lines(old.header, b"mq9-cleanup: %b\r\n" % ended.id), task_id)
        options = SendOptions(first.tier, tags=old.tags)
        offer = Offer(
            BROKER, mailbox, mailbox.address, header, old.reply, old.payload, options=options
        )
        self._writer.accept(mailbox, admit(self._mailboxes, offer))
        msg_id = mailbox.last_id
        journal = ended.record.ensure_log().journal
        record = TaskRecord(
            state=TaskState.SUBMITTED,
            created_ms=now_ms,
            generation=0,
            opening=TaskOpening(task_id, author=ended.record.opening.author),
            group=ended.record.group,
            messages=[(first.tier, msg_id)],
            log=StepLog(journal=journal) if journal else None,
            cleanup_of=ended.id,
            not_before_ms=_stopped_by_ms(ended.record, now_ms),
        )
        task = Task(task_id, record)
        if ended.record.labels is not None:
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
        """Withhold the clean-up while the last worker of a task is stopping, and then release it.

        This needs an atomic block. Reports of earlier workers change nothing.
        """
        cleanup = self._store.find(mailbox, ended.record.cleanup) if ended.record.cleanup else None
        if cleanup is None or cleanup.record.attempt:
            return
        last_attempt = ended.record.attempts[-1]
        if last_attempt.fence != fence:
            return
        until_ms = self._clock.wall_ms() + last_attempt.lease_ms if is_stopping else 0
        cleanup.record.withhold_until(until_ms)
        self._store.stage(mailbox, cleanup, None)

        group = mailbox.groups.get(cleanup.record.group or "")
        if is_stopping or group is None:
            return
        delivery = group.separate_by_id().get(cleanup.current)
        if delivery is not None:
            group.end_delay([delivery])
            self._writer.fetcher.wake(mailbox)

    def check_ended(self, mailbox: Mailbox, task: Task) -> None:
        """Raise UNAVAILABLE while the clean-up of the task needs its steps."""
        if self._store.has_open_cleanup(mailbox, task):
            cleanup_id = task.record.cleanup.decode()
            reason = f"compensation task {cleanup_id} has not ended; wait, or cancel it"
            raise error("UNAVAILABLE", reason=reason)

    def check_retry(self, mailbox: Mailbox, task: Task, *, has_chosen_step: bool) -> None:
        """Raise an error if a retry would repeat work that is not undone, or undo later work."""
        self.check_ended(mailbox, task)
        if not has_chosen_step and (reason := self._failure(mailbox, task)):
            raise error("INVALID_REQUEST", reason=reason)
        if task.record.cleanup_of:
            ended = self._store.find(mailbox, task.record.cleanup_of)
            if ended is not None and ended.record.cleanup != task.id:
                raise error(
                    "INVALID_REQUEST",
                    reason="the task that this compensation should undo has run again",
                )

    def stop_if_failed(self, mailbox: Mailbox, task: Task) -> None:
        """Fail a restarted subtask before a worker gets it, if its clean-up has failed."""
        if not task.record.has_ended and (reason := self._failure(mailbox, task)):
            self._store.change(mailbox, task, TaskEvent(TaskState.FAILED, reason=reason))

    def _failure(self, mailbox: Mailbox, task: Task) -> str:
        """Return why a failed clean-up forbids another run of the task, or an empty text."""
        cleanup = self._store.find(mailbox, task.record.cleanup) if task.record.cleanup else None
        if cleanup is None or cleanup.record.state not in (TaskState.FAILED, TaskState.REJECTED):
            return ""
        return (
            "its compensation task has failed, so its steps are not undone; "
            "retry the compensation first, or retry from a step"
        )

    def pause_ms(self, mailbox: Mailbox, task: Task) -> int:
        """Return how long a task that a worker is about to get must wait, and prepare its run.

        A task waits for its own clean-up, and a clean-up task for the worker before it. A parent
        that runs again starts its subtasks again, whatever their clean-ups do. So the undone steps
        of such a subtask are dropped only here.
        """
        record, now_ms = task.record, self._clock.wall_ms()
        if self._store.has_open_cleanup(mailbox, task):
            return _RERUN_PAUSE_MS
        if record.cleanup and record.log is not None:
            with mailbox.backend.commit.atomic():
                drop_steps(mailbox, record.log, 1, now_ms)
                self._store.drop_stale_snapshot(mailbox, task)
                record.use_new_keys()
                record.retire_cleanup()
                self._store.stage(mailbox, task, None)
        return max(record.not_before_ms - now_ms, 0)


def _stopped_by_ms(record: TaskRecord, now_ms: int) -> int:
    """Return until when a step of the ended task may still run, or 0 if none does.

    A worker with a journal format reports when it has stopped: see `Cleanups.hold`.
    """
    has_worker = _had_worker(record)
    if record.ensure_log().journal and (has_worker or record.reason.startswith(OVERDUE)):
        return now_ms + record.attempts[-1].lease_ms
    return now_ms + CLEANUP_PAUSE_S * 1000 if has_worker else 0


def _had_worker(record: TaskRecord) -> bool:
    """Whether the latest event has taken the task from a worker.

    If the worker had ended the task itself, its message would be gone.
    """
    return (
        bool(record.messages and record.attempts)
        and record.attempts[-1].generation == record.generation
    )
