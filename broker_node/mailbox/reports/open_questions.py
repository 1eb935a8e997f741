"""Reports the open questions of a task and its descendants.

With these, a caller can follow a whole tree of tasks with only one waiting TASK.GET.
"""

from itertools import islice
from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import TaskRecord
from broker_node.mailbox.tasks.tree import open_questions, question_fields, read_node
from mq9.common.base.clock import Clock
from mq9.common.config.limits import TREE_PAGE_BYTES

QUESTIONS_MAX: Final = 100  # The limit of one reply. The rest follow when these are answered.


def questions_mark(record: TaskRecord) -> str:
    """Return a text that changes when a question opens or closes; "" if none is open."""
    numbers = open_questions(record).values()
    return f"{max(numbers)}.{len(numbers)}" if numbers else ""


def oldest_questions(
    mailbox: Mailbox, task: bytes, record: TaskRecord, clock: Clock
) -> list[msgspec.Raw]:
    """Return the oldest open questions as clients get them. `record` must be durable."""
    questions, size_bytes = [], 0
    for node_id in islice(open_questions(record), QUESTIONS_MAX):
        node = read_node(mailbox, task, record, node_id)
        if node is not None and node.question:
            questions.append(msgspec.Raw(msgspec.json.encode(question_fields(node, clock, record))))
            size_bytes += len(questions[-1])
        if size_bytes >= TREE_PAGE_BYTES:
            break
    return questions
