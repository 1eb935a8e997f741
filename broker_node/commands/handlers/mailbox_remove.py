"""MAILBOX.REMOVE.{address}: remove a mailbox with all its messages.

Operators do not know the addresses of private mailboxes. With a grant, they remove them by the ids
that the monitoring shows: MAILBOX.REMOVE.$mailboxes.{id}. This command is not in the published
protocol.
"""

from broker_node.access.rules.principal import Principal
from broker_node.commands.request import Request
from broker_node.mailbox.model import Mailbox
from broker_node.storage.layout import id_in_address
from mq9.errors import error


def handle(request: Request) -> None:
    """Reply: `{error:""}`, once the removal is durable."""
    request.partition.mailboxes.remove(find(request), request.finish)
    request.record()


def find(request: Request) -> Mailbox:
    """Return the mailbox that the request names, by its address or by its id."""
    mailboxes = request.partition.mailboxes
    number = id_in_address(request.argument)
    if number is None:
        return request.mailbox()
    if request.owner_hash is not None:  # No grant has permitted the request: see gate.py.
        raise error("FORBIDDEN", reason="the id of a mailbox can be used only with access control")
    for backend in (mailboxes.durable, mailboxes.memory):
        mailbox = mailboxes.by_mailbox_id(backend, number)
        if mailbox is not None and not _is_outside_tenant(request, mailbox):
            return mailbox
    raise error("MAILBOX_NOT_FOUND", name=f"with the id {number}")


def _is_outside_tenant(request: Request, mailbox: Mailbox) -> bool:
    """Return whether the client is in a tenant to which the mailbox does not belong.

    A grant for ids covers the mailboxes of all tenants, so the gate cannot tell.
    """
    control = request.broker.access
    access = control.access_of_requester(request.author)
    if access is None or not access.tenant:
        return False
    mailbox_tenant = (
        control.tenant_at(mailbox.name)
        or control.terms_of(Principal(mailbox.definition.account)).tenant
    )
    return access.tenant != mailbox_tenant
