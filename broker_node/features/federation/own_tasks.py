"""Keeps a peer to the tasks that it has started, and finds them by the msg_id of its users."""

from collections.abc import Callable
from hashlib import blake2b
from typing import Final
from urllib.parse import unquote_to_bytes

from broker_node.core import Mailbox, Request, id_in, id_owner, identity_of
from mq9.errors import error
from mq9.protocol.headers import value
from mq9.protocol.options import is_task_id

# For these commands, the id of a task is the permission.
BASIC_COMMANDS: Final = frozenset(
    ("TASK.GET", "TASK.STREAM", "TASK.CANCEL", "TASK.MOVE", "TASK.LIST", "TASK.DELETE")
)
# These commands reach only the tasks and the task groups that the peer has started.
OWNER_COMMANDS: Final = frozenset((
    "TASK.TREE", "TASK.ANSWER", "TASK.STEPS", "TASK.SIGNAL", "TASK.SIGNALS", "TASK.RETRY",
    "TASK.CORRECT", "TASK.RESUME", "TASK.DECIDE", "TASKGROUP.GET", "TASKGROUP.CANCEL",
))  # fmt: skip
FORWARDED_COMMANDS: Final = (
    BASIC_COMMANDS | OWNER_COMMANDS | {"TASKGROUP.CREATE", "OBJECT.PUT", "OBJECT.GET"}
)


def calling_peer(request: Request) -> bytes:
    """Return the name of the peer for which visitor.py has made a request."""
    return value(request.header, "mq9-from").rpartition(b"@")[2]


def scoped_id(sender: bytes, idempotency_id: bytes) -> bytes:
    """Combine an id with `USER@PEER`, because all users of a peer are one user here."""
    return blake2b(b"%b %b" % (sender, idempotency_id), digest_size=16).hexdigest().encode()


def handle_for_peer(handler: Callable[[Request], None], request: Request) -> None:
    """Run the handler of a command that names a task or a group. Raises TASK_NOT_FOUND."""
    mailbox = request.mailbox()
    name = id_in(request.argument)
    if request.command.name.startswith("TASKGROUP."):
        is_permitted = _owns_group(request, mailbox, name)
    else:
        task_id = _task_id(request, mailbox, name)
        request.argument = b"%b.%b" % (mailbox.address, task_id)
        is_permitted = request.command.name in BASIC_COMMANDS or _owns(request, mailbox, task_id)
    if not is_permitted:
        raise error("TASK_NOT_FOUND", task=name.decode(errors="replace"))
    handler(request)


def _task_id(request: Request, mailbox: Mailbox, name: bytes) -> bytes:
    """Return the id of the task that `name` means, as an id or as a msg_id of the calling user."""
    if is_task_id(name) and request.partition.tasks.store.find(mailbox, name) is not None:
        return name
    msg_id = scoped_id(value(request.header, "mq9-from"), unquote_to_bytes(name).strip())
    found = identity_of(mailbox, id_owner(request.author) + msg_id)
    return name if found is None else found.task


def _owns(request: Request, mailbox: Mailbox, task_id: bytes) -> bool:
    """Whether the peer has started a task. The handler reports why a task is missing."""
    tasks = request.partition.tasks
    peer = calling_peer(request)
    task = tasks.store.find(mailbox, task_id) if is_task_id(task_id) else None
    if task is None:
        return True
    if task.record.opening.author is not None:
        return task.record.opening.author.name.encode() == peer
    # Without access control, only the input names its sender.
    first = tasks.inputs.find(mailbox, task)
    if first is None:
        return request.author is None
    return value(first.message.header, "mq9-from").endswith(b"@" + peer)


def _owns_group(request: Request, mailbox: Mailbox, group: bytes) -> bool:
    return request.partition.tasks.groups.get(mailbox, group).account == request.account.name
