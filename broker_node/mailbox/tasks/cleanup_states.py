"""Whether the work of an ended task is undone, and the errors of a retry that would repeat it.

docs/design/replay.md#compensation has the reasons.
"""

from typing import Final

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import TaskRecord
from broker_node.mailbox.tasks.ledger import missing_task
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.mailbox.tasks.tree import Node
from mq9.errors import Mq9Error, error
from mq9.protocol.repairs import UNSETTLED, Compensation
from mq9.protocol.task_states import ENDED_WITHOUT_RESULT, TaskState

_PROBLEMS: Final = {
    Compensation.FAILED: "has failed",
    Compensation.CANCELED: "was canceled",
    Compensation.LOST: "does not exist, and may not have run",
}


def cleanup_state(
    store: TaskStore, mailbox: Mailbox, record: TaskRecord, *, is_durable: bool = False
) -> Compensation:
    """Return how far the clean-up of a task is. A reply must use the durable view."""
    if not record.cleanup:
        return record.settled_cleanup or _state_without_task(record)
    if is_durable:
        cleanup = store.durable_record(mailbox, record.cleanup)
    else:
        found = store.find(mailbox, record.cleanup)
        cleanup = None if found is None else found.record

    if cleanup is None:
        # Only a completed task is evicted. Release 0.11 has left no other trace of the success.
        was_evicted = missing_task(mailbox, record.cleanup).code == "TASK_EVICTED"
        return record.settled_cleanup or (
            Compensation.COMPLETED if was_evicted else Compensation.LOST
        )
    if not cleanup.has_ended:
        return Compensation.OPEN
    if cleanup.state is TaskState.COMPLETED:
        return Compensation.COMPLETED
    was_canceled = cleanup.state is TaskState.CANCELED
    return record.settled_cleanup or (
        Compensation.CANCELED if was_canceled else Compensation.FAILED
    )


def _state_without_task(record: TaskRecord) -> Compensation:
    """A task that has lost its input cannot open the clean-up task that it has registered."""
    is_registered = record.log is not None and record.log.cleanup and not record.cleanup_of
    is_due = record.state in ENDED_WITHOUT_RESULT and not record.moved_to
    return Compensation.LOST if is_registered and is_due else Compensation.NONE


def is_waived_for(ancestor: TaskRecord, node: Node) -> bool:
    """Whether a waiver for the ancestor covers this end of its descendant."""
    return ancestor.family is not None and ancestor.family.waived.get(node.id) == node.generation


def state_of_descendant(ancestor: TaskRecord, node: Node) -> Compensation:
    """Return how far the clean-up of a descendant is, as far as it has reported that."""
    state = node.cleanup or Compensation.NONE
    is_waived = state in UNSETTLED and is_waived_for(ancestor, node)
    return Compensation.WAIVED if is_waived else state


def refusal(state: Compensation, node: Node | None = None) -> Mq9Error:
    """Return the error for an unsettled clean-up: the task's own, or that of a descendant.

    The text names no task, because an id is a permission.
    """
    whose = "its compensation task"
    if node is not None:
        name = node.agent or node.address.decode("utf-8", "replace")
        whose = f"the compensation task of its subtask in {name}"
    if state is Compensation.OPEN:
        reason = f"{whose} has not ended; wait for it, or cancel and waive it (`mq9 task waive`)"
        return error("UNAVAILABLE", reason=reason)
    return error("NOT_COMPENSATED", reason=f"{whose} {_PROBLEMS[state]}")
