"""Lists the routed tasks that wait for a worker in a mailbox, in the order of their arrival."""

from typing import Final

from broker_node.base.coroutines import wait
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.tasks.moves import Moves
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.storage.interface import Table
from broker_node.storage.layout import mailbox_range, unpack_task_order_key
from broker_node.storage.records import verified_payload
from mq9.common.config.bounds import internal_bound
from mq9.protocol.task_states import TaskState

_ROWS_PER_SLICE: Final = internal_bound("mailbox.backlog.rows_per_slice", 256)
_SUBMITTED: Final = TaskState.SUBMITTED.encode()


async def next_iteration(mailboxes: Mailboxes) -> None:
    """Let other requests run."""
    await wait(mailboxes.timers.at, mailboxes.clock.monotonic_s() + 0.001)


async def routed_backlog(
    mailboxes: Mailboxes, store: TaskStore, moves: Moves, mailbox: Mailbox
) -> list[bytes]:
    """Return the ids of the tasks, the oldest first. One that changes meanwhile can be missing.

    The index has the order of the latest changes, so the ids of the messages decide.
    """
    message_ids: dict[bytes, int] = {}
    start, stop = mailbox_range(mailbox.id)
    while True:
        await next_iteration(mailboxes)
        if not moves.is_here(mailbox):
            return []
        rows = mailbox.backend.store.scan(Table.TASK_ORDER, start, stop, _ROWS_PER_SLICE)
        if not rows:
            return sorted(message_ids, key=message_ids.__getitem__)
        for key, row in rows:
            if verified_payload(key, row) != _SUBMITTED:
                continue
            task = store.find(mailbox, unpack_task_order_key(key)[1])
            # A delayed task has no message yet.
            if task is not None and task.record.opening.choice is not None and task.record.messages:
                message_ids[task.id] = task.record.messages[0][1]
        start = rows[-1][0] + b"\0"
