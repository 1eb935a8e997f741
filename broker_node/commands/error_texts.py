"""Who gets the text of an exception. All others get what mailbox/tasks/redaction.py leaves."""

from broker_node.access.control import Need
from broker_node.commands.request import Request
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import TaskRecord
from mq9.protocol.requests import TaskGetRequest


def reads_errors(request: Request, mailbox: Mailbox, *, redact: bool | None) -> bool:
    """Whether the client gets whole errors. With `redact`, it passes them on to an outsider."""
    return not redact and request.is_receiver(mailbox)


def reads_errors_at(
    request: Request, mailbox: Mailbox, address: bytes, *, redact: bool | None
) -> bool:
    """Like `reads_errors`, for a descendant whose task is in the mailbox with this address."""
    if address == mailbox.address:
        return reads_errors(request, mailbox, redact=redact)
    # Without access control, only the owner token of the other mailbox could prove the right.
    if redact or request.author is None:
        return False
    return request.refusal([Need("receive", address)]) is None


def reads_errors_of(
    request: Request, mailbox: Mailbox, record: TaskRecord, body: TaskGetRequest
) -> bool:
    """Like `reads_errors`, for a TASK.GET.

    A parent makes the outcome of its child its own reason, or gives it to a model. So that outcome
    is redacted whatever its worker may read. Only a request that inspects a subtask gets the text.
    """
    wants_only_outcome = body.limit == 0 and not (body.why or body.details or body.fence)
    if wants_only_outcome and record.opening.ancestors:
        return False
    return reads_errors(request, mailbox, redact=body.redact)
