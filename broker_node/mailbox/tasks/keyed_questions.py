"""A question with a key stays open across runs, until it has its answer or the function stops asking it."""

from __future__ import annotations

from typing import Final

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.fetcher import Fetcher
from broker_node.mailbox.reading.group import Group
from broker_node.mailbox.tasks.questions import KeyedQuestion
from broker_node.mailbox.tasks.task_store import OWN_NODE, Task, TaskEvent, TaskStore
from broker_node.mailbox.tasks.update_terms import TaskUpdate
from mq9.protocol.task_states import TaskState

_UNUSED_ANSWER: Final = "an answer was discarded: the function had stopped waiting for it"


class KeyedQuestions:
    """Keeps or closes the question of a task at the end of a run."""

    def __init__(self, fetcher: Fetcher, store: TaskStore) -> None:
        self._fetcher = fetcher
        self._store = store

    def update(self, mailbox: Mailbox, task: Task, group: Group, update: TaskUpdate) -> TaskState:
        """A run ends: keep the question that it has asked again, or replace it. Returns the new state."""
        head, question = task.head, task.head.keyed_question
        if question is None or question.key != update.question_key:
            self.close(mailbox, task, group)
            if update.question_key:
                head.keyed_question = KeyedQuestion(
                    key=update.question_key,
                    first=head.generation + 1,
                    last=head.generation + 1,
                    ask=update.ask,
                )
        elif question.answer_id:  # the next run gets the answer at once
            head.keyed_question = update.wait = update.ask = None
            update.event = b""
            return TaskState.SUBMITTED
        else:
            question.last, question.ask = head.generation + 1, update.ask
        return update.state or TaskState.WORKING

    def close(self, mailbox: Mailbox, task: Task, group: Group) -> None:
        """The function has given up its question. An answer to it must not reach the next one."""
        head = task.head
        question, head.keyed_question = head.keyed_question, None
        if question is None or head.family is None:
            return
        head.family.set_question(OWN_NODE, is_open=False)
        if not question.answer_id:
            return
        head.messages = [each for each in head.messages if each[1] != question.answer_id]
        self._store.change(mailbox, task, TaskEvent(head.state, reason=_UNUSED_ANSWER))
        if (delivery := group.separate_by_id().get(question.answer_id)) is not None:
            group.end_delay([delivery])
            self._fetcher.wake(mailbox)
