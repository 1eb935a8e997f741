"""Room for the work of a task that the broker has accepted, also beyond the limits. See docs/design/tasks.md#overdraft."""

from __future__ import annotations

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.tasks.task_store import Task
from broker_node.mailbox.writing.writer import MessageWriter
from mq9.limits import STEP_OVERDRAFT_BYTES


def check_task_room(writer: MessageWriter, mailbox: Mailbox, task: Task, size: int) -> None:
    """Raise the error of the limit if an open task has no overdraft left for so many bytes. The caller stages the task."""
    head = task.head
    if writer.room.fits_overdraft(mailbox, size):
        head.overdraft_bytes = 0
    elif head.overdraft_bytes < STEP_OVERDRAFT_BYTES:
        head.overdraft_bytes += size
    else:
        writer.check_overdraft(mailbox, size)
        return
    writer.count_overdraft(mailbox, size)
