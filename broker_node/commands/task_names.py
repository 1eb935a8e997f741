"""Finds the task that a subject names, either by its id or by the msg_id of its caller."""

from typing import Final
from urllib.parse import unquote_to_bytes

from broker_node.base.subjects import FROM_PEER
from broker_node.commands.request import Request, id_in, id_owner
from broker_node.mailbox.tasks.labels import identity_of, tasks_of_all_users
from broker_node.storage.layout import has_owner
from mq9.errors import error
from mq9.protocol.options import is_task_id

_ROWS_MAX: Final = 256  # The search for another user's task reads this many rows of one msg_id.


def task_in(request: Request) -> bytes:
    """Return the id of the task that the request names. Raises an Mq9Error.

    An existing task with this id comes first, and then a task with this msg_id. Otherwise, a name
    in the form of an id is returned, although no such task exists. The audit event of the
    request names the result.
    """
    task_id = _find_id(request)
    if request.event is not None:
        request.event.set_task(task_id)
    return task_id


def audit_first_message(request: Request, task_id: bytes) -> None:
    """Add a task's first message to the audit event. The event of its SEND has the same id."""
    if request.event is None:
        return
    task = request.partition.tasks.store.find(request.mailbox(), task_id)
    if task is not None and task.record.first_message is not None:
        _, msg_id = task.record.first_message
        request.event.set_ids((msg_id,))


def _find_id(request: Request) -> bytes:
    name, mailbox, partition = id_in(request.argument), request.mailbox(), request.partition
    is_id = is_task_id(name)
    if is_id and partition.tasks.store.find(mailbox, name) is not None:
        return name
    msg_id = unquote_to_bytes(name).strip()
    # All users of another cluster are one user here, so they could guess each other's msg_ids.
    is_from_peer = request.subject.startswith(FROM_PEER)
    if not is_from_peer and not has_owner(msg_id):
        task = _by_msg_id(request, msg_id)
        if task:
            return task
    if not is_id:
        raise error("TASK_NOT_FOUND", task=msg_id.decode("utf-8", "replace"))
    return name


def _by_msg_id(request: Request, msg_id: bytes) -> bytes:
    """Return the client's task with this msg_id, or for a receiver that of any user; or empty."""
    mailbox = request.mailbox()
    request.partition.tasks.backfill.require(mailbox)
    if (own := identity_of(mailbox, id_owner(request.author) + msg_id)) is not None:
        return own.task
    others = tasks_of_all_users(mailbox, msg_id, _ROWS_MAX) if request.is_receiver(mailbox) else []
    if len(others) > 1:
        raise error(
            "INVALID_REQUEST",
            reason="several users have a task with this msg_id; list them, and use a task id",
        )
    return others[0] if others else b""
