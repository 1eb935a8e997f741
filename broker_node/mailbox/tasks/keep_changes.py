"""Applies a new `task_keep` to the tasks that have already finished.

The reclaimer does this in steps. An EXPIRY row has the position, so the work survives a failover.
"""

from typing import Final

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.tasks.tasks import Tasks
from broker_node.storage.interface import Table
from broker_node.storage.layout import ExpiryKind, mailbox_range, pack_u64, unpack_task_order_key
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import RECLAIM_PER_TICK

# So many changes delay other requests for some milliseconds.
_STEP_TASKS: Final = internal_bound("mailbox.keep_changes.step_tasks", 100)


def begin_keep_change(mailbox: Mailbox, now_ms: int) -> None:
    """Plan the first step, in the atomic block that changes the definition."""
    mailbox.backend.put_expiry(now_ms + 1, ExpiryKind.KEEP_CHANGE, pack_u64(mailbox.id))


def continue_keep_change(tasks: Tasks, mailbox: Mailbox, start: bytes, now_ms: int) -> int:
    """Reschedule the next tasks from this TASK_ORDER key on, and return the work in rows."""
    keys = mailbox.backend.store.keys(
        Table.TASK_ORDER, start, mailbox_range(mailbox.id)[1], _STEP_TASKS + 1
    )
    with mailbox.backend.commit.atomic():
        if len(keys) > _STEP_TASKS:  # The additional key is where the next step begins.
            mailbox.backend.put_expiry(now_ms + 1, ExpiryKind.KEEP_CHANGE, keys[_STEP_TASKS])
        for key in keys[:_STEP_TASKS]:
            task = tasks.store.find(mailbox, unpack_task_order_key(key)[1])
            if task is None or not task.record.has_ended:
                continue
            if task.record.task_group:
                tasks.groups.reschedule(mailbox, task)
            else:
                tasks.store.stage(mailbox, task, None)
    return RECLAIM_PER_TICK if len(keys) > _STEP_TASKS else len(keys)
