"""Keeps a question with a key open across runs.

Other branches of a task can run while one of them waits for an answer. Each run then asks the
question again with the same key. It stays open, with one id, until it has its answer or the
function stops asking it.
"""

from typing import Final

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.fetcher import Fetcher
from broker_node.mailbox.state.group import Group
from broker_node.mailbox.state.task_record import OWN_NODE, Task, TaskEvent
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.mailbox.tasks.update_terms import TaskUpdate
from mq9.protocol.task_states import TaskState

_UNUSED_ANSWER: Final = "an answer was discarded: the function had stopped waiting for it"


class KeyedQuestions:
    """Keeps or closes the question of a task at the end of a run."""

    def __init__(self, fetcher: Fetcher, store: TaskStore) -> None:
        self._fetcher = fetcher
        self._store = store

    def update(self, mailbox: Mailbox, task: Task, group: Group, update: TaskUpdate) -> TaskState:
        """Keep the question that an ending run has asked again, or replace it.

        Returns the new state of the task. This can remove the question and the wait from `update`.
        """
        record, question = task.record, task.record.keyed_question
        if question is None or question.key != update.question_key:
            self.close(mailbox, task, group)
            if update.question_key:
                record.open_keyed_question(update.question_key, update.ask)
        elif question.answer_id:
            # The answer has come during this run, so the next run starts with it at once.
            record.close_keyed_question()
            update.wait = update.ask = None
            update.event = b""
            return TaskState.SUBMITTED
        else:
            question.last, question.ask = record.generation + 1, update.ask
        return update.state or TaskState.WORKING

    def close(self, mailbox: Mailbox, task: Task, group: Group) -> None:
        """Close a question that the function has given up, and discard an unused answer.

        Otherwise, that answer would reach the next question.
        """
        record = task.record
        question = record.keyed_question
        if question is None:
            return
        record.close_keyed_question()
        if record.family is None:
            return
        record.family.set_question(OWN_NODE, is_open=False)
        if not question.answer_id:
            return
        record.discard_message(question.answer_id)
        self._store.change(mailbox, task, TaskEvent(record.state, reason=_UNUSED_ANSWER))
        if (delivery := group.separate_by_id().get(question.answer_id)) is not None:
            group.end_delay([delivery])
            self._fetcher.wake(mailbox)
