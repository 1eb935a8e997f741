"""Capacity for the work of a task that the broker has accepted, also beyond the limits.

A backlog could take the space that its own tasks need to finish. So accepted work may exceed a
limit by a shared overdraft. Beyond that, each task has a small allowance of its own, so that one
greedy task blocks no others. See docs/design/tasks.md#overdraft.
"""

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import Task
from broker_node.mailbox.writing.writer import MessageWriter
from mq9.common.config.limits import (
    DISK_ALLOWANCE_FRACTION,
    DISK_FLOOR_FRACTION,
    DISK_SMALL_WRITE_BYTES,
    STEP_OVERDRAFT_BYTES,
)


def check_task_capacity(writer: MessageWriter, mailbox: Mailbox, task: Task, size: int) -> None:
    """Count so many new bytes of an open task, or raise the error of the exceeded limit.

    The caller then stages the task.
    """
    record = task.record
    if writer.capacity.fits_overdraft(mailbox, size):
        if record.overdraft_bytes:
            record.reset_overdraft()
    elif record.overdraft_bytes < STEP_OVERDRAFT_BYTES:
        # A small write, such as an approval, is often all that a task needs to finish.
        is_small = size <= DISK_SMALL_WRITE_BYTES
        fraction = DISK_FLOOR_FRACTION if is_small else DISK_ALLOWANCE_FRACTION
        writer.check_floor(mailbox, size, fraction)
        record.charge_overdraft(size)
    else:
        writer.check_overdraft(mailbox, size)
        return
    writer.count_overdraft(mailbox, size)


def check_outcome_capacity(writer: MessageWriter, mailbox: Mailbox, size: int) -> None:
    """Raise STORAGE_FULL if the update that ends a task would take a disk below its floor.

    No mailbox or quota refuses it, because the work is done. The worker retries later.
    """
    if size > DISK_SMALL_WRITE_BYTES:
        writer.check_floor(mailbox, size, DISK_FLOOR_FRACTION)
