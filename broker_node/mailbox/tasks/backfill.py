"""Indexes the tasks that an earlier release has stored: see labels.py and question_index.py.

The first request that needs the index starts the work, which runs in steps. The position is only in
memory, so the work begins again after a restart.
"""

from typing import Final

from msgspec.structs import replace

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.tasks.inputs import Inputs
from broker_node.mailbox.tasks.labels import add_labels, id_in_header, is_chosen
from broker_node.mailbox.tasks.task_store import TaskStore, task_ids
from broker_node.mailbox.writing.delay_queue import DelayQueue
from mq9.common.config.bounds import internal_bound
from mq9.errors import Mq9Error, StorageError, error

# So many changes delay other requests for some milliseconds.
_STEP_TASKS: Final = internal_bound("mailbox.backfill.step_tasks", 100)


class LabelBackfill:
    """Builds the task indexes of the mailboxes of one partition."""

    def __init__(
        self, mailboxes: Mailboxes, store: TaskStore, inputs: Inputs, delays: DelayQueue
    ) -> None:
        self._mailboxes = mailboxes
        self._store = store
        self._inputs = inputs
        self._delays = delays

    def require(self, mailbox: Mailbox, *, of_questions: bool = False) -> None:
        """Raise UNAVAILABLE until the index of labels, or of questions, has all tasks.

        This starts the indexing.
        """

        def is_complete() -> bool:
            definition = mailbox.definition
            return definition.has_question_index if of_questions else definition.has_task_index

        if not (is_complete() or mailbox.hints.is_indexing):
            mailbox.hints.is_indexing = True
            # The scan must also see the staged tasks, which may have no labels either.
            if mailbox.staged.tasks:
                mailbox.after_ack_commit(self._on_committed, mailbox, b"")
            else:
                self._step(mailbox, b"")
        if not is_complete():
            raise error(
                "UNAVAILABLE",
                reason="the broker is indexing the tasks that an earlier release has stored; retry",
            )

    def _step(self, mailbox: Mailbox, after: bytes) -> None:
        """Index the tasks after this id. The last step marks the indexes as complete."""
        mailbox.hints.is_indexing = False
        if self._mailboxes.by_id.get(mailbox.id) is not mailbox or mailbox.is_removed:
            return
        ids = task_ids(mailbox, after=after, limit=_STEP_TASKS)
        with mailbox.backend.commit.atomic():
            for task_id in ids:
                try:
                    if not mailbox.definition.has_task_index:
                        self._index_labels(mailbox, task_id)
                    self._index_questions(mailbox, task_id)
                except StorageError as failure:
                    self._mailboxes.report_corruption(mailbox, failure)
            if len(ids) == _STEP_TASKS:
                mailbox.hints.is_indexing = True
                mailbox.after_ack_commit(self._on_committed, mailbox, ids[-1])
            else:
                mailbox.define(
                    replace(mailbox.definition, has_task_index=True, has_question_index=True)
                )
                self._mailboxes.stage_definition(mailbox)
                mailbox.after_commit(ignore_result)  # Searches wait for this commit.

    def _on_committed(self, failure: Mq9Error | None, mailbox: Mailbox, after: bytes) -> None:
        if failure is None:
            self._mailboxes.timers.at(
                self._mailboxes.clock.monotonic_s(), self._step, mailbox, after
            )
        else:
            mailbox.hints.is_indexing = False

    def _index_questions(self, mailbox: Mailbox, task_id: bytes) -> None:
        task = self._store.find(mailbox, task_id)
        if task is None or task.record.is_in_question_index or not task.record.has_open_question:
            return
        task.record.skip_announcements()
        self._store.index_questions(mailbox, task)
        self._store.stage(mailbox, task, None)

    def _index_labels(self, mailbox: Mailbox, task_id: bytes) -> None:
        task = self._store.find(mailbox, task_id)
        if task is None or task.record.labels is not None:
            return
        if task.record.delayed_ms:
            first_id, message = (
                -task.record.delay_id,
                self._delays.read(mailbox, task.record.delay_id),
            )
        elif (first := self._inputs.find(mailbox, task, may_have_expired=True)) is not None:
            first_id, message = first.msg_id, first.message
        else:
            return
        given_id = id_in_header(task.record.opening, message.header)
        if message.tags or is_chosen(given_id):
            add_labels(mailbox, task, idempotency_id=given_id, tags=message.tags, first_id=first_id)
            self._store.stage(mailbox, task, None)
