"""Hands out each new question of a mailbox once, so that an extension can announce it.

The progress is in the rows of question_index.py, so the next leader continues there.
"""

from typing import Final, NamedTuple

from msgspec.structs import replace

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import OWN_NODE, TaskRecord
from broker_node.mailbox.tasks.question_index import (
    NewQuestions,
    durable_new_questions,
    latest_new_questions,
    put_new_questions,
)
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.mailbox.tasks.tree import Node, open_questions, question_id, read_node
from mq9.common.config.bounds import internal_bound

# One call skips so many tasks or questions that need no announcement.
_SKIPPED_TOGETHER: Final = internal_bound("mailbox.new_questions.skipped_together", 32)


class NewQuestion(NamedTuple):
    """An open question in the tree of a task."""

    position: bytes
    task: bytes
    number: int  # In the tree. No other question of this task ever has it.
    id: str  # For TASK.ANSWER.


def has_new_questions(mailbox: Mailbox) -> bool:
    """Whether `next_new_question` has work."""
    return bool(durable_new_questions(mailbox, 1))


def next_new_question(mailbox: Mailbox, since_ms: int) -> NewQuestion | None:
    """Return the next durable question to announce, or else stage the skipping of some.

    Questions before `since_ms` are skipped. After None, call this again when the commit returns.
    """
    for position, new in durable_new_questions(mailbox, _SKIPPED_TOGETHER):
        record = TaskStore.read_record(mailbox, new.task)
        if record is None:
            put_new_questions(mailbox, position, None)
            continue
        numbers = [each for each in open_questions(record).items() if each[1] > new.after]
        if not numbers or new.asked_ms < since_ms:
            _advance(mailbox, position, record.latest_question)
            continue
        for node_id, number in numbers[:_SKIPPED_TOGETHER]:
            node = read_node(mailbox, new.task, record, node_id)
            if node is not None and not _is_announced_elsewhere(mailbox, record, node):
                return NewQuestion(position, new.task, number, question_id(node, record))
            _advance(mailbox, position, number)
        return None
    return None


def mark_announced(mailbox: Mailbox, question: NewQuestion) -> None:
    """Stage that `next_new_question` does not return this question again."""
    _advance(mailbox, question.position, question.number)


def _is_announced_elsewhere(mailbox: Mailbox, record: TaskRecord, node: Node) -> bool:
    """Whether another task of this mailbox has the question of a descendant too."""
    if node.id == OWN_NODE:
        return False
    ancestors = [address for address, _ in record.opening.ancestors]
    return mailbox.address in (node.address, *ancestors)


def _advance(mailbox: Mailbox, position: bytes, number: int) -> None:
    """Stage that the questions up to this number are done. Later ones may be staged already."""
    new: NewQuestions | None = latest_new_questions(mailbox, position)
    if new is None:
        return
    staged = mailbox.staged.tasks.get(new.task)
    record = TaskStore.read_record(mailbox, new.task) if staged is None else staged.record
    has_later = record is not None and record.latest_question > number
    rest = replace(new, after=max(new.after, number)) if has_later else None
    put_new_questions(mailbox, position, rest)
