"""The ANSWER rows of a task: who has answered its questions, the oldest first."""

from __future__ import annotations

from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.tasks.approvals import TASK_ANSWERS_MAX, AnswerRecord
from broker_node.mailbox.tasks.task_store import Task, put_row
from broker_node.storage.interface import Table
from broker_node.storage.layout import TaskRow, task_key
from broker_node.storage.records import verified_payload
from mq9.common.config.limits import FETCH_BYTES_MAX

_records: Final = msgspec.msgpack.Decoder(AnswerRecord)


def put_answer(mailbox: Mailbox, task: Task, answered: AnswerRecord) -> None:
    """Append a record, and drop the oldest one above the limit. The caller stages the task."""
    number = task.record.count_answer()
    put_row(mailbox, task, TaskRow.ANSWER, number, msgspec.msgpack.encode(answered))
    if number > TASK_ANSWERS_MAX:
        put_row(mailbox, task, TaskRow.ANSWER, number - TASK_ANSWERS_MAX, b"")


def read_answers(mailbox: Mailbox, task: bytes) -> list[AnswerRecord]:
    """Return the durable records of a task."""
    start = task_key(mailbox.id, task, TaskRow.ANSWER)
    stop = task_key(mailbox.id, task, TaskRow.ANSWER + 1)
    rows = mailbox.backend.store.scan(Table.TASK, start, stop, TASK_ANSWERS_MAX, FETCH_BYTES_MAX)
    return [_records.decode(verified_payload(key, row)) for key, row in rows]
