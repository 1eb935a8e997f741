"""The rows of a task that say who has answered its questions, and those of its descendants.

Each of the two has its own limit, so that many subtasks cannot displace the task's own records.
"""

from bisect import bisect_right
from heapq import merge
from operator import attrgetter
from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.approvals import AnswerRecord
from broker_node.mailbox.state.task_record import Task
from broker_node.mailbox.tasks.task_store import latest_row, put_row
from broker_node.storage.interface import Table
from broker_node.storage.layout import TaskRow, task_key
from broker_node.storage.records import verified_payload
from mq9.common.config.limits import FETCH_BYTES_MAX, TASK_ANSWERS_MAX

_records: Final = msgspec.msgpack.Decoder(AnswerRecord)


def put_answer(mailbox: Mailbox, task: Task, answered: AnswerRecord) -> None:
    """Append a record, and drop the oldest one above the limit. The caller stages the task."""
    number = task.record.count_answer(answered)
    kind = TaskRow.DESCENDANT_ANSWER if answered.node else TaskRow.ANSWER
    put_row(mailbox, task, kind, number, msgspec.msgpack.encode(answered))
    if number > TASK_ANSWERS_MAX:
        put_row(mailbox, task, kind, number - TASK_ANSWERS_MAX, b"")


def first_answer_after(mailbox: Mailbox, task: Task, generation: int) -> AnswerRecord | None:
    """Return the first of the task's own records after this generation, durable or not."""

    def read(number: int) -> AnswerRecord:
        row = latest_row(mailbox, task.id, TaskRow.ANSWER, number)
        return _records.decode(row) if row else AnswerRecord(0)  # The task is being deleted.

    numbers = range(1, task.record.answers + 1)[-TASK_ANSWERS_MAX:]
    index = bisect_right(numbers, generation, key=lambda number: read(number).generation)
    return read(numbers[index]) if index < len(numbers) else None


def last_answer(mailbox: Mailbox, task: Task) -> AnswerRecord | None:
    """Return the latest record of a task and its descendants, durable or not."""
    record = task.record
    row = latest_row(mailbox, task.id, TaskRow.DESCENDANT_ANSWER, record.descendant_answers)
    latest = filter(None, (record.last_answer, _records.decode(row) if row else None))
    return max(latest, key=attrgetter("time_ms"), default=None)


def read_answers(mailbox: Mailbox, task: bytes) -> list[AnswerRecord]:
    """Return the durable records of a task and its descendants, in the order of the questions.

    That is not always the order of their times, because a message can precede its question.
    """
    start = task_key(mailbox.id, task, TaskRow.ANSWER)
    stop = task_key(mailbox.id, task, TaskRow.DESCENDANT_ANSWER + 1)
    limit = 2 * TASK_ANSWERS_MAX
    rows = mailbox.backend.store.scan(Table.TASK, start, stop, limit, FETCH_BYTES_MAX)
    records = [_records.decode(verified_payload(key, row)) for key, row in rows]
    own = [each for each in records if not each.node]
    return list(merge(own, records[len(own) :], key=attrgetter("time_ms")))
