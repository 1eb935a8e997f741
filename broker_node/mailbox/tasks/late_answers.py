"""Tells the sender of a late answer what has closed the question.

The texts contain no id, no reason and no answer, so an ancestor can pass them on to a client that
may not read the task that has asked (docs/design/approvals.md#late-answers).
"""

from typing import Final

from broker_node.access.rules.principal import Author
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.approvals import AnswerRecord, is_user
from broker_node.mailbox.state.task_record import Task, TaskEvent
from broker_node.mailbox.tasks.answer_log import first_answer_after, last_answer
from broker_node.mailbox.tasks.task_store import TaskStore
from mq9.errors import Mq9Error, from_reply
from mq9.protocol.task_states import ASKING, ENDED, TaskState

LATEST_QUESTION: Final = 0  # In place of a generation: the answer has named no question.
_NO_EFFECT: Final = "this answer had no effect: "
_CLOSED: Final = "the question is closed"
_LATE_CODES: Final = ("TASK_CHANGED", "TASK_ENDED")
# A refusal reads at most so many events. Only a question that outlasts runs has more than one.
_EVENTS_MAX: Final = 100


def explained(
    failure: Mq9Error, mailbox: Mailbox, task: Task, asked_at: int, sender: Author | None
) -> Mq9Error:
    """Return the refusal of a message with its cause, if that message is a late answer.

    `asked_at` is the generation of the question that the sender means, or LATEST_QUESTION.
    """
    if failure.code not in _LATE_CODES:
        return failure
    cause = _closing_cause(mailbox, task, asked_at, sender)
    return from_reply(failure.code, _NO_EFFECT + cause) if cause else failure


def is_explained(failure: Mq9Error) -> bool:
    """Whether `explained` has written this text. Brokers of release 0.11 name the task instead."""
    return failure.text.startswith(_NO_EFFECT)


def _without_question(mailbox: Mailbox, task: Task, sender: Author | None) -> str:
    """Return why an answer that names no question has found none."""
    record = task.record
    if record.has_open_question:  # The task has gone on to the next one.
        return _CLOSED
    state = f"the task is {record.state}" if record.has_ended else "the task asks nothing"
    answered = last_answer(mailbox, task)
    if answered is None:
        return state
    return f"{state}, and {_author_of(answered, sender)} has given the last answer"


def _closing_cause(mailbox: Mailbox, task: Task, asked_at: int, sender: Author | None) -> str:
    """Return what has closed the question of this generation; empty if that event asks nothing."""
    if asked_at == LATEST_QUESTION:
        return _without_question(mailbox, task, sender)
    latest = task.record.generation
    asked = TaskStore.read_event(mailbox, task.id, asked_at) if 0 < asked_at < latest else None
    if asked is None or asked.state not in ASKING:
        return ""
    answered = first_answer_after(mailbox, task, asked_at)
    for generation in range(asked_at + 1, min(latest, asked_at + _EVENTS_MAX) + 1):
        if answered is not None and answered.generation == generation:
            return f"{_author_of(answered, sender)} has answered first"
        event = TaskStore.read_event(mailbox, task.id, generation)
        if event is not None and (cause := _cause_in(event, asked)):
            return cause
    return _CLOSED


def _cause_in(event: TaskEvent, asked: TaskEvent) -> str:
    """Return how an event has closed an unanswered question; empty if it need not have."""
    if event.state in ASKING and event.event != asked.event:
        return "the task has asked another question instead"
    if event.state not in ENDED:
        return ""
    is_overdue = asked.ask is not None and 0 < asked.ask.deadline_ms <= event.time_ms
    if is_overdue and event.state is TaskState.FAILED:
        return "the question has expired"
    return f"the task has ended without an answer, as {event.state}"


def _author_of(answered: AnswerRecord, reader: Author | None) -> str:
    if answered.is_default:
        return "the deadline's default"
    if reader is None or not is_user(reader):
        return "somebody"
    if answered.token_of:
        return f"a task token of {answered.token_of}"
    return answered.user or "an anonymous client"
