"""Recognizes a task that asks the same question again after each answer.

The usual cause is a function that starts over, and does not find the answer.
"""

from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import Task
from broker_node.mailbox.tasks.steps import Step, read_steps
from broker_node.mailbox.tasks.task_store import TaskStore
from mq9.protocol.task_states import ASKING

REPEATS: Final = 3  # Fewer prove nothing: a person can give two wrong answers in a row.
# Each repetition has an answer, an attempt and a question, and perhaps progress events.
_EVENTS_MAX: Final = 10 * REPEATS
_steps: Final = msgspec.json.Decoder(Step)


def is_repeated(mailbox: Mailbox, task: Task) -> bool:
    """Whether an asking task repeats its question without new steps. Raises DATA_DAMAGED."""
    first_ms = _first_asked_ms(mailbox, task) if task.record.attempt > REPEATS else None
    return first_ms is not None and not _has_step_after(mailbox, task, first_ms)


def _first_asked_ms(mailbox: Mailbox, task: Task) -> int | None:
    """Return when the question before the last REPEATS ones was asked, if all are equal."""
    latest = task.record.generation
    question, repeats = TaskStore.read_event(mailbox, task.id, latest), 0
    for generation in range(latest - 1, max(0, latest - _EVENTS_MAX), -1):
        event = TaskStore.read_event(mailbox, task.id, generation)
        if question is None or event is None:
            break
        if event.state in ASKING:
            if event.event != question.event:
                break
            repeats += 1
            if repeats == REPEATS:
                return event.time_ms
    return None


def _has_step_after(mailbox: Mailbox, task: Task, time_ms: int) -> bool:
    """Whether the task has recorded a step other than an answer after `time_ms`."""
    log = task.record.log
    if log is None:
        return False
    # Each answer can have a row too, so read one row more than there are answers.
    rows, _ = read_steps(mailbox, task.id, log, max(0, log.last - REPEATS - 1), REPEATS + 1)
    return any(
        step.kind != "answer" and step.time_ms > time_ms for step in map(_steps.decode, rows)
    )
